//! Looks up narinfos at the upstreams of a cache.
//!
//! A request to an overloaded upstream is repeated for a few seconds. A narinfo counts as unknown if the cache would
//! refuse to publish it (`may_show`), such as one with a forged signature of the cache's own key.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use attic_store::narinfo::{NarInfoError, Unverified};
use attic_store::{NarHash, NarInfo, PathInfo, StorePathHash};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::instrument;

use crate::api::diagnosis::MissReason;
use crate::caches::Cache;
use crate::caches::signatures::may_show;
use crate::config::{Config, UpstreamConfig};
use crate::fetch::source::upstream::narinfo::{FoundNarinfo, NarinfoQuery};
use crate::fetch::source::upstream::server::UpstreamServer;
use crate::metrics::UpstreamMetrics;
use crate::sys::expiring_map::{ExpiringMap, MapLimits};
use crate::sys::http_client::{DownloadClient, FetchFailureKind};
use crate::sys::log::{REQUEST_SPAN_TARGET, chain};
use crate::sys::task::spawn;
use crate::sys::tls::client_config;

/// Finds narinfos for the `UpstreamSource`, and caches hits and misses. Every result has a trusted signature.
pub(super) struct NarinfoLookups {
    pub(super) upstreams: Vec<UpstreamServer>,
    /// The time for which a client waits for a lookup. An upstream that responds later gets no queries for a while.
    pub(super) deadline: Duration,
    nar_size_max: u64,
    state: Mutex<LookupState>,
    permits: Arc<Semaphore>,
    /// Signals that shutdown has begun: callers stop waiting for lookups.
    pub(super) closing: CancellationToken,
    /// Ends the lookup tasks themselves, when the source is dropped.
    pub(super) stop: CancellationToken,
}

/// Identifies a path of a cache by the cache's local id ([`Cache::serial`]) and the path's hash part.
type LookupKey = (u32, StorePathHash);

type NarinfoLookup = Result<Arc<FoundNarinfo>, MissReason>;

struct LookupState {
    lookups: BTreeMap<LookupKey, RunningLookup>,
    hits: ExpiringMap<LookupKey, Arc<FoundNarinfo>>,
    /// The hits by cache and NAR. They are retained longer, because clients cache a narinfo and request its NAR later.
    nars: ExpiringMap<(u32, NarHash), Arc<FoundNarinfo>>,
    misses: ExpiringMap<LookupKey, ()>,
    /// The NARs that an upstream advertised but did not deliver correctly, by the upstream's index.
    skipped: ExpiringMap<(usize, NarHash), ()>,
}

#[derive(Clone)]
struct RunningLookup {
    query: Arc<NarinfoQuery>,
    /// Changes once, when the lookup ends.
    outcome: watch::Receiver<NarinfoLookup>,
}

enum UpstreamReply {
    Found(Arc<FoundNarinfo>),
    Absent,
    /// The response is malformed or untrusted, or the upstream refuses this node.
    Unknown,
    /// The query has failed or was skipped because of an outage.
    Unreachable,
}

impl UpstreamReply {
    fn failure_of(upstream: &UpstreamServer) -> Self {
        match upstream.health().outage() {
            Some(_) => Self::Unreachable,
            None => Self::Unknown,
        }
    }
}

impl NarinfoLookups {
    pub(super) fn new(
        config: &Config,
        upstreams: impl IntoIterator<Item = (UpstreamConfig, UpstreamMetrics)>,
    ) -> Self {
        let tls = client_config(Vec::new());
        let proxies = &config.pull_through.proxies;
        let upstreams = upstreams.into_iter().map(|(config, metrics)| {
            let client = DownloadClient::new(
                tls.clone(),
                proxies.clone(),
                config.connect_timeout,
                config.timeout,
            );
            UpstreamServer::new(config, client, metrics)
        });
        Self {
            upstreams: upstreams.collect(),
            nar_size_max: config.store.nar_size_max,
            state: Mutex::new(LookupState::new(config.pull_through.negative_ttl)),
            permits: Arc::new(Semaphore::new(LOOKUPS_MAX)),
            closing: CancellationToken::new(),
            stop: CancellationToken::new(),
            deadline: config.pull_through.deadline,
        }
    }

