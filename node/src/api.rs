//! The JSON types and binary bodies of the admin and push API, `/_node/v1/`.
//!
//! Shared by the server and its clients, so it names no HTTP library. Every request under
//! [`PREFIX`] carries the node's admin token, as `Authorization: Bearer <token>` or as the
//! password of `Basic` (any user name). A failure is an [`ErrorBody`].
//!
//! ```text
//! GET    status?recent=<bool>         -> Status          `recent` reuses probes of two minutes
//! GET    caches                       -> [CacheView]
//! POST   caches            CacheCreate -> CacheView      201
//! GET    caches/{name}                -> CacheView
//! PATCH  caches/{name}     CachePatch -> CacheView
//! DELETE caches/{name}                -> CacheView       as it was
//! POST   caches/{name}/key/import  KeyImport -> CacheView
//! POST   caches/{name}/key/rotate  KeyRotate -> CacheView
//! GET    caches/{name}/paths?after=<hash>&limit=<n> -> PathPage
//! POST   caches/{name}/remove  RemoveRequest -> RemoveReply
//! POST   caches/{name}/pushed-by  PushedByRequest -> PushedByReply
//! GET    caches/{name}/pushers        -> [KnownNode]     members, former ones, and all that have pushed
//! GET    caches/{name}/pushed-by/{node}?since=<time> -> MemberPushes
//! POST   caches/{name}/attic-nars  AtticNars -> 204
//! GET    caches/{name}/pins           -> [PinView]
//! PUT    caches/{name}/pins/{pin}   PinPut   -> PinView
//! POST   caches/{name}/pins/{pin}/rollback   -> PinView
//! DELETE caches/{name}/pins/{pin}            -> 204
//! GET    usage?reasons=<bool>         -> UsageReply
//! GET    gc                           -> GcStatus
//! POST   gc       GcRequest           -> GcReply
//! POST   verify   VerifyRequest       -> VerifyReply
//!
//! POST   push                      PushPlan -> PushSession
//! POST   push/uses                 PushUses
//! POST   push/private              PrivateQuery -> PrivateReply
//! POST   push/{session}/missing?path=<name>  n × 32 bytes -> ⌈n/8⌉ bytes   see `wire`
//! PUT    push/{session}/chunks     chunk records -> ChunksReply  see `wire`
//! PUT    push/{session}/list/{hash}?from=<n>  m × 32 bytes -> 204  ids n..n+m of a path to commit
//! POST   push/{session}/commit     commit body   -> CommitReply  see `wire`
//! DELETE push/{session}            -> 204; releases what the session held
//! ```
//!
//! The routes below `cluster` and `peers` are in [`cluster`]; see also [`insight`], [`own_builds`] and
//! [`sharing`].
//!
//! All times are seconds since the Unix epoch, all sizes bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Debug, Formatter, Result as FmtResult};

use attic_store::narinfo::Compression;
use attic_store::{CacheName, NarHash, PathInfo, PublicKey, StorePath, StorePathHash};
use serde::{Deserialize, Serialize};

use self::defaults::{is_default, one, yes};

pub use self::cluster::{
    ClusterCache, ClusterCreated, ClusterId, ClusterInit, ClusterStatus, ClusterView, CopiesLack,
    Direction, InviteReply, InviteRequest, JoinReply, JoinRequest, JoinedCache, LeaveReply,
    LeaveRequest, LogUsage, NodeId, Nothing, PATTERNS_MAX, PeerState, PeerView, RenamedCache,
    Reporter, RevokeReply, Revoked, Role, Route, ticket_cluster,
};
pub use self::error_kind::ErrorKind;

pub mod admins;
pub mod advice;
pub mod bucket;
pub mod builds;
pub mod cluster;
mod defaults;
pub mod diagnosis;
mod error_kind;
pub(crate) mod failure;
pub mod health;
pub mod insight;
pub mod name_pattern;
pub mod own_builds;
pub mod path_filter;
pub mod pushers;
pub(crate) mod report;
pub(crate) mod rights;
pub mod sharing;
pub(crate) mod text;
pub mod tickets;
pub mod token;
pub mod wire;

