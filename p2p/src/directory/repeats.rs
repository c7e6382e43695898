//! Each CI job is a short-lived member with its own log of records. Before such logs are dropped, an administrator
//! copies (*repeats*) into its own log the records that still have an effect. This type lists what is left to copy.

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
