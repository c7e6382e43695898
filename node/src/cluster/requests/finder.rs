//! Finds a path in the cluster: first in the directory, and then by a query to the peers.
//!
//! Peers are queried if the directory does not have the path, or no holder responds. Concurrent callers share one query
//! per path, and their queries share one request per peer. At the deadline the caller gets a miss, but the query
//! continues so that a retry sees its result.
//!
//! A peer has paths that the directory lacks only just after a push, and then sends a [notice](PushNotices). Without a
//! recent one it is quiet, and is not queried for a client's path that the directory lacks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::link::Reachability;
use attic_p2p::placement::rank;
use attic_p2p::record::PathRecord;
use attic_store::{NarHash, StorePathHash};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout, timeout_at};
use tracing::instrument;

use crate::api::diagnosis::MissReason;
use crate::cluster::context::ClusterContext;
use crate::cluster::network::query::HASHES_MAX;
use crate::cluster::network::request::LookUpPaths;
use crate::cluster::requests::push_notices::PushNotices;
use crate::cluster::requests::startup_sync::StartupSync;
use crate::directory::view::{DirectoryView, PathKey, key_of};
use crate::sys::log::REQUEST_SPAN_TARGET;
use crate::sys::task::{blocking, spawn};

/// Looks up paths and their holders for the download sources in `fetch/source/`. It returns a peer's record only if a
/// key of the cache has signed it, and hides paths that were just removed on this node.
#[derive(Clone)]
pub(crate) struct PathFinder {
    context: ClusterContext,
    /// Delays misses just after startup, until this node has contacted the other members.
    pub(crate) sync: StartupSync,
    notices: Arc<PushNotices>,
    state: Arc<Mutex<FinderState>>,
}

#[derive(Default)]
struct FinderState {
    /// The lookups in flight. Each closes its channel when it is over.
    queries: BTreeMap<PathKey, watch::Receiver<Option<Arc<PathRecord>>>>,
    unsent: Vec<PathQuery>,
    is_sending: bool,
    /// Peer replies that the directory may not reflect yet, newest last.
    results: VecDeque<CachedPeerRecord>,
    /// When a peer that responds did not have a NAR that it had announced. Any valid record from it clears its entries.
    undelivered: BTreeMap<(NodeId, NarHash), Instant>,
}

/// Whether a path that the directory lacks is requested from quiet peers too.
#[derive(Clone, Copy, PartialEq, Eq)]
enum QuietPeers {
    Query,
    Skip,
}

struct CachedPeerRecord {
    record: Arc<PathRecord>,
    from: NodeId,
    at: Instant,
}

impl PathFinder {
    pub(crate) fn new(
        context: ClusterContext,
        notices: Arc<PushNotices>,
        sync: StartupSync,
    ) -> Self {
        Self {
            notices,
            state: Arc::default(),
            context,
            sync,
        }
    }

    /// Finds a path that a connected peer has.
    ///
    /// Returns within the deadline, except just after startup, when it also waits for the first
    /// peer connections. Dropping the future does not stop the lookup.
    #[instrument(target = REQUEST_SPAN_TARGET, level = "debug", name = "cluster lookup", skip_all)]
    pub(crate) async fn find_path(
        &self,
        cache: CacheId,
        hash: StorePathHash,
    ) -> Result<Arc<PathRecord>, MissReason> {
        let look_up = || self.look_up(cache, hash, QuietPeers::Query);
        self.sync.look_up(look_up).await
    }

    /// Like `find_path`, but skips quiet peers. So it may miss a path whose push is not confirmed yet.
    #[instrument(target = REQUEST_SPAN_TARGET, level = "debug", name = "cluster lookup", skip_all)]
    pub(crate) async fn find_for_client(
        &self,
        cache: CacheId,
        hash: StorePathHash,
    ) -> Result<Arc<PathRecord>, MissReason> {
        let look_up = || self.look_up(cache, hash, QuietPeers::Skip);
        self.sync.look_up(look_up).await
    }

