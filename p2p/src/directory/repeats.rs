//! The records that an administrator must repeat in its own log before the logs of ended CI jobs are dropped.

use std::collections::BTreeSet;

use attic_store::StorePathHash;

use crate::ids::CacheId;
use crate::record::Record;

/// The live records of ended CI jobs that are missing from the administrator's log.
#[derive(Debug, Default)]
pub struct RecordsToRepeat {
    /// The paths to publish again. One record replaces all pushes of a path.
    pub paths: BTreeSet<(CacheId, StorePathHash)>,
    /// Other records, each with the cache whose readers must get it.
    pub cache_records: Vec<(CacheId, Record)>,
    /// Removals, for all members.
    pub removals: Vec<Record>,
}
