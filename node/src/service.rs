//! The operations that requests ask for, independent of HTTP.
//!
//! This is the only floor that combines caches, tokens, the cluster, background jobs and upstreams.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use attic_p2p::identity::Identity;
use attic_p2p::ids::CacheId;
use attic_store::{CacheName, PathInfo, Store, StoreError, StorePathHash};
use parking_lot::Mutex;

use crate::api::GcReply;
use crate::api::sharing::SharingStatus;
use crate::auth::Authenticator;
use crate::auth::oidc::Providers;
use crate::auth::pushers::Pushers;
use crate::auth::token_store::TokenStore;
use crate::caches::samples::Samples;
use crate::caches::{Cache, Caches};
use crate::cluster::Mesh;
use crate::cluster::slot::MeshSlot;
use crate::config::Config;
use crate::keeper::Upkeep;
use crate::keeper::history::Collections;
use crate::local::Local;
use crate::metrics::Metrics;
use crate::service::browse::RecentPushes;
use crate::service::fetch::Prefetches;
use crate::service::probes::Probes;
use crate::service::progress::ProgressBoard;
use crate::service::sessions::Sessions;
use crate::sharing::Sharing;
use crate::sys::clock::unix_now;
use crate::sys::recent::{Bounds, Recent};
use crate::sys::task::blocking;
use crate::upstream::Upstreams;

pub(crate) mod about;
pub(crate) mod access;
pub(crate) mod answers;
pub(crate) mod browse;
pub(crate) mod caches;
pub(crate) mod commit;
pub(crate) mod durability;
pub(crate) mod errors;
pub(crate) mod fetch;
mod health;
pub(crate) mod joining;
pub(crate) mod lookup;
pub(crate) mod maintenance;
pub(crate) mod membership;
pub(crate) mod overview;
pub(crate) mod peers;
pub(crate) mod pinning;
pub(crate) mod probes;
mod progress;
pub(crate) mod pull_for_peer;
pub(crate) mod push;
pub(crate) mod pushed_by;
pub(crate) mod reactor;
pub(crate) mod recovery;
pub(crate) mod remove;
pub(crate) mod repair;
pub(crate) mod session_reaper;
pub(crate) mod sessions;
pub(crate) mod sign_for_peer;
pub(crate) mod signing;
pub(crate) mod tickets;
pub(crate) mod upload;

/// The parts that operations combine. Shared behind an `Arc`.
pub(crate) struct Services {
    pub(crate) local: Arc<Local>,
    pub(crate) upkeep: Arc<Upkeep>,
    /// The cluster, while this node is in one.
    pub(crate) mesh: Arc<MeshSlot>,
    pub(crate) upstreams: Upstreams,
    pub(crate) sharing: Arc<Sharing>,
    pub(crate) samples: Samples,
    pub(crate) progress: ProgressBoard,
    recent_pushes: RecentPushes,
    probes: Probes,
    /// Held during a dry run for `status` or the web page; keeps a result until the given time.
    foreseeing: Arc<tokio::sync::Mutex<Option<(Instant, GcReply)>>>,
    /// Paths to prefetch from upstreams.
    prefetches: Prefetches,
    pub(crate) sessions: Sessions,
    pub(crate) authenticator: Authenticator,
    /// Tokens issued or revoked on this node.
    pub(crate) tokens: TokenStore,
    pub(crate) providers: Providers,
    /// Records the paths pushed by each token subject.
    pub(crate) pushers: Pushers,
    /// Individually uploaded paths, and their references, recently announced to the cluster.
    pub(crate) recently_announced: Mutex<Recent<(u32, StorePathHash), ()>>,
    /// Held while the node enters or leaves a cluster.
    pub(crate) membership: tokio::sync::Mutex<()>,
    pub(crate) started_at: u64,
    /// Listen addresses; set once bound.
    pub(crate) addresses: OnceLock<Vec<String>>,
    stopping: AtomicBool,
}

