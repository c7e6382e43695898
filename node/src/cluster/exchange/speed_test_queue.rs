//! A queue of the *neighbours* (members on the same local network) that fetch from this node, and wonder whether a
//! public cache or a member on Wi-Fi would be faster. Its length tells them how many share this node's bandwidth.
//!
//! The neighbours also share one internet line, so simultaneous tests of a public cache would distort each other. They
//! take turns, in the order of this queue.

use std::time::{Duration, Instant};

use attic_p2p::ids::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The neighbours in the order of their arrival, each with the time of its latest query.
#[derive(Default)]
pub(crate) struct SpeedTestQueue(Mutex<Vec<(NodeId, Instant)>>);

/// One neighbour's position in a [`SpeedTestQueue`]. The default means that the neighbour is alone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SpeedTestPosition {
    pub(crate) others: u32,
    /// The number of other neighbours that entered the queue earlier.
    pub(crate) ahead: u32,
}

impl SpeedTestQueue {
    /// Adds a neighbour or renews its entry, and returns its position. Neighbours that stopped querying are dropped.
    pub(crate) fn enter(&self, node: NodeId, now: Instant) -> SpeedTestPosition {
        let mut nodes = self.0.lock();
        nodes.retain(|(other, queried_at)| {
            *other == node || now.saturating_duration_since(*queried_at) < POSITION_KEPT_FOR
        });
        let known = nodes.iter().position(|(other, _)| *other == node);
        let ahead = known.unwrap_or(nodes.len());
        match known {
            Some(index) => nodes[index] = (node, now),
            None => nodes.push((node, now)),
        }
        SpeedTestPosition {
            others: nodes.len() as u32 - 1,
            ahead: ahead as u32,
        }
    }
}

/// An entry expires after this time without a query. It exceeds the pause between two queries on a congested link.
const POSITION_KEPT_FOR: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_neighbour_keeps_its_position_until_it_stops_querying() {
        let [first, second] = [2, 1].map(|byte| NodeId::from_bytes([byte; 32]));
        let queue = SpeedTestQueue::default();
        let position = |others, ahead| SpeedTestPosition { others, ahead };
        let begun = Instant::now();
        assert_eq!(queue.enter(first, begun), position(0, 0));
        assert_eq!(queue.enter(second, begun), position(1, 1));
        assert_eq!(queue.enter(first, begun), position(1, 0));
        assert_eq!(
            queue.enter(second, begun + POSITION_KEPT_FOR),
            position(0, 0)
        );
        assert_eq!(
            queue.enter(first, begun + POSITION_KEPT_FOR),
            position(1, 1)
        );
    }
}
