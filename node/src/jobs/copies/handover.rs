//! Hands promises over to other members, so that this node may evict paths.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::copies::{Answer, Goal, Search};
use attic_p2p::ids::CacheId;
use attic_store::{CapShare, CollectOptions, StoreError, StorePathHash};

use crate::caches::SharedCache;
use crate::cluster::network::path_build::Build;
use crate::cluster::network::query::HASHES_MAX;
use crate::cluster::paths::eviction::{is_alone, needs_handover};
use crate::cluster::paths::planner::Planner;
use crate::cluster::paths::promises::Promises;
use crate::cluster::replica::share_error::log_failure;
use crate::cluster::replica::writer::Writes;
use crate::jobs::copies::ask::Asker;
use crate::jobs::copies::promiser::Promiser;
use crate::sys::clock::until_next_second;
use crate::sys::worker::Worker;

/// Hands promises over when they take too much of the size cap, or a push needs their room.
pub(super) struct HandoverJob {
    planner: Arc<Planner>,
    promiser: Arc<Promiser>,
    pause: Duration,
}

impl HandoverJob {
    pub(super) fn new(planner: &Arc<Planner>, promiser: &Arc<Promiser>) -> HandoverJob {
        HandoverJob {
            planner: Arc::clone(planner),
            promiser: Arc::clone(promiser),
            pause: LOOK_EVERY,
        }
    }
}

impl Worker for HandoverJob {
    type Error = StoreError;

    fn name(&self) -> &'static str {
        "handover"
    }

    /// Ends a round even after an error, since pushes wait for that.
    async fn step(&mut self) -> Result<Duration, StoreError> {
        let promises = &self.promiser.promises;
        let (excess, paths) = match promises.blocking(due_for_handover).await {
            Ok((excess @ 1.., paths)) => (excess, paths),
            nothing_due => {
                promises.space.set_lacks_writer(false);
                promises.space.end_round(false);
                self.pause = until_next_second();
                return nothing_due.map(|_| self.pause);
            }
        };
        let round = self.hand_over(paths, excess).await;
        promises.space.forget_protected();
        promises
            .space
            .set_lacks_writer(round.lacks_writer && round.freed < excess);
        let mut shrunk = Ok(());
        if round.freed > 0 {
            shrunk = promises.blocking(shrink_to_cap).await;
        }
        promises.space.end_round(round.moving > 0);
        self.pause = if round.moving > 0 {
            MOVING_PAUSE
        } else if round.freed > 0 {
            LOOK_EVERY
        } else {
            (2 * self.pause).clamp(LOOK_EVERY, LOOK_SELDOM)
        };
        shrunk.map(|()| self.pause)
    }

    async fn woken(&mut self) {
        self.promiser.promises.space.needed.notified().await;
    }
}

/// A store whose cap was lowered can shrink only as its promises are handed over.
fn shrink_to_cap(promises: &Promises) -> Result<(), StoreError> {
    let local = &promises.context.local;
    if local.store.bytes_above(CapShare::Whole) > 0 {
        local.store.collect(&CollectOptions::default())?;
    }
    Ok(())
}

/// A path that binds this node.
struct Bound {
    cache: CacheId,
    build: Build,
    len: u64,
    /// Otherwise it may be the last copy of a path that nobody has promised.
    is_promised: bool,
}

/// The bytes that a round has handed over, and those that other members are still fetching.
#[derive(Default)]
struct Round {
    freed: u64,
    moving: u64,
    lacks_writer: bool,
}