/// Path prefix of every route described here.
pub const PREFIX: &str = "/_node/v1/";

/// Status of a running node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Version of the running program.
    pub version: String,
    /// The node's libp2p peer id, in its text form.
    pub peer_id: String,
    /// Absolute path of the data directory.
    pub data_dir: String,
    /// Addresses it serves on: `127.0.0.1:7745`, `unix:/path`.
    pub addresses: Vec<String>,
    /// When the process began to serve.
    pub started_at: u64,
    /// Whether `/readyz` answers 200.
    pub ready: bool,
    /// Resident memory of the process, if available.
    pub rss_bytes: Option<u64>,
    /// Client connections open now.
    pub connections: u64,
    /// Push sessions open now.
    pub push_sessions: u64,
    /// Narinfo requests served from this node, a peer or an upstream since startup.
    pub narinfo_hits: u64,
    /// Narinfo requests answered with 404 since startup.
    pub narinfo_misses: u64,
    /// NAR bytes sent since startup (compressed as sent).
    pub nar_bytes_sent: u64,
    /// Storage usage.
    pub store: StoreUsage,
    /// The node's cluster, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterStatus>,
    /// The shared bucket, if configured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<bucket::BucketView>,
    /// The upstreams, in configuration order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub upstreams: Vec<UpstreamStatus>,
    /// Everything that is wrong now, worst first.
    #[serde(default)]
    pub problems: Vec<insight::Problem>,
    /// Bytes sent to clients, by origin.
    #[serde(default)]
    pub sent: insight::SentBytes,
    /// Bytes that members did not have to send, because they sent deltas.
    #[serde(default)]
    pub delta_saved_bytes: u64,
    /// When the counting of `sent`, `delta_saved_bytes` and of the bytes in `nix_store` began.
    #[serde(default)]
    pub counted_since: u64,
    /// Sharing of Nix stores.
    #[serde(default)]
    pub nix_store: sharing::SharingStatus,
    /// Builds that members share the work of.
    #[serde(default)]
    pub builds: builds::BuildsStatus,
    /// The time of the next garbage collection.
    #[serde(default)]
    pub next_collection_at: u64,
    /// The time by the node's clock.
    #[serde(default)]
    pub now: Option<u64>,
    /// The work that this node has spared its clients lately; `None` from an older node.
    #[serde(default)]
    pub savings: Option<health::Savings>,
    /// Whether this node's builds are with the team; `None` if it pushes none, or no copies are wanted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub own_builds: Option<own_builds::OwnBuilds>,
    /// The builds that were dropped from the queue in the last seven days.
    #[serde(default)]
    pub dropped_builds: crate::push_queue::dropped::Dropped,
}

/// Health of an upstream as seen by this node. Counts are since startup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpstreamStatus {
    /// Its URL, which ends in `/`.
    pub url: String,
    /// Lower values are queried first.
    pub priority: i32,
    /// False during backoff after a failure, or if the last response did not look like a binary
    /// cache's.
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

/// The refusal of a token on a route for which there is no right.
pub const ONLY_ADMIN: &str = "the token does not allow this: only the node's admin token does";

