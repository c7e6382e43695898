//! The callbacks by which the owner of a store protects paths from eviction.

use crate::cache_name::CacheName;
use crate::store_path::StorePathHash;

/// The answer of the [eviction guard](crate::Store::guard_eviction) for a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Clearance {
    /// The path may be evicted.
    Granted,
    /// It probably may, but the guard has to confirm that first.
    Unconfirmed,
    /// It must stay.
    Refused,
}

pub(crate) struct Guard {
    pub(crate) clearance: Box<ClearanceOf>,
    pub(crate) confirm: Box<dyn Fn(PathList) + Send + Sync>,
}

pub(crate) type PathList = Vec<(CacheName, StorePathHash)>;
type ClearanceOf = dyn Fn(&CacheName, &StorePathHash) -> Clearance + Send + Sync;