    /// Returns false if `find_for_client` would report an unknown path without a query. The order matters: a record
    /// moves from a peer to the replies, and from there to the directory.
    pub(crate) fn may_know(&self, cache: CacheId, hash: StorePathHash) -> bool {
        let view = &self.context.view;
        !self.has_synced()
            || !self.are_readers_quiet(cache)
            || self.found_by_query(cache, &hash).is_some()
            || view.is_announced(cache, &hash)
            || view.removal_reason(cache, &hash).is_some()
    }

    /// Returns whether all peers that may read the cache are quiet. Their rights take longer to check, so that is last.
    fn are_readers_quiet(&self, cache: CacheId) -> bool {
        let mut peers = self.context.connected();
        peers.retain(|node| !self.notices.is_quiet(*node));
        if !peers.is_empty() {
            self.context.view.retain_readers(&mut peers, cache);
        }
        peers.is_empty()
    }

    async fn look_up(
        &self,
        cache: CacheId,
        hash: StorePathHash,
        quiet_peers: QuietPeers,
    ) -> Result<Arc<PathRecord>, MissReason> {
        let deadline = tokio::time::Instant::now() + self.context.lookup_deadline();
        if self.context.view.is_hidden(cache, &hash) {
            return Err(MissReason::Removed);
        }
        let queried = self.found_by_query(cache, &hash);
        let mut announced = Vec::new();
        // Most lookups are misses. Those read no log, and so need no blocking thread.
        if self.context.view.is_announced(cache, &hash) {
            let view = self.context.view.clone();
            let versions = blocking(move || view.versions(cache, &hash)).await;
            announced.extend(versions.into_iter().map(Arc::new));
        }
        // A path can have several versions with different NARs. The first that can be fetched now is taken.
        let mut known = announced.iter().cloned().chain(queried);
        if let Some(record) = known.find(|record| self.is_offered(&record.info.nar_hash)) {
            return Ok(record);
        }
        // No peer offers any version, but this node may be able to serve the preferred one itself.
        if let Some(record) = announced.first()
            && self.has_local_nar(record).await
        {
            return Ok(Arc::clone(record));
        }
        let mut reason = MissReason::Unknown;
        if self.needs_query((cache, hash), quiet_peers) {
            let query = self.query((cache, hash), quiet_peers);
            let mut query = query.ok_or(MissReason::Busy)?;
            match timeout_at(deadline, query.wait_for(Option::is_some)).await {
                Ok(Ok(found)) => return found.clone().ok_or(reason),
                Ok(Err(_)) => {}
                Err(_) => reason = MissReason::NoReply,
            }
        }
        let has_holder =
            |record: &Arc<PathRecord>| !self.candidates(&record.info.nar_hash).is_empty();
        Err(if announced.iter().any(has_holder) {
            MissReason::HoldersUnreachable
        } else if !announced.is_empty() {
            MissReason::Undelivered
        } else if self.context.view.removal_reason(cache, &hash).is_some() {
            MissReason::Removed
        } else {
            reason
        })
    }

    /// Returns whether there may be a peer to query. Otherwise a miss needs neither a task nor a blocking thread.
    fn needs_query(&self, key: PathKey, quiet_peers: QuietPeers) -> bool {
        if self.are_readers_quiet(key.0) && self.may_skip_quiet(key, quiet_peers) {
            return false;
        }
        let mut peers = self.context.connected();
        self.context.view.retain_readers(&mut peers, key.0);
        !peers.is_empty()
    }

    /// If the directory has the path, even a quiet peer may have fetched a copy and not announced it yet.
    fn may_skip_quiet(&self, (cache, hash): PathKey, quiet_peers: QuietPeers) -> bool {
        quiet_peers == QuietPeers::Skip && !self.context.view.is_announced(cache, &hash)
    }

