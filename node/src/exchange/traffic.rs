//! Counts the bytes of NARs that go to and come from each peer.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use attic_p2p::ids::NodeId;
use parking_lot::Mutex;

/// Bytes of chunks, by peer, since the start.
#[derive(Default)]
pub(crate) struct Traffic(Mutex<BTreeMap<NodeId, PeerTraffic>>);

#[derive(Default)]
struct PeerTraffic {
    bytes: Transferred,
    /// The first and the latest piece of its last download from this node.
    download: Option<Range<Instant>>,
}

impl PeerTraffic {
    fn downloads_since(&self, now: Instant) -> Option<Instant> {
        let download = self.download.as_ref()?;
        let is_running = now.saturating_duration_since(download.end) < RECIPIENT_FOR;
        is_running.then_some(download.start)
    }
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
            let now = Instant::now();
            peer.download = Some(peer.downloads_since(now).unwrap_or(now)..now);
        });
    }

    pub(crate) fn received(&self, node: NodeId, bytes: u64) {
        self.update(node, |peer| peer.bytes.received += bytes);
    }

    pub(crate) fn of(&self, node: &NodeId) -> Transferred {
        let by_peer = self.0.lock();
        by_peer.get(node).map(|peer| peer.bytes).unwrap_or_default()
    }

    /// The peers that are downloading from this node, in the order in which they began.
    pub(crate) fn recipients(&self, now: Instant) -> Vec<NodeId> {
        let by_peer = self.0.lock();
        let mut recipients: Vec<_> = by_peer
            .iter()
            .filter_map(|(node, peer)| Some((peer.downloads_since(now)?, *node)))
            .collect();
        recipients.sort_unstable();
        recipients.into_iter().map(|(_, node)| node).collect()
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