/// One cache and its settings. Never holds a secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheView {
    /// The cache's name: the first segment of its URLs.
    pub name: CacheName,
    /// Whether reading needs no token.
    pub public: bool,
    /// The priority in `nix-cache-info`; Nix queries lower values first.
    pub priority: i32,
    /// The store directory its paths live in.
    pub store_dir: String,
    /// Public key that new paths are signed with, `name:base64`.
    pub public_key: String,
    /// Keys from before a rotation or import, newest first. Still valid for verification.
    pub old_public_keys: Vec<String>,
    /// Keys that have ended, in the list of all caches. No client may trust them any more.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ended_keys: Vec<String>,
    /// Clients leave out paths that carry a valid signature of one of these keys.
    pub skip_signed_by: Vec<String>,
    /// More keys to skip, known by name only. Attic's client skips paths with a signature under one
    /// of these names, valid or not.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub upstream_key_names: Vec<String>,
    /// Clients also push the paths they would otherwise skip.
    pub cache_everything: bool,
    /// When not empty, a path is accepted only with a valid signature of one of these keys.
    pub require_signed_by: Vec<String>,
    /// Whether the cache is shared with the cluster members that may read it. A private cache is
    /// invisible to other members.
    #[serde(default)]
    pub shared: bool,
    /// The shared cache's original name, if that name is taken on this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub founded_as: Option<CacheName>,
    /// In the response to [`CacheCreate`]: why the cache stayed local although the node is in a
    /// cluster and the request did not ask for a local cache.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unshared_because: Option<String>,
    /// The names of the writers whose version does not enforce `require_signed_by`. Only in the
    /// reply to a request that sets it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub older_writers: Vec<String>,
    /// The [`CacheView::old_public_keys`] that expire.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retiring_keys: Vec<RetiringKey>,
    /// How long a path is retained after its last push or read.
    #[serde(default)]
    pub retention_period: RetentionPeriod,
    /// Whether a path keeps its references alive. If not, each path expires on its own, and clients
    /// may find incomplete closures.
    #[serde(default = "yes")]
    pub keep_references: bool,
    /// Whether the cache is a tenant's, and so has no effect on a machine that does not use it.
    #[serde(default)]
    pub tenant: bool,
    /// Limit on the cache's NAR bytes, before deduplication; absent if unlimited. Set per node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<u64>,
}

/// How long an unused path is retained.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RetentionPeriod {
    /// Use `gc.default-retention-period`; for a shared cache, that of the node that created it.
    #[default]
    Global,
    /// A period in seconds; 0 means forever.
    Period(u64),
}

/// An old key that will be dropped, along with its signatures.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetiringKey {
    /// `name:base64`.
    pub key: String,
    /// When the key is dropped.
    pub until: u64,
}

/// Creates a cache. Omitted fields take their defaults.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CacheCreate {
    /// Name of the new cache; must be free.
    pub name: CacheName,
    /// Settings that differ from the defaults.
    #[serde(default)]
    pub settings: CachePatch,
    /// Sign with this key instead of a fresh one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<KeyImport>,
}

/// Changes settings of a cache: only the fields that are present.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CachePatch {
    /// See [`CacheView::public`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public: Option<bool>,
    /// See [`CacheView::priority`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub priority: Option<i32>,
    /// See [`CacheView::store_dir`]. Refused once the cache holds a path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store_dir: Option<String>,
    /// Replaces [`CacheView::skip_signed_by`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skip_signed_by: Option<Vec<String>>,
    /// Replaces [`CacheView::upstream_key_names`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upstream_key_names: Option<Vec<String>>,
    /// See [`CacheView::cache_everything`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache_everything: Option<bool>,
    /// Replaces [`CacheView::require_signed_by`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub require_signed_by: Option<Vec<String>>,
    /// See [`CacheView::shared`]. If omitted, a new cache in a cluster is shared if the node may
    /// write that name, and an existing cache is unchanged. Sharing cannot be undone, and a shared
    /// cache's visibility is fixed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared: Option<bool>,
    /// See [`CacheView::retention_period`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention_period: Option<RetentionPeriod>,
    /// See [`CacheView::keep_references`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_references: Option<bool>,
    /// See [`CacheView::tenant`]. A token that may create only some names cannot choose: its new
    /// caches are always marked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<bool>,
    /// See [`CacheView::quota`]; 0 lifts it. Any node of a cluster may change its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<u64>,
}

