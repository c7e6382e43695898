//! The part of a node that needs no network: its configuration, identity, caches and store. That store is the node's
//! own, and not `/nix/store`.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use attic_p2p::identity::{Identity, IdentityError};
use attic_p2p::ids::NodeId;
use attic_store::bucket::Bucket;
use attic_store::{Store, StoreError};
use parking_lot::RwLock;
use tokio::sync::Notify;

use crate::api::StoreUsage;
use crate::api::failure::Failure;
use crate::bucket::client::ClusterBucketClient;
use crate::caches::announce::ClusterPublishingSlot;
use crate::caches::contents::CacheContents;
use crate::caches::narinfo_memory::{NarinfoKey, NarinfoMemoryCache, RenderedNarinfo};
use crate::caches::privacy::PrivacyChecker;
use crate::caches::publish::Publisher;
use crate::caches::removals::RemovalLists;
use crate::caches::{Cache, CacheError, CacheRegistry};
use crate::config::Config;
use crate::config::data_dir::DataDir;
use crate::config::nix_conf::private_keys;
use crate::local_node::attachments::UnattachedUploadTracker;
use crate::local_node::traffic::TrafficRecorder;
use crate::metrics::Metrics;
use crate::nix_store::LocalNixStore;
use crate::sys::file::{FileError, FileSecrecy, read_list, replace_file};
use crate::sys::log::chain;
use crate::sys::task::blocking;

pub(crate) mod attachments;
pub(crate) mod delta_base;
mod seed;
pub(crate) mod traffic;

/// The state that a node has whether or not it is in a cluster. Nearly every other part shares it behind an `Arc`.
pub(crate) struct LocalNode {
    pub(crate) config: Config,
    pub(crate) data: DataDir,
    identity: RwLock<Identity>,
    /// The ids that this node has given up of its own accord, newest first.
    former_ids: RwLock<Vec<NodeId>>,
    pub(crate) store: Store,
    pub(crate) caches: Arc<CacheRegistry>,
    pub(crate) privacy: Arc<PrivacyChecker>,
    pub(crate) nix_store: LocalNixStore,
    pub(crate) narinfos: Arc<NarinfoMemoryCache>,
    pub(crate) publisher: Publisher,
    pub(crate) removals: Arc<RemovalLists>,
    pub(crate) metrics: Metrics,
    pub(crate) traffic: TrafficRecorder,
    /// The cluster's S3 bucket and its name, if one is configured. It is set before the node enters a cluster.
    pub(crate) bucket: OnceLock<(Arc<dyn Bucket>, String)>,
    /// Notified when a cache's retention period may have changed.
    pub(crate) period_changed: Notify,
    pub(crate) unattached_uploads: UnattachedUploadTracker,
}

impl LocalNode {
    pub(crate) fn new(
        config: Config,
        identity: Identity,
        store: Store,
        caches: CacheRegistry,
        metrics: Metrics,
    ) -> Self {
        let narinfos = Arc::new(NarinfoMemoryCache::new(config.http.narinfo_memory));
        let caches = Arc::new(caches);
        let data = DataDir::new(&config.data_dir);
        let removals = Arc::new(RemovalLists::new(data.removed()));
        let publisher = Publisher {
            store: store.clone(),
            caches: Arc::clone(&caches),
            narinfos: Arc::clone(&narinfos),
            removals: Arc::clone(&removals),
            cluster: ClusterPublishingSlot::default(),
        };
        let privacy = Arc::new(PrivacyChecker::new(&config.nix_store, publisher.clone()));
        let former_ids = read_list(&data.former_ids()).unwrap_or_default();
        let former_ids = former_ids.lines().filter_map(|line| line.parse().ok());
        let local = Self {
            traffic: TrafficRecorder::open(data.traffic()),
            removals,
            data,
            nix_store: LocalNixStore::new(&config, Arc::clone(&privacy)),
            privacy,
            config,
            identity: RwLock::new(identity),
            former_ids: RwLock::new(former_ids.collect()),
            store,
            caches,
            narinfos,
            publisher,
            metrics,
            bucket: OnceLock::new(),
            period_changed: Notify::new(),
            unattached_uploads: UnattachedUploadTracker::new(),
        };
        if let Err(error) = local.remember_private_paths() {
            tracing::warn!(
                cause = chain(&error),
                "remember the paths of private caches"
            );
        }
        local
    }

    /// Marks as private the paths that an older release put into private caches, so that no push makes them public.
    /// Also takes the keys that `use` has recorded while this node was not running.
    fn remember_private_paths(&self) -> Result<(), CacheError> {
        self.caches.remember_foreign_keys(&private_keys::read())?;
        for cache in self.caches.snapshot().values() {
            if self.caches.may_miss_stored_paths(cache) {
                let removed = self.removals.reasons(&cache.name)?.into_keys().collect();
                self.caches
                    .remember_stored_paths(cache, &self.store, removed)?;
            }
        }
        Ok(())
    }

