//! Upstreams: external binary caches queried for paths that neither this node nor its cluster has.
//!
//! An upstream path's narinfo is served at once and offers the plain NAR, because its local
//! compressed form is unknown until stored. The NAR is fetched on demand and streamed while it is
//! stored. Once complete, the path is published in the requested cache as if it had been pushed.
//!
//! A narinfo is trusted only if signed by a key configured for that upstream, and is served with
//! its original signatures. A request to an overloaded upstream is repeated for a few seconds;
//! every other failure is treated as a miss.
//!
//! Nodes of a cluster share downloads: [`pull`](crate::cluster::pull).
//!
//! - [`health`]: circuit breaker; `request`: requests for narinfos and `nix-cache-info`;
//! - [`flight`]: one download per NAR; [`source`]: failover between upstreams; [`body`]: streaming
//!   to clients; [`passing`]: relaying NARs that do not fit.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::time::{Duration, Instant};

use attic_p2p::ids::{CacheId, NodeId};
use attic_store::narinfo::{Compression, NarInfoError, Unverified};
use attic_store::{
    CacheName, FileHash, NarHash, NarInfo, PathInfo, StoreDir, StoreError, StorePathHash,
    TrustedKeys,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::instrument;
use url::Url;

use crate::api::UpstreamStatus;
use crate::caches::publish::Publisher;
use crate::caches::signatures::may_show;
use crate::caches::{Cache, Caches};
use crate::cluster::slot::MeshSlot;
use crate::config::{Config, PullThroughConfig, UpstreamConfig};
use crate::metrics::UpstreamMetrics;
use crate::sys::clock::unix_now;
use crate::sys::http_client::{Client, FailureKind, FetchError};
use crate::sys::log::{TRACED, chain};
use crate::sys::recent::{Bounds, Recent};
use crate::sys::task::{blocking, spawn};
use crate::sys::tls::client_config;
use crate::upstream::flight::{Flights, publish};
use crate::upstream::health::Health;
use crate::upstream::request::fetch_priorities;

pub(crate) mod body;
pub(crate) mod flight;
mod health;
pub(crate) mod passing;
mod peer;
mod request;
mod source;

pub(crate) use self::flight::{Follower, PullError};

/// All upstreams of a node. Dropping this stops their tasks.
pub(crate) struct Upstreams {
    inner: Arc<Inner>,
    _stop: DropGuard,
}

struct Inner {
    upstreams: Vec<Upstream>,
    settings: PullThroughConfig,
    nar_size_max: u64,
    publisher: Publisher,
    mesh: Arc<MeshSlot>,
    state: Mutex<State>,
    flights: Flights,
    /// One permit per NAR that is read from an upstream.
    downloads: Arc<Semaphore>,
    /// One permit per NAR requested from peers first. A holder may wait on an upstream or on peers
    /// that do, but those never wait for one of these permits.
    shares: Arc<Semaphore>,
    /// One permit per lookup.
    lookups: Arc<Semaphore>,
    /// Ends stalled work at shutdown.
    closing: CancellationToken,
    /// Ends all work.
    stop: CancellationToken,
}

struct Upstream {
    config: UpstreamConfig,
    keys: TrustedKeys,
    client: Client,
    /// As configured, or as advertised by the upstream.
    priority: AtomicI32,
    health: Mutex<Health>,
    metrics: UpstreamMetrics,
    /// Whether an untrusted narinfo was already logged.
    mistrusted: AtomicBool,
}

/// A path of a cache: [`Cache::id`] and hash part.
type Key = (u32, StorePathHash);

struct State {
    /// Lookups in flight.
    lookups: BTreeMap<Key, UnderWay>,
    /// Cached hits.
    known: Recent<Key, Arc<Found>>,
    /// Cached hits by cache and NAR, retained longer because clients cache narinfos. After that,
    /// the path in the NAR's URL is looked up again.
    nars: Recent<(u32, NarHash), Arc<Found>>,
    /// Cached misses.
    absent: Recent<Key, ()>,
    /// NARs that an upstream advertised but did not deliver correctly.
    spoilt: Recent<(usize, NarHash), ()>,
    /// Peers skipped for a shared cache, because they have no upstreams for it or failed to
    /// deliver.
    unhelpful: Recent<(NodeId, CacheId), ()>,
}

/// A lookup in flight.
#[derive(Clone)]
struct UnderWay {
    question: Arc<Question>,
    /// Changes once, when the lookup ends.
    outcome: watch::Receiver<Option<Arc<Found>>>,
}

/// An upstream's narinfo with a verified signature.
pub(crate) struct Found {
    pub(crate) info: PathInfo,
    /// Index of the upstream.
    upstream: usize,
    /// The NAR's URL.
    url: Url,
    compression: Compression,
    file_hash: Option<FileHash>,
    question: Arc<Question>,
}

/// A narinfo query.
struct Question {
    hash: StorePathHash,
    store_dir: StoreDir,
    /// All eligible upstreams.
    asked: Vec<usize>,
    /// When it was asked, or will be asked again of an overloaded upstream.
    asked_at: Mutex<Instant>,
}

/// An upstream's response to a query.
enum Answer {
    Found(Arc<Found>),
    Absent,
    /// The query was skipped or failed, or the response is untrusted.
    Unknown,
}

impl Upstreams {
    /// Creates the configured upstreams, with `metrics` in the same order. Sends no request before
    /// [`Upstreams::start`].
    pub(crate) fn new(
        config: &Config,
        publisher: Publisher,
        mesh: Arc<MeshSlot>,
        metrics: Vec<UpstreamMetrics>,
    ) -> Upstreams {
        let (configs, tls) = (config.upstreams.iter().cloned(), client_config(Vec::new()));
        let upstreams = configs.zip(metrics).map(|(config, metrics)| Upstream {
            keys: TrustedKeys::new(config.public_keys.clone()),
            client: Client::new(tls.clone(), config.connect_timeout, config.timeout),
            priority: AtomicI32::new(config.priority.unwrap_or(PRIORITY_UNKNOWN)),
            health: Mutex::default(),
            mistrusted: AtomicBool::new(false),
            config,
            metrics,
        });
        let (settings, stop) = (config.pull_through.clone(), CancellationToken::new());
        Upstreams {
            _stop: stop.clone().drop_guard(),
            inner: Arc::new(Inner {
                upstreams: upstreams.collect(),
                nar_size_max: config.store.nar_size_max,
                publisher,
                mesh,
                state: Mutex::new(State::new(settings.negative_ttl)),
                flights: Flights::default(),
                downloads: Arc::new(Semaphore::new(settings.downloads_max)),
                shares: Arc::new(Semaphore::new(settings.downloads_max)),
                lookups: Arc::new(Semaphore::new(LOOKUPS_MAX)),
                closing: CancellationToken::new(),
                stop,
                settings,
            }),
        }
    }

    /// Starts fetching the priorities that are not configured. Needs a tokio runtime.
    pub(crate) fn start(&self) {
        if self.inner.upstreams.iter().any(Upstream::needs_priority) {
            let fetch = fetch_priorities(Arc::clone(&self.inner));
            spawn(self.inner.stop.clone().run_until_cancelled_owned(fetch));
        }
    }

    /// The path, if an upstream of the cache has it.
    ///
    /// Concurrent callers share one lookup and its deadline, so an overdue lookup is not waited
    /// for. A retry renews the deadline. Dropping the future does not stop the lookup, and its
    /// result is cached.
    #[instrument(target = TRACED, level = "debug", name = "upstream lookup", skip_all)]
    pub(crate) async fn path(&self, cache: &Arc<Cache>, hash: StorePathHash) -> Option<Arc<Found>> {
        let patience = self.inner.settings.deadline;
        self.look_up(cache, hash, |asked_at| asked_at + patience)
            .await
    }

    /// Finds the path with this NAR on one of the cache's upstreams, using a cached result if
    /// possible.
    ///
    /// Takes at most [`NAR_LOOKUP_MAX`], longer than a narinfo lookup, because the client was
    /// already promised the NAR. Dropping the future is safe.
    pub(crate) async fn path_with_nar(
        &self,
        cache: &Arc<Cache>,
        hash: StorePathHash,
        nar: &NarHash,
    ) -> Option<Arc<Found>> {
        let deadline = Instant::now() + NAR_LOOKUP_MAX;
        let found = self.look_up(cache, hash, |_| deadline).await?;
        if found.info.nar_hash == *nar {
            return Some(found);
        }
        // Upstreams may have different builds of one path.
        let is_it = |info: &PathInfo| info.nar_hash == *nar && may_show(cache, info);
        let tried = BTreeSet::from([found.upstream]);
        let other = self.inner.another(&found, &tried, is_it);
        let found = timeout_at(deadline.into(), other).await.ok()??;
        self.inner.state().found_nar(cache.id, &found);
        Some(found)
    }

    /// Returns a cached hit, or waits for a lookup. `until` maps the time of its latest request
    /// to a deadline.
    async fn look_up(
        &self,
        cache: &Arc<Cache>,
        hash: StorePathHash,
        until: impl Fn(Instant) -> Instant,
    ) -> Option<Arc<Found>> {
        let asked = self.inner.of(cache);
        if asked.is_empty() {
            return None;
        }
        let key = (cache.id, hash);
        if let Some(found) = self.inner.known(cache, &key) {
            return Some(found);
        }
        let UnderWay {
            question,
            mut outcome,
        } = self.inner.lookup(cache, key, asked)?;
        let deadline = || until(*question.asked_at.lock());
        loop {
            let over = timeout_at(deadline().into(), outcome.changed());
            if self.inner.closing.run_until_cancelled(over).await?.is_ok() {
                return outcome.borrow().clone();
            }
            if Instant::now() >= deadline() {
                return None;
            }
        }
    }

    /// Whether the cache has any upstream.
    pub(crate) fn are_asked_for(&self, cache: &Cache) -> bool {
        !self.inner.of(cache).is_empty()
    }

    /// A cached upstream hit with this NAR, if any.
    pub(crate) fn nar(&self, cache: &Cache, nar: &NarHash) -> Option<Arc<Found>> {
        if !self.are_asked_for(cache) {
            return None;
        }
        let (key, now) = ((cache.id, *nar), Instant::now());
        let found = self.inner.state().nars.find(&key, now).cloned();
        found.filter(|found| may_show(cache, &found.info))
    }

    /// Whether a path's NAR is stored, in flight, or fits alongside the NARs in flight.
    pub(crate) async fn has_room_for(&self, found: &Found) -> bool {
        let (inner, nar) = (Arc::clone(&self.inner), found.info.nar_hash);
        let size = found.info.nar_size;
        let has_room = move || -> Result<bool, StoreError> {
            let store = &inner.publisher.store;
            let Some(others) = inner.flights.others_len(&nar) else {
                return Ok(true);
            };
            Ok(store.nar(&nar)?.is_some() || store.admits(others.saturating_add(size))?)
        };
        blocking(has_room).await.unwrap_or_else(|error| {
            let cause = chain(&error);
            tracing::error!(cause, "check whether there is room for an upstream NAR");
            false
        })
    }

    /// Publishes a path if its NAR is already stored for another path. Returns whether it is.
    pub(crate) async fn adopt(&self, cache: &Arc<Cache>, found: &Arc<Found>) -> bool {
        let (inner, cache) = (Arc::clone(&self.inner), Arc::clone(cache));
        let found = Arc::clone(found);
        let adopt = move || -> Result<bool, StoreError> {
            let (store, nar) = (&inner.publisher.store, found.info.nar_hash);
            let lease = store.lease();
            store.hold(&lease, [nar]);
            if store.open_nar(&nar)?.is_none() {
                return Ok(false);
            }
            publish(&inner, &cache, found.info.clone());
            Ok(true)
        };
        blocking(adopt).await.unwrap_or_else(|error| {
            tracing::error!(cause = chain(&error), "read NAR");
            false
        })
    }

    /// The status of each upstream, in configuration order.
    pub(crate) fn status(&self, caches: &Caches) -> Vec<UpstreamStatus> {
        let status = |upstream: &Upstream| upstream.status(caches);
        self.inner.upstreams.iter().map(status).collect()
    }

    /// Logs configured caches that do not exist. They may be created later, or be typos.
    pub(crate) fn warn_of_unknown_caches(&self, caches: &Caches) {
        for upstream in &self.inner.upstreams {
            for cache in upstream.unknown_caches(caches) {
                let url = &upstream.config.url;
                tracing::warn!(%url, %cache, "upstream is for a cache that is not there");
            }
        }
    }

    /// Sets the gauges.
    pub(crate) fn measure(&self) {
        for upstream in &self.inner.upstreams {
            let (health, metrics) = (upstream.health(), &upstream.metrics);
            metrics.unavailable.set(u64::from(!health.is_healthy()));
            let latency = health.latency.unwrap_or_default();
            metrics.latency.set(latency.as_secs_f64());
        }
    }

    /// Begins shutdown: lookups stop waiting and stalled downloads end soon. Active downloads
    /// continue.
    pub(crate) fn close(&self) {
        self.inner.closing.cancel();
    }

    /// Ends all downloads and waits until their threads have left the store.
    pub(crate) async fn shutdown(&self) {
        self.inner.stop.cancel();
        self.inner.flights.finish().await;
    }
}

impl Inner {
    /// Indices of the cache's upstreams.
    fn of(&self, cache: &Cache) -> Vec<usize> {
        let (name, public) = (&cache.name, cache.settings.public);
        let serves = |index: &usize| self.upstreams[*index].config.serves(name, public);
        (0..self.upstreams.len()).filter(serves).collect()
    }

    /// A cached hit, if still usable.
    fn known(&self, cache: &Cache, key: &Key) -> Option<Arc<Found>> {
        let found = self.state().known.find(key, Instant::now()).cloned()?;
        let is_good = self.is_sound(&found)
            && !self.upstreams[found.upstream].health().is_dead()
            && may_show(cache, &found.info);
        is_good.then_some(found)
    }

    /// Whether this upstream's copy of the NAR is not marked bad.
    fn is_sound(&self, found: &Found) -> bool {
        let key = (found.upstream, found.info.nar_hash);
        self.state().spoilt.find(&key, Instant::now()).is_none()
    }

    /// Joins or starts a lookup; `None` for a cached miss, or if too many are in flight.
    fn lookup(
        self: &Arc<Self>,
        cache: &Arc<Cache>,
        key: Key,
        asked: Vec<usize>,
    ) -> Option<UnderWay> {
        let mut state = self.state();
        if state.absent.find(&key, Instant::now()).is_some() {
            return None;
        }
        if let Some(lookup) = state.lookups.get(&key) {
            return Some(lookup.clone());
        }
        let permit = Arc::clone(&self.lookups).try_acquire_owned().ok()?;
        let (done, outcome) = watch::channel(None);
        let question = Arc::new(Question {
            hash: key.1,
            store_dir: cache.settings.store_dir.clone(),
            asked,
            asked_at: Mutex::new(Instant::now()),
        });
        let lookup = UnderWay {
            question: Arc::clone(&question),
            outcome,
        };
        state.lookups.insert(key, lookup.clone());
        drop(state);
        let (inner, cache) = (Arc::clone(self), Arc::clone(cache));
        spawn(async move {
            let look = inner.look(&cache, question, done);
            inner.stop.run_until_cancelled(look).await;
            drop(permit);
        });
        Some(lookup)
    }

    /// Queries upstreams by priority; the first good response wins. Slower requests still finish,
    /// to update their upstreams' health.
    async fn look(
        self: &Arc<Self>,
        cache: &Cache,
        question: Arc<Question>,
        done: watch::Sender<Option<Arc<Found>>>,
    ) {
        let priority = |index: usize| self.upstreams[index].priority.load(Ordering::Relaxed);
        let mut groups = groups(&question.asked, priority);
        let deadline = self.settings.deadline;
        // Just before callers time out, so their next query sees the updated health.
        let late_at = Instant::now() + deadline - deadline / 10;
        let mut asking = JoinSet::new();
        let (mut found, mut all_lack_it) = (None, true);
        while found.is_none() && !(groups.is_empty() && asking.is_empty()) {
            let head_start = deadline / HEAD_START;
            let answer = tokio::select! {
                Some(answer) = asking.join_next() => Some(answer.unwrap_or(Answer::Unknown)),
                () = sleep(head_start), if !asking.is_empty() && !groups.is_empty() => None,
                else => None,
            };
            let Some(answer) = answer else {
                let left = late_at.saturating_duration_since(Instant::now());
                // An upstream must not be marked slow just because it was queried late.
                let patience = left.max(head_start);
                for index in groups.pop_front().unwrap_or_default() {
                    if self.upstreams[index].admits() {
                        let (inner, question) = (Arc::clone(self), Arc::clone(&question));
                        asking.spawn(async move { inner.ask(index, &question, patience).await });
                    } else {
                        all_lack_it = false;
                    }
                }
                continue;
            };
            match answer {
                Answer::Found(answer) if may_show(cache, &answer.info) => found = Some(answer),
                Answer::Absent => {}
                Answer::Found(_) | Answer::Unknown => all_lack_it = false,
            }
        }
        let key = (cache.id, question.hash);
        self.state().looked(key, found.as_ref(), all_lack_it);
        // If no caller is waiting, the result is still cached.
        let _ = done.send(found);
        while asking.join_next().await.is_some() {}
    }

    /// Queries one upstream, which counts as slow if it takes longer than `patience`.
    async fn ask(&self, index: usize, question: &Arc<Question>, patience: Duration) -> Answer {
        let upstream = &self.upstreams[index];
        let name = format!("{}.narinfo", question.hash);
        let Ok(url) = upstream.config.url.join(&name) else {
            return Answer::Unknown;
        };
        let Some((text, took)) = upstream.narinfo(&url, question, patience).await else {
            return Answer::Unknown;
        };
        let parsed = text.map(|text| NarInfo::parse(&text, &question.store_dir));
        // A response with a malformed field is still a narinfo.
        if let Some(Err(error)) = &parsed
            && !matches!(error, NarInfoError::Field { .. })
        {
            upstream.strange(&format!("{name} is not a narinfo: {error}"));
            return Answer::Unknown;
        }
        upstream.answered(|health| health.answered(took, patience));
        let fault = match parsed {
            None => return Answer::Absent,
            Some(Ok(narinfo)) if *narinfo.info.path.hash() == question.hash => {
                let found = self.verify(index, question, narinfo).map(Arc::new);
                return found.map_or(Answer::Unknown, Answer::Found);
            }
            Some(Ok(_)) => "that of another path".to_owned(),
            Some(Err(error)) => format!("malformed: {error}"),
        };
        upstream.odd(&format!("the narinfo of {} is {fault}", question.hash));
        Answer::Unknown
    }

    /// Accepts a narinfo that is signed by one of the upstream's keys.
    fn verify(&self, index: usize, question: &Arc<Question>, narinfo: NarInfo) -> Option<Found> {
        let upstream = &self.upstreams[index];
        let narinfo = Unverified::new(narinfo).verify(&upstream.keys, &question.store_dir);
        let narinfo = narinfo
            .map_err(|why| upstream.mistrust(&chain(&why)))
            .ok()?;
        let found = Found {
            url: upstream.config.url.join(&narinfo.url).ok()?,
            upstream: index,
            compression: narinfo.compression,
            file_hash: narinfo.file_hash,
            info: narinfo.info,
            question: Arc::clone(question),
        };
        let is_good = self.is_sound(&found) && found.info.nar_size <= self.nar_size_max;
        upstream.metrics.hits.inc_by(u64::from(is_good));
        is_good.then_some(found)
    }

    /// Queries untried upstreams for the same path, in turn, until a result satisfies `is_it`.
    async fn another(
        &self,
        first: &Found,
        tried: &BTreeSet<usize>,
        is_it: impl Fn(&PathInfo) -> bool,
    ) -> Option<Arc<Found>> {
        let priority = |index: usize| self.upstreams[index].priority.load(Ordering::Relaxed);
        let (question, patience) = (&first.question, self.settings.deadline);
        for index in groups(&question.asked, priority).into_iter().flatten() {
            if tried.contains(&index) || !self.upstreams[index].admits() {
                continue;
            }
            // A slow upstream is recorded as failing, then abandoned.
            let answer = timeout(patience * 2, self.ask(index, question, patience)).await;
            if let Ok(Answer::Found(found)) = answer
                && is_it(&found.info)
            {
                return Some(found);
            }
        }
        None
    }

    /// Records that an upstream's NAR does not match its narinfo, and distrusts it for a while.
    fn spoilt(&self, found: &Found, fault: &str) {
        let upstream = &self.upstreams[found.upstream];
        let (url, path) = (&upstream.config.url, &found.info.path);
        tracing::warn!(%url, %path, fault, "upstream gives wrong bytes");
        upstream.note(FailureKind::Immediate, fault.to_owned());
        self.skip_nar(found);
    }

    /// Temporarily skips this upstream for the NAR; others may have it.
    fn skip_nar(&self, found: &Found) {
        let key = (found.upstream, found.info.nar_hash);
        self.state().spoilt.keep(key, (), 1, Instant::now());
    }

    /// Drops the cached hit for a path whose NAR was unavailable, so the next lookup queries the
    /// remaining trusted upstreams.
    fn forget(&self, cache: &Cache, info: &PathInfo) {
        let mut state = self.state();
        state.known.forget(&(cache.id, *info.path.hash()));
        state.nars.forget(&(cache.id, info.nar_hash));
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    fn new(negative_ttl: Duration) -> State {
        let bounds = |ttl, len_max| Bounds {
            ttl,
            len_max,
            weight_max: KNOWN_BYTES,
        };
        State {
            lookups: BTreeMap::new(),
            known: Recent::new(bounds(KNOWN_FOR, KNOWN_MAX)),
            nars: Recent::new(bounds(NARS_KNOWN_FOR, KNOWN_MAX)),
            absent: Recent::new(bounds(negative_ttl, ABSENT_MAX)),
            spoilt: Recent::new(bounds(negative_ttl.min(SPOILT_MAX_FOR), SPOILT_MAX)),
            unhelpful: Recent::new(bounds(UNHELPFUL_FOR, UNHELPFUL_MAX)),
        }
    }

    /// Notes the outcome of a look-up.
    fn looked(&mut self, key: Key, found: Option<&Arc<Found>>, all_lack_it: bool) {
        self.lookups.remove(&key);
        let now = Instant::now();
        if let Some(found) = found {
            self.known.keep(key, Arc::clone(found), found.weight(), now);
            self.found_nar(key.0, found);
        } else if all_lack_it {
            self.absent.keep(key, (), 1, now);
        }
    }

    fn found_nar(&mut self, cache: u32, found: &Arc<Found>) {
        let (nar, now) = ((cache, found.info.nar_hash), Instant::now());
        self.nars.keep(nar, Arc::clone(found), found.weight(), now);
    }
}

impl Found {
    /// Approximate memory use in bytes.
    fn weight(&self) -> usize {
        let info = &self.info;
        FOUND_BYTES + info.references.len() * REFERENCE_BYTES + info.other_lines.len()
    }
}

impl Upstream {
    fn needs_priority(&self) -> bool {
        self.config.priority.is_none()
    }

    fn health(&self) -> MutexGuard<'_, Health> {
        self.health.lock()
    }

    /// Whether the breaker allows a query now.
    fn admits(&self) -> bool {
        self.health().admits(Instant::now())
    }

    /// Whether the breaker allows downloading an advertised NAR now.
    fn admits_download(&self) -> bool {
        let mut health = self.health();
        !health.is_dead() || health.admits(Instant::now())
    }

    /// Records a good response, and logs the end of an outage.
    fn answered(&self, note: impl FnOnce(&mut Health)) {
        let mut health = self.health();
        let failing_since = health.failing_since.filter(|_| !health.is_healthy());
        note(&mut health);
        let is_well = health.is_healthy();
        drop(health);
        if let Some(since) = failing_since.filter(|_| is_well) {
            let (url, seconds) = (&self.config.url, since.elapsed().as_secs());
            tracing::warn!(%url, seconds, "upstream answers again");
        }
    }

    fn failed(&self, error: &FetchError) {
        self.note(error.kind(), chain(error));
    }

    fn note(&self, trouble: FailureKind, cause: String) {
        self.metrics.errors.inc();
        let mut health = self.health();
        let was_open = health.is_open();
        health.failed(Instant::now(), trouble, cause.clone());
        let opens = !was_open && health.is_open();
        drop(health);
        if opens {
            let url = &self.config.url;
            tracing::warn!(%url, cause, "upstream is left alone for a while");
        }
    }

    /// Records a response that does not look like a binary cache's.
    fn strange(&self, fault: &str) {
        self.metrics.errors.inc();
        let mut health = self.health();
        let was_well = health.is_healthy();
        health.answered_invalid(Instant::now(), fault.to_owned());
        drop(health);
        if was_well {
            let url = &self.config.url;
            tracing::warn!(%url, fault, "upstream does not answer as a binary cache");
        }
    }

    /// Records an error without affecting the breaker.
    fn odd(&self, fault: &str) {
        self.metrics.errors.inc();
        tracing::info!(url = %self.config.url, fault, "unexpected upstream behaviour");
    }

    /// Records a path not signed by any of the upstream's keys.
    fn mistrust(&self, fault: &str) {
        self.metrics.errors.inc();
        if !self.mistrusted.swap(true, Ordering::Relaxed) {
            let url = &self.config.url;
            tracing::warn!(%url, fault, "upstream narinfo has no trusted signature: see its public-keys");
        }
    }

    /// Caches configured for this upstream that do not exist.
    fn unknown_caches(&self, caches: &Caches) -> Vec<CacheName> {
        let named = self.config.caches.iter();
        let unknown = named.filter(|name| caches.find(name.as_str()).is_none());
        unknown.cloned().collect()
    }

    fn status(&self, caches: &Caches) -> UpstreamStatus {
        let health = self.health();
        let unix = |at: Instant| unix_now().saturating_sub(at.elapsed().as_secs());
        let millis = |latency: Duration| u64::try_from(latency.as_millis()).unwrap_or(u64::MAX);
        UpstreamStatus {
            url: self.config.url.to_string(),
            priority: self.priority.load(Ordering::Relaxed),
            healthy: health.is_healthy(),
            failing_since: health.failing_since.map(unix),
            last_error: health.last_error.clone(),
            latency_ms: health.latency.map(millis),
            narinfo_hits: self.metrics.hits.get(),
            received_bytes: self.metrics.bytes.get(),
            errors: self.metrics.errors.get(),
            unknown_caches: self.unknown_caches(caches),
        }
    }
}

/// Groups upstreams by priority, in query order. Pure.
fn groups(asked: &[usize], priority: impl Fn(usize) -> i32) -> VecDeque<Vec<usize>> {
    let mut groups: BTreeMap<i32, Vec<usize>> = BTreeMap::new();
    for &index in asked {
        groups.entry(priority(index)).or_default().push(index);
    }
    groups.into_values().collect()
}

/// The priority of an upstream that has not advertised one.
const PRIORITY_UNKNOWN: i32 = 40;
/// Each priority group gets a head start of the deadline divided by this.
const HEAD_START: u32 = 4;
/// Concurrent lookups; any more are treated as misses.
const LOOKUPS_MAX: usize = 1024;
/// Timeout of a lookup for a NAR request. Exceeds the default upstream timeout.
const NAR_LOOKUP_MAX: Duration = Duration::from_secs(20);
/// How long a hit is cached.
const KNOWN_FOR: Duration = Duration::from_secs(600);
const NARS_KNOWN_FOR: Duration = Duration::from_secs(24 * 3600);
/// Limits on cached hits: count and approximate bytes.
const KNOWN_MAX: usize = 16 << 10;
const KNOWN_BYTES: usize = 32 << 20;
/// Approximate bytes per hit and per reference.
const FOUND_BYTES: usize = 1 << 10;
const REFERENCE_BYTES: usize = 128;
const ABSENT_MAX: usize = 64 << 10;
/// Cap on how long an upstream is skipped for a wrong or missing NAR; below it, the negative TTL
/// applies.
const SPOILT_MAX_FOR: Duration = Duration::from_secs(600);
const SPOILT_MAX: usize = 4096;
/// How long an unhelpful peer is skipped.
const UNHELPFUL_FOR: Duration = Duration::from_secs(300);
const UNHELPFUL_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    /// S8: upstreams are queried by priority, equal priorities in parallel.
    #[test]
    fn s8_upstreams_are_asked_by_priority_and_equal_ones_at_once() {
        let priorities = [40, 10, 40, -1, 50];
        let asked = |asked: &[usize]| Vec::from(groups(asked, |index| priorities[index]));
        assert_eq!(
            asked(&[0, 1, 2, 3, 4]),
            [vec![3], vec![1], vec![0, 2], vec![4]]
        );
        assert_eq!(asked(&[2, 0]), [vec![2, 0]]);
        assert_eq!(asked(&[]), Vec::<Vec<usize>>::new());
    }
}
