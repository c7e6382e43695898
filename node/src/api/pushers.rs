//! The members that have pushed a path, and the paths that a member has pushed.

use attic_store::StorePath;
use serde::{Deserialize, Serialize};

use crate::api::cluster::NodeId;
use crate::api::defaults::is_default;
use crate::api::text;

/// A member's first push of a path. It is the same on every member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PusherView {
    /// The member's id.
    #[serde(with = "text")]
    pub node: NodeId,
    /// Its name for itself, which nobody checks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Whether it was the node of a CI job.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ci_job: bool,
    /// The subject of the token with which a client pushed to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<String>,
    /// The time of the push.
    pub at: u64,
    /// How long the build took, if the pusher knew.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub build_seconds: Option<u32>,
}

/// A path with the name of another, but from other inputs.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Namesake {
    /// The path.
    pub path: StorePath,
    /// The derivation that has built it.
    pub deriver: Option<StorePath>,
    /// `None` if that is unknown.
    pub pushed_by: Option<PusherView>,
}

/// The paths of a cache in which one member has or may have had a part.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct MemberPushes {
    /// It has pushed these, and no other member has pushed the same contents.
    pub pushed: Vec<StorePath>,
    /// It has pushed these, and so has another member.
    pub also_pushed_by_others: Vec<StorePath>,
    /// Only its own word says that another member has pushed these.
    pub attributed_to_others: Vec<StorePath>,
    /// No record says who has pushed these.
    pub unknown_origin: Vec<StorePath>,
    /// Whether there are other members and none was reached, so that they may know of more pushes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub may_be_incomplete: bool,
}

/// A node that a name or the beginning of an id may mean.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KnownNode {
    /// Its id.
    #[serde(with = "text")]
    pub node: NodeId,
    /// A name that it has had.
    pub name: Option<String>,
}