/// A secret signing key in Nix's text form, `name:base64(64 bytes)`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyImport {
    /// The key. `Debug` does not show it.
    pub secret_key: String,
    /// See [`KeyRotate::keep_old_seconds`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_old_seconds: Option<u64>,
}

/// Ends an old key of a cache: `POST caches/{name}/key/retire`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyRetire {
    /// The public key, or its name.
    pub key: String,
    /// Also if paths that only it has signed cannot be fetched, and so vanish.
    #[serde(default)]
    pub force: bool,
}

/// Switches to a new signing key and re-signs all existing paths.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyRotate {
    /// How long the previous key and its signatures are retained; forever if omitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_old_seconds: Option<u64>,
}

impl Debug for KeyImport {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        f.debug_struct("KeyImport").finish_non_exhaustive()
    }
}

/// The compression attic used for imported paths. Its clients cache the URL `nar/<hash part>.nar`
/// and its compression for a month.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AtticNars {
    /// Keyed by the path's hash part.
    pub compressions: BTreeMap<StorePathHash, Compression>,
}

/// Some paths of a cache, ordered by their hash part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathPage {
    /// At most the requested number, and at most [`PATHS_PAGE_MAX`].
    pub paths: Vec<PathView>,
    /// The `after=` value for the next page; absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<StorePathHash>,
}

/// One published path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathView {
    /// Store path, signatures and other metadata.
    pub info: PathInfo,
    /// When it became visible.
    pub published_at: u64,
    /// Length of its `.nar.zst`; absent when its NAR is damaged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub file_size: Option<u64>,
    /// The member or CI job that pushed it first; `None` if that is unknown.
    #[serde(default)]
    pub pushed_by: Option<pushers::PusherView>,
}

/// Removes paths from a cache. The next collection reclaims the space.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveRequest {
    /// Hash parts of the paths; at most [`REMOVE_MAX`].
    pub paths: Vec<StorePathHash>,
    /// Also remove references that no other path needs. In a shared cache, paths on all nodes
    /// count.
    #[serde(default)]
    pub closure: bool,
    /// Report the outcome without changing anything.
    #[serde(default)]
    pub dry_run: bool,
    /// Remove paths that a pin protects too.
    #[serde(default)]
    pub force: bool,
    /// Marks the paths as removed for being bad.
    #[serde(default)]
    pub quarantine: bool,
}

/// Lists the paths pushed to a cache with one subject's tokens, across the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PushedByRequest {
    /// The token subject.
    pub subject: String,
}

/// The paths a subject is known to have pushed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PushedByReply {
    /// May include paths that were since removed, or that others pushed first.
    pub paths: Vec<StorePathHash>,
    /// Members that did not respond.
    #[serde(default)]
    pub silent: Vec<NodeId>,
    /// Nodes whose push history was truncated to recent entries.
    #[serde(default)]
    pub cut: Vec<NodeId>,
}

/// Result of a [`RemoveRequest`] or its dry run. Each requested path, and each closure path removed
/// with it, is in exactly one list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoveReply {
    /// Gone from the cache.
    pub removed: Vec<StorePath>,
    /// Were not in the cache.
    pub absent: Vec<StorePathHash>,
    /// Whether those are quarantined all the same. Older nodes do nothing about them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub absent_quarantined: bool,
    /// Kept, because they belong to the closure of a pin.
    pub pinned: Vec<PinnedPath>,
    /// Whether the cache is the cluster's, so that the paths are gone on all members.
    #[serde(default)]
    pub shared: bool,
    /// A few of the remaining paths that refer to a removed one. Empty for a caller that may not pull.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub needed_by: Vec<StorePath>,
    /// Whether there are other members, and none has the removal yet.
    #[serde(default, skip_serializing_if = "is_default")]
    pub unheard: bool,
}

/// A path that a pin keeps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinnedPath {
    /// The path.
    pub path: StorePath,
    /// Name of one pin whose closure holds it. Empty if the caller may not see that pin.
    pub pin: String,
}

