//! Finds a path in the cluster: in the directory first, then by a query to the peers.
//!
//! The directory covers all paths received by gossip. If it lacks a path or no holder is connected,
//! peers are queried. Concurrent callers share one query per path, and their queries one request
//! per peer. At the deadline the caller gets a miss, but the query continues so that a retry sees
//! its result. A far peer that is [quiet](PushNotices) is still asked, but no miss waits for it. The
//! same holds for a peer that keeps answering late, except just after a push there.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::fetch::STALLED_AFTER;
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::placement::rank;
use attic_p2p::record::PathRecord;
use attic_store::{NarHash, StorePathHash};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout, timeout_at};
use tracing::instrument;

use crate::caches::SharedCache;
use crate::cluster::directory::view::{DirectoryView, PathKey, key_of};
use crate::cluster::network::context::ClusterContext;
use crate::cluster::network::query::HASHES_MAX;
use crate::cluster::network::request::LookUpPaths;
use crate::cluster::requests::push_notices::PushNotices;
use crate::cluster::requests::startup_sync::StartupSync;
use crate::sys::clock::unix_now;
use crate::sys::log::TRACED;
use crate::sys::task::{blocking, spawn};

/// Looks paths up in the cluster.
pub(crate) struct Finder {
    pub(crate) context: ClusterContext,
    /// No miss is reported until it is over.
    pub(crate) sync: StartupSync,
    /// Time limit per lookup.
    pub(crate) deadline: Duration,
    pub(crate) notices: Arc<PushNotices>,
    pub(crate) state: Arc<Mutex<FinderState>>,
}