    pub(crate) fn contents<'a>(&'a self, cache: &'a Cache) -> CacheContents<'a> {
        self.publisher.contents(cache)
    }

    /// The part of the bucket below `prefix`, and its name; `None` without a bucket.
    pub(crate) fn open_bucket(&self, prefix: &str) -> Option<(ClusterBucketClient, String)> {
        let (root, name) = self.bucket.get()?;
        let part = ClusterBucketClient::new(Arc::clone(root), prefix.to_owned());
        Some((part, format!("{name}{prefix}")))
    }

    /// Writes a small file that must be written even on a full disk, using the space that the store reserves for that.
    pub(crate) fn write_with_reserve(
        &self,
        write: impl Fn() -> Result<(), FileError>,
    ) -> io::Result<()> {
        self.store
            .with_emergency_space(|| write().map_err(|error| io::Error::new(error.kind(), error)))
    }

    pub(crate) fn identity(&self) -> Identity {
        self.identity.read().clone()
    }

    /// Durably replaces this node's identity. Blocks on the disk.
    ///
    /// **Errors**: the key cannot be written; the identity is unchanged.
    pub(crate) fn replace_identity(&self, identity: Identity) -> Result<(), IdentityError> {
        identity.replace(&self.data.identity())?;
        *self.identity.write() = identity;
        Ok(())
    }

    /// Replaces an identity that is not compromised, so that its tokens stay valid on this node. Blocks on the disk.
    pub(crate) fn retire_identity(&self) -> Result<(), Failure> {
        let mut ids = self.former_ids.read().clone();
        ids.insert(0, self.identity().node_id());
        ids.truncate(FORMER_IDS_MAX);
        let text: String = ids.iter().map(|id| format!("{id}\n")).collect();
        replace_file(&self.data.former_ids(), &text, FileSecrecy::Public)
            .map_err(Failure::internal)?;
        *self.former_ids.write() = ids;
        self.replace_identity(Identity::generate())
            .map_err(Failure::internal)
    }

    /// Whether `node` is this node's id, or one that it has [retired](Self::retire_identity).
    pub(crate) fn is_own_id(&self, node: NodeId) -> bool {
        node == self.identity().node_id() || self.former_ids.read().contains(&node)
    }

    /// Finds a narinfo in memory. That memory is cleared first if a path was evicted or a cache changed since.
    pub(crate) fn cached_narinfo(&self, key: &NarinfoKey) -> Option<Arc<RenderedNarinfo>> {
        self.narinfos
            .clear_if_stale(self.store.generation() + self.caches.generation());
        self.narinfos.find(key)
    }

    /// Reads from the store on a blocking thread. A failure is recorded under `object`, the kind of thing being read.
    pub(crate) async fn read_store<T: Send + 'static>(
        &self,
        object: &'static str,
        read: impl FnOnce(&Store) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let store = self.store.clone();
        let outcome = blocking(move || read(&store)).await;
        outcome.inspect_err(|error| self.record_read_error(object, error))
    }

    pub(crate) fn record_read_error(&self, what: &'static str, error: &StoreError) {
        tracing::error!(cause = chain(error), "read {what}");
        self.metrics.store.read_errors.inc();
    }

    /// Store usage. Queries the file system for free space; otherwise cheap.
    pub(crate) fn usage(&self) -> StoreUsage {
        let usage = self.store.usage();
        let disk = rustix::fs::statvfs(&self.config.data_dir).ok();
        StoreUsage {
            disk_bytes: usage.pack_bytes + usage.derived_bytes,
            size_cap: usage.size_cap,
            free_bytes: disk.map(|disk| disk.f_bavail.saturating_mul(disk.f_frsize)),
            packs: usage.packs,
            chunks: usage.chunks,
            damaged_nars: usage.damaged_nars,
            lost_packs: usage.lost_packs,
            full: self.is_full(),
        }
    }

    /// Whether nothing new can be stored. Queries the file system for its free space; otherwise cheap.
    pub(crate) fn is_full(&self) -> bool {
        // An error is reported where the store is used.
        matches!(self.store.fits_after_eviction(1), Ok(false))
    }
}

/// A cache's retention period; `None` for forever.
pub(crate) fn retention_period(local: &LocalNode, cache: &Cache) -> Option<Duration> {
    let default = local.config.gc.default_retention_period;
    cache.settings.retention(default)
}

/// A CI runner that keeps its data directory retires an id with each job.
const FORMER_IDS_MAX: usize = 1024;
