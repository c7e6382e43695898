//! How far a member has come with joining.

use attic_store::CacheName;

use crate::api::cluster::RenamedCache;

#[derive(Clone)]
pub(crate) enum JoinState {
    Syncing,
    /// The logs are here, and local caches with the names of the cluster's are being renamed.
    Adopting,
    /// The logs are here, but the caches cannot be adopted for this reason.
    Failing(String),
    /// The changes are empty once a client has got them, or if the join ended before this process began.
    Complete(NameChanges),
}

/// What became of the local caches that had the names of the cluster's.
#[derive(Clone, Default)]
pub(crate) struct NameChanges {
    pub(crate) renamed: Vec<RenamedCache>,
    pub(crate) dropped: Vec<CacheName>,
}

impl JoinState {
    pub(crate) fn is_complete(&self) -> bool {
        matches!(self, JoinState::Complete(_))
    }
}
