//! Finding a path in the cluster: directory first, live peers and the bucket second, one deadline.
//!
//! The directory covers all paths received by gossip. If it lacks a path or no holder is connected,
//! peers are queried and the bucket is checked. Concurrent callers share one lookup per path. At
//! the deadline the caller gets a miss, but the lookup continues so that a retry sees its result.
//!
//! A query reveals its path, so it goes only to authorized peers: see [`Audience`].

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::network::Network;
use attic_p2p::record::{PathRecord, Record};
use attic_store::{NarHash, StorePathHash};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout_at;
use tracing::instrument;

use crate::bucket::SharedBucket;
use crate::cluster::audience::Audience;
use crate::cluster::meeting::Meeting;
use crate::cluster::query::{Query, Reply};
use crate::cluster::view::DirectoryView;
use crate::sys::log::TRACED;
use crate::sys::task::blocking;

/// A path of a cluster's cache.
type Key = (CacheId, StorePathHash);

/// Looks paths up in the cluster.
pub(crate) struct Finder {
    parts: Parts,
    state: Arc<Mutex<State>>,
}

/// The parts that a [`Finder`] uses.
pub(crate) struct Parts {
    pub(crate) view: DirectoryView,
    pub(crate) network: Network,
    /// No miss is reported until the meeting is over.
    pub(crate) meeting: Meeting,
    pub(crate) audience: Audience,
    /// Time limit per lookup.
    pub(crate) deadline: Duration,
    pub(crate) bucket: Option<Arc<SharedBucket>>,
}

#[derive(Default)]
struct State {
    /// Lookups in flight.
    probes: BTreeMap<Key, watch::Receiver<Probe>>,
    /// Peer replies that the directory may not reflect yet, newest last.
    heard: VecDeque<Heard>,
    /// Local removals that the directory may not reflect yet.
    removed: BTreeMap<Key, Instant>,
    /// Peers that failed to deliver a NAR to a waiting client and have not answered a query since.
    silent: BTreeMap<NodeId, Instant>,
}

impl State {
    fn is_removed(&self, key: &Key) -> bool {
        let at = self.removed.get(key);
        at.is_some_and(|at| at.elapsed() < HEARD_FOR)
    }

    fn is_silent(&self, node: &NodeId) -> bool {
        let at = self.silent.get(node);
        at.is_some_and(|at| at.elapsed() < SILENT_FOR)
    }
}

/// The state of a lookup.
#[derive(Clone, Debug)]
enum Probe {
    UnderWay,
    Over(Option<Arc<PathRecord>>),
}

/// A path record received from a peer.
#[derive(Clone)]
struct Heard {
    record: Arc<PathRecord>,
    from: NodeId,
    at: Instant,
}

impl Finder {
    pub(crate) fn new(parts: Parts) -> Finder {
        Finder {
            parts,
            state: Arc::default(),
        }
    }

    /// Finds a path that a connected peer or the bucket has.
    ///
    /// Returns within the deadline, except just after startup, when it also waits for the first
    /// peer connections. Dropping the future does not stop the lookup.
    #[instrument(target = TRACED, level = "debug", name = "cluster lookup", skip_all)]
    pub(crate) async fn path(
        &self,
        cache: CacheId,
        hash: StorePathHash,
    ) -> Option<Arc<PathRecord>> {
        let was_over = self.parts.meeting.is_over();
        let found = self.look_up(cache, hash).await;
        if found.is_some() || was_over {
            return found;
        }
        self.parts.meeting.over().await;
        self.look_up(cache, hash).await
    }

