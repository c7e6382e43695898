//! The operations behind the HTTP routes, such as push, join and status, written independently of HTTP.
//!
//! This is the only layer that combines caches, tokens, the cluster, background jobs and sources.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use attic_p2p::identity::Identity;
use attic_p2p::ids::CacheId;
use attic_p2p::record::PathRecord;
use attic_store::record::Pin;
use attic_store::{CacheName, Store, StoreError, StorePathHash};

use crate::api::ErrorKind;
use crate::api::builds::BuildsStatus;
use crate::api::failure::Failure;
use crate::api::sharing::{KEYLESS_BUILDS, ShareChange, SharingStatus};
use crate::auth::Authenticator;
use crate::auth::oidc::OidcProviders;
use crate::auth::token_store::TokenStore;
use crate::caches::announce::ClusterPublishing;
use crate::caches::{Cache, CacheRegistry, SharedCache};
use crate::cluster::slot::{ClusterSlot, no_cluster_failure};
use crate::config::Config;
use crate::directory::events::ClusterEvent;
use crate::fetch::ahead::Prefetcher;
use crate::fetch::download::Downloads;
use crate::fetch::resolve::PathResolver;
use crate::fetch::source::own_store::OwnStoreSource;
use crate::fetch::source::upstream::UpstreamSource;
use crate::fetch::source::upstream::delegate::DelegateFinder;
use crate::jobs::bucket::check::BucketChecker;
use crate::jobs::context::JobContext;
use crate::local_node::LocalNode;
use crate::metrics::Metrics;
use crate::service::cluster::Cluster;
use crate::service::members::state::MembershipChanges;
use crate::service::public_url::PublicUrl;
use crate::service::push::state::PushState;
use crate::service::read::upstream_downloads::UpstreamCopyQueue;
use crate::service::savings::fetches::RecentFetches;
use crate::service::status::state::StatusState;
use crate::sys::clock::unix_now;
use crate::sys::task::blocking;
use crate::sys::worker::WorkerFailures;

pub(crate) mod access;
pub(crate) mod caches;
pub(crate) mod cluster;
pub(crate) mod errors;
mod keyless;
pub(crate) mod members;
pub(crate) mod peer_requests;
pub(crate) mod people;
pub mod prerequisites;
pub(crate) mod public_url;
pub(crate) mod push;
pub(crate) mod reactor;
pub(crate) mod read;
pub(crate) mod savings;
pub(crate) mod status;
pub(crate) mod tokens;

/// Everything that the operations use. `Node` creates it once, and each request gets it behind an `Arc`.
pub(crate) struct Services {
    pub(crate) local: Arc<LocalNode>,
    pub(crate) jobs: Arc<JobContext>,
    pub(crate) cluster: ClusterSlot<Arc<Cluster>>,
    pub(crate) resolver: Arc<PathResolver>,
    pub(crate) pushes: PushState,
    pub(crate) membership: MembershipChanges,
    pub(crate) status: StatusState,
    pub(crate) public_url: Option<Arc<PublicUrl>>,
    pub(crate) fetch_ahead: Prefetcher,
    pub(crate) worker_failures: WorkerFailures,
    pub(crate) bucket_checker: Arc<BucketChecker>,
    pub(crate) fetches: RecentFetches,
    pub(crate) upstream_downloads: Arc<UpstreamCopyQueue>,
    pub(crate) authenticator: Authenticator,
    pub(crate) tokens: TokenStore,
    pub(crate) oidc_providers: OidcProviders,
    pub(crate) started_at: u64,
    /// The addresses on which the node listens, set once they are bound.
    pub(crate) addresses: OnceLock<Vec<String>>,
    /// Whether the start is complete, and the shutdown has not begun.
    running: AtomicBool,
}

