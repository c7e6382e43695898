//! Decides which [`PathSource`] supplies a path that this node does not have, for a narinfo, a NAR or a repair.
//!
//! [`PathResolver::sources`] defines the order. A narinfo is looked up in several sources at once, because Nix waits
//! for every miss. For a NAR, the sources are tried one after the other. If a *public cache* such as cache.nixos.org
//! has signed a path that members have too, the two *sides* [`race`](crate::source::race), and the faster delivers.
//!
//! A busy node lets a client wait for its turn, and then returns [`ResolvedNar::Busy`]. It never reports a miss because
//! it is busy, since Nix would then build the path.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use attic_store::{PathInfo, StorePathHash};
use futures::future::{Either, select};
use tokio::time::{Instant, timeout, timeout_at};
use tracing::instrument;

use crate::caches::Cache;
use crate::caches::samples::SubstitutionProbes;
use crate::cluster::directory::view::DirectoryView;
use crate::cluster::slot::ClusterSlot;
use crate::download::Downloads;
use crate::download::error::DownloadError;
use crate::download::handle::DownloadHandle;
use crate::download::reader::DownloadReader;
use crate::download::remote::RemoteNar;
use crate::download::spec::{DownloadKey, DownloadPurpose, DownloadSpec, NarEncoding};
use crate::local::LocalNode;
use crate::metrics::Origin;
use crate::resolve::delivery::{PrefetchHandle, RemoteNarReader};
use crate::source::bucket::BucketSource;
use crate::source::nix_stores::NixStoreSource;
use crate::source::own_store::OwnStoreSource;
use crate::source::peers::PeerSource;
use crate::source::race::RaceSourceFinder;
use crate::source::race::reader::RaceReader;
use crate::source::race::running::DownloadRace;
use crate::source::race::sides::RaceSources;
use crate::source::upstream::UpstreamSource;
use crate::source::{LookupFuture, PathSource, SearchScope};
use crate::sys::log::{REQUEST_SPAN_TARGET, chain};

pub(crate) use crate::source::{NarQuery, RemotePath};

pub(crate) mod delivery;

/// Finds missing paths at the sources and starts their downloads, mainly for the HTTP handlers and the prefetcher.
pub(crate) struct PathResolver {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) downloads: Arc<Downloads>,
    pub(crate) samples: Arc<SubstitutionProbes>,
    pub(crate) upstreams: Arc<UpstreamSource>,
    pub(crate) cluster: ClusterSlot<Arc<ClusterSources>>,
}

/// The sources that a node has while it is in a cluster.
pub(crate) struct ClusterSources {
    pub(crate) view: DirectoryView,
    pub(crate) peers: Arc<PeerSource>,
    pub(crate) bucket: Arc<BucketSource>,
    pub(crate) nix_stores: Arc<NixStoreSource>,
    pub(crate) races: RaceSourceFinder,
}

/// Whether this machine's Nix store is a source for a client. It is `Hidden` from a client on this machine, which has
/// that store already, and in a narinfo lookup by a client that may push. Other code treats `Hidden` as a local client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum OwnNixStoreUse {
    Hidden,
    Served,
}

/// A source, with the rules by which a lookup combines it with the earlier sources.
struct RankedSource {
    source: Arc<dyn PathSource>,
    /// How long the earlier sources may look for a narinfo before this one is queried too.
    head_start: Duration,
    /// True for the peers and the bucket. Both store the cache's own paths, as the same *frames* (compressed chunks),
    /// so a narinfo from either is used at once. One from another source is used only if all earlier sources miss.
    has_cache_paths: bool,
}

/// The way in which a missing NAR can be served to a client.
pub(crate) enum ResolvedNar<T> {
    /// The NAR is streamed from a source. It has the value from `resolve_nar`'s `choose_range`, and the range's reader.
    Remote(T, Option<RemoteNarReader>),
    /// The NAR is in the store now, and the handle protects it from collection.
    Stored(DownloadHandle),
    /// A source has the NAR, but other downloads take all memory, disk space or transfers.
    Busy,
}

