//! Frees space on a full node, by handing its promises over to other members.
//!
//! Each round takes the least recently used paths that this node may not evict. A durable path is evicted at once. For
//! any other, a successor has to fetch and promise it, and replies `Working` meanwhile. Then this node withdraws its
//! own promise, and the store may evict the path.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::copies::{KeepReply, SearchGoal};
use attic_p2p::ids::CacheId;
use attic_store::{CapThreshold, CollectionOptions, Store, StoreError, StorePathHash};

use crate::caches::SharedCache;
use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::member::Member;
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::network::query::HASHES_MAX;
use crate::cluster::paths::promises::capacity::HandoverRoundResult;
use crate::cluster::replica::change_error::log_failure;
use crate::jobs::copies::eviction::needs_handover;
use crate::jobs::copies::requester::PromiseRequester;
use crate::jobs::copies::responder::PromiseResponder;
use crate::sys::clock::until_next_second;
use crate::sys::worker::Worker;

/// The worker that hands promises over when they take too much of the size cap, or a push needs their space. It runs
/// only on a node that has a size cap.
pub(super) struct HandoverJob {
    member: Arc<Member>,
    responder: Arc<PromiseResponder>,
    pause: Duration,
}

impl HandoverJob {
    pub(super) fn new(member: &Arc<Member>, responder: &Arc<PromiseResponder>) -> Self {
        Self {
            member: Arc::clone(member),
            responder: Arc::clone(responder),
            pause: CHECK_INTERVAL,
        }
    }

    /// Hands paths over in the given order, until `excess` bytes are freed or in transfer.
    async fn hand_over(&self, paths: Vec<ProtectedPath>, excess: u64) -> HandoverRoundResult {
        let mut round = HandoverRoundResult::default();
        let mut paths = paths.into_iter().peekable();
        while round.freed_bytes + round.moving_bytes < excess && paths.peek().is_some() {
            let mut batch: BTreeMap<CacheId, Vec<ProtectedPath>> = BTreeMap::new();
            let mut len = round.freed_bytes + round.moving_bytes;
            for path in paths.by_ref().take(HASHES_MAX) {
                len += path.len;
                batch.entry(path.cache).or_default().push(path);
                if len >= excess {
                    break;
                }
            }
            for (id, mut paths) in batch {
                round.freed_bytes += evict_durable(&self.member, id, &mut paths).await;
                paths.retain(|path| path.is_promised);
                let lens: BTreeMap<PathVersion, u64> =
                    paths.iter().map(|path| (path.version, path.len)).collect();
                let versions = lens.keys().copied().collect();
                let requester =
                    PromiseRequester::new(&self.member, &self.responder, id, SearchGoal::Evict);
                for (version, search) in requester.hand_over(versions).await {
                    if search.successor_of_handover().is_some() {
                        round.freed_bytes += lens[&version];
                    } else if search.has(KeepReply::Working) {
                        round.moving_bytes += lens[&version];
                    }
                    // A member that may only read the cache cannot take over from one that may write it.
                    round.is_missing_writer |= search.is_missing_writer();
                }
            }
        }
        round.is_missing_writer &= round.freed_bytes < excess;
        round
    }
}

impl Worker for HandoverJob {
    type Error = StoreError;

