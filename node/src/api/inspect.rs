//! API types of the read-only routes with which the web page, `status` and `doctor` inspect a node and its paths.

use std::collections::{BTreeSet, HashMap};

use attic_store::{CacheName, StorePath, StorePathHash};
use serde::{Deserialize, Serialize};

use crate::api::caches::CacheView;
use crate::api::defaults::is_default;
pub use crate::api::health::{Problem, ProblemKind, Severity};
use crate::api::paths::PathCopies;
use crate::api::pushers::PusherView;
use crate::api::rights::Rights;

/// A description of the node, limited to what the caller may see.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct NodeSummary {
    pub version: String,
    /// The node's clock.
    pub now: u64,
    /// The setting `http.public-url`, which ends in `/`. `None` if it is unset, or its port is open on loopback only.
    pub public_url: Option<String>,
    /// Whether the caller has the admin token.
    pub admin: bool,
    /// Whether the caller is a [visitor](super::route), who is told no problems.
    #[serde(default)]
    pub visitor: bool,
    /// Whether the node is its machine's service, whose commands need `sudo`.
    #[serde(default)]
    pub service: bool,
    /// Whether the node is a member of a cluster; `None` from an older node.
    #[serde(default)]
    pub in_cluster: Option<bool>,
    /// The name by which members know this machine. Only for the admin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine: Option<String>,
    /// The name of its cluster. Only for the admin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<String>,
    /// Only on request, for the admin and for a caller on the node's machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shell: Option<MachineShell>,
    /// The caches that the caller may read.
    pub caches: Vec<ReadableCache>,
    /// The current problems, worst first. Only the admin gets their details.
    pub problems: Vec<Problem>,
}

/// The options and paths with which the web page prints commands for the node's machine.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct MachineShell {
    /// The options that select this node, each after a space.
    pub options: String,
    /// The file with the admin token, quoted for a shell.
    pub token_file: String,
    /// Whether the machine runs NixOS, where only the module can change Nix's settings.
    pub is_nixos: bool,
}

/// A cache, with the rights of the caller's token.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ReadableCache {
    #[serde(flatten)]
    pub view: CacheView,
    /// The retention period in force; `None` is for ever.
    pub retention_seconds: Option<u64>,
    /// Whether the cache needs a token at the public URL although it is public.
    #[serde(default)]
    pub closed_at_public_url: bool,
    /// What the caller's token may do with the cache. Empty without a token.
    pub rights: Rights,
}

/// Bytes sent to clients, by their origin.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SentBytesByOrigin {
    /// This node's disk.
    pub local: u64,
    /// The caches of other members.
    pub peers: u64,
    /// The Nix stores of other members.
    pub nix_stores: u64,
    /// The shared bucket.
    pub bucket: u64,
    /// Other binary caches.
    pub upstreams: u64,
}

/// The paths of a cache on this node, by the reason why they are here.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageByReason {
    /// Paths that were pushed to this node.
    pub pushed: PathTotals,
    /// Paths that Nix has fetched through this node.
    pub fetched: PathTotals,
    /// Paths that this node stores as spare copies, and has promised the other members to keep.
    pub copies: PathTotals,
    /// Whether the figures are scaled up from a sample, as in a very large cache.
    pub is_estimate: bool,
}

/// Some paths, and the sum of their `.nar.zst` lengths.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathTotals {
    pub paths: u64,
    /// The sum of their lengths, without deduplication.
    pub file_bytes: u64,
}

/// The bytes sent to clients in one hour.
#[derive(Serialize)]
pub(crate) struct HourlyTraffic {
    /// When the hour began.
    pub(crate) start: u64,
    pub(crate) sent: SentBytesByOrigin,
}

/// The progress of a long operation, such as a verification or a join.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct OperationProgress {
    /// The present step; empty while nothing runs.
    pub step: String,
    /// Items that this step has finished.
    pub done: u64,
    /// Items of this step; 0 if unknown.
    pub total: u64,
}

