//! Frames that have arrived and are not verified yet.

use attic_p2p::fetch::{Event, RequestId};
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
    /// The result of verifying the frame, for the scheduler.
    pub(super) fn checked(&self, good: bool) -> Event {
        let (node, request, chunk) = (self.node, self.request, self.chunk);
        match good {
            true => Event::Arrived {
                node,
                request,
                chunk,
            },
            false => Event::Bad { node },
        }
    }
}
