//! Admin API types for `verify`, which re-hashes the stored data and can repair it. A record here is one chunk in a
//! pack, not an entry of a log.

pub use attic_store::DamagedNar;
use serde::{Deserialize, Serialize};

/// Re-hashes all stored data. Responds when finished.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct VerifyRequest {
    /// Drop damaged records, refetch their data from the cluster, and report repairs.
    pub repair: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifyReply {
    pub packs: u64,
    /// Records read from them.
    pub records: u64,
    /// Bytes read from them.
    pub bytes: u64,
    pub nars: u64,
    /// Corrupt records that are still referenced.
    pub damaged_records: u64,
    /// Corrupt records that are no longer referenced.
    #[serde(default)]
    pub spare_records: u64,
    /// Total number of NARs that cannot be served.
    pub damaged_nars: u64,
    /// The first [`DAMAGED_LISTED_MAX`] damaged NARs.
    pub damaged: Vec<DamagedNar>,
    /// NARs that were damaged and are intact again.
    pub healed_nars: u64,
    pub millis: u64,
}

pub const DAMAGED_LISTED_MAX: usize = 1000;