#[derive(Default)]
pub(crate) struct FinderState {
    /// Lookups in flight. Each closes its channel when it is over.
    queries: BTreeMap<PathKey, watch::Receiver<Option<Arc<PathRecord>>>>,
    /// The queries that are not sent yet.
    unsent: Vec<PathQuery>,
    is_sending: bool,
    /// Peer replies that the directory may not reflect yet, newest last.
    results: VecDeque<QueryResult>,
    /// Local removals that the directory may not reflect yet.
    removed: BTreeMap<PathKey, Instant>,
    /// The NARs that a living peer has failed to deliver to a waiting client, until it answers a query.
    undelivered: BTreeMap<(NodeId, NarHash), Instant>,
    /// The absent holders for which a client has waited in vain, and when. The wall clock also counts
    /// a sleep, after which they may be in reach.
    missed: BTreeMap<NodeId, u64>,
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
        let mut announced = Vec::new();
        // Most look-ups are misses, which read no log and so need no other thread.
        if self.context.view.is_announced(cache, &hash) {
            let view = self.context.view.clone();
            let builds = blocking(move || view.builds(cache, &hash)).await;
            announced.extend(builds.into_iter().map(Arc::new));
        }
        let mut known = announced
            .iter()
            .cloned()
            .chain(self.found_by_query(cache, &hash));
        if let Some(record) = known.find(|record| self.is_offered(&record.info.nar_hash)) {
            return Some(record);
        }
        if let Some(record) = announced.into_iter().next()
            && self.serves_nar_of(&record).await
        {
            return Some(record);
        }
        let mut query = self.query((cache, hash))?;
        let found = timeout_at(deadline, query.wait_for(Option::is_some)).await;
        found.ok()?.ok()?.clone()
    }

    /// Whether this node stores the NAR for another path of the same cache. It then counts as a
    /// holder, and may be the only one.
    async fn serves_nar_of(&self, record: &PathRecord) -> bool {
        let local = Arc::clone(&self.context.local);
        let id = record.cache;
        let nar = record.info.nar_hash;
        blocking(move || {
            let is_shown =
                |cache: SharedCache| local.store.shows_nar(&cache.name, &nar).unwrap_or(false);
            local.caches.find_shared(&id).is_some_and(is_shown)
                && matches!(local.store.nar(&nar), Ok(Some(_)))
                && !local.store.is_damaged(&nar)
        })
        .await
    }

    /// A path of the directory, whether or not a holder is connected.
    pub(crate) async fn announced(
        &self,
        cache: CacheId,
        hash: StorePathHash,
    ) -> Option<Arc<PathRecord>> {
        let record = self.sync.look_up(|| self.in_directory(cache, hash)).await?;
        if self.is_hidden(cache, &hash) {
            return None;
        }
        Some(record)
    }

    /// A path of the directory or, ahead of gossip, of a connected peer.
    pub(crate) async fn announced_or_found(
        &self,
        cache: CacheId,
        hash: StorePathHash,
    ) -> Option<Arc<PathRecord>> {
        match self.announced(cache, hash).await {
            Some(record) => Some(record),
            None => self.path(cache, hash).await,
        }
    }

    async fn in_directory(&self, cache: CacheId, hash: StorePathHash) -> Option<Arc<PathRecord>> {
        if !self.context.view.is_announced(cache, &hash) {
            return None;
        }
        let view = self.context.view.clone();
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
            let view = self.context.view.clone();
            let announced = blocking(move || {
                let named = path
                    .and_then(|hash| view.path(cache, &hash))
                    .filter(|record| record.info.nar_hash == nar);
                named.or_else(|| view.nar(cache, &nar)).map(Arc::new)
            });
            let record = (announced.await).or_else(|| self.nar_found_by_query(cache, nar));
            record.filter(|record| !self.is_hidden(cache, record.info.path.hash()))
        };
        self.sync.look_up(look_up).await
    }

    /// The connected holders of a NAR.
    pub(crate) fn holders(&self, nar: &NarHash) -> Vec<NodeId> {
        let mut holders = self.context.view.holders(nar);
        let sender =
            |reply: &QueryResult| (reply.record.info.nar_hash == *nar).then_some(reply.from);
        holders.extend(self.state.lock().results.iter().filter_map(sender));
        holders.sort();
        holders.dedup();
        holders.retain(|node| self.context.is_connected(node));
        holders
    }

    /// Whether a holder answers but cannot send the NAR, like an older member behind a relay.
    pub(crate) fn is_out_of_reach(&self, nar: &NarHash) -> bool {
        let context = &self.context;
        context
            .view
            .holders(nar)
            .iter()
            .any(|node| context.answers(node) && !context.is_connected(node))
    }

    /// Whether the NAR has a connected holder that has not recently failed a client.
    pub(crate) fn is_offered(&self, nar: &NarHash) -> bool {
        !self.responsive(nar, self.holders(nar)).is_empty()
    }

    /// The holders that are worth a connection in a large cluster. Each node has its own order, so a
    /// closure needs few connections, and the nodes spread over the holders.
    pub(crate) fn holders_to_dial(&self, nar: &NarHash) -> Vec<NodeId> {
        let context = &self.context;
        let mut holders = self.responsive(nar, context.view.holders(nar));
        holders.retain(|node| context.is_connected(node) || !context.answers(node));
        // Ranking all holders of a popular NAR would be wasted.
        if holders
            .iter()
            .filter(|node| context.is_connected(node))
            .count()
            > 1
        {
            holders.retain(|node| context.is_connected(node));
        }
        let mut holders = rank(context.me.as_bytes(), holders);
        holders.sort_by_cached_key(|node| {
            (
                context.view.is_paused(*node),
                context.view.is_wireless(*node),
            )
        });
        holders
    }

    fn responsive(&self, nar: &NarHash, mut holders: Vec<NodeId>) -> Vec<NodeId> {
        holders.retain(|node| !self.context.network.link(*node).is_asleep());
        let undelivered = &self.state.lock().undelivered;
        holders.retain(|node| {
            undelivered
                .get(&(*node, *nar))
                .is_none_or(|at| at.elapsed() >= UNDELIVERED_FOR)
        });
        holders
    }

    /// Notes that a client received nothing from a NAR's holders. Until they answer, the NAR is a
    /// miss, and so is all that only a silent one has. More clients then do not wait.
    pub(crate) fn mark_holders_unresponsive(&self, nar: &NarHash) {
        let holders = self.holders(nar);
        if holders.is_empty() {
            let absent = self.context.view.holders(nar);
            let missed = &mut self.state.lock().missed;
            missed.retain(|_, at| is_lately(*at));
            missed.extend(absent.into_iter().map(|node| (node, unix_now())));
        }
        let undelivered = &mut self.state.lock().undelivered;
        undelivered.retain(|_, at| at.elapsed() < UNDELIVERED_FOR);
        for node in holders {
            undelivered.insert((node, *nar), Instant::now());
            let link = self.context.network.link(node);
            if link.silence() >= STALLED_AFTER {
                link.failed_client();
            }
        }
    }

    /// Whether a client has lately waited in vain for each holder of a NAR to connect.
    pub(crate) fn has_missed_holders(&self, nar: &NarHash) -> bool {
        let holders = self.context.view.holders(nar);
        let missed = &self.state.lock().missed;
        !holders.is_empty()
            && holders
                .iter()
                .all(|node| missed.get(node).is_some_and(|at| is_lately(*at)))
    }

    /// The next absence of this member is worth a wait again.
    pub(crate) fn peer_connected(&self, node: &NodeId) {
        self.state.lock().missed.remove(node);
    }

    /// Whether a peer recently returned this record. The directory may not have it yet.
    pub(crate) fn was_found_by_query(&self, record: &PathRecord) -> bool {
        self.recent_result(|other| other == record).is_some()
    }

    /// Drops cached replies for a path once the directory has an update for it.
    pub(crate) fn forget(&self, cache: CacheId, hash: &StorePathHash) {
        let mut state = self.state.lock();
        let key = (cache, *hash);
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
        let record = Arc::clone(&state.results.iter().rfind(fits)?.record);
        drop(state);
        // A removal may have arrived since.
        self.context.view.accepts_answer(&record).then_some(record)
    }

    /// The query for a path: the one under way, or a new one among the nearest peers.
    fn query(&self, key: PathKey) -> Option<watch::Receiver<Option<Arc<PathRecord>>>> {
        let mut state = self.state.lock();
        if let Some(result) = state.queries.get(&key) {
            return Some(result.clone());
        }
        let has_peers = !self.context.network.status().peers.is_empty();
        if !has_peers || state.queries.len() >= QUERIES_MAX {
            return None;
        }
        let (done, result) = watch::channel(None);
        state.queries.insert(key, result.clone());
        state.unsent.push(PathQuery {
            key,
            open: Vec::new(),
            is_announced: false,
            done: Some(done),
        });
        if !std::mem::replace(&mut state.is_sending, true) {
            let sender = QuerySender {
                context: self.context.clone(),
                state: Arc::clone(&self.state),
                notices: Arc::clone(&self.notices),
                late_after: self.deadline / 2,
            };
            spawn(sender.send_all());
        }
        Some(result)
    }
}

