//! The callbacks by which the program that uses a store protects paths from eviction.

use crate::cache_name::CacheName;
use crate::store_path::StorePathHash;

/// The decision of the [eviction guard](crate::Store::set_eviction_guard) for a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictPermit {
    /// The path may be evicted.
    Granted,
    /// The path can probably be evicted, but the guard has to confirm that first.
    Unconfirmed,
    /// The path must stay.
    Refused,
}

pub(crate) struct EvictionGuard {
    pub(crate) clearance: Box<ClearanceCallback>,
    pub(crate) confirm: Box<dyn Fn(CachePathList) + Send + Sync>,
}

pub(crate) type CachePathList = Vec<(CacheName, StorePathHash)>;
type ClearanceCallback = dyn Fn(&CacheName, &StorePathHash) -> EvictPermit + Send + Sync;
