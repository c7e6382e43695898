//! The trait through which the caches announce their paths to the cluster, and query its logs. The cluster is a higher
//! layer, which this one cannot import.

use std::io;
use std::sync::Arc;

use attic_p2p::ids::CacheId;
use attic_store::pusher::FirstPushers;
use attic_store::{NarHash, PathInfo, PublicKey, StorePathHash};
use parking_lot::RwLock;

use crate::api::quarantine::Quarantine;
use crate::caches::Cache;
use crate::caches::audience::PrivateCacheId;

/// A private cache as the logs describe it.
pub(crate) struct LoggedPrivateCache {
    pub(crate) cache: PrivateCacheId,
    pub(crate) is_tenant_cache: bool,
    pub(crate) keys: Vec<PublicKey>,
}

/// The cluster's side of publishing a path. All methods may block on the disk.
pub(crate) trait ClusterPublishing: Send + Sync {
    /// Whether other members accept this node's records for the cache.
    fn is_accepted(&self, id: CacheId) -> bool;

    /// Whether this node once had the right to write the cache, and has it no longer.
    fn has_lost_right(&self, id: CacheId) -> bool;

    /// The command with which an administrator lets this node write `cache` too.
    fn command_to_allow_writing(&self, cache: &Cache) -> String;

    /// The reason why the cluster ignores this node, if it does.
    fn exclusion_reason(&self) -> Option<&'static str>;

    /// Whether another member stores the path.
    fn is_stored_elsewhere(&self, id: CacheId, hash: &StorePathHash) -> bool;

    /// Whether any member has published the path, and it is still in the cache.
    fn is_announced(&self, id: CacheId, hash: &StorePathHash) -> bool;

    /// Like [`is_announced`](Self::is_announced), for the path with these contents.
    fn has_version(&self, id: CacheId, info: &PathInfo) -> bool;

    /// Whether the logs still show that the path is or was in the cache.
    fn has_or_had(&self, id: CacheId, hash: &StorePathHash) -> bool;

    /// Returns the path's quarantine, unless this NAR has lifted it.
    fn quarantine(&self, id: CacheId, hash: &StorePathHash, nar: &NarHash) -> Option<Quarantine>;

    /// The times of all quarantines in the cache, lifted ones included.
    fn quarantine_times(&self, id: CacheId) -> Vec<u64>;

    /// The private caches whose records this node can read, destroyed ones included.
    fn private_caches(&self) -> Vec<LoggedPrivateCache>;

    /// Whether this node may be entitled to a private cache whose key has not arrived yet.
    fn is_awaiting_read_key(&self) -> bool;

    /// Returns the time, in Unix seconds, for a push of the path now. It is later than every known removal of it.
    fn push_time(&self, id: CacheId, hash: &StorePathHash) -> u64;

    /// The members that first pushed this path with this NAR, according to the records that are not removed.
    fn pushers(&self, id: CacheId, info: &PathInfo) -> FirstPushers;

    /// Adds paths to the outbox. Call this before committing them to the store, so that a crash cannot leave them
    /// unannounced. Returns the paths that need a new record.
    fn add_to_outbox(
        &self,
        id: CacheId,
        hashes: &[StorePathHash],
        cause: AnnounceCause,
    ) -> io::Result<Vec<StorePathHash>>;

    /// Announces paths that were added to the outbox and then committed.
    fn announce(&self, id: CacheId, hashes: &[StorePathHash], cause: AnnounceCause);
}

/// The reason for announcing a path. A push outranks a repeat, since it must survive a concurrent removal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AnnounceCause {
    /// The path was pushed earlier or elsewhere, and the cluster may lack its record.
    Repeated,
    Pushed,
}

/// Contains the trait's implementation while the node is in a cluster, and is empty otherwise. Clones share the slot.
#[derive(Clone, Default)]
pub(crate) struct ClusterPublishingSlot(Arc<RwLock<Option<Arc<dyn ClusterPublishing>>>>);

impl ClusterPublishingSlot {
    pub(crate) fn set(&self, cluster: Option<Arc<dyn ClusterPublishing>>) {
        *self.0.write() = cluster;
    }

    pub(super) fn get(&self) -> Option<Arc<dyn ClusterPublishing>> {
        self.0.read().clone()
    }

    /// The cache's id and its cluster, if the cache is shared.
    pub(crate) fn for_cache(&self, cache: &Cache) -> Option<(CacheId, Arc<dyn ClusterPublishing>)> {
        Some((cache.settings.shared_as?, self.get()?))
    }
}

/// The number of paths that are announced at a time. Their records about fill one segment.
pub(crate) const ANNOUNCE_BATCH_LEN: usize = 16;
