//! Counts the bytes of NARs that go to and come from each peer.

use std::collections::BTreeMap;
use std::time::Instant;

use attic_p2p::ids::NodeId;
use parking_lot::Mutex;

use crate::exchange::link_speed::{Answer, LinkSpeed};

/// Bytes of chunks, by peer, since the start.
#[derive(Default)]
pub(crate) struct Traffic(Mutex<BTreeMap<NodeId, Peer>>);

#[derive(Default)]
struct Peer {
    transferred: Transferred,
    speed: LinkSpeed,
}

/// Bytes of chunks sent to a peer and received from it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Transferred {
    pub(crate) sent: u64,
    pub(crate) received: u64,
}

impl Traffic {
    pub(crate) fn sent(&self, node: NodeId, bytes: u64) {
        self.update(node, |peer| peer.transferred.sent += bytes);
    }

    pub(crate) fn received(&self, node: NodeId, bytes: u64) {
        self.update(node, |peer| peer.transferred.received += bytes);
    }

    /// Measures the link by an answer that has just arrived.
    pub(crate) fn answered(&self, node: NodeId, answer: Answer) {
        self.update(node, |peer| peer.speed.note(answer, Instant::now()));
    }

    /// The speed of the connection that began at `connected_at`.
    pub(super) fn speed(&self, node: &NodeId, connected_at: Instant) -> LinkSpeed {
        let mut by_peer = self.0.lock();
        let Some(peer) = by_peer.get_mut(node) else {
            return LinkSpeed::default();
        };
        peer.speed.forget_before(connected_at);
        peer.speed
    }

    #[cfg(test)]
    pub(crate) fn forget_speed(&self, node: NodeId) {
        self.update(node, |peer| peer.speed = LinkSpeed::default());
    }

    pub(crate) fn of(&self, node: &NodeId) -> Transferred {
        let by_peer = self.0.lock();
        by_peer
            .get(node)
            .map(|peer| peer.transferred)
            .unwrap_or_default()
    }

    /// Totals over all peers.
    pub(crate) fn all(&self) -> Transferred {
        let add = |sum: Transferred, peer: &Peer| Transferred {
            sent: sum.sent + peer.transferred.sent,
            received: sum.received + peer.transferred.received,
        };
        self.0.lock().values().fold(Transferred::default(), add)
    }

    fn update(&self, node: NodeId, update: impl FnOnce(&mut Peer)) {
        let mut by_peer = self.0.lock();
        if by_peer.len() < TRAFFIC_PEERS_MAX || by_peer.contains_key(&node) {
            update(by_peer.entry(node).or_default());
        }
    }
}

/// Peers whose bytes are counted.
const TRAFFIC_PEERS_MAX: usize = 4096;