/// The bytes to hand over, and the paths that bind, least recently used first.
fn due_for_handover(promises: &Promises) -> Result<(u64, Vec<Bound>), StoreError> {
    let context = &promises.context;
    let store = &context.local.store;
    // All durable paths bind during an outage of the bucket, which is no reason to move them.
    let can_wait = promises.bucket_copies.is_bucket_away() && !promises.space.is_push_waiting();
    if can_wait || is_alone(context) || context.connected().is_empty() {
        return Ok((0, Vec::new()));
    }
    let excess = promises.space.excess()?;
    if excess == 0 {
        return Ok((0, Vec::new()));
    }
    let mut paths = Vec::new();
    for (name, hash, nar) in store.evictable(u64::MAX, |_, _, _| true)? {
        if let Some(cache) = context.local.caches.find(name.as_str())
            && let Some(cache) = SharedCache::of(&cache)
            && let Some(row) = store.path(&name, &hash)?
            && needs_handover(promises, &cache, &row)
        {
            paths.push(Bound {
                cache: cache.id,
                build: Build::of(&row.info),
                len: store.nar(&nar)?.map_or(0, |nar| nar.file_size),
                is_promised: promises.is_promised(cache.id, &row),
            });
        }
    }
    Ok((excess, paths))
}

impl HandoverJob {
    /// Hands paths over, in their order, until `excess` bytes are free or on their way.
    async fn hand_over(&self, paths: Vec<Bound>, excess: u64) -> Round {
        let mut round = Round::default();
        let mut paths = paths.into_iter().peekable();
        while round.freed + round.moving < excess && paths.peek().is_some() {
            let mut batch: BTreeMap<CacheId, Vec<Bound>> = BTreeMap::new();
            let mut len = round.freed + round.moving;
            for path in paths.by_ref().take(HASHES_MAX) {
                len += path.len;
                batch.entry(path.cache).or_default().push(path);
                if len >= excess {
                    break;
                }
            }
            for (id, mut paths) in batch {
                round.freed += self.evict_durable(id, &mut paths).await;
                paths.retain(|path| path.is_promised);
                let lens: BTreeMap<Build, u64> =
                    paths.iter().map(|path| (path.build, path.len)).collect();
                let builds = lens.keys().copied().collect();
                for (build, search) in
                    hand_over_batch(&self.promiser, id, builds, Goal::Evict).await
                {
                    if search.successor_of_handover().is_some() {
                        round.freed += lens[&build];
                    } else if search.has(Answer::Working) {
                        round.moving += lens[&build];
                    }
                    round.lacks_writer |= search.lacks_writer();
                }
            }
        }
        round
    }

    /// Takes the paths that a keeper finds in the bucket out of `paths`, and returns their bytes.
    /// They are evicted at once, since that word soon gets old.
    async fn evict_durable(&self, id: CacheId, paths: &mut Vec<Bound>) -> u64 {
        let hashes = paths.iter().map(|path| path.build.hash).collect();
        let confirmed = self
            .planner
            .promises
            .bucket_copies
            .confirm(id, hashes)
            .await;
        if confirmed.is_empty() {
            return 0;
        }
        let durable = paths.extract_if(.., |path| confirmed.contains(&path.build.hash));
        let len = durable.map(|path| path.len).sum();
        let hashes: Vec<StorePathHash> = confirmed.into_iter().collect();
        let evicted = self
            .planner
            .blocking(move |planner| planner.evict(id, &hashes));
        log_failure(evicted.await).map_or(0, |()| len)
    }
}

/// Withdraws the promises that find a successor. Skips a build whose handover is under way.
pub(super) async fn hand_over_batch(
    promiser: &Arc<Promiser>,
    id: CacheId,
    builds: Vec<Build>,
    goal: Goal,
) -> Vec<(Build, Search)> {
    let promises = &promiser.promises;
    let Some(cache) = promises.context.local.caches.find_shared(&id) else {
        return Vec::new();
    };
    let builds = promises.begin_handover(id, builds);
    let searches = Asker::new(Arc::clone(promiser), id, goal)
        .search(&builds)
        .await;
    let searched: Vec<(Build, Search)> = builds.into_iter().zip(searches).collect();
    let successors: Vec<_> = searched
        .iter()
        .map(|(build, search)| (*build, search.successor_of_handover()))
        .collect();
    let withdrawn = promises.blocking(move |promises| promises.end_handover(&cache, &successors));
    log_failure(withdrawn.await.await);
    searched
}

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// The longest pause while nothing can be handed over.
const LOOK_SELDOM: Duration = Duration::from_secs(30);
const MOVING_PAUSE: Duration = Duration::from_millis(250);