/// A query to several peers at once. The first good answer counts.
struct PathQuery {
    key: PathKey,
    /// The peers whose answer is still wanted.
    open: Vec<NodeId>,
    /// Then any peer may have a copy that its log does not show yet.
    is_announced: bool,
    /// Taken when the callers have their answer.
    done: Option<watch::Sender<Option<Arc<PathRecord>>>>,
}

#[derive(Clone)]
struct QuerySender {
    context: ClusterContext,
    state: Arc<Mutex<FinderState>>,
    notices: Arc<PushNotices>,
    late_after: Duration,
}

impl QuerySender {
    /// A request costs far more than one more path in it. So the queries that arrive while one is
    /// on its way share the next.
    async fn send_all(self) {
        loop {
            let Some((cache, batch)) = self.state.lock().next_batch() else {
                return;
            };
            let _ = timeout(GATHER_MAX, spawn(self.clone().send(cache, batch))).await;
        }
    }

    async fn send(self, cache: CacheId, batch: Vec<PathQuery>) {
        let context = self.context.clone();
        let mut batch = blocking(move || with_peers(&context, batch)).await;
        let mut hashes = BTreeMap::<NodeId, Vec<StorePathHash>>::new();
        for query in &batch {
            for node in &query.open {
                hashes.entry(*node).or_default().push(query.key.1);
            }
        }
        let quiet: BTreeSet<NodeId> = hashes
            .keys()
            .copied()
            .filter(|node| self.notices.is_quiet(*node))
            .collect();
        let context = &self.context;
        let mut requests: FuturesUnordered<_> = hashes
            .into_iter()
            .map(|(node, hashes)| async move {
                (
                    node,
                    context.call(node, LookUpPaths { cache, hashes }).await,
                )
            })
            .collect();
        let mut timer = pin!(sleep(self.late_after));
        let mut is_late = false;
        loop {
            let open = self.answer_misses(&mut batch, &quiet);
            if open.is_empty() {
                return;
            }
            tokio::select! {
                Some((from, reply)) = requests.next() => {
                    if reply.is_ok() && !is_late {
                        context.network.link(from).was_prompt();
                    }
                    self.take_reply(&mut batch, from, reply.unwrap_or_default()).await;
                }
                () = &mut timer, if !is_late => {
                    is_late = true;
                    for node in open {
                        context.network.link(node).was_late(self.late_after);
                    }
                }
            }
        }
    }