#[derive(Serialize)]
pub(crate) struct SizedPath {
    pub(crate) path: StorePath,
    pub(crate) nar_size: u64,
    /// Whether the path is missing from the cache, and this machine's Nix store offers it to the cache's readers.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) from_nix_store: bool,
}

/// One page of the paths that match a search.
#[derive(Serialize)]
pub(crate) struct SearchResults {
    pub(crate) paths: Vec<SizedPath>,
    pub(crate) more: bool,
    /// `after` for the next page.
    pub(crate) next: Option<StorePathHash>,
}

/// Everything that the web page shows about one path.
#[derive(Serialize)]
pub(crate) struct PathReport {
    #[serde(flatten)]
    pub(crate) path: SizedPath,
    /// The largest paths of the closure.
    pub(crate) closure: Vec<SizedPath>,
    pub(crate) closure_paths: usize,
    pub(crate) closure_bytes: u64,
    /// References that the cache does not have.
    pub(crate) closure_missing: usize,
    pub(crate) pushed_by: Option<PusherView>,
    #[serde(flatten)]
    pub(crate) details: PathStorageDetails,
}

/// The part of a path's report that says who stores it, why it is kept, and when it expires.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PathStorageDetails {
    /// Who has it.
    #[serde(flatten)]
    pub copies: PathCopies,
    /// Whether a bucket takes the paths of its cache.
    pub has_bucket: bool,
    /// Why it is kept, and until when.
    #[serde(flatten)]
    pub lifetime: PathLifetime,
}

/// The paths and pins that keep a path in its cache. Only the admin sees the pins that were not published to the
/// cache's readers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct PathLifetime {
    /// The number of its pins, and of the cache's other paths that refer to it, on any member.
    pub reference_count: u64,
    /// The first few of those paths, by name.
    pub referrers: Vec<StorePath>,
    /// The names of its pins.
    pub pins: BTreeSet<String>,
    /// The names of the pins of other paths whose closure has it.
    pub referrer_pins: BTreeSet<String>,
    /// Its last push or read on any member, in seconds since 1970. Members announce a read as the end
    /// of its hour, which may be in the future. Older nodes omit this field.
    #[serde(default)]
    pub last_used_at: Option<u64>,
    pub expiry: PathExpiry,
}

/// The figures of a [`PathLifetime`], for a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LifetimeSummary {
    /// See [`PathLifetime::reference_count`].
    pub reference_count: u64,
    /// See [`PathLifetime::last_used_at`].
    pub last_used_at: Option<u64>,
    /// See [`PathLifetime::expiry`].
    pub expiry: PathExpiry,
}

/// The response to `GET caches/{name}/lifetimes`.
pub type LifetimesByPath = HashMap<StorePathHash, LifetimeSummary>;

impl PathLifetime {
    /// Returns the figures, without the names of referrers and pins.
    pub fn summary(&self) -> LifetimeSummary {
        LifetimeSummary {
            reference_count: self.reference_count,
            last_used_at: self.last_used_at,
            expiry: self.expiry,
        }
    }
}

/// When a path expires, unless it or a path that refers to it is used again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "when", rename_all = "snake_case")]
pub enum PathExpiry {
    /// Its cache has no retention period.
    Never,
    /// It is in the closure of a pin.
    Pinned,
    /// It expires in the first collection after this time.
    After {
        /// In seconds since 1970.
        at: u64,
    },
    /// It expires no sooner than this. So many paths need it that only some of them were examined.
    NotBefore {
        /// In seconds since 1970.
        at: u64,
    },
}

/// One of the latest pushes, for the web page.
#[derive(Serialize)]
pub(crate) struct RecentPush {
    #[serde(flatten)]
    pub(crate) path: SizedPath,
    pub(crate) cache: CacheName,
    /// When the path, or its announcement, reached this node.
    pub(crate) at: u64,
    pub(crate) pushed_by: Option<PusherView>,
}
