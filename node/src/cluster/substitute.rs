//! Finding a path in the cluster: directory first, live peers and the bucket second, one deadline.
//!
//! The directory covers all paths received by gossip. If it lacks a path or no holder is connected,
//! peers are queried and the bucket is checked. Concurrent callers share one lookup per path. At
//! the deadline the caller gets a miss, but the lookup continues so that a retry sees its result.
//!
//! A query reveals its path, so it goes only to authorized peers: see [`Audience`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::network::Network;
use attic_p2p::record::PathRecord;
use attic_store::{NarHash, StorePathHash};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout_at;
use tracing::instrument;

use crate::bucket::SharedBucket;
use crate::bucket::backlog::Key;
use crate::cluster::audience::Audience;
use crate::cluster::meeting::Meeting;
use crate::cluster::query::{Query, Reply};
use crate::cluster::view::{DirectoryView, key_of};
use crate::sys::log::TRACED;
use crate::sys::task::{blocking, spawn};

/// Looks paths up in the cluster.
pub(crate) struct Finder {
    pub(super) view: DirectoryView,
    pub(super) network: Network,
    /// No miss is reported until the meeting is over.
    pub(super) meeting: Meeting,
    pub(super) audience: Audience,
    /// Time limit per lookup.
    pub(super) deadline: Duration,
    pub(super) bucket: Option<Arc<SharedBucket>>,
    pub(super) state: Arc<Mutex<State>>,
}

type Found = Option<Arc<PathRecord>>;

#[derive(Default)]
pub(super) struct State {
    /// Lookups in flight. Each closes its channel when it is over.
    probes: BTreeMap<Key, watch::Receiver<Found>>,
    /// Peer replies that the directory may not reflect yet, newest last.
    answers: VecDeque<Answer>,
    /// Local removals that the directory may not reflect yet.
    removed: BTreeMap<Key, Instant>,
    /// Peers that failed to deliver a NAR to a waiting client and have not answered a query since.
    silent: BTreeMap<NodeId, Instant>,
}

/// A path record received from a peer.
struct Answer {
    record: Arc<PathRecord>,
    from: NodeId,
    at: Instant,
}

impl Finder {
    /// Finds a path that a connected peer or the bucket has.
    ///
    /// Returns within the deadline, except just after startup, when it also waits for the first
    /// peer connections. Dropping the future does not stop the lookup.
    #[instrument(target = TRACED, level = "debug", name = "cluster lookup", skip_all)]
    pub(crate) async fn path(&self, cache: CacheId, hash: StorePathHash) -> Found {
        self.meeting.look_up(|| self.look_up(cache, hash)).await
    }

    pub(super) fn reachable_bucket(&self) -> Option<&Arc<SharedBucket>> {
        self.bucket.as_ref().filter(|bucket| bucket.is_reachable())
    }

    async fn look_up(&self, cache: CacheId, hash: StorePathHash) -> Found {
        let deadline = tokio::time::Instant::now() + self.deadline;
        if self.is_hidden(cache, &hash) {
            return None;
        }
        let bucket = self.reachable_bucket();
        let (view, in_bucket) = (self.view.clone(), bucket.cloned());
        let known = blocking(move || {
            let record = Arc::new(view.path(cache, &hash)?);
            let in_bucket = in_bucket.is_some_and(|bucket| bucket.has(&record.manifest));
            Some((record, in_bucket))
        })
        .await;
        if let Some((record, in_bucket)) = &known
            && (*in_bucket || self.is_offered(&record.info.nar_hash))
        {
            return Some(Arc::clone(record));
        }
        if let Some(record) = self.found_by_query(cache, &hash)
            && self.is_offered(&record.info.nar_hash)
        {
            return Some(record);
        }
        // No connected, responsive holder is known.
        let in_bucket = async {
            let ((record, _), bucket) = known.zip(bucket)?;
            bucket.has_by_now(record.manifest).await.then_some(record)
        };
        let found = async {
            tokio::select! {
                Some(record) = in_bucket => Some(record),
                Some(record) = self.ask((cache, hash)) => Some(record),
                else => None,
            }
        };
        timeout_at(deadline, found).await.ok().flatten()
    }