/// One revision of a pin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinView {
    /// Name of the pin: 1 to 128 of `[0-9A-Za-z+-._]`, not starting with `.`.
    pub name: String,
    /// The pinned path; its whole closure is protected.
    pub path: StorePath,
    /// How many revisions of this name are kept.
    pub keep: u32,
    /// When it was set.
    pub created_at: u64,
    /// See [`PinPut::publish`].
    #[serde(default)]
    pub published: bool,
}

/// Sets a pin: the path becomes its newest revision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PinPut {
    /// Must be in the cache; for a shared cache, on any node.
    pub path: StorePath,
    /// How many revisions stay protected, at least 1.
    #[serde(default = "one")]
    pub keep: u32,
    /// Lets the cache's readers get the path at `/{cache}/pins/{pin}`, until the pin is set again.
    /// Older nodes refuse this field.
    #[serde(default, skip_serializing_if = "is_default")]
    pub publish: bool,
}

/// Usage of the node's store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreUsage {
    /// Bytes on disk, as counted against the size cap.
    pub disk_bytes: u64,
    /// The size cap, if one is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_cap: Option<u64>,
    /// Free bytes on the data directory's file system, if available.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub free_bytes: Option<u64>,
    /// Pack files.
    pub packs: u64,
    /// Approximate number of chunks.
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

/// Usage of one cache.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheUsage {
    /// Its name.
    pub name: CacheName,
    /// Published paths.
    pub paths: u64,
    /// Sum of their NAR sizes, uncompressed, nothing deduplicated.
    pub nar_bytes: u64,
    /// Sum of their `.nar.zst` lengths, nothing deduplicated.
    pub file_bytes: u64,
    /// The limit on `nar_bytes`, see [`CacheView::quota`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<u64>,
    /// Why the paths are on this node. Only with `usage?reasons=true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reasons: Option<insight::UsageReasons>,
}

/// Runs a garbage collection now.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GcRequest {
    /// Count and change nothing.
    pub dry_run: bool,
    /// Rewrite every pack that holds garbage, not only those that are worth it.
    pub full: bool,
    /// See [`CollectRequest::force`](bucket::CollectRequest::force).
    pub force: bool,
}

/// Result of a collection or its dry run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GcReply {
    /// Whether nothing was changed.
    pub dry_run: bool,
    /// Expired paths, by cache. In a shared cache they are removed on all nodes.
    #[serde(default)]
    pub expired: Vec<ExpiredPaths>,
    /// Caches in which expiry is suspended.
    #[serde(default)]
    pub held_back: Vec<HeldBack>,
    /// Paths evicted because of the size cap.
    pub evicted_paths: u64,
    /// NARs that no path names any more.
    pub dropped_nars: u64,
    /// Packs removed whole.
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
    /// How long it took.
    pub millis: u64,
    /// Result of collecting the bucket; absent if this node does not collect a bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<bucket::CollectReply>,
    /// Whether there is a bucket whose collection is left to keepers.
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
    /// The last successful collection.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last: Option<GcRun<GcReply>>,
    /// Set if the last collection failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<GcFailure>,
    /// Absent if this node does not collect a bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<BucketGcStatus>,
}

/// A collection's progress in deleting and rewriting packs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GcProgress {
    /// Packs removed so far.
    pub packs_done: u64,
    /// Packs removed or selected for removal; equals `packs_done` when idle.
    pub packs: u64,
    /// Bytes given back to the file system.
    pub freed_bytes: u64,
}

/// Results of this node's bucket collections since startup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketGcStatus {
    /// When the next collection is due.
    pub next_at: u64,
    /// The last collection that ended without error, even if it was stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last: Option<GcRun<bucket::CollectReply>>,
    /// Set if the last collection failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<GcFailure>,
}

