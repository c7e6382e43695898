//! Finds a path in the cluster: in the directory first, then by a query to the peers.
//!
//! The directory covers all paths received by gossip. If it lacks a path or no holder is connected,
//! peers are queried. Concurrent callers share one query per path. At the deadline the caller gets
//! a miss, but the query continues so that a retry sees its result.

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

use crate::cluster::peers::Peers;
use crate::cluster::query::{Query, Reply};
use crate::cluster::startup_sync::StartupSync;
use crate::cluster::view::{DirectoryView, PathKey, key_of};
use crate::sys::log::TRACED;
use crate::sys::task::{blocking, spawn};

/// Looks paths up in the cluster.
pub(crate) struct Finder {
    pub(super) peers: Peers,
    /// No miss is reported until it is over.
    pub(super) sync: StartupSync,
    /// Time limit per lookup.
    pub(super) deadline: Duration,

    pub(super) state: Arc<Mutex<State>>,
}

#[derive(Default)]
pub(super) struct State {
    /// Lookups in flight. Each closes its channel when it is over.
    queries: BTreeMap<PathKey, watch::Receiver<Option<Arc<PathRecord>>>>,
    /// Peer replies that the directory may not reflect yet, newest last.
    results: VecDeque<QueryResult>,
    /// Local removals that the directory may not reflect yet.
    removed: BTreeMap<PathKey, Instant>,
    /// Peers that failed to deliver a NAR to a waiting client and have not answered a query since.
    unresponsive: BTreeMap<NodeId, Instant>,
}

/// A path record received from a peer.
struct QueryResult {
    record: Arc<PathRecord>,
    from: NodeId,
    at: Instant,
}

impl Finder {
    /// Finds a path that a connected peer has.
    ///
    /// Returns within the deadline, except just after startup, when it also waits for the first
    /// peer connections. Dropping the future does not stop the lookup.
    #[instrument(target = TRACED, level = "debug", name = "cluster lookup", skip_all)]
    pub(crate) async fn path(
        &self,
        cache: CacheId,
        hash: StorePathHash,
    ) -> Option<Arc<PathRecord>> {
        self.sync.look_up(|| self.look_up(cache, hash)).await
    }

    async fn look_up(&self, cache: CacheId, hash: StorePathHash) -> Option<Arc<PathRecord>> {
        let deadline = tokio::time::Instant::now() + self.deadline;
        if self.is_hidden(cache, &hash) {
            return None;
        }
        let announced = self.in_directory(cache, hash).await;
        let mut known = announced
            .into_iter()
            .chain(self.found_by_query(cache, &hash));
        if let Some(record) = known.find(|record| self.is_offered(&record.info.nar_hash)) {
            return Some(record);
        }
        let mut query = self.query((cache, hash))?;
        let found = timeout_at(deadline, query.wait_for(Option::is_some)).await;
        found.ok()?.ok()?.clone()
    }

    /// A path of the directory, whether or not a holder is connected.
    pub(crate) async fn announced(
        &self,
        cache: CacheId,
        hash: StorePathHash,
    ) -> Option<Arc<PathRecord>> {
        let record = self.sync.look_up(|| self.in_directory(cache, hash)).await;
        record.filter(|_| !self.is_hidden(cache, &hash))
    }

    async fn in_directory(&self, cache: CacheId, hash: StorePathHash) -> Option<Arc<PathRecord>> {
        let view = self.peers.view.clone();
        blocking(move || view.path(cache, &hash).map(Arc::new)).await
    }

    /// Whether the node has contacted the members that it can reach since it started.
    pub(crate) fn has_synced(&self) -> bool {
        self.sync.is_over()
    }

