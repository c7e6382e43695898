//! The trait through which the caches announce their paths to the cluster. The cluster is a higher layer, which this
//! one cannot import.

use std::io;
use std::sync::Arc;

use attic_p2p::ids::CacheId;
use attic_store::StorePathHash;
use parking_lot::RwLock;

use crate::caches::Cache;
use crate::directory::view::DirectoryView;

/// The cluster's side of publishing a path. All methods may block on the disk.
pub(crate) trait ClusterPublishing: Send + Sync {
    fn view(&self) -> &DirectoryView;

    /// Whether other members accept this node's records for the cache.
    fn is_accepted(&self, id: CacheId) -> bool;

    /// Whether this node once had the right to write the cache, and has it no longer.
    fn has_lost_right(&self, id: CacheId) -> bool;

    /// The reason why the cluster ignores this node, if it does.
    fn exclusion_reason(&self) -> Option<&'static str>;

    /// Whether this node may be entitled to a private cache whose key has not arrived yet.
    fn is_awaiting_read_key(&self) -> bool;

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

    pub(crate) fn view(&self) -> Option<DirectoryView> {
        Some(self.get()?.view().clone())
    }

    /// The cache's id and its cluster, if the cache is shared.
    pub(crate) fn for_cache(&self, cache: &Cache) -> Option<(CacheId, Arc<dyn ClusterPublishing>)> {
        Some((cache.settings.shared_as?, self.get()?))
    }
}

/// The number of paths that are announced at a time. Their records about fill one segment.
pub(crate) const ANNOUNCE_BATCH_LEN: usize = 16;
