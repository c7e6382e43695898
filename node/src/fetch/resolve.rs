//! Decides which [`PathSource`] supplies a path that this node does not have, for a narinfo, a NAR or a repair.
//!
//! [`PathResolver::sources`] defines the order. A narinfo is looked up in several sources at once, because Nix waits
//! for every miss. For a NAR, the sources are tried one after the other. If a public cache has signed a path that
//! members have too, the two [`race`](crate::fetch::source::race), and the faster delivers.
//!
//! A lookup has three answers: found, absent, and not yet. Nix builds a path after a 404, so its request is held
//! ([`hold`]) while a source that is known to have the path is out of reach, and while this node is busy.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::link::Reachability;
use attic_p2p::provider::ProviderEvent;
use attic_store::{NarHash, StorePath, StorePathHash};
use futures::future::{Either, select};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::api::diagnosis::MissReason;
use crate::caches::Cache;
use crate::caches::samples::SamplePaths;
use crate::cluster::exchange::bucket::BUCKET;
use crate::cluster::member::Member;
use crate::cluster::slot::ClusterSlot;
use crate::fetch::download::Downloads;
use crate::fetch::download::error::DownloadError;
use crate::fetch::download::handle::DownloadHandle;
use crate::fetch::download::remote::RemoteNar;
use crate::fetch::download::spec::{DownloadKey, DownloadPurpose, NarEncoding};
use crate::fetch::resolve::delivery::PrefetchHandle;
use crate::fetch::resolve::hold::{HeldRequests, NAR_HOLD_MAX, until_out_of_reach};
use crate::fetch::source::bucket::BucketSource;
use crate::fetch::source::chunks::ChunkFetcher;
use crate::fetch::source::chunks::holders::ClusterHolders;
use crate::fetch::source::cluster_path::ClusterPathFetcher;
use crate::fetch::source::nix_stores::NixStoreSource;
use crate::fetch::source::own_store::OwnStoreSource;
use crate::fetch::source::peers::PeerSource;
use crate::fetch::source::queue_positions::QueuePositions;
use crate::fetch::source::race::RaceSourceFinder;
use crate::fetch::source::race::sides::RaceSides;
use crate::fetch::source::upstream::UpstreamSource;
use crate::fetch::source::{LookupFuture, PathSource};
use crate::local_node::LocalNode;
use crate::metrics::Origin;
use crate::sys::log::chain;

pub(crate) use crate::fetch::source::miss::Miss;
pub(crate) use crate::fetch::source::{NarQuery, RemotePath};

pub(crate) mod delivery;
pub(crate) mod hold;
pub(crate) mod nar;
pub(crate) mod request;

/// Finds missing paths at the sources and starts their downloads, mainly for the HTTP handlers and the prefetcher.
pub(crate) struct PathResolver {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) downloads: Arc<Downloads>,
    pub(crate) samples: Arc<SamplePaths>,
    pub(crate) own_store: Arc<OwnStoreSource>,
    pub(crate) upstreams: Arc<UpstreamSource>,
    pub(crate) cluster: ClusterSlot<Arc<ClusterSources>>,
}

pub(crate) struct ClusterSources {
    member: Arc<Member>,
    pub(crate) paths: Arc<ClusterPathFetcher>,
    peers: Arc<PeerSource>,
    bucket: Arc<BucketSource>,
    pub(crate) nix_stores: Arc<NixStoreSource>,
    races: RaceSourceFinder,
    pub(crate) held: HeldRequests,
}

impl ClusterSources {
    /// Also returns a channel that reports the progress of downloads to the chunk server.
    pub(crate) fn start(
        member: &Arc<Member>,
        resolver: &PathResolver,
    ) -> (Arc<Self>, mpsc::Receiver<ProviderEvent>) {
        let context = &member.context;
        let queues = QueuePositions::new(context.clone());
        let holders = Arc::new(ClusterHolders::new(member, Arc::clone(&queues)));
        let (chunks, progress) =
            ChunkFetcher::new(context.exchange.clone(), context.bucket.clone(), holders);
        let downloads = Arc::clone(&resolver.downloads);
        let paths = Arc::new(ClusterPathFetcher::new(member, downloads, chunks));
        let sources = Self {
            member: Arc::clone(member),
            peers: Arc::new(PeerSource::new(member, &paths)),
            bucket: Arc::new(BucketSource::new(member, &paths)),
            nix_stores: NixStoreSource::start(context.clone(), member.finder.sync.clone()),
            races: RaceSourceFinder::new(member, queues, Arc::clone(&resolver.upstreams)),
            held: HeldRequests::default(),
            paths,
        };
        (Arc::new(sources), progress)
    }

