//! The operations that requests ask for, independent of HTTP.
//!
//! This is the only floor that combines caches, tokens, the cluster, background jobs and upstreams.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use attic_p2p::identity::Identity;
use attic_store::{Store, StorePathHash};
use parking_lot::Mutex;

use crate::api::GcReply;
use crate::api::sharing::SharingStatus;
use crate::auth::Doorkeeper;
use crate::auth::book::TokenBook;
use crate::auth::oidc::Providers;
use crate::auth::pushers::Pushers;
use crate::caches::Caches;
use crate::caches::local::Local;
use crate::caches::samples::Samples;
use crate::cluster::slot::MeshSlot;
use crate::config::Config;
use crate::keeper::Upkeep;
use crate::keeper::history::Collections;
use crate::metrics::Metrics;
use crate::service::browse::RecentPushes;
use crate::service::fetch::Prefetches;
use crate::service::progress::ProgressBoard;
use crate::service::sessions::Sessions;
use crate::sharing::Sharing;
use crate::sys::clock::unix_now;
use crate::sys::recent::{Bounds, Recent};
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
    /// Held during a dry run for `status` or the web page; keeps a result until the given time.
    foreseeing: Arc<tokio::sync::Mutex<Option<(Instant, GcReply)>>>,
    /// Paths to prefetch from upstreams.
    pub(crate) wishes: Prefetches,
    pub(crate) sessions: Sessions,
    pub(crate) doorkeeper: Doorkeeper,
    /// Tokens issued or revoked on this node.
    pub(crate) tokens: TokenBook,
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
    pub(crate) fn new(parts: Parts) -> Services {
        let mut metrics = Metrics::new();
        let urls = parts
            .config
            .upstreams
            .iter()
            .map(|upstream| upstream.url.to_string());
        let upstream_metrics = metrics.add_upstreams(&urls.collect::<Vec<_>>());
        let local = Arc::new(Local::new(
            parts.config,
            parts.identity,
            parts.store,
            parts.caches,
            metrics,
        ));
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
            wishes: Prefetches::default(),
            samples: Samples::default(),
            progress: ProgressBoard::default(),
            recent_pushes: RecentPushes::default(),
            foreseeing: Arc::default(),
            sharing: Arc::new(Sharing::new()),
            sessions: Sessions::new(config.push.sessions_max, config.push.session_idle),
            doorkeeper: parts.doorkeeper,
            tokens: parts.tokens,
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
}

/// The inputs of [`Services::new`].
pub(crate) struct Parts {
    pub(crate) config: Config,
    pub(crate) store: Store,
    pub(crate) caches: Caches,
    pub(crate) doorkeeper: Doorkeeper,
    pub(crate) tokens: TokenBook,
    pub(crate) identity: Identity,
}

/// Minimum time between announcements of an individually uploaded path.
const ANNOUNCED_FOR: Duration = Duration::from_secs(10 * 60);
const ANNOUNCED_MAX: usize = 1 << 16;
