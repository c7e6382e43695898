//! Admin API types for sharing this machine's Nix store, which lets other members fetch paths straight from it.

use attic_store::StorePath;
use serde::{Deserialize, Serialize};

use crate::api::diagnosis::PathOfferStatus;

/// The most keys of other nodes' private caches that a node records, or takes in one query.
pub const PRIVATE_KEYS_MAX: usize = 1024;

/// What this node offers to members and takes from them. Byte counts are of plain NARs, over all runs of the node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharingStatus {
    /// This machine's store.
    #[serde(flatten)]
    pub offer: StoreOfferStatus,
    /// Connected members that offer paths to this node.
    pub sources: u64,
    /// The memory taken by the filters of the paths that those members offer.
    pub filter_bytes: u64,
    /// Bytes sent to members from this machine's store.
    pub served_bytes: u64,
    /// Bytes taken from the stores of members instead of the internet.
    pub taken_bytes: u64,
    /// Chunks of pushes and downloads that this machine's store supplied.
    pub reused_bytes: u64,
}

/// The state of this machine's Nix store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreOfferStatus {
    #[serde(flatten)]
    pub state: ShareState,
    /// The current pause, if any. It reduces the machine's load, so it is set even if the store is not shared.
    #[serde(default)]
    pub pause: Option<ShareState>,
    /// Paths that are offered now.
    pub paths: u64,
    /// Paths whose files do not have their NarHash.
    pub damaged: Vec<StorePath>,
    /// Why neither Nix's database nor its daemon can list the store's paths.
    pub unreadable: Option<String>,
    /// Whether the Nix daemon refuses the node's user.
    pub shut_out: bool,
    /// Whether local builds are shared too; `None` if the operator was not asked yet.
    #[serde(default)]
    pub builds: Option<bool>,
    /// Why the node could not sign local builds.
    #[serde(default)]
    pub cannot_sign: Option<String>,
    /// Whether `--packages-only` limits the shared builds.
    #[serde(default)]
    pub packages_only: bool,
}

impl StoreOfferStatus {
    /// Whether local builds are offered whenever the store is.
    pub fn includes_builds(&self) -> bool {
        self.builds == Some(true) && self.cannot_sign.is_none()
    }
}

/// Reserves the builds of one `attic-node exec` for its private cache, so that automatic pushes skip them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrivateBuildReservation {
    /// A number that this `exec` has chosen to identify itself.
    pub exec: u64,
    /// The derivations that have begun since its last request.
    pub derivations: Vec<StorePath>,
    /// Whether this is its last request.
    pub is_over: bool,
}

/// A reference of an offered build that is not offered itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnofferedReference {
    /// The newest build that needs it.
    pub build: StorePath,
    pub reference: StorePath,
    /// Why it is not offered.
    pub offer: PathOfferStatus,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum ShareState {
    /// Not shared, and the operator was not asked yet.
    #[default]
    Undecided,
    Off,
    On,
    /// Paused by `share pause`.
    Paused {
        /// `None` means until `share resume`.
        until: Option<u64>,
    },
    /// Paused by the command in the setting `nix-store.pause-when`.
    PausedByHook,
}

/// A change to the sharing of the Nix store. It outlasts restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShareChange {
    Share(bool),
    /// Includes local builds, or leaves them out.
    Builds(bool),
    /// Pauses sharing, to reduce the load on this machine.
    Pause {
        /// `None` means until it is resumed.
        seconds: Option<u64>,
    },
    Resume,
}

/// The reason why a member that gets no signing keys cannot share its builds.
pub const KEYLESS_BUILDS: &str = "a member with --no-key cannot sign the builds in its Nix store: push them instead, with `attic-node install --push CACHE`";