/// A download that was started before its client requested the NAR.
pub(crate) struct EarlyDownload {
    pub(crate) path: RemotePath,
    pub(crate) download: PrefetchHandle,
}

impl PathResolver {
    /// Returns the sources of a cache, best first: the sample paths that test Nix's setup, this machine's Nix store,
    /// the peers, the cluster's S3 bucket, the Nix stores that members share, and the upstreams (external caches).
    /// If only members' Nix stores are known to have `path`, they precede the peers, each of which would cost a query.
    async fn sources(
        &self,
        cache: &Cache,
        path: Option<StorePathHash>,
        own: OwnNixStoreUse,
    ) -> Vec<RankedSource> {
        let ranked = |source, head_start, has_cache_paths| RankedSource {
            source,
            head_start,
            has_cache_paths,
        };
        let samples: Arc<dyn PathSource> = self.samples.clone();
        let mut sources = vec![ranked(samples, NO_DELAY, false)];
        let cluster = match cache.settings.shared_as {
            Some(_) => self.cluster.get_once_started().await,
            None => None,
        };
        if own == OwnNixStoreUse::Served {
            let own_store = OwnStoreSource {
                local: Arc::clone(&self.local),
                view: cluster.as_ref().map(|cluster| cluster.view.clone()),
            };
            sources.push(ranked(Arc::new(own_store), NO_DELAY, false));
        }
        if let Some(id) = cache.settings.shared_as
            && let Some(cluster) = cluster
        {
            let stores_lead = path.and_then(|hash| cluster.nix_stores.head_start(id, &hash));
            let before_peers = sources.len();
            let peers_delay = stores_lead.unwrap_or(NO_DELAY);
            sources.push(ranked(cluster.peers.clone(), peers_delay, true));
            sources.push(ranked(cluster.bucket.clone(), LAN_DELAY, true));
            let index = if stores_lead.is_some() {
                before_peers
            } else {
                sources.len()
            };
            sources.insert(index, ranked(cluster.nix_stores.clone(), NO_DELAY, false));
        }
        sources.push(ranked(self.upstreams.clone(), LAN_DELAY, false));
        sources
    }

    async fn cache_sources(&self, cache: &Cache) -> Vec<RankedSource> {
        let mut sources = self.sources(cache, None, OwnNixStoreUse::Hidden).await;
        sources.retain(|ranked| ranked.has_cache_paths);
        sources
    }

    pub(crate) async fn resolve_path(
        &self,
        cache: &Arc<Cache>,
        hash: StorePathHash,
        own: OwnNixStoreUse,
    ) -> Option<RemotePath> {
        let sources = self.sources(cache, Some(hash), own).await;
        find_path(&sources, cache, hash).await
    }

    /// Remembers a served narinfo, so that the path's public cache can deliver the NAR if its members go offline.
    pub(crate) fn on_narinfo_served(&self, cache: &Cache, path: &RemotePath, own: OwnNixStoreUse) {
        if own == OwnNixStoreUse::Hidden
            && let Some(cluster) = self.cluster.get()
        {
            cluster.races.on_narinfo_served(cache, path);
        }
    }

    /// Returns the members and the public cache of a path, if both may deliver its uncompressed NAR to this client.
    pub(crate) async fn sides(
        &self,
        cache: &Arc<Cache>,
        path: &RemotePath,
        own: OwnNixStoreUse,
    ) -> Option<RaceSources> {
        let races = &self.cluster.get()?.races;
        match own {
            OwnNixStoreUse::Hidden => races.sources_for_own_client(cache, path).await,
            OwnNixStoreUse::Served => races.sources_for_other_client(cache, path).await,
        }
    }

    /// Finds a path like `resolve_path`, but only among the paths that were published in the cache.
    pub(crate) async fn published_path(
        &self,
        cache: &Arc<Cache>,
        hash: StorePathHash,
    ) -> Option<RemotePath> {
        find_path(&self.cache_sources(cache).await, cache, hash).await
    }

