//! The JSON messages of a push: the client sends a plan, uploads the missing chunks in a session, and commits the
//! paths. The binary bodies are in `wire.rs`. For chunks that the node has already, the client proves that it has their
//! bytes too, so that knowing a hash gives no access to another cache's data.

use std::collections::{BTreeMap, BTreeSet};

use attic_store::{CacheName, NarHash, PathInfo, PublicKey, StorePathHash};
use serde::{Deserialize, Serialize};

use crate::api::defaults::is_default;

/// Opens a push by listing the paths the client wants in the cache.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlanRequest {
    /// Destination.
    pub cache: CacheName,
    /// Closure, or part of one; at most [`PLAN_PATHS_MAX`].
    pub paths: Vec<PlanPath>,
    /// Continue the session opened for an earlier part of the closure. Ignored if it has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<String>,
    /// Verify the stored copies first, and report corrupt paths as missing. This hashes their NARs.
    #[serde(default, skip_serializing_if = "is_default")]
    pub recheck: bool,
    /// The client will upload nothing. Otherwise a plan counts as a push of the paths already
    /// cached, and the node announces them to its cluster.
    #[serde(default, skip_serializing_if = "is_default")]
    pub dry_run: bool,
    /// The paths that the client has not built, and sends only because others need them. It is not recorded as their
    /// pusher.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub references: BTreeSet<StorePathHash>,
}

impl PlanRequest {
    /// A plan that opens its own session and does not recheck stored paths.
    pub fn new(cache: CacheName, paths: Vec<PlanPath>) -> Self {
        Self {
            cache,
            paths,
            session: None,
            recheck: false,
            dry_run: false,
            references: BTreeSet::new(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlanPath {
    pub hash: StorePathHash,
    /// The NAR hash according to the client's Nix.
    pub nar_hash: NarHash,
    /// NAR size in bytes, so an oversized path is refused before anything is evicted for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nar_size: Option<u64>,
}

/// Response to a plan: the paths to send and the limits that apply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PushPlanReply {
    /// The session to push in. Absent when nothing is missing: then there is nothing to end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<SessionGrant>,
    /// Paths that are missing from the cache, or that it has with another NAR, in the order of the plan.
    pub missing: Vec<StorePathHash>,
    /// Missing paths that were once removed or quarantined. An import leaves them out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removed: Vec<StorePathHash>,
    /// Missing paths that were quarantined, and not pushed with these contents since. An automatic push sends them only
    /// if Nix has built them again since.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub quarantined: Vec<StorePathHash>,
    /// When they were quarantined, as far as that is known.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub quarantined_at: BTreeMap<StorePathHash, u64>,
    /// For each quarantined path, whether the planned NAR is the one that was quarantined, if that is known.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub quarantined_contents: BTreeMap<StorePathHash, bool>,
    /// The paths whose planned NAR was quarantined only for who had pushed it. A new build of it may be sent.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub quarantined_by_pusher: BTreeSet<StorePathHash>,
    /// Missing paths that the cluster's cache has with the same contents.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub published: Vec<StorePathHash>,
    /// Missing paths that another member or the bucket has. Only in a dry run.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub in_cluster: Vec<StorePathHash>,
    /// Cached paths with too many references to announce to the cluster. Only this node serves them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub untold: Vec<StorePathHash>,
    /// Keys in text form. Unless `cache_everything` is set, the client skips paths with a valid signature of one.
    pub skip_signed_by: Vec<String>,
    /// Also skip a missing path signed under one of these names, whose keys are unknown.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub upstream_key_names: Vec<String>,
    /// The keys of external caches that anybody may read, in text form: cache.nixos.org's, and `nix-store.public-keys`.
    /// A path that they have signed is not private.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub public_upstream_keys: Vec<String>,
    /// Push paths regardless of their signatures.
    pub cache_everything: bool,
    pub store_dir: String,
    /// Key the cache signs with, text form.
    pub public_key: String,
    /// The keys that it signed with before.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub old_public_keys: Vec<String>,
    /// The keys that it has retired.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ended_keys: Vec<String>,
    /// The server's chunker parameters; the client must use the same.
    pub chunker_version: u32,
    /// Largest request body in bytes the server takes in this session.
    pub body_max: u64,
    /// Maximum number of requests the client should have in flight.
    pub requests_max: u32,
    /// Largest NAR the server takes, in bytes.
    pub nar_size_max: u64,
    /// The largest NAR, in bytes, that fits below the limit on the node's store even if it evicts all that it can.
    /// Absent when no missing path is larger.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub room: Option<u64>,
    /// Why the node cannot free more space, with a hint, if the cause is not just its size cap.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub full_because: Option<String>,
    /// NAR bytes left under the cache's quota, if any, for all missing paths together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota_left: Option<u64>,
    /// Whether this push could make private paths public. A [`PrivatePathsQuery`] finds them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub check_private: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_private: bool,
    /// Why a push would not reach the other members now. Automatic pushes wait until that reason is gone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait_because: Option<String>,
    /// Whether that reason is that no member which can sign for the cache is connected.
    #[serde(default, skip_serializing_if = "is_default")]
    pub lacks_signer: bool,
    /// The paths of the plan that no other member and no bucket has yet. Empty if no copies are wanted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub only_here: Vec<StorePathHash>,
    /// The other paths of the plan that no server has yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub not_on_server: Vec<StorePathHash>,
    /// Whether build logs and realisations stay on this node, since it may not write the cache.
    #[serde(default, skip_serializing_if = "is_default")]
    pub logs_stay_local: bool,
}

/// Names the paths that were used to make the pushed builds. That counts as a use, so it postpones their expiry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsedPathsRequest {
    /// Destination of the push.
    pub cache: CacheName,
    /// At most [`PLAN_PATHS_MAX`].
    pub paths: Vec<StorePathHash>,
}

/// A request to find the paths that come from a private cache, and are not public yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrivatePathsQuery {
    /// Destination of the push.
    pub cache: CacheName,
    /// The paths with the signatures that the client's Nix has; at most [`PLAN_PATHS_MAX`].
    pub paths: Vec<PathInfo>,
    /// Always true. Without it, a node of 0.10.0 replies with a plain list.
    #[serde(default, skip_serializing_if = "is_default")]
    pub report_unknown: bool,
    /// The keys that the client's Nix trusts. They show which tenants' caches it uses. Without them, the node takes the
    /// keys that the Nix of its own machine trusts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trusted_keys: Option<Vec<PublicKey>>,
    /// The keys of the private caches that the client's machine uses, perhaps at other nodes. Counts only together
    /// with `trusted_keys`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub private_keys: Vec<PublicKey>,
}

/// The paths of a [`PrivatePathsQuery`] that are not known to be public, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrivatePathsReport {
    /// The paths that come from a private cache.
    pub private: Vec<StorePathHash>,
    /// The paths that neither the node nor an online member can classify.
    pub unknown: Vec<StorePathHash>,
    /// The private paths that a private cache has now.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub held: Vec<StorePathHash>,
    /// The private paths that came without the signature of a private cache.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unsigned: Vec<StorePathHash>,
    /// Whether the query had `private_keys`, and they were checked. The command line of 0.10.0 requires that.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_checked_keys: bool,
}

