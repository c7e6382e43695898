//! The JSON types and binary bodies of the admin and push API, `/_node/v1/`.
//!
//! The server and its clients share this module, so it names no HTTP library. Every request under [`PREFIX`] carries a
//! token, as `Authorization: Bearer <token>` or as the password of `Basic`. A failure is an [`ErrorBody`].
//! [`routes`] declares the routes.
//!
//! A reply to a removal, a revocation, or a change of a pin or of rights may have [`caveats`].
//!
//! All times are seconds since the Unix epoch, and all sizes are bytes.
//!
//! Most submodules have the types of the routes that they are named after.

use serde::{Deserialize, Serialize};

pub use self::caches::{
    CacheCreateRequest, CachePatch, CacheView, KeyImport, KeyRetire, KeyRotate, RetentionPeriod,
    RetiringKey,
};
pub(crate) use self::caches::{FIRST_CACHE, is_first_cache};
pub use self::cluster::{
    ClusterCache, ClusterId, ClusterInitReply, ClusterInitRequest, ClusterStatus, ClusterView,
    ConnectionDirection, CopyShortageCause, EmptyBody, InviteReply, InviteRequest, JoinReply,
    JoinRequest, JoinedCache, LeaveReply, LeaveRequest, NodeId, PATTERNS_MAX, PeerRoute, PeerState,
    PeerView, RenamedCache, ReplicatedLogSize, RevocationEvidence, RevocationReporter, RevokeReply,
    Role, ticket_cluster,
};
pub use self::error_kind::ErrorKind;
pub use self::gc::{
    BucketGcStatus, EXPIRED_LISTED_MAX, ExpiredPaths, ExpiringPaths, GcFailure, GcProgress,
    GcReply, GcRequest, GcRun, GcStatus, SuspendedExpiry,
};
pub use self::paths::{
    AtticNarCompressions, PATHS_PAGE_MAX, PageProjection, PathCopies, PathPage, PathView,
    PathsByPusherReply, PathsByPusherRequest, PinnedPath, REMOVE_MAX, RemotePathMode, RemoveReply,
    RemoveRequest,
};
pub use self::pins::{PinPut, PinView};
pub use self::push::{
    COMMIT_PATHS_MAX, ChunksReply, CommitOutcome, CommitPath, CommitReply, CommitRequest,
    CommitResult, LISTED_MAX, PLAN_PATHS_MAX, PlanPath, PlanRequest, PrivatePathsQuery,
    PrivatePathsReport, PushPlanReply, SessionGrant, UsedPathsRequest,
};
pub use self::status::{NodeStatus, UpstreamStatus};
pub use self::usage::{CacheUsage, StoreUsage, UsageReply};
pub use self::verify::{DAMAGED_LISTED_MAX, DamagedNar, VerifyReply, VerifyRequest};

pub mod admins;
pub mod advice;
pub mod bucket;
pub mod builds;
mod caches;
pub mod caveats;
pub mod cluster;
pub mod command_hints;
mod defaults;
pub mod diagnosis;
mod error_kind;
pub(crate) mod failure;
mod gc;
pub mod health;
pub mod inspect;
pub mod name_pattern;
pub mod own_builds;
pub mod path_filter;
mod paths;
mod pins;
mod push;
pub mod pushers;
pub mod quarantine;
pub(crate) mod report;
pub(crate) mod rights;
pub mod route;
pub mod routes;
pub mod sharing;
mod status;
pub(crate) mod text;
pub mod tickets;
pub mod token;
mod usage;
mod verify;
pub mod wire;

/// Path prefix of every route described here.
pub const PREFIX: &str = "/_node/v1/";

/// The error message for a token on a route that only the admin token may use.
pub const ONLY_ADMIN: &str = "the token does not allow this: only the node's admin token does";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErrorBody {
    /// The HTTP status.
    pub code: u16,
    /// Stable name: `NoSuchCache`, `Unauthorized`, `DiskFull` …
    pub error: String,
    /// A one-line, human-readable description.
    pub message: String,
}
