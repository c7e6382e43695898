//! Admin API types for the cluster's S3 bucket: its status, its garbage collection, and the check of its server.

use attic_store::{CacheName, StorePathHash};
use serde::{Deserialize, Serialize};

/// The bucket, as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketView {
    /// `s3://<bucket>/<prefix>`, with the cluster's part of it if the node is in one.
    pub name: String,
    /// Whether this node makes paths durable there.
    pub writes: bool,
    /// Whether the bucket responds.
    pub reachable: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
    /// Start of the current run of failed requests, in seconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing_since: Option<u64>,
    /// Chunks and manifests that are known to be there.
    pub objects: u64,
    /// Packs with known damage.
    pub damaged: u64,
    /// Cluster paths not yet known to be durable.
    pub waiting: u64,
    /// Paths pushed to this node that wait until it meets a member, because only keepers write the bucket.
    #[serde(default)]
    pub waiting_for_member: u64,
    /// Whether the bucket was emptied or replaced, and is not known to be complete again.
    #[serde(default)]
    pub lacks_objects: bool,
    /// Paths that were durable, and are now missing from the bucket. They count as waiting too.
    #[serde(default)]
    pub missing: u64,
    /// The names of the first few of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_paths: Vec<String>,
    /// Whether objects are missing and this node has never seen the cluster's objects there: it may be another bucket.
    #[serde(default)]
    pub is_other: bool,
    /// The number of path records (a path in one cache) that this node has made durable since startup.
    pub written: u64,
    /// The recent rate of such writes, in paths; `None` unless this node is writing now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub written_per_hour: Option<u64>,
    /// Waiting paths that are uploaded, and become durable with the rest of their batch.
    #[serde(default)]
    pub uploaded: u64,
    /// Why this node's last attempt to make paths durable failed, if it did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
    /// Why the last collection by this node left garbage there, if it did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uncollected: Option<String>,
    /// Requests since the start, by operation.
    pub requests: BucketRequestCounts,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketRequestCounts {
    /// Object writes.
    pub put: u64,
    /// Full or partial object reads.
    pub get: u64,
    /// Object length queries.
    pub head: u64,
    /// Listing pages.
    pub list: u64,
    /// Object deletions.
    pub delete: u64,
    pub sent_bytes: u64,
    pub received_bytes: u64,
    /// Requests of any kind that the server throttled.
    pub throttled: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AwaitUploadRequest {
    pub cache: CacheName,
    /// The paths; at most [`DURABLE_PATHS_MAX`].
    pub paths: Vec<StorePathHash>,
    pub timeout_seconds: u64,
}

/// Most paths of a [`AwaitUploadRequest`].
pub const DURABLE_PATHS_MAX: usize = 1000;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AwaitUploadReply {
    /// Paths not yet durable. Includes uploaded paths while the key to their cache is missing from the bucket.
    pub left: Vec<StorePathHash>,
    /// Why this node cannot make them durable, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
}

/// Deletes unreferenced data from the bucket. Keepers only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BucketGcRequest {
    /// Report the outcome without changing anything.
    pub dry_run: bool,
    /// Allow deleting more than a fifth of all packs at once.
    pub force: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PackTotals {
    pub count: u64,
    pub bytes: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketGcReply {
    pub dry_run: bool,
    /// Packs in the bucket before the run.
    pub packs: PackTotals,
    /// Packs that no path needs any more.
    pub going: PackTotals,
    /// Unneeded packs that stay for now, because they have been unneeded for less than the setting `s3.grace`.
    pub in_grace: PackTotals,
    /// When `s3.grace` is over for all of those, in seconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grace_ends_at: Option<u64>,
    pub deleted: PackTotals,
    /// Packs that were due for deletion and stay, because a path needs them again.
    pub saved: u64,
    /// Packs of which this node cannot tell whether a path needs them.
    pub unknown: u64,
    /// Never-referenced packs younger than two days.
    pub young: u64,
    /// Packs that are small, or of which less than half is needed.
    pub sparse: u64,
    /// Paths rewritten out of sparse packs, which later runs delete.
    #[serde(default)]
    pub rewritten: u64,
    /// Paths uploaded again because the bucket lost their packs.
    #[serde(default)]
    pub healed: u64,
    /// The reasons why this run did not mark packs for deletion, if any.
    pub stops: Vec<String>,
    /// See [`BucketCheckReport::keeps_versions`].
    #[serde(default)]
    pub keeps_versions: bool,
    pub millis: u64,
}

/// Result of testing a bucket server's guarantees.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketCheckReport {
    /// `s3://<bucket>/<prefix>`.
    pub name: String,
    /// Whether all required guarantees hold.
    pub holds: bool,
    /// Whether the server responded to every request.
    #[serde(default)]
    pub answered: bool,
    pub steps: Vec<BucketCheckStep>,
    /// Test data that could not be cleaned up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_behind: Option<String>,
    /// Whether the bucket is versioned, so that deleted objects take space until a lifecycle rule removes them.
    #[serde(default)]
    pub keeps_versions: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketCheckStep {
    /// The guarantee under test.
    pub guarantee: String,
    pub tries: u32,
    /// Whether the guarantee held on every attempt.
    pub holds: bool,
    /// Description of the observed behaviour.
    pub found: String,
}