/// A collection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GcRun<Reply> {
    /// When it ended.
    pub at: u64,
    /// The result.
    pub reply: Reply,
}

/// A collection that failed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GcFailure {
    /// Time of the failure.
    pub at: u64,
    /// The error message.
    pub why: String,
}

/// The expired paths of a cache.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExpiredPaths {
    /// The cache.
    pub cache: CacheName,
    /// Number of expired paths.
    pub paths: u64,
    /// In a dry run, the first [`EXPIRED_LISTED_MAX`] of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub named: Vec<StorePath>,
    /// The retention period applied.
    pub retention_seconds: u64,
}

/// A cache in which expiry is suspended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldBack {
    /// The cache.
    pub cache: CacheName,
    /// The reason.
    pub why: String,
}

/// Re-hashes all stored data. Responds when finished.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct VerifyRequest {
    /// Drop damaged records, refetch their data from the cluster, and report repairs.
    pub repair: bool,
}

/// Result of a verification.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerifyReply {
    /// Packs read.
    pub packs: u64,
    /// Records read from them.
    pub records: u64,
    /// Bytes read from them.
    pub bytes: u64,
    /// NARs hashed.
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
    /// NARs that were damaged and are whole again.
    pub healed_nars: u64,
    /// How long it took.
    pub millis: u64,
}

/// One NAR that cannot be served.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DamagedNar {
    /// The NAR's hash.
    pub nar_hash: NarHash,
    /// Paths that need it, as `cache/path`: push them again to heal it.
    pub paths: Vec<String>,
}

/// Opens a push by listing the paths the client wants in the cache.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PushPlan {
    /// Destination.
    pub cache: CacheName,
    /// Closure, or part of one; at most [`PLAN_PATHS_MAX`].
    pub paths: Vec<PlanPath>,
    /// Continue the session opened for an earlier part of the closure. Ignored if it has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<String>,
    /// Verify the stored copies first and report corrupt paths as missing. Takes as long as hashing
    /// their NARs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub recheck: bool,
    /// The client will upload nothing. Otherwise a plan counts as a push of the paths already
    /// cached, and the node announces them to its cluster.
    #[serde(default, skip_serializing_if = "is_default")]
    pub dry_run: bool,
    /// The paths that the client has only fetched, and sends because others need them. That
    /// does not make it their pusher. Nodes before 0.4.0 refuse a plan that has any.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub references: BTreeSet<StorePathHash>,
}

impl PushPlan {
    /// A plan that opens its own session and does not recheck stored paths.
    pub fn new(cache: CacheName, paths: Vec<PlanPath>) -> PushPlan {
        PushPlan {
            cache,
            paths,
            session: None,
            recheck: false,
            dry_run: false,
            references: BTreeSet::new(),
        }
    }
}

/// One path of a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlanPath {
    /// Hash part of the store path.
    pub hash: StorePathHash,
    /// The NAR hash according to the client's Nix.
    pub nar_hash: NarHash,
    /// NAR size in bytes, so an oversized path is refused before anything is evicted for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nar_size: Option<u64>,
}