impl Services {
    pub(crate) fn new(
        config: Config,
        identity: Identity,
        store: Store,
        caches: Caches,
        authenticator: Authenticator,
        tokens: TokenStore,
    ) -> Services {
        let mut metrics = Metrics::new();
        let urls = Vec::from_iter(config.upstreams.iter().map(|it| it.url.to_string()));
        let upstream_metrics = metrics.add_upstreams(&urls);
        let local = Arc::new(Local::new(config, identity, store, caches, metrics));
        let (config, publisher) = (&local.config, local.publisher.clone());
        let mesh = Arc::new(MeshSlot::new(publisher.cluster.clone()));
        Services {
            upkeep: Arc::new(Upkeep {
                local: Arc::clone(&local),
                mesh: Arc::clone(&mesh),
                collections: Collections::default(),
                bucket_checked_at: Mutex::default(),
            }),
            upstreams: Upstreams::new(config, publisher, Arc::clone(&mesh), upstream_metrics),
            prefetches: Prefetches::default(),
            samples: Samples::default(),
            progress: ProgressBoard::default(),
            recent_pushes: RecentPushes::default(),
            probes: Probes::default(),
            foreseeing: Arc::default(),
            sharing: Arc::new(Sharing::new()),
            sessions: Sessions::new(config.push.sessions_max, config.push.session_idle),
            authenticator,
            tokens,
            providers: Providers::new(&config.oidc),
            pushers: Pushers::new(local.data.pushers()),
            recently_announced: Mutex::new(Recent::new(Bounds {
                ttl: ANNOUNCED_FOR,
                len_max: ANNOUNCED_MAX,
                weight_max: ANNOUNCED_MAX,
            })),
            membership: tokio::sync::Mutex::new(()),
            started_at: unix_now(),
            addresses: OnceLock::new(),
            stopping: AtomicBool::new(false),
            mesh,
            local,
        }
    }

    /// Whether the node is listening, has contacted its cluster, and is not stopping.
    pub(crate) fn is_ready(&self) -> bool {
        let is_up = self.addresses.get().is_some() && self.mesh.is_ready();
        is_up && !self.stopping.load(Ordering::Relaxed)
    }

    pub(crate) fn sharing_status(&self) -> SharingStatus {
        self.sharing.status(&self.local, self.mesh.get().as_deref())
    }

    /// Makes `/readyz` fail from now on.
    pub(crate) fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }

    /// Runs `work` on a blocking thread. Dropping the future does not stop it.
    pub(crate) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Arc<Services>) -> T + Send + 'static,
    ) -> T {
        let services = Arc::clone(self);
        blocking(move || work(&services)).await
    }

    /// The cache's id in the cluster, and the mesh; `None` for a local cache.
    fn shared(&self, cache: &Cache) -> Option<(CacheId, Arc<Mesh>)> {
        cache.settings.shared_as.zip(self.mesh.get())
    }

    /// Like `shared`, but during startup waits until membership is known.
    pub(crate) async fn shared_once_started(&self, cache: &Cache) -> Option<(CacheId, Arc<Mesh>)> {
        cache.settings.shared_as.zip(self.mesh.started().await)
    }

    /// A path as the cluster's directory has it.
    fn announced(&self, cache: &Cache, hash: &StorePathHash) -> Option<PathInfo> {
        let (id, mesh) = self.shared(cache)?;
        Some(mesh.view.path(id, hash)?.info)
    }

    /// A path from the store, or else from the cluster's directory.
    fn info(&self, cache: &Cache, hash: &StorePathHash) -> Result<Option<PathInfo>, StoreError> {
        let here = self.local.store.path(&cache.name, hash)?;
        Ok(here
            .map(|row| row.info)
            .or_else(|| self.announced(cache, hash)))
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

/// Minimum time between announcements of an individually uploaded path.
const ANNOUNCED_FOR: Duration = Duration::from_secs(10 * 60);
const ANNOUNCED_MAX: usize = 1 << 16;