    fn name(&self) -> &'static str {
        "handover"
    }

    /// Runs one round. Pushes wait for its end, so it wakes them even after an error.
    async fn step(&mut self) -> Result<Duration, StoreError> {
        let member = &self.member;
        let capacity = &member.capacity;
        let (excess, paths) = match member.blocking(find_handover_candidates).await {
            Ok(Some(due)) => due,
            none_or_error => {
                capacity.record_round(HandoverRoundResult::default());
                capacity.wake_pushes();
                self.pause = until_next_second();
                return none_or_error.map(|_| self.pause);
            }
        };
        let round = self.hand_over(paths, excess).await;
        // Promises may have been withdrawn, so the cached count of bytes that may not be evicted is outdated.
        capacity.invalidate_protected();
        capacity.record_round(round);
        let mut shrunk = Ok(());
        if round.freed_bytes > 0 {
            let shrinking = member.blocking(|member| shrink(&member.context.local.store));
            shrunk = shrinking.await;
        }
        capacity.wake_pushes();
        self.pause = if round.moving_bytes > 0 {
            TRANSFER_PAUSE
        } else if round.freed_bytes > 0 {
            CHECK_INTERVAL
        } else {
            (2 * self.pause).clamp(CHECK_INTERVAL, CHECK_INTERVAL_MAX)
        };
        shrunk.map(|()| self.pause)
    }

    async fn woken(&mut self) {
        self.member.capacity.wait_for_push_demand().await;
    }
}

/// A stored path that this node may not evict.
struct ProtectedPath {
    cache: CacheId,
    /// The path, and which of its NARs is stored.
    version: PathVersion,
    len: u64,
    /// Without a promise to hand over, this may be the last copy, so it is evicted only if the bucket has the path.
    is_promised: bool,
}

/// Returns the bytes to free and the paths to choose from, least recently used first, or `None` if nothing is due.
fn find_handover_candidates(
    member: &Member,
) -> Result<Option<(u64, Vec<ProtectedPath>)>, StoreError> {
    let context = &member.context;
    let capacity = &member.capacity;
    let store = &context.local.store;
    // While the bucket is unreachable its paths cannot be evicted, but that alone is no reason to move them. A
    // standalone node, with neither a bucket nor another member, evicts without any handover.
    let can_wait = member.bucket_copies.is_bucket_unreachable() && !capacity.is_push_waiting();
    if can_wait || context.is_standalone() || context.connected().is_empty() {
        return Ok(None);
    }
    let excess = capacity.excess_bytes()?;
    if excess == 0 {
        return Ok(None);
    }
    let mut paths = Vec::new();
    let all_unpinned = store.find_evictable(u64::MAX, |_, _, _| true)?;
    for (name, hash, nar) in all_unpinned {
        if let Some(cache) = context.local.caches.find(name.as_str())
            && let Some(cache) = SharedCache::from_cache(&cache)
            && let Some(row) = store.path(&name, &hash)?
            && needs_handover(member, &cache, &row)
        {
            paths.push(ProtectedPath {
                cache: cache.id,
                version: PathVersion::of(&row.info),
                len: store.nar(&nar)?.map_or(0, |nar| nar.file_size),
                is_promised: member.promises.is_promised(cache.id, &row),
            });
        }
    }
    Ok(Some((excess, paths)))
}

/// Removes the paths that are in the bucket from `paths`, and returns their size. They are evicted at once,
/// because a check of the bucket is valid only for seconds.
async fn evict_durable(member: &Arc<Member>, id: CacheId, paths: &mut Vec<ProtectedPath>) -> u64 {
    let hashes = paths.iter().map(|path| path.version.hash).collect();
    let confirmed = member.bucket_copies.confirm(id, hashes).await;
    if confirmed.is_empty() {
        return 0;
    }
    let durable = paths.extract_if(.., |path| confirmed.contains(&path.version.hash));
    let len = durable.map(|path| path.len).sum();
    let hashes: Vec<StorePathHash> = confirmed.into_iter().collect();
    let evicted = member.blocking(move |member| member.planner.evict(id, &hashes));
    log_failure(evicted.await).map_or(0, |()| len)
}

/// Collects garbage if the store is above its cap. After the cap was lowered, it can shrink only through handovers.
fn shrink(store: &Store) -> Result<(), StoreError> {
    if store.bytes_above(CapThreshold::Full) > 0 {
        store.collect(&CollectionOptions::default())?;
    }
    Ok(())
}

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The longest pause while nothing can be handed over.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(30);
const TRANSFER_PAUSE: Duration = Duration::from_millis(250);