impl Services {
    pub(crate) fn new(
        config: Config,
        identity: Identity,
        store: Store,
        caches: CacheRegistry,
        authenticator: Authenticator,
        tokens: TokenStore,
    ) -> Self {
        let mut metrics = Metrics::new();
        let upstreams = config.upstreams.iter();
        let urls: Vec<String> = upstreams.map(|upstream| upstream.url.to_string()).collect();
        let upstream_metrics = metrics.add_upstreams(&urls);
        let local = Arc::new(LocalNode::new(config, identity, store, caches, metrics));
        let config = &local.config;
        let resolver = Arc::new(PathResolver {
            local: Arc::clone(&local),
            downloads: Downloads::new(local.store.clone(), config.data_dir.clone()),
            samples: Arc::default(),
            own_store: Arc::new(OwnStoreSource {
                local: Arc::clone(&local),
            }),
            upstreams: Arc::new(UpstreamSource::new(&local, upstream_metrics)),
            cluster: ClusterSlot::default(),
        });
        let jobs = Arc::new(JobContext::new(Arc::clone(&local)));
        Self {
            public_url: PublicUrl::load(&local).map(Arc::new),
            pushes: PushState::new(&local),
            membership: MembershipChanges::default(),
            status: StatusState::new(&jobs),
            jobs,
            cluster: ClusterSlot::default(),
            fetch_ahead: Prefetcher::new(Arc::clone(&resolver)),
            worker_failures: WorkerFailures::default(),
            upstream_downloads: Arc::new(UpstreamCopyQueue::new(Arc::clone(&resolver))),
            resolver,
            bucket_checker: Arc::new(BucketChecker::new(Arc::clone(&local))),
            fetches: RecentFetches::new(),
            authenticator,
            tokens,
            oidc_providers: OidcProviders::new(&config.oidc, config.proxies()),
            started_at: unix_now(),
            addresses: OnceLock::new(),
            running: AtomicBool::new(false),
            local,
        }
    }

    /// Whether the node is running and has contacted its cluster.
    pub(crate) fn is_ready(&self) -> bool {
        let cluster = self.cluster.get();
        let has_synced = cluster.is_none_or(|cluster| cluster.member.finder.has_synced());
        self.running.load(Ordering::Acquire) && !self.cluster.is_starting() && has_synced
    }

    /// Makes requests wait until `set_cluster` is called, for a few seconds at most.
    pub(crate) fn set_starting(&self) {
        self.cluster.set_starting();
        self.resolver.cluster.set_starting();
    }

    /// Gives the cluster's parts to the publisher, jobs and resolver, which outlive a membership, and returns the
    /// previous cluster. The parts refer back to the store, so it stays open until this is called with `None`.
    pub(crate) fn set_cluster(&self, cluster: Option<Arc<Cluster>>) -> Option<Arc<Cluster>> {
        let next = cluster.as_deref();
        let announcer =
            next.map(|cluster| cluster.member.announcer.clone() as Arc<dyn ClusterPublishing>);
        self.local.publisher.cluster.set(announcer);
        let member = next.map(|cluster| Arc::clone(&cluster.member));
        self.jobs.cluster.set(member.clone());
        if next.is_none() {
            self.jobs.history.set_next_bucket_run(None);
        }
        // This node reads upstreams through nearby delegates, so that a LAN downloads a NAR once.
        let delegates = member.map(|member| Arc::new(DelegateFinder::new(member)));
        self.resolver.upstreams.set_delegates(delegates);
        let sources = next.map(|cluster| Arc::clone(&cluster.sources));
        self.resolver.cluster.set(sources);
        self.cluster.set(cluster)
    }

    pub(crate) fn require_cluster(&self) -> Result<Arc<Cluster>, Failure> {
        self.cluster.get().ok_or_else(no_cluster_failure)
    }

    /// Describes what this machine's Nix store offers to members, and what this node `sent` its clients from theirs.
    pub(crate) fn sharing_status(&self) -> SharingStatus {
        let cluster = self.cluster.get();
        let cluster = cluster.as_deref();
        let sizes = cluster.map(|cluster| cluster.sources.nix_stores.offer_stats());
        let (sources, filter_bytes) = sizes.unwrap_or_default();
        let traffic = self.local.traffic.total(&self.local.metrics);
        let mut offer = self.local.nix_store.status(&self.local.caches);
        if let Some(cluster) = cluster
            && let Some(why) = &mut offer.cannot_sign
        {
            let name = &self.local.config.nix_store.local_builds_cache;
            if cluster.context.is_keyless(cluster.context.me) {
                KEYLESS_BUILDS.clone_into(why);
            } else if let Some(cache) = self.local.caches.find(name.as_str()) {
                let command = self.local.publisher.command_to_allow_writing(&cache);
                *why = format!("{why}: an administrator allows that with {command}");
            }
        }
        SharingStatus {
            offer,
            sources,
            filter_bytes,
            served_bytes: traffic.served,
            taken_bytes: traffic.sent.nix_stores,
            reused_bytes: traffic.reused,
        }
    }

