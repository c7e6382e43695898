//! State shared by all request handlers.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use attic_p2p::identity::{Identity, IdentityError};
use attic_store::bucket::Bucket;
use attic_store::{BLOCK_LEN, Store, StoreError, StorePathHash};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, Semaphore};

use crate::api::StoreUsage;
use crate::auth::Doorkeeper;
use crate::auth::book::TokenBook;
use crate::auth::oidc::Providers;
use crate::caches::Caches;
use crate::collect::Collections;
use crate::config::Config;
use crate::http::bring::Wishes;
use crate::http::host::AllowedHosts;
use crate::http::refused::RefusedLately;
use crate::mesh::MeshSlot;
use crate::mesh::bucket::prefixed::Prefixed;
use crate::metrics::Metrics;
use crate::narinfo_memory::{Key, NarinfoMemory, Rendered};
use crate::publish::Publisher;
use crate::push::Sessions;
use crate::pushers::Pushers;
use crate::sys::data_dir::DataDir;
use crate::sys::log::chain;
use crate::sys::recent::{Bounds, Recent};
use crate::upstream::Upstreams;

/// The parts of a running node. Shared behind an `Arc`.
pub(crate) struct App {
    pub(crate) config: Config,
    pub(crate) store: Store,
    pub(crate) caches: Caches,
    pub(crate) narinfos: Arc<NarinfoMemory>,
    pub(crate) publisher: Publisher,
    pub(crate) sessions: Sessions,
    pub(crate) doorkeeper: Doorkeeper,
    /// Tokens issued or revoked on this node.
    pub(crate) tokens: TokenBook,
    pub(crate) providers: Providers,
    /// Records the paths pushed by each token subject.
    pub(crate) pushers: Pushers,
    pub(crate) hosts: AllowedHosts,
    pub(crate) metrics: Metrics,
    /// One permit per large request body being received.
    pub(crate) uploads: Semaphore,
    /// One permit per narinfo upload, so they do not queue behind NARs.
    pub(crate) narinfo_uploads: Semaphore,
    /// Uploads recently refused for lack of space.
    pub(crate) refused_lately: RefusedLately,
    /// Individually uploaded paths, and their references, recently announced to the cluster.
    pub(crate) told_lately: Mutex<Recent<(u32, StorePathHash), ()>>,
    /// One permit per NAR body that reads ahead of its socket.
    pub(crate) read_ahead: Arc<Semaphore>,
    /// NAR bodies in flight.
    pub(crate) nar_bodies: AtomicUsize,
    /// One permit per commit: each reads and hashes whole NARs.
    pub(crate) commits: Semaphore,
    /// One permit per NAR body being recompressed.
    pub(crate) recompressions: Arc<Semaphore>,
    /// One permit per `missing` request that reads chunks to check proofs.
    pub(crate) proofs: Semaphore,
    identity: RwLock<Identity>,
    pub(crate) data: DataDir,
    /// The cluster, while this node is in one.
    pub(crate) mesh: Arc<MeshSlot>,
    /// The shared bucket and its name; set before the node enters a cluster.
    pub(crate) bucket: OnceLock<(Arc<dyn Bucket>, String)>,
    pub(crate) upstreams: Upstreams,
    /// Paths to prefetch from upstreams.
    pub(crate) wishes: Wishes,
    /// Results of the last collections.
    pub(crate) collections: Collections,
    /// Notified when a cache's retention period may have changed.
    pub(crate) period_changed: Notify,
    /// Held while the node enters or leaves a cluster.
    pub(crate) membership: tokio::sync::Mutex<()>,
    pub(crate) started_at: u64,
    /// Listen addresses; set once bound.
    pub(crate) addresses: OnceLock<Vec<String>>,
    stopping: AtomicBool,
}

/// The inputs of [`App::new`].
pub(crate) struct Parts {
    pub(crate) config: Config,
    pub(crate) store: Store,
    pub(crate) caches: Caches,
    pub(crate) doorkeeper: Doorkeeper,
    pub(crate) tokens: TokenBook,
    pub(crate) identity: Identity,
    pub(crate) data: DataDir,
    pub(crate) started_at: u64,
}

