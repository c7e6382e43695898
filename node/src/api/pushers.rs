//! API types that say which members have pushed a path, and which paths a member has pushed.

use attic_store::StorePath;
use serde::{Deserialize, Serialize};

use crate::api::cluster::NodeId;
use crate::api::defaults::is_default;
use crate::api::text;

/// A member's first push of a path. All members report the same values for it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PusherView {
    #[serde(with = "text")]
    pub node: NodeId,
    /// The member's self-reported name, which is not verified.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Whether it was the node of a CI job.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ci_job: bool,
    /// The user name in the token with which a client pushed the path to that member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    pub at: u64,
    /// How long the build took, if the pusher knew.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub build_seconds: Option<u32>,
}

/// A store path that has the same name as a queried one, but another hash, because it was built from other inputs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SameNamePath {
    pub path: StorePath,
    pub deriver: Option<StorePath>,
    /// Its first push; `None` if that is unknown.
    pub pushed_by: Option<PusherView>,
}

/// The paths of a cache that one member has pushed, or may have pushed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct MemberPushes {
    /// Paths that the member has pushed, and that no other member has pushed with the same contents.
    pub pushed: Vec<StorePath>,
    /// Paths that both this member and another have pushed.
    pub also_pushed_by_others: Vec<StorePath>,
    /// Paths that only this member itself attributes to another pusher. That is unconfirmed, so they may be its own.
    pub attributed_to_others: Vec<StorePath>,
    /// Paths whose pusher no record names.
    pub unknown_origin: Vec<StorePath>,
    /// Whether there are other members and none was reached, so that they may know of more pushes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub may_be_incomplete: bool,
    /// Whether the member was a keeper whose journal in the bucket is unread, and may have more pushes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_unread_journal: bool,
}

/// A candidate for resolving a node name or an id prefix that a user has typed.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KnownNode {
    #[serde(with = "text")]
    pub node: NodeId,
    /// A name that it has had.
    pub name: Option<String>,
}