    /// Returns whether this node stores the NAR for another path of the same cache. It then counts as a holder, and may
    /// be the only one.
    async fn has_local_nar(&self, record: &PathRecord) -> bool {
        let local = Arc::clone(&self.context.local);
        let id = record.cache;
        let nar = record.info.nar_hash;
        blocking(move || {
            let Some(cache) = local.caches.find_shared(&id) else {
                return false;
            };
            local.store.exposes_nar(&cache.name, &nar).unwrap_or(false)
                && matches!(local.store.nar(&nar), Ok(Some(_)))
                && !local.store.is_damaged(&nar)
        })
        .await
    }

    /// Finds a path in the directory, whether or not a holder is connected.
    pub(crate) async fn find_announced(
        &self,
        cache: CacheId,
        hash: StorePathHash,
    ) -> Option<Arc<PathRecord>> {
        let look_up = || async { self.in_directory(cache, hash).await.ok_or(()) };
        let record = self.sync.look_up(look_up).await.ok()?;
        if self.context.view.is_hidden(cache, &hash) {
            return None;
        }
        Some(record)
    }

    /// Finds a path in the directory or, if gossip has not delivered it yet, on a connected peer.
    pub(crate) async fn find_announced_or_query(
        &self,
        cache: CacheId,
        hash: StorePathHash,
    ) -> Option<Arc<PathRecord>> {
        match self.find_announced(cache, hash).await {
            Some(record) => Some(record),
            None => self.find_path(cache, hash).await.ok(),
        }
    }

    async fn in_directory(&self, cache: CacheId, hash: StorePathHash) -> Option<Arc<PathRecord>> {
        if !self.context.view.is_announced(cache, &hash) {
            return None;
        }
        let view = self.context.view.clone();
        blocking(move || view.path(cache, &hash).map(Arc::new)).await
    }

    /// Returns whether the node has contacted the members that it can reach since it started.
    pub(crate) fn has_synced(&self) -> bool {
        self.sync.is_over()
    }

    /// Finds a path of the cache with this NAR in the directory or in recent peer replies, preferring `path`.
    pub(crate) async fn find_nar(
        &self,
        cache: CacheId,
        nar: NarHash,
        path: Option<StorePathHash>,
    ) -> Option<Arc<PathRecord>> {
        let look_up = || async {
            let reported = self.nar_found_by_query(cache, nar);
            let view = self.context.view.clone();
            let announced = blocking(move || {
                let named = path
                    .and_then(|hash| view.path(cache, &hash))
                    .filter(|record| record.info.nar_hash == nar);
                named.or_else(|| view.nar_path(cache, &nar)).map(Arc::new)
            });
            let record = announced.await.or(reported);
            let view = &self.context.view;
            let record = record.filter(|record| !view.is_hidden(cache, record.info.path.hash()));
            record.ok_or(())
        };
        self.sync.look_up(look_up).await.ok()
    }

    /// Returns the holders of a NAR, whether or not they are connected.
    pub(crate) fn all_holders(&self, nar: &NarHash) -> Vec<NodeId> {
        let mut holders = Vec::new();
        for reply in &self.state.lock().results {
            if reply.record.info.nar_hash == *nar {
                holders.push(reply.from);
            }
        }
        holders.extend(self.context.view.holders(nar));
        holders.sort();
        holders.dedup();
        holders
    }

    /// Returns the connected holders of a NAR, except those that are given up.
    pub(crate) fn holders(&self, nar: &NarHash) -> Vec<NodeId> {
        let context = &self.context;
        let mut holders = self.all_holders(nar);
        holders.retain(|node| {
            context.is_connected(node) && context.reachability(*node) != Reachability::GivenUp
        });
        holders
    }

    /// Returns all holders of a NAR, except those that have lately turned out not to have it.
    pub(crate) fn candidates(&self, nar: &NarHash) -> Vec<NodeId> {
        let mut holders = self.all_holders(nar);
        let undelivered = &self.state.lock().undelivered;
        holders.retain(|node| {
            undelivered
                .get(&(*node, *nar))
                .is_none_or(|at| at.elapsed() >= UNDELIVERED_TTL)
        });
        holders
    }

