//! The progress of a join after admission: the node fetches the members' logs, and then adopts the cluster's caches.

use attic_store::CacheName;

use crate::api::cluster::RenamedCache;

/// The stage of this node's join. `members/first_sync.rs` advances it, and `join` and `status` watch it.
#[derive(Clone)]
pub(crate) enum JoinState {
    /// The members' logs are being fetched.
    Syncing,
    /// The logs are here, and local caches with the names of the cluster's are being renamed.
    Adopting,
    /// The logs are here, but the caches cannot be adopted for this reason. The node keeps trying.
    Failing(String),
    /// The join is done. The changes are empty once a client has received them, or after a restart.
    Complete(CacheNameChanges),
}

/// The local caches that a join has renamed or dropped, because the cluster has caches of the same names.
#[derive(Clone, Default)]
pub(crate) struct CacheNameChanges {
    pub(crate) renamed: Vec<RenamedCache>,
    pub(crate) dropped: Vec<CacheName>,
}

impl JoinState {
    pub(crate) fn is_complete(&self) -> bool {
        matches!(self, Self::Complete(_))
    }
}
