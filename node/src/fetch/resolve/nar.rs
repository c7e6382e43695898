//! Finds a source that delivers a NAR to a client, and waits for its first bytes.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::link::{OUTAGE_MAX, PeerLink, Reachability};
use attic_store::PathInfo;
use futures::FutureExt;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::instrument;

use crate::api::diagnosis::MissReason;
use crate::cluster::provenance::is_publicly_signed;
use crate::fetch::download::error::DownloadError;
use crate::fetch::download::handle::DownloadHandle;
use crate::fetch::download::progress::ProgressClock;
use crate::fetch::download::reader::DownloadReader;
use crate::fetch::download::spec::{DownloadKey, DownloadPurpose, DownloadSpec, NarEncoding};
use crate::fetch::resolve::delivery::{PrefetchHandle, RemoteNarReader};
use crate::fetch::resolve::hold::{NAR_HOLD_MAX, RETRY_EVERY, until_out_of_reach};
use crate::fetch::resolve::{
    ClientLocation, ClusterSources, EarlyDownload, Miss, NarQuery, PathResolver, RemotePath,
    log_unavailable,
};
use crate::fetch::source::PathSource;
use crate::fetch::source::race::reader::RaceReader;
use crate::fetch::source::race::running::DownloadRace;
use crate::metrics::Origin;
use crate::sys::log::REQUEST_SPAN_TARGET;

/// The way in which a missing NAR can be served to a client.
pub(crate) enum ResolvedNar<T> {
    /// The NAR is streamed from a source. It has the value from the search's `choose_range`, and the range's reader.
    Remote(T, Option<RemoteNarReader>),
    /// The NAR is in the store now, and the handle protects it from collection.
    Stored(DownloadHandle),
    /// A source has the NAR, but other downloads take all memory, disk space or transfers.
    Busy,
}

type SearchResult<T> = Result<ResolvedNar<T>, Miss>;

/// The search for one client's NAR.
pub(crate) struct NarSearch<'a, F> {
    resolver: &'a PathResolver,
    query: &'a NarQuery,
    location: ClientLocation,
    choose_range: F,
    wait_until: Instant,
    /// Bounds the wait, however often the sources come and go, and however many downloads are begun.
    clock: &'a ProgressClock,
    /// The time without progress after which a download is left, even though its source responds.
    idle_max: Duration,
    /// The senders of the last download that brought no bytes.
    senders: Vec<PeerLink>,
    /// The downloads that have failed although their source responds. The peers and the bucket share one.
    failed: Vec<DownloadKey>,
    /// Keeps the downloads running whose source is out of reach, so that their bytes are not fetched again.
    interrupted: Vec<DownloadHandle>,
}

