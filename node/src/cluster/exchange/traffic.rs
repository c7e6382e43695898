//! Counts the bytes of NARs that go to and come from each peer.

use std::collections::BTreeMap;

use attic_p2p::ids::NodeId;
use parking_lot::Mutex;

/// Counts the bytes of chunks for each peer since startup.
#[derive(Default)]
pub(crate) struct TrafficCounters(Mutex<BTreeMap<NodeId, TransferredBytes>>);

/// The bytes of chunks that were sent to a peer and received from it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TransferredBytes {
    pub(crate) sent: u64,
    pub(crate) received: u64,
}

impl TrafficCounters {
    pub(crate) fn add_sent(&self, node: NodeId, bytes: u64) {
        self.update(node, |peer| peer.sent += bytes);
    }

    pub(crate) fn add_received(&self, node: NodeId, bytes: u64) {
        self.update(node, |peer| peer.received += bytes);
    }

    pub(crate) fn for_peer(&self, node: &NodeId) -> TransferredBytes {
        let by_peer = self.0.lock();
        by_peer.get(node).copied().unwrap_or_default()
    }

    pub(crate) fn total(&self) -> TransferredBytes {
        let mut sum = TransferredBytes::default();
        for peer in self.0.lock().values() {
            sum.sent += peer.sent;
            sum.received += peer.received;
        }
        sum
    }

    fn update(&self, node: NodeId, update: impl FnOnce(&mut TransferredBytes)) {
        let mut by_peer = self.0.lock();
        if by_peer.len() < TRAFFIC_PEERS_MAX || by_peer.contains_key(&node) {
            update(by_peer.entry(node).or_default());
        }
    }
}

/// This bounds the memory of the counters. The bytes of further peers are not counted.
const TRAFFIC_PEERS_MAX: usize = 4096;