    fn is_offered(&self, nar: &NarHash) -> bool {
        let mut holders = self.candidates(nar).into_iter();
        holders.any(|node| self.context.is_reachable(node))
    }

    /// Returns the holders to dial in a cluster too large for a full mesh. Those on Wi-Fi or paused by a user go last.
    /// Each node ranks them in its own fixed order, so a closure needs few connections, and the load is spread.
    pub(crate) fn holders_to_dial(&self, nar: &NarHash) -> Vec<NodeId> {
        let context = &self.context;
        let mut holders = self.candidates(nar);
        // This drops the holders whose existing connection is silent.
        holders.retain(|node| context.is_reachable(*node) || !context.is_connected(node));
        // A popular NAR has many holders. If two are connected, ranking all the others would be wasted work.
        let connected = holders.iter().filter(|node| context.is_connected(node));
        if connected.count() > 1 {
            holders.retain(|node| context.is_connected(node));
        }
        let mut holders = rank(context.me.as_bytes(), holders);
        let view = &context.view;
        holders.sort_by_cached_key(|node| (view.is_paused(*node), view.is_wireless(*node)));
        holders
    }

    /// Records that the holders that respond did not deliver a NAR, so that its narinfo is no longer served for them.
    pub(crate) fn mark_undelivered(&self, nar: &NarHash) {
        let mut holders = self.all_holders(nar);
        holders.retain(|node| self.context.is_reachable(*node));
        let undelivered = &mut self.state.lock().undelivered;
        undelivered.retain(|_, at| at.elapsed() < UNDELIVERED_TTL);
        for node in holders {
            undelivered.insert((node, *nar), Instant::now());
        }
    }

    /// Returns whether a peer recently returned this record. The directory may not have it yet.
    pub(crate) fn was_found_by_query(&self, record: &PathRecord) -> bool {
        self.recent_result(|other| other == record).is_some()
    }

    /// Drops cached replies for a path once the directory has an update for it. So a caller that consults both must
    /// read the replies first, or it may find a path in neither.
    pub(crate) fn forget(&self, cache: CacheId, hash: &StorePathHash) {
        let key = (cache, *hash);
        self.context.view.stop_hiding(key);
        let mut state = self.state.lock();
        state.results.retain(|reply| key_of(&reply.record) != key);
    }

    /// Hides locally removed paths until the directory reflects the removal.
    pub(crate) fn hide(&self, cache: CacheId, hashes: &[StorePathHash]) {
        self.context.view.hide(cache, hashes);
        let all: BTreeSet<PathKey> = hashes.iter().map(|hash| (cache, *hash)).collect();
        let mut state = self.state.lock();
        state
            .results
            .retain(|reply| !all.contains(&key_of(&reply.record)));
    }

    pub(crate) fn found_by_query(
        &self,
        cache: CacheId,
        hash: &StorePathHash,
    ) -> Option<Arc<PathRecord>> {
        self.recent_result(|record| key_of(record) == (cache, *hash))
    }

    /// Returns a path with this NAR that a peer returned recently, perhaps ahead of its announcement.
    pub(crate) fn nar_found_by_query(
        &self,
        cache: CacheId,
        nar: NarHash,
    ) -> Option<Arc<PathRecord>> {
        self.recent_result(|record| record.cache == cache && record.info.nar_hash == nar)
    }

    fn recent_result(&self, is_match: impl Fn(&PathRecord) -> bool) -> Option<Arc<PathRecord>> {
        let state = self.state.lock();
        let result = state
            .results
            .iter()
            .rfind(|reply| reply.at.elapsed() < CACHED_TTL && is_match(&reply.record))?;
        let record = Arc::clone(&result.record);
        drop(state);
        // The path may have been removed or quarantined since the reply.
        self.context.view.accepts_reply(&record).then_some(record)
    }

