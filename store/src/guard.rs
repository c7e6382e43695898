//! The callbacks by which a node protects paths from eviction. The store asks them before it evicts, because only the
//! node knows whether its cluster still needs this copy.

use crate::cache_name::CacheName;
use crate::store_path::StorePathHash;

/// The decision of the [eviction guard](crate::Store::set_eviction_guard) for a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictDecision {
    Granted,
    /// The path can be evicted if a slow check succeeds, such as a search for its copy in the cluster's S3 bucket.
    Unconfirmed,
    Refused,
}

/// `clearance` quickly decides on one path. `confirm` runs the slow check, whose result `clearance` then reports.
pub(crate) struct EvictionGuard {
    pub(crate) clearance: Box<EvictDecisionCallback>,
    pub(crate) confirm: Box<dyn Fn(CachePathList) + Send + Sync>,
}

pub(crate) type CachePathList = Vec<(CacheName, StorePathHash)>;
type EvictDecisionCallback = dyn Fn(&CacheName, &StorePathHash) -> EvictDecision + Send + Sync;