    /// Returns the path's narinfo, if an upstream of the cache has it.
    ///
    /// Concurrent callers share one lookup and its deadline, so an overdue lookup is not waited for. A retry renews the
    /// deadline. Dropping the future does not stop the lookup, and its result is cached.
    #[instrument(target = REQUEST_SPAN_TARGET, level = "debug", name = "upstream lookup", skip_all)]
    pub(super) async fn find_path(
        self: &Arc<Self>,
        cache: &Arc<Cache>,
        hash: StorePathHash,
    ) -> NarinfoLookup {
        let time_limit = self.deadline;
        self.look_up(cache, hash, |sent_at| sent_at + time_limit)
            .await
    }

    /// Finds the path with this NAR at one of the cache's upstreams, using a cached result if possible.
    ///
    /// This takes at most [`NAR_LOOKUP_MAX`], which is longer than a narinfo lookup, because the client already has the
    /// narinfo and expects the NAR. Dropping the future is safe.
    pub(super) async fn path_with_nar(
        self: &Arc<Self>,
        cache: &Arc<Cache>,
        hash: StorePathHash,
        nar: &NarHash,
    ) -> NarinfoLookup {
        let deadline = Instant::now() + NAR_LOOKUP_MAX;
        let found = self.look_up(cache, hash, |_| deadline).await?;
        if found.info.nar_hash == *nar {
            return Ok(found);
        }
        // Upstreams may have different NARs for one path.
        let tried = BTreeSet::from([found.upstream]);
        let other = self.find_elsewhere(&found, &tried, |info: &PathInfo| {
            info.nar_hash == *nar && may_show(cache, info)
        });
        let found = timeout_at(deadline.into(), other).await.ok().flatten();
        let found = found.ok_or(MissReason::Unknown)?;
        self.state().remember_nar(cache.serial, &found);
        Ok(found)
    }

    /// Returns a cached hit, or waits for a lookup. `until` maps the time of the lookup's latest request to a deadline.
    async fn look_up(
        self: &Arc<Self>,
        cache: &Arc<Cache>,
        hash: StorePathHash,
        until: impl Fn(Instant) -> Instant,
    ) -> NarinfoLookup {
        let eligible = self.upstreams_of(cache);
        if eligible.is_empty() {
            return Err(MissReason::Unknown);
        }
        let key = (cache.serial, hash);
        if let Some(found) = self.cached_hit(cache, &key) {
            return Ok(found);
        }
        let RunningLookup { query, mut outcome } = self.start(cache, key, eligible)?;
        let deadline = || until(*query.requested_at.lock());
        loop {
            let over = timeout_at(deadline().into(), outcome.changed());
            match self.closing.run_until_cancelled(over).await {
                // A retry of the request may have moved the deadline in the meantime.
                Some(Err(_)) if Instant::now() < deadline() => {}
                Some(_) | None => return outcome.borrow().clone(),
            }
        }
    }

    pub(super) fn cached_nar(&self, cache: &Cache, nar: &NarHash) -> Option<Arc<FoundNarinfo>> {
        if self.upstreams_of(cache).is_empty() {
            return None;
        }
        let key = (cache.serial, *nar);
        let now = Instant::now();
        let found = self.state().nars.find(&key, now).cloned();
        found.filter(|found| may_show(cache, &found.info))
    }

    pub(super) fn upstreams_of(&self, cache: &Cache) -> Vec<usize> {
        let name = &cache.name;
        let public = cache.settings.public;
        (0..self.upstreams.len())
            .filter(|index| self.upstreams[*index].config.serves(name, public))
            .collect()
    }

    /// Returns a cached hit, unless its upstream is down or has since failed to deliver the NAR.
    fn cached_hit(&self, cache: &Cache, key: &LookupKey) -> Option<Arc<FoundNarinfo>> {
        let found = self.state().hits.find(key, Instant::now()).cloned()?;
        let is_good = self.is_usable(&found)
            && !self.upstreams[found.upstream].health().is_dead()
            && may_show(cache, &found.info);
        is_good.then_some(found)
    }

    /// Returns whether this upstream's copy of the NAR is not marked as bad.
    pub(super) fn is_usable(&self, found: &FoundNarinfo) -> bool {
        let key = (found.upstream, found.info.nar_hash);
        self.state().skipped.find(&key, Instant::now()).is_none()
    }

