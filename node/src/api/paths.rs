//! Admin API types for listing and removing the paths of a cache. A shared cache's paths may be stored on this node, on
//! other members of its cluster, or in the bucket.

use std::collections::BTreeMap;

use attic_p2p::quarantine::QuarantineKind;
use attic_store::narinfo::Compression;
use attic_store::{PathInfo, StorePath, StorePathHash};
use serde::{Deserialize, Serialize};

use crate::api::cluster::NodeId;
use crate::api::defaults::is_default;
use crate::api::pushers;

/// The compression in which an attic server served the paths that were imported from it. Nix remembers the URL
/// `nar/<hash part>.nar` and its compression for a month, so the node keeps serving that.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AtticNarCompressions {
    /// Keyed by the path's hash part.
    pub compressions: BTreeMap<StorePathHash, Compression>,
}

/// Some paths of a cache, ordered by their hash part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathPage {
    /// Unless the request names paths: at most the requested number, and at most [`PATHS_PAGE_MAX`].
    pub paths: Vec<PathView>,
    /// Set instead of `paths` if the request has [`PageProjection::Names`], which older nodes ignore.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<StorePath>,
    /// The `after=` value for the next page; absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<StorePathHash>,
    /// The number of paths in the page's range that only other members or the bucket store. Absent
    /// unless the request has [`RemotePathMode`], which older nodes ignore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub elsewhere: Option<u64>,
    /// Only for a request that names paths with `of=`: those that the cache does not have. A path that is neither here
    /// nor in `paths` must be requested by itself. Older nodes ignore `of=`, and send an ordinary page.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub absent: Vec<StorePathHash>,
}

/// How a [`PathPage`] treats the paths that this node does not store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RemotePathMode {
    /// The page only counts them.
    Count,
    /// The page lists them too, and gives every path its [`PathCopies`].
    List,
}

/// The part of each path to which a [`PathPage`] is limited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PageProjection {
    /// Its store path.
    Names,
}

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
    /// Only with [`RemotePathMode::List`].
    #[serde(flatten)]
    pub copies: Option<PathCopies>,
}

/// Where a path is stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathCopies {
    pub here: bool,
    /// The names of the other members that store it, connected or not.
    pub holders: Vec<String>,
    /// The holders that are off, or out of this node's reach.
    #[serde(default)]
    pub holders_off: Vec<String>,
    /// Whether the bucket stores it.
    pub durable: bool,
}

/// Removes paths from a cache. The next collection reclaims the space.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveRequest {
    /// Hash parts of the paths; at most [`REMOVE_MAX`].
    pub paths: Vec<StorePathHash>,
    /// Also remove references that no other path needs. In a shared cache, paths on all nodes count.
    #[serde(default)]
    pub closure: bool,
    /// Report the outcome without changing anything.
    #[serde(default)]
    pub dry_run: bool,
    /// Remove paths that a pin protects too.
    #[serde(default)]
    pub force: bool,
    /// Also marks the paths as bad, which keeps automatic pushes from bringing them back.
    #[serde(default)]
    pub quarantine: bool,
    /// The quarantined paths were selected by who has pushed them, so a new build may have the same contents.
    #[serde(default, skip_serializing_if = "is_default")]
    pub by_pusher: bool,
}

impl RemoveRequest {
    pub(crate) fn quarantine_kind(&self) -> Option<QuarantineKind> {
        match (self.quarantine, self.by_pusher) {
            (false, _) => None,
            (true, false) => Some(QuarantineKind::Banned),
            (true, true) => Some(QuarantineKind::Suspect),
        }
    }
}

/// Lists the paths that were pushed to a cache, on any member, with the tokens of one subject.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PathsByPusherRequest {
    pub subject: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathsByPusherReply {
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
    /// The paths that are gone from the cache.
    pub removed: Vec<StorePath>,
    /// The requested paths that were not in the cache.
    pub absent: Vec<StorePathHash>,
    /// Whether the absent paths are quarantined too. Older nodes do nothing about them.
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
    /// Whether there are other members, and none of them has received the removal yet.
    #[serde(default, skip_serializing_if = "is_default")]
    pub unheard: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinnedPath {
    pub path: StorePath,
    /// The name of one pin whose closure contains it. Empty if the caller may not see that pin.
    pub pin: String,
}

pub const PATHS_PAGE_MAX: usize = 4096;
pub const REMOVE_MAX: usize = 65_536;