    /// Returns the sources that a request for a path or a NAR may be waiting for, and the path if it is announced.
    async fn find_awaited(
        &self,
        cache: CacheId,
        path: Option<StorePathHash>,
        nar: Option<NarHash>,
    ) -> (Vec<NodeId>, Option<StorePath>) {
        let finder = &self.member.finder;
        let record = match (nar, path) {
            (Some(nar), _) => finder.find_nar(cache, nar, path).await,
            (None, Some(hash)) => finder.find_announced(cache, hash).await,
            (None, None) => None,
        };
        let mut nodes = path.map_or_else(Vec::new, |hash| self.nix_stores.sharers(&hash));
        if let Some(record) = &record {
            nodes.extend(finder.candidates(&record.info.nar_hash));
            nodes.extend(self.bucket.senders(record).await);
        }
        let context = &self.member.context;
        nodes.retain(|node| *node != context.me);
        nodes
            .retain(|node| *node == BUCKET || context.reachability(*node) != Reachability::GivenUp);
        nodes.sort();
        nodes.dedup();
        (nodes, record.map(|record| record.info.path.clone()))
    }

    /// Returns whether a member's Nix store would deliver a NAR sooner than the members that have it in their caches.
    fn is_store_faster(&self, cache: CacheId, path: &StorePathHash, nar: &NarHash) -> bool {
        let holders = self.member.finder.holders(nar);
        self.nix_stores.outruns(cache, path, &holders)
    }
}

/// Where a client runs. This machine's Nix store is a source only for a `Remote` one, since a `Local` one has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ClientLocation {
    Local,
    Remote,
}

/// A source, with the rules by which a lookup combines it with the earlier sources.
struct RankedSource {
    source: Arc<dyn PathSource>,
    /// How long the earlier sources may look for a narinfo before this one is queried too.
    head_start: Duration,
    /// True for the peers and the bucket. Both store the cache's own paths, as the same frames, so a narinfo from
    /// either is used at once. One from another source is used only if all earlier sources miss.
    has_cache_paths: bool,
}

/// A download that was started before its client requested the NAR.
pub(crate) struct EarlyDownload {
    pub(crate) path: RemotePath,
    pub(crate) download: PrefetchHandle,
}