    /// Joins the running query for a path, or starts one. Returns `None` if there are too many.
    fn query(
        &self,
        key: PathKey,
        quiet_peers: QuietPeers,
    ) -> Option<watch::Receiver<Option<Arc<PathRecord>>>> {
        let mut state = self.state.lock();
        if let Some(result) = state.queries.get(&key) {
            return Some(result.clone());
        }
        if state.queries.len() >= QUERIES_MAX {
            return None;
        }
        let (done, result) = watch::channel(None);
        state.queries.insert(key, result.clone());
        state.unsent.push(PathQuery {
            key,
            awaited: Vec::new(),
            quiet_peers,
            done: Some(done),
        });
        if !std::mem::replace(&mut state.is_sending, true) {
            spawn(self.clone().send_all());
        }
        Some(result)
    }
}

/// A query for one path to several peers at once. The first valid reply wins.
struct PathQuery {
    key: PathKey,
    /// The peers that have not replied yet.
    awaited: Vec<NodeId>,
    quiet_peers: QuietPeers,
    /// This is taken when the callers get their result.
    done: Option<watch::Sender<Option<Arc<PathRecord>>>>,
}

// The task that batches the unsent queries, sends them to the peers, and processes the replies.
impl PathFinder {
    /// A request costs far more than one more path in it. So the queries that arrive while a request is in flight share
    /// the next request.
    async fn send_all(self) {
        loop {
            let Some((cache, batch)) = self.state.lock().next_batch() else {
                return;
            };
            let _ = timeout(GATHER_MAX, spawn(self.clone().send(cache, batch))).await;
        }
    }

    /// Sends one request to each peer. It also records which peers reply late, so that later misses need not wait.
    async fn send(self, cache: CacheId, batch: Vec<PathQuery>) {
        let context = self.context.clone();
        let mut batch = blocking(move || assign_peers(&context, batch)).await;
        self.skip_quiet_peers(&mut batch);
        let mut hashes = BTreeMap::<NodeId, Vec<StorePathHash>>::new();
        for query in &batch {
            for node in &query.awaited {
                hashes.entry(*node).or_default().push(query.key.1);
            }
        }
        let context = &self.context;
        let mut requests: FuturesUnordered<_> = hashes
            .into_iter()
            .map(|(node, hashes)| async move {
                let request = LookUpPaths { cache, hashes };
                (node, context.call_prompt(node, request, None).await)
            })
            .collect();
        let late_after = context.lookup_deadline() / 2;
        let mut timer = pin!(sleep(late_after));
        let mut is_late = false;
        loop {
            let awaited = self.resolve_misses(&mut batch);
            if awaited.is_empty() {
                return;
            }
            tokio::select! {
                Some((from, reply)) = requests.next() => {
                    if reply.is_ok() && !is_late {
                        context.network.link(from).record_prompt_lookup();
                    }
                    self.take_reply(&mut batch, from, reply.unwrap_or_default()).await;
                }
                () = &mut timer, if !is_late => {
                    is_late = true;
                    for node in awaited {
                        context.network.link(node).record_late_lookup(late_after);
                    }
                }
            }
        }
    }

    /// Removes the quiet peers from the queries that may skip them, and watches the peers for the misses to come.
    fn skip_quiet_peers(&self, batch: &mut [PathQuery]) {
        let mut quiet: BTreeSet<NodeId> = batch
            .iter()
            .flat_map(|query| query.awaited.iter().copied())
            .collect();
        for node in &quiet {
            self.notices.watch(*node);
        }
        quiet.retain(|node| self.notices.is_quiet(*node));
        for query in batch {
            if self.may_skip_quiet(query.key, query.quiet_peers) {
                query.awaited.retain(|node| !quiet.contains(node));
            }
        }
    }

    /// Reports a miss for the queries that have no peer worth waiting for. Returns all peers that have not replied yet.
    fn resolve_misses(&self, batch: &mut [PathQuery]) -> BTreeSet<NodeId> {
        let mut awaited = BTreeSet::new();
        for query in batch {
            if query.awaited.iter().all(|node| self.is_too_late(*node)) {
                self.state.lock().resolve_query(query, None);
            }
            awaited.extend(&query.awaited);
        }
        awaited
    }

