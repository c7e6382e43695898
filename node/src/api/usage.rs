//! Admin API types for the disk space that the node's store and each cache take.

use attic_store::CacheName;
use serde::{Deserialize, Serialize};

use crate::api::defaults::is_default;
use crate::api::inspect;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreUsage {
    /// Bytes on disk, as counted against the size cap.
    pub disk_bytes: u64,
    /// The limit in bytes, if one is set, that the node keeps to by evicting paths.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_cap: Option<u64>,
    /// Free bytes on the data directory's file system, if available.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub free_bytes: Option<u64>,
    pub packs: u64,
    /// The approximate number of chunks.
    pub chunks: u64,
    /// NARs that failed verification and are not served.
    pub damaged_nars: u64,
    /// Pack files with needed data that had vanished when the node started.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lost_packs: u64,
    /// Whether the disk or size cap is exhausted. Pushes are then refused, and data from peers is
    /// relayed without being stored.
    #[serde(default)]
    pub full: bool,
}

/// Storage usage, total and per cache. Computing it scans every path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageReply {
    /// The whole store.
    pub store: StoreUsage,
    /// Per cache, ordered by name.
    pub caches: Vec<CacheUsage>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheUsage {
    pub name: CacheName,
    /// Published paths.
    pub paths: u64,
    /// Sum of their NAR sizes, uncompressed, nothing deduplicated.
    pub nar_bytes: u64,
    /// Sum of their `.nar.zst` lengths, nothing deduplicated.
    pub file_bytes: u64,
    /// The limit on `nar_bytes`, see [`CacheView::quota`](super::CacheView::quota).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<u64>,
    /// Why the paths are on this node. Only with `usage?reasons=true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reasons: Option<inspect::UsageByReason>,
}