impl App {
    pub(crate) fn new(parts: Parts) -> App {
        let Parts {
            config,
            store,
            caches,
            doorkeeper,
            tokens,
            identity,
            data,
            started_at,
        } = parts;
        let mesh = Arc::new(MeshSlot::default());
        let narinfos = Arc::new(NarinfoMemory::new(config.http.narinfo_memory));
        let publisher = Publisher {
            store: store.clone(),
            narinfos: Arc::clone(&narinfos),
            mesh: Arc::clone(&mesh),
        };
        let mut metrics = Metrics::new();
        let urls = config
            .upstreams
            .iter()
            .map(|upstream| upstream.url.to_string());
        let upstream_metrics = metrics.add_upstreams(&urls.collect::<Vec<_>>());
        App {
            upstreams: Upstreams::new(&config, publisher.clone(), upstream_metrics),
            wishes: Wishes::default(),
            publisher,
            providers: Providers::new(&config.oidc),
            pushers: Pushers::new(data.pushers()),
            sessions: Sessions::new(config.push.sessions_max, config.push.session_idle),
            hosts: AllowedHosts::new(config.http.names()),
            metrics,
            uploads: Semaphore::new(config.push.uploads_max),
            narinfo_uploads: Semaphore::new(NARINFO_UPLOADS_MAX),
            refused_lately: RefusedLately::default(),
            told_lately: Mutex::new(Recent::new(Bounds {
                ttl: TOLD_FOR,
                len_max: TOLD_MAX,
                weight_max: TOLD_MAX,
            })),
            read_ahead: Arc::new(Semaphore::new(READ_AHEAD_MAX)),
            nar_bodies: AtomicUsize::new(0),
            commits: Semaphore::new(config.store.threads),
            recompressions: Arc::new(Semaphore::new(RECOMPRESSIONS_MAX)),
            proofs: Semaphore::new(config.store.threads),
            addresses: OnceLock::new(),
            bucket: OnceLock::new(),
            collections: Collections::default(),
            period_changed: Notify::new(),
            stopping: AtomicBool::new(false),
            config,
            store,
            caches,
            narinfos,
            doorkeeper,
            tokens,
            identity: RwLock::new(identity),
            data,
            mesh,
            membership: tokio::sync::Mutex::new(()),
            started_at,
        }
    }

    /// The part of the bucket below `prefix`, and its name; `None` without a bucket.
    pub(crate) fn open_bucket(&self, prefix: &str) -> Option<(Arc<dyn Bucket>, String)> {
        let (whole, name) = self.bucket.get()?;
        let part = Prefixed::new(Arc::clone(whole), prefix.to_owned());
        Some((Arc::new(part), format!("{name}{prefix}")))
    }

    /// Whether the node is listening, has contacted its cluster, and is not stopping.
    pub(crate) fn is_ready(&self) -> bool {
        let is_up = self.addresses.get().is_some() && self.mesh.is_ready();
        is_up && !self.stopping.load(Ordering::Relaxed)
    }

    /// This node's key pair.
    pub(crate) fn identity(&self) -> Identity {
        let identity = self.identity.read();
        identity.clone()
    }

    /// Durably replaces this node's identity. Blocks on the disk.
    ///
    /// **Errors**: the key cannot be written; the identity is unchanged.
    pub(crate) fn replace_identity(&self, identity: Identity) -> Result<(), IdentityError> {
        identity.replace(&self.data.identity())?;
        *self.identity.write() = identity;
        Ok(())
    }

    /// Makes `/readyz` fail from now on.
    pub(crate) fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }

    /// Maximum length of a NAR body's next block. Shrinks with the number of bodies in flight, so
    /// thousands of stalled clients hold little memory.
    pub(crate) fn block_len(&self) -> usize {
        let bodies = self.nar_bodies.load(Ordering::Relaxed).max(1);
        (BLOCK_BYTES / bodies).clamp(BLOCK_LEN_MIN, BLOCK_LEN)
    }

    /// The cached narinfo response, if any.
    pub(crate) fn remembered(&self, key: &Key) -> Option<Arc<Rendered>> {
        self.narinfos.follow(self.store.evicted_paths());
        self.narinfos.find(key)
    }

    /// Records a read error. The store hides the affected paths, so cached narinfos are dropped.
    pub(crate) fn read_failed(&self, what: &'static str, error: &StoreError) {
        tracing::error!(cause = chain(error), "read {what}");
        self.metrics.store.read_errors.inc();
        self.narinfos.clear();
    }

    /// Store usage. Queries the file system for free space; otherwise cheap.
    pub(crate) fn usage(&self) -> StoreUsage {
        let usage = self.store.usage();
        StoreUsage {
            disk_bytes: usage.pack_bytes + usage.derived_bytes,
            size_cap: usage.size_cap,
            free_bytes: free_bytes(&self.config.data_dir),
            packs: usage.packs,
            chunks: usage.chunks,
            damaged_nars: usage.damaged_nars,
            full: self.is_full(),
        }
    }

    /// Whether nothing new can be stored. Asks the file system for its free space; otherwise cheap.
    pub(crate) fn is_full(&self) -> bool {
        // An error is reported where the store is used.
        matches!(self.store.admits(1), Ok(false))
    }
}

fn free_bytes(dir: &PathBuf) -> Option<u64> {
    let stat = rustix::fs::statvfs(dir).ok()?;
    Some(stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// Bodies that read a block ahead of their socket; others read when the socket asks.
const READ_AHEAD_MAX: usize = 32;
/// Concurrent recompressions. Each holds up to 10 MB for as long as its client reads.
const RECOMPRESSIONS_MAX: usize = 32;
/// Byte budget for the blocks of all bodies, though each block holds at least one chunk.
const BLOCK_BYTES: usize = 32 << 20;
/// Shorter blocks save nothing: a chunk is about this long.
const BLOCK_LEN_MIN: usize = 64 << 10;
/// Narinfos, of at most a MiB each, read and published at once.
const NARINFO_UPLOADS_MAX: usize = 64;
/// Minimum time between announcements of an individually uploaded path.
const TOLD_FOR: Duration = Duration::from_secs(10 * 60);
const TOLD_MAX: usize = 1 << 16;