    /// Queries connected peers for the path.
    async fn ask(&self, key: Key) -> Found {
        let mut probe = self.probe(key)?;
        probe.wait_for(Option::is_some).await.ok()?.clone()
    }

    /// Finds a path of the cache with this NAR in the directory or in recent peer replies.
    pub(crate) async fn nar(&self, cache: CacheId, nar: NarHash) -> Found {
        self.meeting.look_up(|| self.known_nar(cache, nar)).await
    }

    async fn known_nar(&self, cache: CacheId, nar: NarHash) -> Found {
        let view = self.view.clone();
        let known = blocking(move || view.nar(cache, &nar).map(Arc::new)).await;
        let record = known.or_else(|| self.nar_found_by_query(cache, nar));
        record.filter(|record| !self.is_hidden(cache, record.info.path.hash()))
    }

    pub(crate) fn audience(&self) -> &Audience {
        &self.audience
    }

    /// The connected holders of a NAR.
    pub(crate) fn sources(&self, nar: &NarHash) -> Vec<NodeId> {
        let mut sources = self.view.holders(nar);
        let sender = |reply: &Answer| (reply.record.info.nar_hash == *nar).then_some(reply.from);
        sources.extend(self.state.lock().answers.iter().filter_map(sender));
        sources.sort();
        sources.dedup();
        sources.retain(|node| self.is_connected(node));
        sources
    }

    /// Whether the NAR has a connected holder that has not recently failed a client.
    pub(crate) fn is_offered(&self, nar: &NarHash) -> bool {
        let sources = self.sources(nar);
        let silent = &self.state.lock().silent;
        let responds = |node| silent.get(node).is_none_or(|at| at.elapsed() >= SILENT_FOR);
        sources.iter().any(responds)
    }

    /// Marks a NAR's holders as unresponsive after a client received nothing. A frozen node stays
    /// connected for up to a minute. Until it answers, paths with no other holder are misses, so
    /// that more clients do not wait.
    pub(crate) fn nothing_came_of(&self, nar: &NarHash) {
        let sources = self.sources(nar);
        let silent = &mut self.state.lock().silent;
        silent.retain(|_, at| at.elapsed() < SILENT_FOR);
        silent.extend(sources.into_iter().map(|node| (node, Instant::now())));
    }

    pub(crate) fn connected(&self) -> Vec<NodeId> {
        let status = self.network.status();
        status.peers.iter().map(|peer| peer.node).collect()
    }

    pub(crate) fn is_connected(&self, node: &NodeId) -> bool {
        let status = self.network.status();
        status.peers.iter().any(|peer| peer.node == *node)
    }

    /// Whether a peer recently returned this record. The directory may not have it yet.
    pub(crate) fn was_found_by_query(&self, record: &PathRecord) -> bool {
        self.recent_answer(|other| other == record).is_some()
    }

    /// Drops cached replies for a path once the directory has an update for it.
    pub(crate) fn forget(&self, cache: CacheId, hash: &StorePathHash) {
        let (mut state, key) = (self.state.lock(), (cache, *hash));
        state.answers.retain(|reply| key_of(&reply.record) != key);
        state.removed.remove(&key);
    }

    /// Hides locally removed paths until the directory reflects the removal.
    pub(crate) fn hide(&self, cache: CacheId, hashes: &[StorePathHash]) {
        let keys = hashes.iter().map(|hash| (cache, *hash));
        let all: BTreeSet<Key> = keys.clone().collect();
        let stays = |answer: &Answer| !all.contains(&key_of(&answer.record));
        let hidden = keys.take(CACHED_MAX).map(|key| (key, Instant::now()));
        let mut state = self.state.lock();
        state.removed.retain(|_, at| at.elapsed() < CACHED_FOR);
        state.removed.extend(hidden);
        state.answers.retain(stays);
    }

    /// Whether a path was just removed here, and the directory may still have it.
    pub(crate) fn is_hidden(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        let at = self.state.lock().removed.get(&(cache, *hash)).copied();
        at.is_some_and(|at| at.elapsed() < CACHED_FOR)
    }