    /// Finds a path of the cache with this NAR in the directory or in recent peer replies. Of
    /// several, prefers `path`.
    pub(crate) async fn nar(
        &self,
        cache: CacheId,
        nar: NarHash,
        path: Option<StorePathHash>,
    ) -> Option<Arc<PathRecord>> {
        let look_up = || async {
            let view = self.peers.view.clone();
            let announced = blocking(move || {
                let named = path.and_then(|hash| view.path(cache, &hash));
                let named = named.filter(|record| record.info.nar_hash == nar);
                named.or_else(|| view.nar(cache, &nar)).map(Arc::new)
            });
            let record = (announced.await).or_else(|| self.nar_found_by_query(cache, nar));
            record.filter(|record| !self.is_hidden(cache, record.info.path.hash()))
        };
        self.sync.look_up(look_up).await
    }

    /// The connected holders of a NAR.
    pub(crate) fn holders(&self, nar: &NarHash) -> Vec<NodeId> {
        let mut holders = self.peers.view.holders(nar);
        let sender =
            |reply: &QueryResult| (reply.record.info.nar_hash == *nar).then_some(reply.from);
        holders.extend(self.state.lock().results.iter().filter_map(sender));
        holders.sort();
        holders.dedup();
        holders.retain(|node| self.peers.is_connected(node));
        holders
    }

    /// Whether the NAR has a connected holder that has not recently failed a client.
    pub(crate) fn is_offered(&self, nar: &NarHash) -> bool {
        let holders = self.holders(nar);
        let unresponsive = &self.state.lock().unresponsive;
        let responds = |node| {
            unresponsive
                .get(node)
                .is_none_or(|at| at.elapsed() >= UNRESPONSIVE_FOR)
        };
        holders.iter().any(responds)
    }

    /// Marks a NAR's holders as unresponsive after a client received nothing. A frozen node stays
    /// connected for up to a minute. Until it results, paths with no other holder are misses, so
    /// that more clients do not wait.
    pub(crate) fn mark_holders_unresponsive(&self, nar: &NarHash) {
        let holders = self.holders(nar);
        let unresponsive = &mut self.state.lock().unresponsive;
        unresponsive.retain(|_, at| at.elapsed() < UNRESPONSIVE_FOR);
        unresponsive.extend(holders.into_iter().map(|node| (node, Instant::now())));
    }

    /// Whether a peer recently returned this record. The directory may not have it yet.
    pub(crate) fn was_found_by_query(&self, record: &PathRecord) -> bool {
        self.recent_result(|other| other == record).is_some()
    }

    /// Drops cached replies for a path once the directory has an update for it.
    pub(crate) fn forget(&self, cache: CacheId, hash: &StorePathHash) {
        let (mut state, key) = (self.state.lock(), (cache, *hash));
        state.results.retain(|reply| key_of(&reply.record) != key);
        state.removed.remove(&key);
    }

    /// Hides locally removed paths until the directory reflects the removal.
    pub(crate) fn hide(&self, cache: CacheId, hashes: &[StorePathHash]) {
        let keys = hashes.iter().map(|hash| (cache, *hash));
        let all: BTreeSet<PathKey> = keys.clone().collect();
        let stays = |answer: &QueryResult| !all.contains(&key_of(&answer.record));
        let hidden = keys.take(CACHED_MAX).map(|key| (key, Instant::now()));
        let mut state = self.state.lock();
        state.removed.retain(|_, at| at.elapsed() < CACHED_FOR);
        state.removed.extend(hidden);
        state.results.retain(stays);
    }

    /// Whether a path was just removed here, and the directory may still have it.
    pub(crate) fn is_hidden(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        let at = self.state.lock().removed.get(&(cache, *hash)).copied();
        at.is_some_and(|at| at.elapsed() < CACHED_FOR)
    }

    /// Finds a path in recent peer replies.
    pub(crate) fn found_by_query(
        &self,
        cache: CacheId,
        hash: &StorePathHash,
    ) -> Option<Arc<PathRecord>> {
        self.recent_result(|record| key_of(record) == (cache, *hash))
    }