    /// Answers the queries that have no peer worth waiting for. Returns all peers that are still open.
    fn answer_misses(&self, batch: &mut [PathQuery], quiet: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let mut open = BTreeSet::new();
        for query in batch {
            if query.open.iter().all(|node| {
                (quiet.contains(node) && !query.is_announced) || self.is_too_late(*node)
            }) {
                self.state.lock().answer(query, None);
            }
            open.extend(&query.open);
        }
        open
    }

    fn is_too_late(&self, node: NodeId) -> bool {
        self.context.network.link(node).is_always_late() && !self.notices.is_awaited(node)
    }

    async fn take_reply(&self, batch: &mut [PathQuery], from: NodeId, records: Vec<PathRecord>) {
        let mut records: BTreeMap<_, _> = records
            .into_iter()
            .map(|record| (key_of(&record), record))
            .collect();
        for query in batch.iter_mut().filter(|query| query.open.contains(&from)) {
            query.open.retain(|node| *node != from);
            let Some(record) = records.remove(&query.key) else {
                continue;
            };
            let view = self.context.view.clone();
            if let Some(record) = blocking(move || verified(&view, record)).await {
                query.open.clear();
                let mut state = self.state.lock();
                state.remember(from, Arc::clone(&record));
                state.answer(query, Some(record));
            }
        }
    }
}

/// Gives each query the nearest peers that may learn of its path. Blocks.
fn with_peers(context: &ClusterContext, mut batch: Vec<PathQuery>) -> Vec<PathQuery> {
    let mut peers = context.network.peers();
    peers.retain(|peer| peer.carries_paths);
    peers.sort_by_key(|peer| (peer.rtt.unwrap_or(Duration::MAX), peer.node));
    for query in &mut batch {
        query.open = context.audience(query.key, peers.iter().map(|peer| peer.node).collect());
        query.open.truncate(ASKED_MAX);
        query.is_announced = context.view.is_announced(query.key.0, &query.key.1);
    }
    batch
}

impl FinderState {
    /// The oldest unsent queries of one cache. `None` ends the sending.
    fn next_batch(&mut self) -> Option<(CacheId, Vec<PathQuery>)> {
        self.is_sending = !self.unsent.is_empty();
        let (cache, _) = self.unsent.first()?.key;
        let of_cache = self.unsent.extract_if(.., |query| query.key.0 == cache);
        Some((cache, of_cache.take(HASHES_MAX).collect()))
    }

    fn answer(&mut self, query: &mut PathQuery, record: Option<Arc<PathRecord>>) {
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
        self.results.push_back(QueryResult { record, from, at });
    }
}

/// The record, if a key of its cache signed it and it was not removed since its push.
fn verified(view: &DirectoryView, record: PathRecord) -> Option<Arc<PathRecord>> {
    let config = view.cache(record.cache)?;
    let fingerprint = record.info.fingerprint(&config.store_dir);
    let keys = config.trusted_keys();
    keys.verify(&fingerprint, &record.info.signatures)?;
    view.accepts_answer(&record).then(|| Arc::new(record))
}

fn is_lately(at: u64) -> bool {
    unix_now().abs_diff(at) < MISSED_FOR.as_secs()
}

/// The longest that a query waits for the request before it. A LAN answers sooner.
const GATHER_MAX: Duration = Duration::from_millis(1);
/// Peers asked about one path.
const ASKED_MAX: usize = 8;
/// Maximum lookups in flight. Beyond this, a path missing from the directory is a miss.
const QUERIES_MAX: usize = 1024;
/// Lifetime of a cached reply. Exceeds the gossip delay.
const CACHED_FOR: Duration = Duration::from_secs(30);
const MISSED_FOR: Duration = Duration::from_secs(600);
const UNDELIVERED_FOR: Duration = Duration::from_secs(60);
/// Maximum cached replies.
const CACHED_MAX: usize = 1024;