    /// Joins or starts a lookup. Fails for a cached miss, or if too many lookups are in flight.
    fn start(
        self: &Arc<Self>,
        cache: &Arc<Cache>,
        key: LookupKey,
        eligible: Vec<usize>,
    ) -> Result<RunningLookup, MissReason> {
        let mut state = self.state();
        if state.misses.find(&key, Instant::now()).is_some() {
            return Err(MissReason::Unknown);
        }
        if let Some(lookup) = state.lookups.get(&key) {
            return Ok(lookup.clone());
        }
        let permit = Arc::clone(&self.permits)
            .try_acquire_owned()
            .map_err(|_| MissReason::Busy)?;
        let (done, outcome) = watch::channel(Err(MissReason::UpstreamUnreachable));
        let query = Arc::new(NarinfoQuery {
            hash: key.1,
            store_dir: cache.settings.store_dir.clone(),
            eligible,
            requested_at: Mutex::new(Instant::now()),
        });
        let lookup = RunningLookup {
            query: Arc::clone(&query),
            outcome,
        };
        state.lookups.insert(key, lookup.clone());
        drop(state);
        let lookups = Arc::clone(self);
        let cache = Arc::clone(cache);
        spawn(async move {
            let lookup = lookups.run(&cache, query, done);
            lookups.stop.run_until_cancelled(lookup).await;
            drop(permit);
        });
        Ok(lookup)
    }

    /// Queries upstreams by priority until one has the path. Those of equal priority form a group, and are queried at
    /// once. The next group starts when the earlier ones have missed, or have used up their head start. Slower requests
    /// still finish, to update their health. `is_absent` stays true only if every upstream has denied having the path.
    async fn run(
        self: &Arc<Self>,
        cache: &Cache,
        query: Arc<NarinfoQuery>,
        done: watch::Sender<NarinfoLookup>,
    ) {
        let priority = |index: usize| self.upstreams[index].priority.load(Ordering::Relaxed);
        let mut groups = groups(&query.eligible, priority);
        let deadline = self.deadline;
        // Upstreams count as late just before callers time out, so that their next query sees the updated health.
        let late_at = Instant::now() + deadline - deadline / 10;
        let mut requests = JoinSet::new();
        let mut probes = JoinSet::new();
        let mut found = None;
        let mut reason = MissReason::Unknown;
        let mut is_absent = true;
        while found.is_none() && !(groups.is_empty() && requests.is_empty()) {
            let head_start = deadline / HEAD_START_DIVISOR;
            let response = tokio::select! {
                Some(response) = requests.join_next() => Some(response.unwrap_or(UpstreamReply::Unknown)),
                () = sleep(head_start), if !requests.is_empty() && !groups.is_empty() => None,
                else => None,
            };
            // No response means that the next group is due: no request is running, or the head start is over.
            let Some(response) = response else {
                let left = late_at.saturating_duration_since(Instant::now());
                // An upstream must not be marked slow just because it was queried late.
                let time_limit = left.max(head_start);
                for index in groups.pop_front().unwrap_or_default() {
                    let upstream = &self.upstreams[index];
                    let lookups = Arc::clone(self);
                    let query = Arc::clone(&query);
                    let request = async move { lookups.request(index, &query, time_limit).await };
                    if !upstream.try_admit() {
                        requests.spawn(ready(UpstreamReply::failure_of(upstream)));
                    } else if upstream.health().is_timing_out(Instant::now()) {
                        probes.spawn(request);
                        requests.spawn(ready(UpstreamReply::Unreachable));
                    } else {
                        requests.spawn(request);
                    }
                }
                continue;
            };
            match response {
                UpstreamReply::Found(response) if may_show(cache, &response.info) => {
                    found = Some(response)
                }
                UpstreamReply::Absent => {}
                UpstreamReply::Found(_) | UpstreamReply::Unknown => is_absent = false,
                UpstreamReply::Unreachable => reason = MissReason::UpstreamUnreachable,
            }
        }
        let key = (cache.serial, query.hash);
        is_absent &= reason == MissReason::Unknown;
        self.state().record_outcome(key, found.as_ref(), is_absent);
        // If no caller is waiting, the result is still cached.
        let _ = done.send(found.ok_or(reason));
        while requests.join_next().await.is_some() || probes.join_next().await.is_some() {}
    }