    /// A path with this NAR that a peer returned recently, perhaps ahead of its announcement.
    pub(crate) fn nar_found_by_query(
        &self,
        cache: CacheId,
        nar: NarHash,
    ) -> Option<Arc<PathRecord>> {
        self.recent_result(|record| record.cache == cache && record.info.nar_hash == nar)
    }

    fn recent_result(&self, wanted: impl Fn(&PathRecord) -> bool) -> Option<Arc<PathRecord>> {
        let state = self.state.lock();
        let fits = |reply: &&QueryResult| reply.at.elapsed() < CACHED_FOR && wanted(&reply.record);
        Some(Arc::clone(&state.results.iter().rfind(fits)?.record))
    }

    /// The query for a path: the one under way, or a new one among the nearest peers.
    fn query(&self, key: PathKey) -> Option<watch::Receiver<Option<Arc<PathRecord>>>> {
        let mut state = self.state.lock();
        if let Some(result) = state.queries.get(&key) {
            return Some(result.clone());
        }
        let mut peers = self.peers.network.peers();
        if peers.is_empty() || state.queries.len() >= QUERIES_MAX {
            return None;
        }
        let (done, result) = watch::channel(None);
        state.queries.insert(key, result.clone());
        drop(state);
        peers.sort_by_key(|peer| (peer.rtt.unwrap_or(Duration::MAX), peer.node));
        let peers = peers.into_iter().map(|peer| peer.node).collect();
        let (state, all) = (Arc::clone(&self.state), self.peers.clone());
        spawn(async move {
            let (view, network) = (all.view.clone(), all.network.clone());
            let peers = blocking(move || all.audience(key, peers)).await;
            let found = query_all(&network, &view, peers, key).await;
            let mut state = state.lock();
            state.queries.remove(&key);
            if let Some(reply) = found {
                state.unresponsive.remove(&reply.from);
                if state.results.len() == CACHED_MAX {
                    state.results.pop_front();
                }
                done.send_replace(Some(Arc::clone(&reply.record)));
                state.results.push_back(reply);
            }
        });
        Some(result)
    }
}

/// Asks peers at once; the first good answer counts.
async fn query_all(
    network: &Network,
    view: &DirectoryView,
    peers: Vec<NodeId>,
    key: PathKey,
) -> Option<QueryResult> {
    let (cache, hashes) = (key.0, vec![key.1]);
    let query = &Query::Paths { cache, hashes };
    let ask = |node| async move { (node, query.send(network, node).await) };
    let mut requests: FuturesUnordered<_> = peers.into_iter().take(ASKED_MAX).map(ask).collect();
    while let Some((from, reply)) = requests.next().await {
        let view = view.clone();
        if let Some(record) = reply.and_then(Reply::first_path)
            && key_of(&record) == key
            && let Some(record) = blocking(move || verified(&view, record)).await
        {
            let at = Instant::now();
            return Some(QueryResult { record, from, at });
        }
    }
    None
}

/// The record, if a key of its cache signed it.
fn verified(view: &DirectoryView, record: PathRecord) -> Option<Arc<PathRecord>> {
    let config = view.cache(record.cache)?;
    let fingerprint = record.info.fingerprint(&config.store_dir);
    let keys = config.trusted_keys();
    keys.verify(&fingerprint, &record.info.signatures)?;
    Some(Arc::new(record))
}

/// Peers asked about one path.
const ASKED_MAX: usize = 8;
/// Maximum lookups in flight. Beyond this, a path missing from the directory is a miss.
const QUERIES_MAX: usize = 1024;
/// Lifetime of a cached reply. Exceeds the gossip delay.
const CACHED_FOR: Duration = Duration::from_secs(30);
/// Longer than a connection to an unresponsive peer lasts.
const UNRESPONSIVE_FOR: Duration = Duration::from_secs(60);
/// Maximum cached replies.
const CACHED_MAX: usize = 1024;
