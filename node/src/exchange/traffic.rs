//! Counts the bytes of NARs that go to and come from each peer.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use attic_p2p::ids::NodeId;
use parking_lot::Mutex;

/// Bytes of chunks, by peer, since the start.
#[derive(Default)]
pub(crate) struct Traffic(Mutex<BTreeMap<NodeId, PeerTraffic>>);

#[derive(Default)]
struct PeerTraffic {
    bytes: Transferred,
    sent_at: Option<Instant>,
}

/// Bytes of chunks sent to a peer and received from it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Transferred {
    pub(crate) sent: u64,
    pub(crate) received: u64,
}

impl Traffic {
    pub(crate) fn sent(&self, node: NodeId, bytes: u64) {
        self.update(node, |peer| {
            peer.bytes.sent += bytes;
            peer.sent_at = Some(Instant::now());
        });
    }

    pub(crate) fn received(&self, node: NodeId, bytes: u64) {
        self.update(node, |peer| peer.bytes.received += bytes);
    }

    pub(crate) fn of(&self, node: &NodeId) -> Transferred {
        let by_peer = self.0.lock();
        by_peer.get(node).map(|peer| peer.bytes).unwrap_or_default()
    }

    /// The peers that are downloading from this node.
    pub(crate) fn recipients(&self, now: Instant) -> Vec<NodeId> {
        let is_recent = |at| now.saturating_duration_since(at) < RECIPIENT_FOR;
        let by_peer = self.0.lock();
        by_peer
            .iter()
            .filter(|(_, peer)| peer.sent_at.is_some_and(is_recent))
            .map(|(node, _)| *node)
            .collect()
    }

    /// Totals over all peers.
    pub(crate) fn all(&self) -> Transferred {
        let add = |sum: Transferred, peer: &PeerTraffic| Transferred {
            sent: sum.sent + peer.bytes.sent,
            received: sum.received + peer.bytes.received,
        };
        self.0.lock().values().fold(Transferred::default(), add)
    }

    fn update(&self, node: NodeId, update: impl FnOnce(&mut PeerTraffic)) {
        let mut by_peer = self.0.lock();
        if by_peer.len() < TRAFFIC_PEERS_MAX || by_peer.contains_key(&node) {
            update(by_peer.entry(node).or_default());
        }
    }
}

/// Peers whose bytes are counted.
const TRAFFIC_PEERS_MAX: usize = 4096;
/// Longer than the pause between two pieces on a crowded link.
const RECIPIENT_FOR: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_a_recipient_only_while_bytes_go_to_it() {
        let [fetcher, holder] = [1, 2].map(|byte| NodeId::from_bytes([byte; 32]));
        let traffic = Traffic::default();
        let begun = Instant::now();
        traffic.sent(fetcher, 1000);
        traffic.received(holder, 1000);
        assert_eq!(traffic.recipients(begun), [fetcher]);
        assert_eq!(traffic.recipients(Instant::now() + RECIPIENT_FOR), []);
    }
}