    /// Returns whether a peer keeps replying late. One that has just sent a notice is exempt, if it can reply in time.
    fn is_too_late(&self, node: NodeId) -> bool {
        self.context.network.link(node).is_always_late() && !self.notices.should_await(node)
    }

    async fn take_reply(&self, batch: &mut [PathQuery], from: NodeId, records: Vec<PathRecord>) {
        let mut records: BTreeMap<_, _> = records
            .into_iter()
            .map(|record| (key_of(&record), record))
            .collect();
        for query in batch.iter_mut().filter(|one| one.awaited.contains(&from)) {
            query.awaited.retain(|node| *node != from);
            let Some(record) = records.remove(&query.key) else {
                continue;
            };
            let view = self.context.view.clone();
            if let Some(record) = blocking(move || verify_record(&view, record)).await {
                query.awaited.clear();
                let mut state = self.state.lock();
                state.remember(from, Arc::clone(&record));
                state.resolve_query(query, Some(record));
            }
        }
    }
}

/// Picks for each query the nearest peers that have the right to read its path (`audience`), since the query itself
/// would reveal a private path. It blocks.
fn assign_peers(context: &ClusterContext, mut batch: Vec<PathQuery>) -> Vec<PathQuery> {
    let mut peers = context.network.peers();
    peers.sort_by_key(|peer| (peer.rtt.unwrap_or(Duration::MAX), peer.node));
    for query in &mut batch {
        query.awaited = context.audience(query.key, peers.iter().map(|peer| peer.node).collect());
        query.awaited.truncate(QUERIED_PEERS_MAX);
    }
    batch
}

impl FinderState {
    /// Takes the oldest unsent queries of one cache. After `None`, `send_all` must stop.
    fn next_batch(&mut self) -> Option<(CacheId, Vec<PathQuery>)> {
        self.is_sending = !self.unsent.is_empty();
        let (cache, _) = self.unsent.first()?.key;
        let of_cache = self.unsent.extract_if(.., |query| query.key.0 == cache);
        Some((cache, of_cache.take(HASHES_MAX).collect()))
    }

    fn resolve_query(&mut self, query: &mut PathQuery, record: Option<Arc<PathRecord>>) {
        if let Some(done) = query.done.take() {
            self.queries.remove(&query.key);
            done.send_replace(record);
        }
    }

    fn remember(&mut self, from: NodeId, record: Arc<PathRecord>) {
        self.undelivered.retain(|(node, _), _| *node != from);
        if self.results.len() == CACHED_MAX {
            self.results.pop_front();
        }
        let at = Instant::now();
        self.results
            .push_back(CachedPeerRecord { record, from, at });
    }
}

/// Returns the record if a key of its cache signed it, and it was not removed since its push.
fn verify_record(view: &DirectoryView, record: PathRecord) -> Option<Arc<PathRecord>> {
    let config = view.cache(record.cache)?;
    let fingerprint = record.info.fingerprint(&config.store_dir);
    let keys = config.trusted_keys();
    keys.verify(&fingerprint, &record.info.signatures)?;
    view.accepts_reply(&record).then(|| Arc::new(record))
}

/// A query waits at most this long for the previous request. On a LAN the reply comes sooner.
const GATHER_MAX: Duration = Duration::from_millis(1);
const QUERIED_PEERS_MAX: usize = 8;
/// At most this many lookups are in flight. Further ones have to be repeated.
const QUERIES_MAX: usize = 1024;
/// A cached reply must live longer than gossip takes to deliver the record.
const CACHED_TTL: Duration = Duration::from_secs(30);
const UNDELIVERED_TTL: Duration = Duration::from_secs(60);
/// At most this many replies are cached.
const CACHED_MAX: usize = 1024;