impl<'a, T, F> NarSearch<'a, F>
where
    F: Fn(&DownloadSpec, &PathInfo) -> (T, Option<Range<u64>>),
{
    /// `choose_range` returns any value for the caller, and the range of the NAR to read, or `None` for no body.
    pub(crate) fn new(
        resolver: &'a PathResolver,
        query: &'a NarQuery,
        location: ClientLocation,
        clock: &'a ProgressClock,
        choose_range: F,
    ) -> Self {
        Self {
            resolver,
            query,
            location,
            choose_range,
            wait_until: Instant::now() + NAR_HOLD_MAX,
            clock,
            idle_max: OUTAGE_MAX,
            senders: Vec::new(),
            failed: Vec::new(),
            interrupted: Vec::new(),
        }
    }

    /// Tries a prefetched download, and then searches until the answer is found or absent.
    pub(crate) async fn hold(mut self, prefetched: Option<EarlyDownload>) -> SearchResult<T> {
        if let Some(prefetched) = prefetched
            && self.may_use(&prefetched).await
            && let Ok(resolved) = self.open_prefetched(prefetched).await
        {
            return Ok(resolved);
        }
        loop {
            let reason = match self.search_once().await {
                Err(Miss::NotYet(reason)) => reason,
                answer => return answer,
            };
            if matches!(reason, MissReason::Busy | MissReason::Indexing) {
                self.clock.record();
            }
            for download in &self.interrupted {
                self.clock.advance_to(download.progress.last());
            }
            let waited = self.clock.idle_time();
            if waited >= OUTAGE_MAX {
                for link in &self.senders {
                    link.record_undelivered(waited);
                }
                return Err(Miss::NotYet(reason));
            }
            // Nix repeats its request after a 503, and may then reach this node's next process.
            if Instant::now() >= self.wait_until || self.resolver.downloads.is_closing() {
                return Ok(ResolvedNar::Busy);
            }
            sleep(RETRY_EVERY).await;
        }
    }

    /// Gives each source one short try, for a client that does not want to wait for an outage to end.
    pub(crate) async fn try_once(mut self) -> SearchResult<T> {
        self.idle_max = TRY_IDLE_MAX;
        self.search_once().await
    }

    /// Tries each source, then the public cache, and then peers whose announcement may not have arrived yet.
    async fn search_once(&mut self) -> SearchResult<T> {
        let Self {
            resolver, query, ..
        } = *self;
        let mut misses = vec![resolver.miss_at_start(&query.cache)];
        let stores_lead = |cluster: &ClusterSources, id| {
            let is_faster = query.encoding == NarEncoding::Plain
                && cluster.is_store_faster(id, &query.path?, &query.nar);
            is_faster.then_some(Duration::ZERO)
        };
        let sources = resolver
            .sources(&query.cache, self.location, stores_lead)
            .await;
        let lookups = sources.iter().map(|ranked| ranked.source.find_nar(query));
        let last_resorts = [
            find_without_holder(resolver, query, self.location).boxed(),
            find_unannounced(resolver, query).boxed(),
        ];
        for lookup in lookups.chain(last_resorts).collect::<Vec<_>>() {
            match self.open(lookup.await).await {
                Ok(resolved) => return Ok(resolved),
                Err(miss) => misses.push(miss),
            }
        }
        let is_public_cache_out = misses
            .iter()
            .any(|miss| miss.reason() == MissReason::UpstreamUnreachable);
        match misses.into_iter().max().unwrap_or(Miss::UNKNOWN) {
            Miss::Public(reason) if is_public_cache_out => Err(Miss::NotYet(reason)),
            miss => Err(miss),
        }
    }

    /// Returns whether a prefetched download has the requested encoding. A race is also refused if the path is removed,
    /// quarantined or private, since the public cache would deliver it regardless.
    async fn may_use(&self, prefetched: &EarlyDownload) -> bool {
        let query = self.query;
        match (&prefetched.download, self.resolver.cluster.get()) {
            (PrefetchHandle::Single(handle), _) => handle.spec.len(query.encoding).is_some(),
            (PrefetchHandle::Race(_), Some(cluster)) => {
                query.encoding == NarEncoding::Plain
                    && !cluster
                        .races
                        .is_barred(&query.cache, &prefetched.path.info)
                        .await
            }
            (PrefetchHandle::Race(_), None) => false,
        }
    }

    async fn open_prefetched(&mut self, prefetched: EarlyDownload) -> SearchResult<T> {
        let EarlyDownload { path, download } = prefetched;
        let (selected, range) = (self.choose_range)(&path.nar.spec(), &path.info);
        let Some(range) = range else {
            return Ok(ResolvedNar::Remote(selected, None));
        };
        let reader = match download {
            PrefetchHandle::Single(handle) => {
                self.start_reading(&path, handle.clone_for_client(), range)
                    .await?
            }
            PrefetchHandle::Race(race) => self.start_reading_race(&path, race, range).await?,
        };
        Ok(ResolvedNar::Remote(selected, Some(reader)))
    }

    /// Starts to read the NAR that a lookup has found, from its source or in a race.
    async fn open(&mut self, found: Result<RemotePath, Miss>) -> SearchResult<T> {
        let Self {
            resolver, query, ..
        } = *self;
        let path = found?;
        let spec = path.nar.spec();
        if self.failed.contains(&spec.key) {
            return Err(Miss::Absent(MissReason::Undelivered));
        }
        if spec.len(query.encoding).is_none() {
            // The client's narinfo dates from when this node stored the NAR, so it wants the compressed form. This
            // source cannot supply that, but storing the NAR compresses it again.
            return self.open_stored(&path).await;
        }
        let (selected, range) = (self.choose_range)(&spec, &path.info);
        let Some(range) = range else {
            return Ok(ResolvedNar::Remote(selected, None));
        };
        let downloads = &resolver.downloads;
        let reader = if query.encoding == NarEncoding::Plain
            && let Some(sides) = resolver.sides(&query.cache, &path, self.location).await
        {
            let race = DownloadRace::start(downloads, sides, DownloadPurpose::Client);
            self.start_reading_race(&path, race, range).await?
        } else {
            let handle = downloads.start_for_client(Arc::clone(&path.nar));
            let handle = timeout_at(self.wait_until, self.clock.excuse(handle))
                .await
                .map_err(|_| BUSY)?;
            let handle = handle.map_err(|error| self.record_failure(&path, &error))?;
            self.start_reading(&path, handle, range).await?
        };
        Ok(ResolvedNar::Remote(selected, Some(reader)))
    }

    /// Downloads the entire NAR into the store. It reports `Busy` if only other downloads keep the NAR from fitting.
    async fn open_stored(&mut self, path: &RemotePath) -> SearchResult<T> {
        let downloads = &self.resolver.downloads;
        let spec = path.nar.spec();
        if !downloads.can_keep(&spec).await {
            if downloads.can_keep_when_idle(&spec).await {
                return Ok(ResolvedNar::Busy);
            }
            return Err(Miss::Absent(MissReason::Undelivered));
        }
        let progressed_at = || match downloads.find(&spec.key) {
            Some(download) => download.progress.last(),
            // It waits for its turn.
            None => Some(Instant::now()),
        };
        let stored = self.resolver.store(path, DownloadPurpose::Client);
        let stored = self.clock.follow(progressed_at, stored);
        let stored = timeout_at(self.wait_until, stored).await;
        match stored {
            Ok(Some(handle)) => Ok(ResolvedNar::Stored(handle)),
            Ok(None) => Err(self.miss_after_failure(path)),
            Err(_) => Err(BUSY),
        }
    }

    /// Waits for the first bytes of a download.
    #[instrument(target = REQUEST_SPAN_TARGET, level = "debug", name = "download", skip_all)]
    async fn start_reading(
        &mut self,
        path: &RemotePath,
        handle: DownloadHandle,
        range: Range<u64>,
    ) -> Result<RemoteNarReader, Miss> {
        let clock = self.clock;
        let idle_max = self.idle_max;
        let senders = path.nar.links();
        let download = handle.download();
        // An upstream limits its own attempts. Their bytes must not count, since each may break off at the same place.
        let is_clocked = !senders.is_empty();
        let progressed_at = || {
            if is_clocked {
                download.progress.last()
            } else {
                None
            }
        };
        let is_overdue = || is_clocked && clock.idle_time() >= idle_max;
        let mut reader = DownloadReader::new(handle, self.query.encoding, range);
        let spec = path.nar.spec();
        let started = tokio::select! {
            started = clock.follow(progressed_at, reader.start(Instant::now() + NAR_HOLD_MAX)) => started,
            () = until_out_of_reach(&*path.nar, is_overdue) => {
                if is_clocked {
                    self.senders = senders;
                }
                if !reader.handle().is_pass_through() {
                    self.interrupted.push(reader.handle().clone_for_client());
                }
                return Err(self.outage(path, path.nar.reachability()));
            }
        };
        match started {
            Ok(()) => Ok(RemoteNarReader::Single(reader)),
            // A transfer from Nix stores that has started fails with its own error, so this one is still queued.
            Err(DownloadError::Timeout) if spec.key.origin == Origin::NixStore => {
                self.failed.push(spec.key);
                Err(BUSY)
            }
            Err(error) => Err(self.record_failure(path, &error)),
        }
    }

    /// Waits for the first bytes of a race, which itself waits through an outage of both sides.
    async fn start_reading_race(
        &mut self,
        path: &RemotePath,
        race: DownloadRace,
        range: Range<u64>,
    ) -> Result<RemoteNarReader, Miss> {
        let progressed_at = race.watch_progress();
        let mut reader = Box::new(RaceReader::new(race, range));
        let started = self.clock.follow(progressed_at, reader.start());
        let started = timeout_at(self.wait_until, started).await;
        let started = started.map_err(|_| BUSY)?;
        started.map_err(|error| self.record_failure(path, &error))?;
        Ok(RemoteNarReader::Race(reader))
    }

    fn record_failure(&mut self, path: &RemotePath, error: &DownloadError) -> Miss {
        log_unavailable(&*path.nar, error);
        self.miss_after_failure(path)
    }

    fn miss_after_failure(&mut self, path: &RemotePath) -> Miss {
        let reachability = path.nar.reachability();
        if reachability != Reachability::Awaited {
            self.failed.push(path.nar.spec().key);
        }
        if reachability == Reachability::Reachable {
            return Miss::Absent(MissReason::Undelivered);
        }
        self.outage(path, reachability)
    }

    fn outage(&self, path: &RemotePath, reachability: Reachability) -> Miss {
        let reason = match path.origin {
            Origin::Upstream => MissReason::UpstreamUnreachable,
            Origin::S3 => MissReason::BucketUnreachable,
            Origin::Local | Origin::Peer | Origin::NixStore => MissReason::HoldersUnreachable,
        };
        let is_public = || is_publicly_signed(&self.resolver.local, &self.query.cache, &path.info);
        Miss::outage(reason, reachability, is_public)
    }
}

