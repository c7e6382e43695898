//! Admin API types for garbage collection. A collection expires paths that were unused for their cache's retention
//! period, evicts this node's copies to stay below its size cap, and frees space in packs.

use attic_store::{CacheName, StorePath};
use serde::{Deserialize, Serialize};

use crate::api::bucket;

/// Runs a garbage collection now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GcRequest {
    /// Count and change nothing.
    pub dry_run: bool,
    /// Rewrite every pack that holds garbage, not only those that are worth it.
    pub full: bool,
    /// Allow deleting more than a fifth of the S3 bucket's packs at once.
    pub force: bool,
}

/// Result of a collection or its dry run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GcReply {
    pub dry_run: bool,
    /// Expired paths, by cache. In a shared cache they are removed on all nodes.
    #[serde(default)]
    pub expired: Vec<ExpiredPaths>,
    /// The paths that later collections expire, by cache.
    #[serde(default)]
    pub expiring: Vec<ExpiringPaths>,
    /// Caches in which no path expires for now, each with the reason.
    #[serde(default)]
    pub held_back: Vec<SuspendedExpiry>,
    pub evicted_paths: u64,
    /// NARs that no path names any more.
    pub dropped_nars: u64,
    pub deleted_packs: u64,
    /// Packs whose live part was copied into a new one.
    pub rewritten_packs: u64,
    /// Packs with garbage that was left alone because an upload or download uses them.
    pub leased_packs: u64,
    /// Bytes given back to the file system.
    pub freed_bytes: u64,
    /// Bytes of packs before.
    pub bytes_before: u64,
    /// Bytes of packs after.
    pub bytes_after: u64,
    pub millis: u64,
    /// Result of collecting the bucket; absent if this node does not collect a bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<bucket::BucketGcReply>,
    /// Whether there is a bucket whose collection is left to the keepers.
    #[serde(default)]
    pub bucket_is_keepers: bool,
    /// Why the bucket was not collected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket_failed: Option<String>,
}

/// Collection results since startup, and the next scheduled runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GcStatus {
    /// When this node's disk is collected next.
    pub next_at: u64,
    /// Progress of the running disk collection, or the totals of the last one.
    #[serde(default)]
    pub progress: GcProgress,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last: Option<GcRun<GcReply>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<GcFailure>,
    /// Absent if this node does not collect a bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<BucketGcStatus>,
}

pub type GcProgress = attic_store::CollectionProgress;

/// Results of this node's bucket collections since startup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketGcStatus {
    pub next_at: u64,
    /// The last collection that ended without error, even if it was stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last: Option<GcRun<bucket::BucketGcReply>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<GcFailure>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GcRun<Reply> {
    pub at: u64,
    pub reply: Reply,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GcFailure {
    pub at: u64,
    pub why: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpiredPaths {
    pub cache: CacheName,
    pub paths: u64,
    /// In a dry run, the first [`EXPIRED_LISTED_MAX`] of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub named: Vec<StorePath>,
    /// The retention period applied.
    pub retention_seconds: u64,
}

/// The paths of a cache that expire unless they are used again or pinned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpiringPaths {
    pub cache: CacheName,
    pub paths: u64,
    /// When the first of them is due.
    pub first_at: u64,
    /// When the last of them is due.
    pub last_at: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SuspendedExpiry {
    pub cache: CacheName,
    pub why: String,
}

/// Most expired paths that a dry run lists per cache.
pub const EXPIRED_LISTED_MAX: usize = 1000;
