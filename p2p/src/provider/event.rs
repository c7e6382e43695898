//! The events and actions of the provider.

use std::sync::Arc;

use attic_store::delta::BaseRegion;
use bytes::Bytes;

use crate::ids::NodeId;
use crate::wire::{ChunkedNarId, DeltaBaseName, Frame, HeldSections, NarLayout};

/// Identifies one lookup or read, and is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ProviderTaskId(pub(super) u64);

/// This node's copy of an object.
#[derive(Clone, Debug)]
pub struct LocalCopy {
    pub layout: Arc<NarLayout>,
    /// The stored sections. If there are none, send [`ProviderEvent::Absent`] instead.
    pub have: HeldSections,
    /// The encoded manifest.
    pub manifest: Bytes,
    /// Whether its chunks are read over the network, from a bucket. Such reads take long, and may hang.
    pub is_remote: bool,
}

/// A peer's offer to take one chunk as a delta.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeltaOffer {
    /// The peer. Nobody has checked yet that it may read the base.
    pub peer: NodeId,
    /// The older NAR against which the delta is made.
    pub base: DeltaBaseName,
    /// The chunk's region of the base.
    pub region: BaseRegion,
}

#[derive(Clone, Debug)]
pub enum ProviderEvent {
    /// A peer sent a message of the wire protocol. Responses are ignored, since they belong to this node's downloads.
    Frame { peer: NodeId, frame: Frame },
    /// The stream to a peer ended.
    PeerGone { peer: NodeId },
    /// Result of [`ProviderAction::LookUp`]: the object is at least partly stored and the peer may read it.
    Found {
        task: ProviderTaskId,
        copy: LocalCopy,
    },
    /// Result of [`ProviderAction::LookUp`]: the object is not stored.
    Absent { task: ProviderTaskId },
    /// Result of [`ProviderAction::LookUp`]: the peer must not know whether the object is stored.
    Forbidden { task: ProviderTaskId },
    /// This node started fetching an object and has its layout, so peers that watch it get a fresh reply.
    FetchStarted { object: ChunkedNarId },
    /// Result of [`ProviderAction::Read`].
    Read {
        task: ProviderTaskId,
        /// The chunk's frame; `None` if it is missing or damaged.
        bytes: Option<Bytes>,
    },
    /// Alternative result of a [`ProviderAction::Read`] that has an offer.
    Delta {
        task: ProviderTaskId,
        /// The chunk's delta, which is shorter than its frame.
        bytes: Bytes,
    },
    /// Chunk or manifest bytes were sent to a peer.
    Sent {
        peer: NodeId,
        /// The byte count, without headers.
        bytes: u64,
    },
    /// This node has stored more sections of an object.
    SectionsGained {
        object: ChunkedNarId,
        sections: Vec<u32>,
    },
    /// This node is fetching sections from a far source. Nearby peers are told, so that they need not do the same.
    Intent {
        object: ChunkedNarId,
        /// All such sections: at least one, and at most [`DELTA_MAX`](crate::wire::DELTA_MAX).
        sections: Vec<u32>,
    },
    /// Time passed. Must be sent at least once a second while peers are served.
    Tick,
}

#[derive(Clone, Debug)]
pub enum ProviderAction {
    /// Look up an object and check that the peer may read it. The caller must report a result.
    LookUp {
        task: ProviderTaskId,
        peer: NodeId,
        object: ChunkedNarId,
    },
    /// Read one chunk's frame. The caller must report a result.
    Read {
        task: ProviderTaskId,
        object: ChunkedNarId,
        chunk: u32,
        /// Set if the result may be [`ProviderEvent::Delta`].
        offer: Option<DeltaOffer>,
    },
    /// Send a frame. The caller reports chunks and manifests with [`ProviderEvent::Sent`] once they have left.
    Send { peer: NodeId, frame: Frame },
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProviderStats {
    /// Peers being served.
    pub slots: usize,
    pub requests: usize,
    /// Requests refused as busy since the start.
    pub refused: u64,
    /// Bytes of chunks sent since the start.
    pub sent: u64,
}
