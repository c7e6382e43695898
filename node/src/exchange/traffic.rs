//! Counts the bytes of NARs that go to and come from each peer.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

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
    last_sent_at: Option<Instant>,
}

impl TrafficCounters {
    pub(crate) fn add_sent(&self, node: NodeId, bytes: u64) {
        self.update(node, |peer| {
            peer.sent += bytes;
            peer.last_sent_at = Some(Instant::now());
        });
    }

    /// Counts the peers other than `node` that were sent data lately, and so share this node's bandwidth with it.
    pub(crate) fn count_other_recipients(&self, node: NodeId, now: Instant) -> u32 {
        let mut count = 0;
        for (other, peer) in self.0.lock().iter() {
            if *other != node && peer.last_sent_at.is_some_and(|at| now < at + RECIPIENT_FOR) {
                count += 1;
            }
        }
        count
    }

    pub(crate) fn add_received(&self, node: NodeId, bytes: u64) {
        self.update(node, |peer| peer.received += bytes);
    }

    pub(crate) fn for_peer(&self, node: &NodeId) -> TransferredBytes {
        let by_peer = self.0.lock();
        by_peer.get(node).copied().unwrap_or_default()
    }

    /// Returns the sums over all peers.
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
/// A peer counts as a recipient for this long, because on busy Wi-Fi its socket may accept nothing for several seconds.
const RECIPIENT_FOR: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_other_peers_that_were_sent_bytes_lately_count_as_recipients() {
        let [requester, other, sender] = [1, 2, 3].map(|byte| NodeId::from_bytes([byte; 32]));
        let traffic = TrafficCounters::default();
        let begun = Instant::now();
        traffic.add_sent(requester, 1);
        traffic.add_sent(other, 1);
        traffic.add_received(sender, 1);
        assert_eq!(traffic.count_other_recipients(requester, begun), 1);
        let later = Instant::now() + RECIPIENT_FOR;
        assert_eq!(traffic.count_other_recipients(requester, later), 0);
    }
}