    /// Queries one upstream, which counts as slow if it takes longer than `time_limit`.
    async fn request(
        &self,
        index: usize,
        query: &Arc<NarinfoQuery>,
        time_limit: Duration,
    ) -> UpstreamReply {
        let upstream = &self.upstreams[index];
        let name = format!("{}.narinfo", query.hash);
        let Ok(url) = upstream.root.join(&name) else {
            return UpstreamReply::Unknown;
        };
        let Some((text, took)) = upstream.fetch_narinfo(&url, query, time_limit).await else {
            return UpstreamReply::failure_of(upstream);
        };
        let parsed = text.map(|text| NarInfo::parse(&text, &query.store_dir));
        // A malformed field is a fault of one narinfo. Any other error suggests that the server is no binary cache.
        if let Some(Err(error)) = &parsed
            && !matches!(error, NarInfoError::Field { .. })
        {
            upstream.record_invalid_response(&format!("{name} is not a narinfo: {error}"));
            return UpstreamReply::Unknown;
        }
        upstream.record_success(|health| health.record_response(took, time_limit));
        let fault = match parsed {
            None => return UpstreamReply::Absent,
            Some(Ok(narinfo)) if *narinfo.info.path.hash() == query.hash => {
                let found = self.verify(index, query, narinfo).map(Arc::new);
                return found.map_or(UpstreamReply::Unknown, UpstreamReply::Found);
            }
            Some(Ok(_)) => "that of another path".to_owned(),
            Some(Err(error)) => format!("malformed: {error}"),
        };
        upstream.record_anomaly(&format!("the narinfo of {} is {fault}", query.hash));
        UpstreamReply::Unknown
    }

    /// Accepts a narinfo that is signed by one of the upstream's keys, unless its NAR is too large or marked as bad.
    fn verify(
        &self,
        index: usize,
        query: &Arc<NarinfoQuery>,
        narinfo: NarInfo,
    ) -> Option<FoundNarinfo> {
        let upstream = &self.upstreams[index];
        let narinfo = Unverified::new(narinfo).verify(&upstream.keys, &query.store_dir);
        let narinfo = narinfo
            .map_err(|why| upstream.record_untrusted(&chain(&why)))
            .ok()?;
        let found = FoundNarinfo {
            url: upstream.root.join(&narinfo.url).ok()?,
            upstream: index,
            compression: narinfo.compression,
            file_hash: narinfo.file_hash,
            info: narinfo.info,
            query: Arc::clone(query),
        };
        let is_good = self.is_usable(&found) && found.info.nar_size <= self.nar_size_max;
        upstream.metrics.hits.inc_by(u64::from(is_good));
        is_good.then_some(found)
    }

    /// Queries the untried upstreams for the same path, in turn, until a result satisfies `is_match`.
    pub(super) async fn find_elsewhere(
        &self,
        first: &FoundNarinfo,
        tried: &BTreeSet<usize>,
        is_match: impl Fn(&PathInfo) -> bool,
    ) -> Option<Arc<FoundNarinfo>> {
        let priority = |index: usize| self.upstreams[index].priority.load(Ordering::Relaxed);
        let query = &first.query;
        let time_limit = self.deadline;
        for index in groups(&query.eligible, priority).into_iter().flatten() {
            if tried.contains(&index) || !self.upstreams[index].try_admit() {
                continue;
            }
            // The request records a timeout after `time_limit`, so it must run for longer before it is abandoned.
            let response = timeout(time_limit * 2, self.request(index, query, time_limit)).await;
            if let Ok(UpstreamReply::Found(found)) = response
                && is_match(&found.info)
            {
                return Some(found);
            }
        }
        None
    }

    /// Records that an upstream's NAR does not match its narinfo, and distrusts it for a while.
    pub(super) fn mark_wrong(&self, found: &FoundNarinfo, fault: &str) {
        let upstream = &self.upstreams[found.upstream];
        let url = &upstream.config.url;
        let path = &found.info.path;
        tracing::warn!(%url, %path, fault, "upstream sent a wrong NAR");
        upstream.record_failure(FetchFailureKind::Permanent, fault.to_owned());
        self.skip_nar(found);
    }

