//! Admin API types with which `doctor PATH` explains where a store path is, and why it is or is not served.

use attic_store::narinfo::PathInfo;
use serde::{Deserialize, Serialize};

use crate::api::own_builds::UnreplicatedBuilds;
use crate::api::pushers::PusherView;

/// The locations of a path, as far as the node and the connected members know them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct PathDiagnosis {
    /// Set if the node would serve it now.
    pub served: Option<ServedPath>,
    /// Why the lookup has missed. `None` if the path is served, and from older nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub miss: Option<MissReason>,
    /// The members that store it in the cache, but are not connected.
    pub absent_holders: Vec<String>,
    /// The absent holders that are running, each with the reason why it cannot send paths.
    #[serde(default)]
    pub unreachable_holders: Vec<String>,
    /// The members that store it and are connected, but do not reply.
    #[serde(default)]
    pub silent_holders: Vec<String>,
    /// Set if the cluster's S3 bucket has it: the other members that would read it from there for this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket_readers: Option<Vec<String>>,
    /// Whether it was removed from the cache.
    pub removed: bool,
    /// Whether the retention period has removed it. `None` if it was not removed, and from older nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expired: Option<bool>,
    /// Whether the removal was a quarantine, which also keeps automatic pushes from bringing the path back.
    #[serde(default)]
    pub quarantined: bool,
    /// Whether this machine's Nix store offers the path.
    pub own_store: PathOfferStatus,
    /// Whether `--packages-only`, which limits automatic pushes to packages, is in use here or has left the path out.
    #[serde(default)]
    pub packages_only: bool,
    /// The offer of each connected member, by its name.
    pub stores: Vec<(String, PathOfferStatus)>,
    /// The members that could not be queried.
    pub unasked: Vec<String>,
    /// Set if the path, or one that it needs, is not safely stored on another machine yet. `?brief=true` leaves it out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only_here: Option<UnreplicatedBuilds>,
}

/// Why a lookup has not found a path or a NAR. If the sources have different reasons, the last in this list counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MissReason {
    /// No source is known to have it. A path that the client may not see has this reason too.
    Unknown,
    /// A member has not replied in time, and might have it.
    NoReply,
    /// An upstream or another external cache has failed or not replied in time, and might have it.
    UpstreamUnreachable,
    /// It was removed from the cache, has expired, or is in quarantine.
    Removed,
    /// It was announced, but no member stores it any more, or its source has failed to deliver it.
    Undelivered,
    /// Too many lookups are running.
    Busy,
    /// The node's cluster has not started yet.
    Starting,
    /// The members that have it are out of reach.
    HoldersUnreachable,
    /// The bucket may have it, but this node has not finished indexing that.
    Indexing,
    /// The bucket has it, but neither this node nor a member in reach can read it from there.
    BucketUnreachable,
}

impl MissReason {
    /// The values of the metric's label, in the order of the variants.
    pub(crate) const NAMES: [&str; 10] = [
        "unknown",
        "no-reply",
        "upstream-unreachable",
        "removed",
        "undelivered",
        "busy",
        "starting",
        "holders-unreachable",
        "indexing",
        "bucket-unreachable",
    ];
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ServedPath {
    /// The source, in words.
    pub from: String,
    /// Whether the cache itself has it, and not only an upstream or a Nix store.
    #[serde(default)]
    pub is_in_cache: bool,
    /// Whether it comes from the Nix store of the node's machine. The node hides such paths from clients that may push,
    /// because `nix copy --to` would skip them.
    #[serde(default)]
    pub is_in_own_store: bool,
    /// The connected members that would send it from their caches.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub holders: Vec<String>,
    /// Its narinfo.
    pub info: PathInfo,
    /// The first two members that pushed it. Empty if that is unknown, or it was not pushed.
    #[serde(default)]
    pub pushers: Vec<PusherView>,
    /// Whether the first pusher is the responding node.
    #[serde(default)]
    pub was_pushed_here_first: bool,
    /// The URL of the external cache that would deliver the path now, instead of the members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_to: Option<String>,
    /// A sentence for the user about the path's alternative source: the external cache, or the members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_source: Option<String>,
    /// Set instead of `other_source`: why the external cache that has signed the path cannot deliver it now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub other_source_fault: Option<String>,
}

impl ServedPath {
    /// Describes a path of which only the source and the narinfo are known.
    pub fn new(from: &str, info: PathInfo) -> Self {
        Self {
            from: from.to_owned(),
            is_in_cache: false,
            is_in_own_store: false,
            holders: Vec::new(),
            info,
            pushers: Vec::new(),
            was_pushed_here_first: false,
            left_to: None,
            other_source: None,
            other_source_fault: None,
        }
    }
}

/// Whether a Nix store offers a path, and why not.
///
/// Only the node's admin learns anything of a store that is not shared, or of excluded and private paths.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PathOfferStatus {
    /// The store does not have it.
    #[default]
    Absent,
    /// The store is not shared now.
    NotShared,
    /// It is offered, with signatures by the keys of these names.
    Offered(Vec<String>),
    /// It was built there, and such builds are not offered in this cache.
    LocalBuild,
    /// It is a source or a download, and those are not offered.
    Source,
    /// It is signed only by these keys, and none of them is in that machine's `nix-store.public-keys`.
    UnknownKeys(Vec<String>),
    /// `nix-store.exclude` names it, or it belongs to a private cache.
    Excluded,
    /// Its files do not have their NarHash.
    Damaged,
}