    /// Finds a path in recent peer replies.
    pub(crate) fn found_by_query(&self, cache: CacheId, hash: &StorePathHash) -> Found {
        self.recent_answer(|record| key_of(record) == (cache, *hash))
    }

    /// A path with this NAR that a peer returned recently, perhaps ahead of its announcement.
    pub(crate) fn nar_found_by_query(&self, cache: CacheId, nar: NarHash) -> Found {
        self.recent_answer(|record| record.cache == cache && record.info.nar_hash == nar)
    }

    fn recent_answer(&self, wanted: impl Fn(&PathRecord) -> bool) -> Found {
        let state = self.state.lock();
        let fits = |reply: &&Answer| reply.at.elapsed() < CACHED_FOR && wanted(&reply.record);
        Some(Arc::clone(&state.answers.iter().rfind(fits)?.record))
    }

    /// The look-up of a path: the one under way, or a new one among the nearest peers.
    fn probe(&self, key: Key) -> Option<watch::Receiver<Found>> {
        let mut state = self.state.lock();
        if let Some(probe) = state.probes.get(&key) {
            return Some(probe.clone());
        }
        let mut peers = self.network.peers();
        if peers.is_empty() || state.probes.len() >= PROBES_MAX {
            return None;
        }
        let (done, probe) = watch::channel(None);
        state.probes.insert(key, probe.clone());
        drop(state);
        peers.sort_by_key(|peer| (peer.rtt.unwrap_or(Duration::MAX), peer.node));
        let peers = peers.into_iter().map(|peer| peer.node).collect();
        let (view, network) = (self.view.clone(), self.network.clone());
        let (state, audience) = (Arc::clone(&self.state), self.audience.clone());
        spawn(async move {
            let peers = blocking(move || audience.of(key, peers)).await;
            let found = ask_all(&network, &view, peers, key).await;
            let mut state = state.lock();
            state.probes.remove(&key);
            if let Some(reply) = found {
                state.silent.remove(&reply.from);
                if state.answers.len() == CACHED_MAX {
                    state.answers.pop_front();
                }
                done.send_replace(Some(Arc::clone(&reply.record)));
                state.answers.push_back(reply);
            }
        });
        Some(probe)
    }
}

/// Asks peers at once; the first good answer counts.
async fn ask_all(
    network: &Network,
    view: &DirectoryView,
    peers: Vec<NodeId>,
    key: Key,
) -> Option<Answer> {
    let (cache, hashes) = (key.0, vec![key.1]);
    let query = &Query::Paths { cache, hashes };
    let ask = |node| async move { (node, query.send(network, node).await) };
    let mut asking: FuturesUnordered<_> = peers.into_iter().take(ASKED_MAX).map(ask).collect();
    while let Some((from, reply)) = asking.next().await {
        let view = view.clone();
        if let Some(record) = reply.and_then(Reply::first_path)
            && key_of(&record) == key
            && let Some(record) = blocking(move || verified(&view, record)).await
        {
            let at = Instant::now();
            return Some(Answer { record, from, at });
        }
    }
    None
}

/// The record, if a key of its cache signed it.
fn verified(view: &DirectoryView, record: PathRecord) -> Found {
    let config = view.cache(record.cache)?;
    let fingerprint = record.info.fingerprint(&config.store_dir);
    let keys = config.trusted_keys();
    keys.verify(&fingerprint, &record.info.signatures)?;
    Some(Arc::new(record))
}

/// Peers asked about one path.
const ASKED_MAX: usize = 8;
/// Maximum lookups in flight. Beyond this, a path missing from the directory is a miss.
const PROBES_MAX: usize = 1024;
/// Lifetime of a cached reply. Exceeds the gossip delay.
const CACHED_FOR: Duration = Duration::from_secs(30);
/// Longer than a connection to an unresponsive peer lasts.
const SILENT_FOR: Duration = Duration::from_secs(60);
/// Maximum cached replies.
const CACHED_MAX: usize = 1024;