/// Response to a plan: the paths to send and the limits that apply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PushSession {
    /// The session to push in. Absent when nothing is missing: then there is nothing to end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<SessionGrant>,
    /// Paths the cache lacks or holds with another NAR, in the order of the plan.
    pub missing: Vec<StorePathHash>,
    /// Missing paths that were once removed or quarantined. An import leaves them out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<StorePathHash>,
    /// Missing paths that were quarantined, and not pushed with these contents since. An unattended
    /// push sends them only if Nix has built them since.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub quarantined: Vec<StorePathHash>,
    /// When they were quarantined, as far as that is known.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub quarantined_at: BTreeMap<StorePathHash, u64>,
    /// Whether they have the very contents that were quarantined, as far as that is known.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub quarantined_contents: BTreeMap<StorePathHash, bool>,
    /// Missing paths that the cluster's cache has with the same contents.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub published: Vec<StorePathHash>,
    /// Missing paths that another member or the bucket has. Only in a dry run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub in_cluster: Vec<StorePathHash>,
    /// Cached paths with too many references to announce to the cluster. Only this node serves
    /// them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub untold: Vec<StorePathHash>,
    /// Leave out a missing path that has a valid signature of one of these keys (text form),
    /// unless `cache_everything`.
    pub skip_signed_by: Vec<String>,
    /// Also skip a missing path signed under one of these names, whose keys are unknown.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub upstream_key_names: Vec<String>,
    /// The keys whose signature makes a path public on this node (text form).
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub public_upstream_keys: Vec<String>,
    /// Push paths regardless of their signatures.
    pub cache_everything: bool,
    /// Store directory the cache is for.
    pub store_dir: String,
    /// Key the cache signs with, text form.
    pub public_key: String,
    /// The server's chunker parameters; the client must use the same.
    pub chunker_version: u32,
    /// Largest request body in bytes the server takes in this session.
    pub body_max: u64,
    /// Maximum number of requests the client should have in flight.
    pub requests_max: u32,
    /// Largest NAR the server takes, in bytes.
    pub nar_size_max: u64,
    /// Largest NAR in bytes that fits below the size cap, whatever is evicted for it. Absent when no
    /// missing path is larger.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub room: Option<u64>,
    /// Why the node cannot make more room, with the remedy, if that is not just its size cap.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub full_because: Option<String>,
    /// NAR bytes left under the cache's quota, if any, for all missing paths together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_left: Option<u64>,
    /// Whether this push could make private paths public. A [`PrivateQuery`] finds them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub check_private: bool,
    /// Whether the cache is private.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_private: bool,
    /// The reason why a push would not reach the team now. Unattended pushes wait until it is gone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_because: Option<String>,
    /// Whether that reason is that no member with the cache's key is connected.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lacks_signer: bool,
    /// The paths of the plan that no other member and no bucket has yet. Empty if no copies are wanted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub only_here: Vec<StorePathHash>,
    /// Whether build logs and realisations stay on this node, since it may not write the cache.
    #[serde(default, skip_serializing_if = "is_default")]
    pub logs_stay_local: bool,
}

/// Names the paths that pushed builds were made with, so that those do not expire.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PushUses {
    /// Destination of the push.
    pub cache: CacheName,
    /// At most [`PLAN_PATHS_MAX`].
    pub paths: Vec<StorePathHash>,
}

/// Asks which paths come from a private cache, and are not public yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrivateQuery {
    /// Destination of the push.
    pub cache: CacheName,
    /// The paths with the signatures that the client's Nix has; at most [`PLAN_PATHS_MAX`].
    pub paths: Vec<PathInfo>,
    /// Whether the client takes a [`PrivateReply::Report`]. An older node ignores this.
    #[serde(default, skip_serializing_if = "is_default")]
    pub report_unknown: bool,
    /// The keys that the client's Nix trusts, which tell the tenants' caches that it uses. Without
    /// them, the node goes by the Nix of its own machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trusted_keys: Option<Vec<PublicKey>>,
}

/// The answer to a [`PrivateQuery`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum PrivateReply {
    /// The paths that are private, or may be.
    Paths(Vec<StorePathHash>),
    /// Tells the two apart.
    Report(PrivateReport),
}

/// The paths of a [`PrivateQuery`] that are not known to be public, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrivateReport {
    /// They come from a private cache.
    pub private: Vec<StorePathHash>,
    /// Neither the node nor a member that is on can tell.
    pub unknown: Vec<StorePathHash>,
    /// The private paths that a private cache has now.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub held: Vec<StorePathHash>,
    /// The private paths that came without the signature of a private cache.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unsigned: Vec<StorePathHash>,
}

