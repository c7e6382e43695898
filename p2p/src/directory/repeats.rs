//! What an administrator has to write before the logs of CI jobs can go.

use std::collections::BTreeSet;

use attic_store::StorePathHash;

use crate::ids::CacheId;
use crate::record::Record;

/// The live records of jobs that the administrator's log lacks.
#[derive(Debug, Default)]
pub struct Repeats {
    /// The paths. One record stands for all pushes of each.
    pub paths: BTreeSet<(CacheId, StorePathHash)>,
    /// Records for the readers of a cache.
    pub of_caches: Vec<(CacheId, Record)>,
    /// Removals, for all members.
    pub removals: Vec<Record>,
}
