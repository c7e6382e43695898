//! Frames that have arrived, before and after they are verified.

use attic_p2p::fetch::RequestId;
use attic_p2p::ids::NodeId;

use crate::transfer::link::Received;

/// A frame that a peer sent for a chunk.
pub(super) struct Arrival {
    pub(super) node: NodeId,
    pub(super) request: RequestId,
    pub(super) chunk: u32,
    pub(super) received: Received,
}

impl Arrival {
    pub(super) fn checked(&self, good: bool) -> Checked {
        Checked {
            node: self.node,
            request: self.request,
            chunk: self.chunk,
            good,
        }
    }
}

/// The result of verifying an arrival.
pub(super) struct Checked {
    pub(super) node: NodeId,
    pub(super) request: RequestId,
    pub(super) chunk: u32,
    /// Whether the frame was valid. If so, the chunk is now available.
    pub(super) good: bool,
}