/// An open push session. It ends by `DELETE`, or when unused for `push.session-idle`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionGrant {
    /// Names the session in URLs: 32 lower-case hexadecimal digits.
    pub id: String,
    /// Key of the possession proofs: 64 hexadecimal digits.
    pub challenge: String,
    /// Whether `missing` takes [`wire::ChunkProof`]s instead of ids. True except for the admin.
    #[serde(default, skip_serializing_if = "is_default")]
    pub prove_chunks: bool,
    /// Whether a commit may have [`CommitPath::build_seconds`], which older nodes refuse.
    #[serde(default, skip_serializing_if = "is_default")]
    pub takes_build_times: bool,
}

/// Result of uploading chunk records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunksReply {
    /// Records read, verified and stored. Those stored before are counted too.
    pub chunks: u32,
}

/// Head of a commit body; the chunk ids follow it, see [`wire`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CommitRequest {
    /// At most [`COMMIT_PATHS_MAX`]. A path's references may come later in the list. If a reference
    /// listed earlier is refused, so is the path.
    pub paths: Vec<CommitPath>,
}

/// One path to make visible.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CommitPath {
    /// Path metadata, with the signatures from the client's Nix.
    pub info: PathInfo,
    /// How many chunk ids at the beginning of its NAR were sent ahead with `list`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub listed: u32,
    /// How many of the chunk ids that follow belong to it, after the listed ones, in NAR order.
    pub chunks: u32,
    /// Possession proof (64 hexadecimal digits, see [`wire::Possession`]) over the chunks which
    /// this session did not upload; absent when it uploaded all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proof: Option<String>,
    /// How long Nix took to build it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub build_seconds: Option<u32>,
}

/// Results in the order of the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitReply {
    /// One per path.
    pub results: Vec<CommitResult>,
}

/// Result for one path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitResult {
    /// The path's hash part.
    pub path: StorePathHash,
    /// The outcome.
    #[serde(flatten)]
    pub outcome: CommitOutcome,
}

/// Outcome of one path of a commit.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "status", rename_all = "snake_case")]
pub enum CommitOutcome {
    /// Durable and visible.
    Ok {
        /// Length of its `.nar.zst`.
        file_size: u64,
        /// Frame bytes this session uploaded for it; 0 when everything was there before.
        new_bytes: u64,
        /// Whether the path has too many references to announce, so only this node serves it.
        #[serde(default, skip_serializing_if = "is_default")]
        untold: bool,
    },
    /// The store lacks chunks: send these and commit again.
    MissingChunks {
        /// Positions in this path's chunk list. Empty if only a reference in the same commit lacks some.
        missing: Vec<u32>,
    },
    /// Refused; sending it again changes nothing.
    Rejected {
        /// The reason.
        message: String,
    },
}

/// Body of every error response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorBody {
    /// The HTTP status.
    pub code: u16,
    /// Stable name: `NoSuchCache`, `Unauthorized`, `DiskFull` …
    pub error: String,
    /// A one-line, human-readable description.
    pub message: String,
}

/// Most paths in one [`PathPage`].
pub const PATHS_PAGE_MAX: usize = 4096;
/// Most hashes in one [`RemoveRequest`].
pub const REMOVE_MAX: usize = 65_536;
/// Most paths in one [`PushPlan`]: it stays below a MiB, the smallest `push.body-max`. A larger
/// closure takes several.
pub const PLAN_PATHS_MAX: usize = 8192;
/// Most chunk ids that a session holds in lists of paths to commit.
pub const LISTED_MAX: usize = attic_store::manifest::CHUNKS_MAX;
/// Most paths in one [`CommitRequest`].
pub const COMMIT_PATHS_MAX: usize = 4096;
/// Most entries of [`VerifyReply::damaged`].
pub const DAMAGED_LISTED_MAX: usize = 1000;
/// Most expired paths that a dry run lists per cache.
pub const EXPIRED_LISTED_MAX: usize = 1000;
