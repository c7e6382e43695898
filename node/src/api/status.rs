//! The response to `GET status`: the state, counters and problems of a running node.

use attic_store::CacheName;
use serde::{Deserialize, Serialize};

use crate::api::cluster::ClusterStatus;
use crate::api::own_builds::DroppedBuildCounts;
use crate::api::usage::StoreUsage;
use crate::api::{bucket, builds, health, inspect, own_builds, sharing};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    pub version: String,
    /// The node's libp2p peer id, in its text form.
    pub peer_id: String,
    /// Absolute path of the data directory.
    pub data_dir: String,
    /// Addresses it serves on: `127.0.0.1:7745`, `unix:/path`.
    pub addresses: Vec<String>,
    /// When the process began to serve.
    pub started_at: u64,
    /// Whether `/readyz` responds with 200.
    pub ready: bool,
    /// Resident memory of the process, if available.
    pub rss_bytes: Option<u64>,
    pub connections: u64,
    pub push_sessions: u64,
    /// Narinfo requests served from this node, a peer or an upstream since startup.
    pub narinfo_hits: u64,
    /// Narinfo requests that got a 404 since startup.
    pub narinfo_misses: u64,
    /// NAR bytes sent since startup (compressed as sent).
    pub nar_bytes_sent: u64,
    pub store: StoreUsage,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterStatus>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<bucket::BucketView>,
    /// The upstreams, in configuration order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub upstreams: Vec<UpstreamStatus>,
    /// Everything that is wrong now, worst first.
    #[serde(default)]
    pub problems: Vec<inspect::Problem>,
    #[serde(default)]
    pub sent: inspect::SentBytesByOrigin,
    /// Bytes that members did not have to send, because they sent only the difference from an older NAR.
    #[serde(default)]
    pub delta_saved_bytes: u64,
    /// When the counting of `sent`, `delta_saved_bytes` and of the bytes in `nix_store` began.
    #[serde(default)]
    pub counted_since: u64,
    /// The paths that this node and the other members fetch straight from each other's Nix stores.
    #[serde(default)]
    pub nix_store: sharing::SharingStatus,
    /// The state of `build-once`, with which members avoid repeating each other's builds.
    #[serde(default)]
    pub builds: builds::BuildsStatus,
    #[serde(default)]
    pub next_collection_at: u64,
    /// The time by the node's clock.
    pub now: u64,
    /// The work that this node has spared its clients lately.
    pub savings: health::SubstitutionSavings,
    /// The builds that would be lost with this machine; `None` if the node pushes none, or needs no copies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own_builds: Option<own_builds::UnreplicatedBuilds>,
    /// The builds that were dropped from the queue of automatic pushes in the last seven days.
    #[serde(default)]
    pub dropped_builds: DroppedBuildCounts,
    /// How many builds of the last seven days were not pushed, because they may contain secrets.
    #[serde(default)]
    pub stayed_builds: u64,
}

/// Health of an upstream as seen by this node. Counts are since startup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpstreamStatus {
    /// Its URL, which ends in `/`.
    pub url: String,
    /// Lower values are queried first.
    pub priority: i32,
    /// False during backoff after a failure, or if the last response did not look like a binary cache's.
    pub healthy: bool,
    /// Start of the current run of failures, in Unix seconds; absent if the last request succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing_since: Option<u64>,
    /// The most recent error, even if the upstream has recovered.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
    /// Whether that error says that the URL or the credentials are wrong.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refuses_node: bool,
    /// Moving average of narinfo request latency.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub latency_ms: Option<u64>,
    /// Narinfos found on this upstream.
    pub narinfo_hits: u64,
    /// NAR bytes received, as transferred.
    pub received_bytes: u64,
    /// Failed requests and rejected responses.
    pub errors: u64,
    /// Caches configured for this upstream that do not exist on this node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unknown_caches: Vec<CacheName>,
    /// Caches configured for this private upstream that do not get its paths, as they are public.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refused_caches: Vec<CacheName>,
}