/// Finds the NAR at its public cache when no member can deliver it. That serves only local clients, uncompressed.
async fn find_without_holder(
    resolver: &PathResolver,
    query: &NarQuery,
    location: ClientLocation,
) -> Result<RemotePath, Miss> {
    if location == ClientLocation::Remote || query.encoding == NarEncoding::Frames {
        return Err(Miss::UNKNOWN);
    }
    let cluster = resolver.cluster.get().ok_or(Miss::UNKNOWN)?;
    cluster.races.find_without_holder(query).await
}

/// Looks the NAR's path up as for a narinfo, which queries the peers.
async fn find_unannounced(resolver: &PathResolver, query: &NarQuery) -> Result<RemotePath, Miss> {
    let cluster = resolver.cluster.get().ok_or(Miss::UNKNOWN)?;
    match cluster
        .peers
        .find_path(&query.cache, query.named_path()?)
        .await
    {
        Ok(found) => query.check_nar(found),
        Err(BUSY) => Err(BUSY),
        // Any outage concerns another version of the path, or was reported by the lookup of the NAR.
        Err(_) => Err(Miss::UNKNOWN),
    }
}

const TRY_IDLE_MAX: Duration = Duration::from_secs(10);
const BUSY: Miss = Miss::NotYet(MissReason::Busy);