    /// Whether a stored NAR's URL should name its path, by which an upstream can find the NAR after it was collected.
    pub(crate) fn needs_path_in_url(&self, cache: &Cache) -> bool {
        self.upstreams.has_any_for(cache)
    }

    /// Finds a source that delivers a NAR, and waits for its first bytes. A prefetched download, `started`, is tried
    /// first, then each source where it expects the NAR (`Likely`), and then everywhere else (`LastResort`).
    /// `choose_range` returns any value for the caller, and the range of the NAR to read, or `None` for no body.
    pub(crate) async fn resolve_nar<T>(
        &self,
        query: &NarQuery,
        own: OwnNixStoreUse,
        started: Option<EarlyDownload>,
        choose_range: impl Fn(&DownloadSpec, &PathInfo) -> (T, Option<Range<u64>>),
    ) -> Option<ResolvedNar<T>> {
        let wait_until = Instant::now() + WAIT_MAX;
        let mut failed_prefetch = None;
        if let Some(EarlyDownload { path, download }) = started
            && self.may_use(query, &path, &download).await
        {
            let nar = &*path.nar;
            let (selected, range) = choose_range(&nar.spec(), &path.info);
            let Some(range) = range else {
                return Some(ResolvedNar::Remote(selected, None));
            };
            let resolved = match download {
                PrefetchHandle::Single(handle) => {
                    let client = handle.clone_for_client();
                    let reader = DownloadReader::new(client, query.encoding, range);
                    start_reading(nar, reader, selected).await
                }
                PrefetchHandle::Race(race) => {
                    start_reading_race(nar, race, range, selected, wait_until).await
                }
            };
            if resolved.is_some() {
                return resolved;
            }
            failed_prefetch = Some(nar.spec().key);
        }
        let sources = self.sources(&query.cache, None, own).await;
        let mut has_tried_cache = false;
        let mut busy = None;
        for scope in [SearchScope::Likely, SearchScope::LastResort] {
            if scope == SearchScope::LastResort
                && let Some(path) = self.find_without_holder(query, own).await
                && let Some(resolved) = self.open(path, query, own, &choose_range, wait_until).await
            {
                return Some(resolved);
            }
            for ranked in &sources {
                // One download uses both the peers and the bucket, so only the first of these sources is tried.
                if ranked.has_cache_paths && has_tried_cache {
                    continue;
                }
                let Some(path) = ranked.source.find_nar(query, scope).await else {
                    continue;
                };
                has_tried_cache |= ranked.has_cache_paths;
                if failed_prefetch == Some(path.nar.spec().key) {
                    continue;
                }
                match self.open(path, query, own, &choose_range, wait_until).await {
                    Some(ResolvedNar::Busy) => busy = Some(ResolvedNar::Busy),
                    Some(resolved) => return Some(resolved),
                    None => {}
                }
            }
        }
        busy
    }

    /// Returns whether a prefetched download has the requested encoding. A race is also refused if the path is *barred*
    /// (removed, quarantined or private), since the public cache would deliver it regardless.
    async fn may_use(
        &self,
        query: &NarQuery,
        path: &RemotePath,
        download: &PrefetchHandle,
    ) -> bool {
        match (download, self.cluster.get()) {
            (PrefetchHandle::Single(handle), _) => handle.spec.len(query.encoding).is_some(),
            (PrefetchHandle::Race(_), Some(cluster)) => {
                query.encoding == NarEncoding::Plain
                    && !cluster.races.is_barred(&query.cache, &path.info).await
            }
            (PrefetchHandle::Race(_), None) => false,
        }
    }

    /// Finds a NAR at its public cache when no *holder*, a member that stores it, can deliver it. That serves only
    /// local clients, uncompressed.
    async fn find_without_holder(
        &self,
        query: &NarQuery,
        own: OwnNixStoreUse,
    ) -> Option<RemotePath> {
        if own == OwnNixStoreUse::Served || query.encoding == NarEncoding::Frames {
            return None;
        }
        self.cluster.get()?.races.find_without_holder(query).await
    }