    /// Applies a change, and tells the members. Local builds can be shared only if this node can sign them. Blocks.
    pub(crate) fn change_sharing(&self, change: ShareChange) -> Result<SharingStatus, Failure> {
        if change == ShareChange::Builds(true)
            && let Some(reason) = self.sharing_status().offer.cannot_sign
        {
            return Err(Failure::new(ErrorKind::Conflict, reason));
        }
        self.local.nix_store.switch.change(change)?;
        self.local.nix_store.refresh(&self.local.caches);
        if let Some(cluster) = self.cluster.get() {
            cluster.context.events.send(ClusterEvent::OfferChanged);
        }
        Ok(self.sharing_status())
    }

    /// Describes the builds that members are running, and the build time that fetching their outputs has saved.
    pub(crate) fn builds_status(&self) -> BuildsStatus {
        let under_way = self.cluster.get().map(|cluster| cluster.builds.under_way());
        let traffic = self.local.traffic.total(&self.local.metrics);
        BuildsStatus {
            under_way: under_way.unwrap_or_default(),
            fetched: traffic.builds_fetched,
            saved_seconds: traffic.build_seconds_saved,
        }
    }

    /// Stores the served NARs that are still in the downloads' temporary files, so that a command sees them.
    pub(crate) async fn store_downloads(&self) {
        self.resolver.downloads.flush(|_| true).await;
    }

    /// Like `store_downloads`, for these paths only, so that a push does not send them again.
    pub(crate) async fn store_downloads_of(&self, paths: BTreeSet<StorePathHash>) {
        let downloads = &self.resolver.downloads;
        downloads.flush(|path| paths.contains(path)).await;
    }

    /// `/readyz` fails unless this is set.
    pub(crate) fn set_running(&self, is_running: bool) {
        self.running.store(is_running, Ordering::Release);
    }

    /// Runs `work` on a blocking thread. Dropping the future does not stop it.
    pub(crate) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Arc<Self>) -> T + Send + 'static,
    ) -> T {
        let services = Arc::clone(self);
        blocking(move || work(&services)).await
    }

    /// Returns the cache with its cluster-wide id, and the cluster. Returns `None` for a local cache, and for every
    /// cache while the node starts. The HTTP server therefore holds commands back until then.
    fn as_shared(&self, cache: &Cache) -> Option<(SharedCache, Arc<Cluster>)> {
        let shared = self.local.caches.find_shared(&cache.settings.shared_as?)?;
        Some((shared, self.cluster.get()?))
    }

    /// Like `as_shared`, but during startup waits until membership is known.
    pub(crate) async fn as_shared_once_started(
        &self,
        cache: &Cache,
    ) -> Option<(CacheId, Arc<Cluster>)> {
        let cluster = self.cluster.get_once_started().await?;
        Some((cache.settings.shared_as?, cluster))
    }

    /// Returns a path that a peer has just reported, and whose record may not have arrived yet.
    fn reported_path(&self, cache: &Cache, hash: &StorePathHash) -> Option<Arc<PathRecord>> {
        let id = cache.settings.shared_as?;
        self.cluster.get()?.member.finder.found_by_query(id, hash)
    }

    /// Returns a cache's pins, or those of one name. The cluster's logs take precedence, since the store's copy lags
    /// behind them, for a long time if the disk is full. Blocks on the disk.
    pub(crate) fn pins(&self, cache: &Cache, name: Option<&str>) -> Result<Vec<Pin>, StoreError> {
        let cluster = self.cluster.get();
        let logged = cluster.and_then(|cluster| cluster.member.retention.logged_pins(cache, name));
        match (logged, name) {
            (Some(mut pins), _) => {
                pins.sort_by_key(|pin| (pin.name.clone(), Reverse(pin.created_at)));
                Ok(pins)
            }
            (None, Some(name)) => self.local.store.pins_named(&cache.name, name),
            (None, None) => self.local.store.pins(&cache.name),
        }
    }

    /// The URL of a cache for Nix on this machine: loopback, if the node listens on all addresses.
    fn substituter(&self, cache: &CacheName) -> String {
        let first = self.addresses.get().and_then(|all| all.first());
        let address = first.map_or("127.0.0.1:7745", String::as_str);
        format!("http://{address}/{cache}")
            .replace("//0.0.0.0:", "//127.0.0.1:")
            .replace("//[::]:", "//[::1]:")
    }
}