impl PathResolver {
    /// Returns the sources of a cache, best first: the sample paths that test Nix's setup, this machine's Nix store,
    /// the peers, the cluster's S3 bucket, the Nix stores that members share, and the upstreams. If `stores_lead`
    /// returns a head start for the Nix stores, they precede the peers.
    async fn sources(
        &self,
        cache: &Cache,
        location: ClientLocation,
        stores_lead: impl FnOnce(&ClusterSources, CacheId) -> Option<Duration>,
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
        if location == ClientLocation::Remote {
            sources.push(ranked(self.own_store.clone(), NO_DELAY, false));
        }
        if let Some(id) = cache.settings.shared_as
            && let Some(cluster) = cluster
        {
            let stores_lead = stores_lead(&cluster, id);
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
        let mut sources = self
            .sources(cache, ClientLocation::Local, |_, _| None)
            .await;
        sources.retain(|ranked| ranked.has_cache_paths);
        sources
    }

    /// Returns false only if `resolve_path` would report [`Miss::UNKNOWN`] to any client. It reads only memory.
    pub(crate) fn may_know(&self, cache: &Cache, hash: &StorePathHash) -> bool {
        if self.miss_at_start(cache) != Miss::UNKNOWN {
            return true;
        }
        let may_know = |source: &dyn PathSource| source.may_know(cache, hash);
        may_know(&*self.upstreams)
            || may_know(&*self.samples)
            || may_know(&*self.own_store)
            || self.cluster.get().is_some_and(|cluster| {
                may_know(&*cluster.peers)
                    || may_know(&*cluster.bucket)
                    || may_know(&*cluster.nix_stores)
            })
    }

    /// Looks a path up once, without waiting for an outage to end.
    pub(crate) async fn resolve_path(
        &self,
        cache: &Arc<Cache>,
        hash: StorePathHash,
        location: ClientLocation,
    ) -> Result<RemotePath, Miss> {
        let at_start = self.miss_at_start(cache);
        let stores_lead = |cluster: &ClusterSources, id| cluster.nix_stores.head_start(id, &hash);
        let sources = self.sources(cache, location, stores_lead).await;
        let found = find_path(&sources, cache, hash).await;
        found.map_err(|miss| match miss.max(at_start) {
            // Nix cannot get the path from the public cache either.
            Miss::Public(reason) if self.has_lost_network() => Miss::NotYet(reason),
            miss => miss,
        })
    }

    fn has_lost_network(&self) -> bool {
        let cluster = self.cluster.get();
        cluster.is_some_and(|cluster| cluster.member.context.network.status().has_lost_network)
    }

    /// Returns the least miss that a lookup has if it begins now, since it may have to do without the cluster.
    fn miss_at_start(&self, cache: &Cache) -> Miss {
        if cache.settings.shared_as.is_none() || !self.cluster.is_starting() {
            Miss::UNKNOWN
        } else if self.cluster.is_awaited() {
            Miss::NotYet(MissReason::Starting)
        } else {
            Miss::Absent(MissReason::Starting)
        }
    }

    /// Replaces a path from the peers with the same one from a member's Nix store, if that is faster for this client.
    pub(crate) async fn fastest_copy(
        &self,
        cache: &Arc<Cache>,
        path: RemotePath,
        location: ClientLocation,
    ) -> RemotePath {
        let hash = *path.info.path.hash();
        let query = NarQuery {
            cache: Arc::clone(cache),
            nar: path.info.nar_hash,
            path: Some(hash),
            encoding: NarEncoding::Plain,
        };
        // Only a client on this machine is sure to request the uncompressed NAR, which is all that a Nix store sends.
        if location == ClientLocation::Local
            && path.origin == Origin::Peer
            && let Some(id) = cache.settings.shared_as
            && let Some(cluster) = self.cluster.get()
            && cluster.is_store_faster(id, &hash, &query.nar)
            && let Ok(found) = cluster.nix_stores.find_nar(&query).await
        {
            return found;
        }
        path
    }

    /// Remembers a served narinfo, so that the path's public cache can deliver the NAR if its members go offline.
    pub(crate) fn on_narinfo_served(
        &self,
        cache: &Cache,
        path: &RemotePath,
        location: ClientLocation,
    ) {
        if location == ClientLocation::Local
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
        location: ClientLocation,
    ) -> Option<RaceSides> {
        let races = &self.cluster.get()?.races;
        match location {
            ClientLocation::Local => races.sources_for_own_client(cache, path).await,
            ClientLocation::Remote => races.sources_for_other_client(cache, path).await,
        }
    }

    /// Finds a path like `resolve_path`, but only among the paths that were published in the cache.
    pub(crate) async fn published_path(
        &self,
        cache: &Arc<Cache>,
        hash: StorePathHash,
    ) -> Option<RemotePath> {
        let sources = self.cache_sources(cache).await;
        find_path(&sources, cache, hash).await.ok()
    }

    /// Whether a stored NAR's URL should name its path, by which an upstream can find the NAR after it was collected.
    pub(crate) fn needs_path_in_url(&self, cache: &Cache) -> bool {
        self.upstreams.has_any_for(cache)
    }

    /// Stores and publishes a path. The handle keeps its NAR from collection.
    pub(crate) async fn store_path(&self, path: RemotePath) -> Option<DownloadHandle> {
        if !self.downloads.can_keep(&path.nar.spec()).await {
            return None;
        }
        let stored = timeout(NAR_HOLD_MAX, self.store(&path, DownloadPurpose::Client)).await;
        stored.ok()?
    }

    /// Finds and stores a path whose NAR a pushing client has left out, because this node has served its narinfo.
    pub(crate) async fn store_nar(&self, query: &NarQuery) -> Option<DownloadHandle> {
        // The result is not needed: the lookup queries the peers, in case their announcement has not arrived yet.
        self.published_path(&query.cache, query.path?).await;
        let sources = self.sources(&query.cache, ClientLocation::Local, |_, _| None);
        for ranked in sources.await {
            let Ok(path) = ranked.source.find_nar(query).await else {
                continue;
            };
            // A push does not wait through an outage.
            let nar = Arc::clone(&path.nar);
            tokio::select! {
                stored = self.store_path(path) => if stored.is_some() {
                    return stored;
                },
                () = until_out_of_reach(&*nar, || false) => {}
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
            if let Ok(path) = ranked.source.find_nar(query).await {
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
        let (last, earlier) = sources.split_last().ok_or(Miss::UNKNOWN)?;
        let mut earlier = find_path(earlier, cache, hash);
        let find_last = || last.source.find_path(cache, hash);
        let (earlier, last) = match timeout(last.head_start, &mut earlier).await {
            Ok(Ok(path)) => return Ok(path),
            Ok(missed) => (missed, find_last().await),
            Err(_) => match select(earlier, find_last()).await {
                Either::Left((Ok(path), _)) => return Ok(path),
                Either::Left((missed, last_lookup)) => (missed, last_lookup.await),
                Either::Right((Ok(path), _)) if last.has_cache_paths => return Ok(path),
                Either::Right((last, earlier)) => (earlier.await, last),
            },
        };
        earlier.or_else(|first| last.map_err(|second| first.max(second)))
    })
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