    /// Starts to read the NAR of `path`, from its source or in a race. `None` means that the next source is tried.
    async fn open<T>(
        &self,
        path: RemotePath,
        query: &NarQuery,
        own: OwnNixStoreUse,
        choose_range: &impl Fn(&DownloadSpec, &PathInfo) -> (T, Option<Range<u64>>),
        wait_until: Instant,
    ) -> Option<ResolvedNar<T>> {
        let spec = path.nar.spec();
        if spec.len(query.encoding).is_none() {
            // The client's narinfo dates from when this node stored the NAR, so it wants the compressed form. This
            // source cannot supply that, but storing the NAR compresses it again.
            return self.open_stored(path, wait_until).await;
        }
        let (selected, range) = choose_range(&spec, &path.info);
        let Some(range) = range else {
            // Without a download, only a source that is sure to have the NAR may report it.
            if !path.is_confirmed {
                return None;
            }
            return Some(ResolvedNar::Remote(selected, None));
        };
        if query.encoding == NarEncoding::Plain
            && let Some(sides) = self.sides(&query.cache, &path, own).await
        {
            let race = DownloadRace::start(&self.downloads, sides, DownloadPurpose::Client);
            return start_reading_race(&*path.nar, race, range, selected, wait_until).await;
        }
        let handle = self.downloads.start_for_client(Arc::clone(&path.nar));
        let Ok(handle) = timeout_at(wait_until, handle).await else {
            log_unavailable(&*path.nar, &DownloadError::TooMany);
            return Some(ResolvedNar::Busy);
        };
        let handle = handle
            .inspect_err(|error| log_unavailable(&*path.nar, error))
            .ok()?;
        let reader = DownloadReader::new(handle, query.encoding, range);
        start_reading(&*path.nar, reader, selected).await
    }

    /// Downloads the entire NAR into the store. It reports `Busy` if only other downloads keep the NAR from fitting.
    async fn open_stored<T>(
        &self,
        path: RemotePath,
        wait_until: Instant,
    ) -> Option<ResolvedNar<T>> {
        let spec = path.nar.spec();
        if !self.downloads.can_keep(&spec).await {
            let is_busy = self.downloads.can_keep_when_idle(&spec).await;
            return is_busy.then_some(ResolvedNar::Busy);
        }
        match timeout_at(wait_until, self.store(&path, DownloadPurpose::Client)).await {
            Ok(stored) => stored.map(ResolvedNar::Stored),
            Err(_) => Some(ResolvedNar::Busy),
        }
    }

    /// Stores and publishes a path. The handle keeps its NAR from collection.
    pub(crate) async fn store_path(&self, path: RemotePath) -> Option<DownloadHandle> {
        if !self.downloads.can_keep(&path.nar.spec()).await {
            return None;
        }
        let stored = timeout(WAIT_MAX, self.store(&path, DownloadPurpose::Client)).await;
        stored.ok()?
    }

    /// Finds and stores a path whose NAR a pushing client has left out, because this node has served its narinfo.
    pub(crate) async fn store_nar(&self, query: &NarQuery) -> Option<DownloadHandle> {
        // The result is not needed: the lookup queries the peers, in case their announcement has not arrived yet.
        self.published_path(&query.cache, query.path?).await;
        let sources = self.sources(&query.cache, None, OwnNixStoreUse::Hidden);
        for ranked in sources.await {
            if let Some(path) = ranked.source.find_nar(query, SearchScope::Likely).await
                && let Some(handle) = self.store_path(path).await
            {
                return Some(handle);
            }
        }
        None
    }

    /// Downloads the damaged chunks of a stored NAR again. Only the peers and the bucket are used, because a response
    /// that is under way needs the same compressed frames.
    pub(crate) async fn repair(
        &self,
        query: &NarQuery,
        purpose: DownloadPurpose,
    ) -> Option<DownloadHandle> {
        for ranked in self.cache_sources(&query.cache).await {
            if let Some(path) = ranked.source.find_nar(query, SearchScope::Likely).await {
                return self.store(&path, purpose).await;
            }
        }
        None
    }