    async fn look_up(&self, cache: CacheId, hash: StorePathHash) -> Option<Arc<PathRecord>> {
        let deadline = tokio::time::Instant::now() + self.parts.deadline;
        if self.state.lock().is_removed(&(cache, hash)) {
            return None;
        }
        let bucket = self.parts.bucket.as_ref();
        let bucket = bucket.filter(|bucket| bucket.is_reachable());
        let (view, in_bucket) = (self.parts.view.clone(), bucket.cloned());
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
        if let Some(record) =
            self.recent_answer(|record| record.cache == cache && *record.info.path.hash() == hash)
            && self.is_offered(&record.info.nar_hash)
        {
            return Some(record);
        }
        // No connected, responsive holder is known.
        let in_bucket = async {
            let ((record, _), bucket) = known.zip(bucket)?;
            let is_there = bucket.has_by_now(record.manifest).await;
            is_there.then_some(record)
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
    async fn ask(&self, key: Key) -> Option<Arc<PathRecord>> {
        let mut probe = self.probe(key);
        let over = probe.wait_for(|probe| matches!(probe, Probe::Over(_)));
        match &*over.await.ok()? {
            Probe::Over(found) => found.clone(),
            Probe::UnderWay => None,
        }
    }

    /// Finds a path of the cache with this NAR in the directory or in recent peer replies.
    pub(crate) async fn nar(&self, cache: CacheId, nar: NarHash) -> Option<Arc<PathRecord>> {
        let was_over = self.parts.meeting.is_over();
        let found = self.known_nar(cache, nar).await;
        if found.is_some() || was_over {
            return found;
        }
        self.parts.meeting.over().await;
        self.known_nar(cache, nar).await
    }

    async fn known_nar(&self, cache: CacheId, nar: NarHash) -> Option<Arc<PathRecord>> {
        let view = self.parts.view.clone();
        let known = blocking(move || view.nar(cache, &nar)).await;
        let record = known
            .map(Arc::new)
            .or_else(|| self.nar_found_by_query(cache, nar))?;
        let key = (cache, *record.info.path.hash());
        (!self.state.lock().is_removed(&key)).then_some(record)
    }

    pub(crate) fn audience(&self) -> &Audience {
        &self.parts.audience
    }

    /// The connected holders of a NAR.
    pub(crate) fn sources(&self, nar: &NarHash) -> Vec<NodeId> {
        let status = self.parts.network.status();
        let is_connected = |node: &NodeId| status.peers.iter().any(|peer| peer.node == *node);
        let mut sources = self.parts.view.holders(nar);
        let state = self.state.lock();
        let heard = state.heard.iter();
        sources.extend(
            heard
                .filter(|heard| heard.record.info.nar_hash == *nar)
                .map(|heard| heard.from),
        );
        sources.sort();
        sources.dedup();
        sources.retain(is_connected);
        sources
    }

    /// Whether the NAR has a connected holder that has not recently failed a client.
    pub(crate) fn is_offered(&self, nar: &NarHash) -> bool {
        let sources = self.sources(nar);
        let state = self.state.lock();
        sources.iter().any(|node| !state.is_silent(node))
    }

    /// Marks a NAR's holders as unresponsive after a client received nothing. A frozen node stays
    /// connected for up to a minute. Until it answers, paths with no other holder are misses, so
    /// that more clients do not wait.
    pub(crate) fn nothing_came_of(&self, nar: &NarHash) {
        let sources = self.sources(nar);
        let now = Instant::now();
        let mut state = self.state.lock();
        state.silent.retain(|_, at| at.elapsed() < SILENT_FOR);
        state
            .silent
            .extend(sources.into_iter().map(|node| (node, now)));
    }

    pub(crate) fn connected(&self) -> Vec<NodeId> {
        let status = self.parts.network.status();
        status.peers.iter().map(|peer| peer.node).collect()
    }

    pub(crate) fn is_connected(&self, node: &NodeId) -> bool {
        let status = self.parts.network.status();
        status.peers.iter().any(|peer| peer.node == *node)
    }

    /// Whether a peer recently returned this record. The directory may not have it yet.
    pub(crate) fn was_found_by_query(&self, record: &PathRecord) -> bool {
        self.recent_answer(|heard| heard == record).is_some()
    }

    /// Drops cached replies for a path once the directory has an update for it.
    pub(crate) fn forget(&self, cache: CacheId, hash: &StorePathHash) {
        let other =
            |heard: &Heard| heard.record.cache != cache || heard.record.info.path.hash() != hash;
        let mut state = self.state.lock();
        state.heard.retain(other);
        state.removed.remove(&(cache, *hash));
    }

    /// Hides locally removed paths until the directory reflects the removal.
    pub(crate) fn hide(&self, cache: CacheId, hashes: &[StorePathHash]) {
        let mut state = self.state.lock();
        let now = Instant::now();
        state.removed.retain(|_, at| at.elapsed() < HEARD_FOR);
        for hash in hashes.iter().take(HEARD_MAX) {
            state.removed.insert((cache, *hash), now);
        }
        drop(state);
        for hash in hashes {
            let other = |heard: &Heard| {
                heard.record.cache != cache || heard.record.info.path.hash() != hash
            };
            self.state.lock().heard.retain(other);
        }
    }

    /// Whether a path was just removed here, and the directory may still have it.
    pub(crate) fn is_hidden(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        self.state.lock().is_removed(&(cache, *hash))
    }

    /// Finds a path in recent peer replies.
    pub(crate) fn found_by_query(
        &self,
        cache: CacheId,
        hash: &StorePathHash,
    ) -> Option<Arc<PathRecord>> {
        self.recent_answer(|record| record.cache == cache && record.info.path.hash() == hash)
    }

    /// A path with this NAR that a peer returned recently, perhaps ahead of its announcement.
    pub(crate) fn nar_found_by_query(
        &self,
        cache: CacheId,
        nar: NarHash,
    ) -> Option<Arc<PathRecord>> {
        self.recent_answer(|record| record.cache == cache && record.info.nar_hash == nar)
    }

    fn recent_answer(&self, wanted: impl Fn(&PathRecord) -> bool) -> Option<Arc<PathRecord>> {
        let state = self.state.lock();
        let fresh = |heard: &&Heard| heard.at.elapsed() < HEARD_FOR;
        let mut latest = state.heard.iter().rev().filter(fresh);
        latest
            .find(|heard| wanted(&heard.record))
            .map(|heard| Arc::clone(&heard.record))
    }

    /// The look-up of a path: the one under way, or a new one.
    fn probe(&self, key: Key) -> watch::Receiver<Probe> {
        let mut state = self.state.lock();
        if let Some(probe) = state.probes.get(&key) {
            return probe.clone();
        }
        let (done, probe) = watch::channel(Probe::UnderWay);
        let peers = self.peers();
        if peers.is_empty() || state.probes.len() >= PROBES_MAX {
            let _ = done.send(Probe::Over(None));
            return probe;
        }
        state.probes.insert(key, probe.clone());
        drop(state);
        let (view, network) = (self.parts.view.clone(), self.parts.network.clone());
        let (state, audience) = (Arc::clone(&self.state), self.parts.audience.clone());
        tokio::spawn(async move {
            let peers = blocking(move || audience.of(key, peers)).await;
            let found = ask_all(&network, &view, peers, key).await;
            let mut state = state.lock();
            state.probes.remove(&key);
            let record = found.map(|heard| {
                state.silent.remove(&heard.from);
                if state.heard.len() == HEARD_MAX {
                    state.heard.pop_front();
                }
                let record = Arc::clone(&heard.record);
                state.heard.push_back(heard);
                record
            });
            drop(state);
            let _ = done.send(Probe::Over(record));
        });
        probe
    }

    /// Connected peers, nearest first.
    fn peers(&self) -> Vec<NodeId> {
        let mut peers = self.parts.network.peers();
        peers.sort_by_key(|peer| (peer.rtt.unwrap_or(Duration::MAX), peer.node));
        peers.into_iter().map(|peer| peer.node).collect()
    }
}

/// Asks peers at once; the first good answer counts.
async fn ask_all(
    network: &Network,
    view: &DirectoryView,
    peers: Vec<NodeId>,
    key: Key,
) -> Option<Heard> {
    let question = Query::Paths {
        cache: key.0,
        hashes: vec![key.1],
    }
    .encode();
    let mut asking = JoinSet::new();
    for node in peers.into_iter().take(ASKED_MAX) {
        let (network, question) = (network.clone(), question.clone());
        asking.spawn(async move { (node, network.request(node, question).await) });
    }
    while let Some(answered) = asking.join_next().await {
        let Ok((from, Ok(bytes))) = answered else {
            continue;
        };
        let Some(Reply::Paths(answers)) = Reply::decode(&bytes) else {
            continue;
        };
        let Some(Some(record)) = answers.into_iter().next() else {
            continue;
        };
        let view = view.clone();
        let record = blocking(move || believed(&view, key, &record)).await;
        if let Some(record) = record {
            let record = Arc::new(record);
            let at = Instant::now();
            return Some(Heard { record, from, at });
        }
    }
    None
}

/// The record, if it answers the question and a key of the cache signed it.
fn believed(view: &DirectoryView, key: Key, record: &[u8]) -> Option<PathRecord> {
    let Ok(Record::Path(record)) = Record::decode(record) else {
        return None;
    };
    let config = view.cache(key.0)?;
    let fingerprint = record.info.fingerprint(&config.store_dir);
    let signed = config
        .trusted_keys()
        .verify(&fingerprint, &record.info.signatures)
        .is_some();
    let fits = record.cache == key.0 && *record.info.path.hash() == key.1;
    (signed && fits).then_some(record)
}

/// Peers asked about one path.
const ASKED_MAX: usize = 8;
/// Maximum lookups in flight. Beyond this, a path missing from the directory is a miss.
const PROBES_MAX: usize = 1024;
/// Lifetime of a cached reply. Exceeds the gossip delay.
const HEARD_FOR: Duration = Duration::from_secs(30);
/// Longer than a connection to an unresponsive peer lasts.
const SILENT_FOR: Duration = Duration::from_secs(60);
/// Maximum cached replies.
const HEARD_MAX: usize = 1024;