    /// Temporarily skips this upstream for the NAR; others may have it.
    pub(super) fn skip_nar(&self, found: &FoundNarinfo) {
        let key = (found.upstream, found.info.nar_hash);
        self.state().skipped.insert(key, (), 1, Instant::now());
    }

    /// Drops the cached hit for a path whose NAR was unavailable, so that the next lookup queries the upstreams again.
    pub(super) fn forget(&self, cache: &Cache, info: &PathInfo) {
        let mut state = self.state();
        state.hits.remove(&(cache.serial, *info.path.hash()));
        state.nars.remove(&(cache.serial, info.nar_hash));
    }

    fn state(&self) -> MutexGuard<'_, LookupState> {
        self.state.lock()
    }
}

impl LookupState {
    fn new(negative_ttl: Duration) -> Self {
        let bounds = |ttl, len_max| MapLimits {
            ttl,
            len_max,
            weight_max: HITS_BYTES_MAX,
        };
        Self {
            lookups: BTreeMap::new(),
            hits: ExpiringMap::new(bounds(HITS_TTL, HITS_MAX)),
            nars: ExpiringMap::new(bounds(NARS_TTL, HITS_MAX)),
            misses: ExpiringMap::new(bounds(negative_ttl, MISSES_MAX)),
            skipped: ExpiringMap::new(bounds(negative_ttl.min(SKIPPED_FOR_MAX), SKIPPED_MAX)),
        }
    }

    /// Ends a lookup, and caches its hit, or its miss if every upstream has confirmed that.
    fn record_outcome(
        &mut self,
        key: LookupKey,
        found: Option<&Arc<FoundNarinfo>>,
        is_absent: bool,
    ) {
        self.lookups.remove(&key);
        let now = Instant::now();
        if let Some(found) = found {
            self.hits
                .insert(key, Arc::clone(found), found.weight(), now);
            self.remember_nar(key.0, found);
        } else if is_absent {
            self.misses.insert(key, (), 1, now);
        }
    }

    fn remember_nar(&mut self, cache: u32, found: &Arc<FoundNarinfo>) {
        let nar = (cache, found.info.nar_hash);
        let now = Instant::now();
        self.nars
            .insert(nar, Arc::clone(found), found.weight(), now);
    }
}

/// Groups upstreams by priority, in the order in which they are queried.
fn groups(eligible: &[usize], priority: impl Fn(usize) -> i32) -> VecDeque<Vec<usize>> {
    let mut groups: BTreeMap<i32, Vec<usize>> = BTreeMap::new();
    for &index in eligible {
        groups.entry(priority(index)).or_default().push(index);
    }
    groups.into_values().collect()
}

/// Each priority group gets a head start of the deadline divided by this.
const HEAD_START_DIVISOR: u32 = 4;
/// Further concurrent lookups have to be repeated.
const LOOKUPS_MAX: usize = 1024;
/// Limits a lookup for a NAR request. This exceeds the default timeout of an upstream.
const NAR_LOOKUP_MAX: Duration = Duration::from_secs(20);
const HITS_TTL: Duration = Duration::from_mins(10);
const NARS_TTL: Duration = Duration::from_hours(24);
/// These limit the number of cached hits and their approximate bytes.
const HITS_MAX: usize = 16 << 10;
const HITS_BYTES_MAX: usize = 32 << 20;
const MISSES_MAX: usize = 64 << 10;
/// An upstream is skipped for a wrong or missing NAR for the negative TTL, but at most for this long.
const SKIPPED_FOR_MAX: Duration = Duration::from_mins(10);
const SKIPPED_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upstreams_are_queried_by_priority_and_equal_ones_at_once() {
        let priorities = [40, 10, 40, -1, 50];
        let eligible = |eligible: &[usize]| Vec::from(groups(eligible, |index| priorities[index]));
        assert_eq!(
            eligible(&[0, 1, 2, 3, 4]),
            [vec![3], vec![1], vec![0, 2], vec![4]]
        );
        assert_eq!(eligible(&[2, 0]), [vec![2, 0]]);
        assert_eq!(eligible(&[]), Vec::<Vec<usize>>::new());
    }
}