    /// Downloads a NAR into the store. If too many downloads run, a client waits for its turn, and other callers fail.
    async fn store(&self, path: &RemotePath, purpose: DownloadPurpose) -> Option<DownloadHandle> {
        let log = |error: &DownloadError| log_unavailable(&*path.nar, error);
        let handle = loop {
            match self.downloads.start_spooled(Arc::clone(&path.nar), purpose) {
                Err(DownloadError::TooMany) if purpose == DownloadPurpose::Client => {
                    self.downloads.until_may_start(&path.nar.spec().key).await;
                }
                started => break started.inspect_err(log).ok()?,
            }
        };
        handle.until_stored().await.inspect_err(log).ok()?;
        Some(handle)
    }
}

/// Looks a path up recursively. The last source is queried once the earlier ones miss, or their head start is over.
fn find_path<'a>(
    sources: &'a [RankedSource],
    cache: &'a Arc<Cache>,
    hash: StorePathHash,
) -> LookupFuture<'a> {
    Box::pin(async move {
        let (last, earlier) = sources.split_last()?;
        let mut earlier = find_path(earlier, cache, hash);
        let find_last = || last.source.find_path(cache, hash);
        match timeout(last.head_start, &mut earlier).await {
            Ok(Some(path)) => Some(path),
            Ok(None) => find_last().await,
            Err(_) => match select(earlier, find_last()).await {
                Either::Left((Some(path), _)) => Some(path),
                Either::Left((None, last_lookup)) => last_lookup.await,
                Either::Right((Some(path), _)) if last.has_cache_paths => Some(path),
                Either::Right((path, earlier)) => earlier.await.or(path),
            },
        }
    })
}

/// Waits for the first bytes of a download. Returns `None` if the caller should try the next source.
#[instrument(target = REQUEST_SPAN_TARGET, level = "debug", name = "download", skip_all)]
async fn start_reading<T>(
    nar: &dyn RemoteNar,
    mut reader: DownloadReader,
    selected: T,
) -> Option<ResolvedNar<T>> {
    let deadline = Instant::now() + nar.spec().timeout;
    let Err(error) = reader.start(deadline).await else {
        let reader = RemoteNarReader::Single(reader);
        return Some(ResolvedNar::Remote(selected, Some(reader)));
    };
    log_unavailable(nar, &error);
    // A transfer from Nix stores that has started fails with its own error. A timeout means that it is still queued.
    let is_queued =
        matches!(error, DownloadError::Timeout) && nar.spec().key.origin == Origin::NixStore;
    is_queued.then_some(ResolvedNar::Busy)
}

/// Works like [`start_reading`], for a race between the members' `nar` and that of its public cache.
async fn start_reading_race<T>(
    nar: &dyn RemoteNar,
    race: DownloadRace,
    range: Range<u64>,
    selected: T,
    wait_until: Instant,
) -> Option<ResolvedNar<T>> {
    let mut reader = Box::new(RaceReader::new(race, range));
    match timeout_at(wait_until, reader.start()).await {
        Ok(Ok(())) => {
            let reader = RemoteNarReader::Race(reader);
            Some(ResolvedNar::Remote(selected, Some(reader)))
        }
        Ok(Err(error)) => {
            log_unavailable(nar, &error);
            None
        }
        Err(_) => Some(ResolvedNar::Busy),
    }
}

fn log_unavailable(nar: &dyn RemoteNar, error: &DownloadError) {
    if let DownloadError::Timeout | DownloadError::Unavailable(_) = error {
        nar.report_unavailable();
    }
    let DownloadKey { origin, nar, .. } = nar.spec().key;
    tracing::info!(%nar, ?origin, cause = chain(error), "get NAR from a source");
}

const NO_DELAY: Duration = Duration::ZERO;
/// Members reply within this time, so the bucket and the upstreams are not queried for paths that members have.
const LAN_DELAY: Duration = Duration::from_millis(20);
/// The longest wait for a busy source. It is below the five minutes after which Nix gives a request up.
const WAIT_MAX: Duration = Duration::from_secs(240);
