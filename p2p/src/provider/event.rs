//! The events and actions of a provider.

use std::sync::Arc;

use attic_store::delta::Region;
use bytes::Bytes;

use crate::ids::NodeId;
use crate::wire::{BaseName, Frame, Have, Layout, Object};

/// Names one look-up or read; never used twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TaskId(pub(super) u64);

/// This node's copy of an object.
#[derive(Clone, Debug)]
pub struct LocalCopy {
    /// The object's chunk layout.
    pub layout: Arc<Layout>,
    /// The held sections. Use [`Event::Absent`] instead of [`Have::Nothing`].
    pub have: Have,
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
    /// The base.
    pub base: BaseName,
    /// The chunk's region of the base.
    pub region: Region,
}

/// An input to a provider.
#[derive(Clone, Debug)]
pub enum Event {
    /// A peer sent a frame. Response frames are ignored.
    Frame {
        /// The sender.
        peer: NodeId,
        /// The frame.
        frame: Frame,
    },
    /// The stream to a peer ended.
    Gone {
        /// The peer.
        peer: NodeId,
    },
    /// Result of [`Action::LookUp`]: the object is at least partly held and the peer may read it.
    Found {
        /// The lookup.
        task: TaskId,
        /// The local copy.
        copy: LocalCopy,
    },
    /// Result of [`Action::LookUp`]: the object is not held.
    Absent {
        /// The lookup.
        task: TaskId,
    },
    /// Result of [`Action::LookUp`]: the peer must not know whether the object is held.
    Forbidden {
        /// The lookup.
        task: TaskId,
    },
    /// This node started fetching an object and has its layout.
    Begun {
        /// The object.
        object: Object,
    },
    /// Answer to [`Action::Read`].
    Read {
        /// The read.
        task: TaskId,
        /// The chunk's frame; `None` if it is not held, or damaged.
        bytes: Option<Bytes>,
    },
    /// Answer to an [`Action::Read`] with an offer, instead of [`Event::Read`].
    Delta {
        /// The read.
        task: TaskId,
        /// The chunk's delta, which is shorter than its frame.
        bytes: Bytes,
    },
    /// Chunk or manifest bytes were sent to a peer.
    Sent {
        /// The peer.
        peer: NodeId,
        /// The byte count, without headers.
        bytes: u64,
    },
    /// This node holds more of an object.
    Gained {
        /// The object.
        object: Object,
        /// Its new sections.
        sections: Vec<u32>,
    },
    /// This node is fetching sections from a far source.
    Intent {
        /// The object.
        object: Object,
        /// All such sections: at least one, and at most [`DELTA_MAX`](crate::wire::DELTA_MAX).
        sections: Vec<u32>,
    },
    /// Time passed; at least once a second while peers are served.
    Tick,
}

/// An output of a provider.
#[derive(Clone, Debug)]
pub enum Action {
    /// Look up an object and check that the peer may read it. Must be answered.
    LookUp {
        /// Number for the answer.
        task: TaskId,
        /// The requesting peer.
        peer: NodeId,
        /// The object.
        object: Object,
    },
    /// Read one chunk's frame. Always answered.
    Read {
        /// Number for the answer.
        task: TaskId,
        /// The object.
        object: Object,
        /// The chunk's index.
        chunk: u32,
        /// Set if the answer may be [`Event::Delta`].
        offer: Option<DeltaOffer>,
    },
    /// Send a frame. Chunks and manifests are reported by [`Event::Sent`] once they have left.
    Send {
        /// The recipient.
        peer: NodeId,
        /// The frame.
        frame: Frame,
    },
}

/// How busy a provider is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProviderStats {
    /// Peers being served.
    pub slots: usize,
    /// Requests under way.
    pub requests: usize,
    /// Requests refused as busy since the start.
    pub refused: u64,
    /// Bytes of chunks sent since the start.
    pub sent: u64,
}