/// An open push session. It ends by `DELETE`, or when unused for `push.session-idle`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionGrant {
    /// Names the session in URLs: 32 lower-case hexadecimal digits.
    pub id: String,
    /// The key under which the client hashes chunks to prove that it has them: 64 hexadecimal digits.
    pub challenge: String,
    /// Whether `/missing` takes [`wire::ChunkProof`](super::wire::ChunkProof)s, not ids. True except for the admin.
    #[serde(default, skip_serializing_if = "is_default")]
    pub prove_chunks: bool,
    /// Always true: the node accepts [`CommitPath::build_seconds`]. The field is a part of the released API.
    #[serde(default)]
    pub takes_build_times: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunksReply {
    /// Records read, verified and stored. Those stored before are counted too.
    pub chunks: u32,
}

/// Head of a commit body; the chunk ids follow it, see [`wire`](super::wire).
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
    /// How many chunk ids at the beginning of its NAR were sent ahead, to the session's `/list` route.
    #[serde(default, skip_serializing_if = "is_default")]
    pub listed: u32,
    /// How many of the chunk ids that follow belong to it, after the listed ones, in NAR order.
    pub chunks: u32,
    /// The 64 hexadecimal digits of a [`PossessionHasher`](super::wire::PossessionHasher) over the chunks which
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

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitResult {
    pub path: StorePathHash,
    #[serde(flatten)]
    pub outcome: CommitOutcome,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "status", rename_all = "snake_case")]
pub enum CommitOutcome {
    /// Durable and visible.
    Ok {
        /// Length of its `.nar.zst`.
        file_size: u64,
        /// The compressed bytes that this session uploaded for it; 0 when everything was there before.
        new_bytes: u64,
        /// Whether the path has too many references to announce, so only this node serves it.
        #[serde(default, skip_serializing_if = "is_default")]
        untold: bool,
    },
    /// Chunks are missing from the store: the client must send these and commit again.
    MissingChunks {
        /// Indexes into this path's chunk list. Empty if only a reference in the same commit has missing chunks.
        missing: Vec<u32>,
    },
    /// Refused; sending it again changes nothing.
    Rejected {
        /// The reason.
        message: String,
        /// Whether the cache has dropped a reference since the plan. A new plan lists that as missing.
        #[serde(default, skip_serializing_if = "is_default")]
        needs_new_plan: bool,
    },
}

/// Most paths in one [`PlanRequest`], which so stays below a MiB, the smallest `push.body-max`. More take several plans.
pub const PLAN_PATHS_MAX: usize = 8192;
/// Most chunk ids that a session holds in lists of paths to commit.
pub const LISTED_MAX: usize = attic_store::manifest::CHUNKS_MAX;
pub const COMMIT_PATHS_MAX: usize = 4096;
