//! A queue of the neighbours that fetch publicly signed paths from this node, and could use a public cache instead.
//!
//! The neighbours share one internet line, so they take turns to test the public cache's speed (see `source::race`).
//! Each of them repeatedly queries its position in this queue, which tells it when its turn comes.

use std::time::{Duration, Instant};

use attic_p2p::ids::NodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The neighbours in the order of their arrival, each with the time of its latest query.
#[derive(Default)]
pub(crate) struct Crowd(Mutex<Vec<(NodeId, Instant)>>);

/// One neighbour's position in a [`SpeedTestQueue`]. The default means that the neighbour is alone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CrowdPlace {
    pub(crate) others: u32,
    /// The number of other neighbours that entered the queue earlier.
    pub(crate) ahead: u32,
}

impl Crowd {
    /// Adds a neighbour or renews its entry, and returns its position. Neighbours that stopped querying are dropped.
    pub(crate) fn enter(&self, node: NodeId, now: Instant) -> CrowdPlace {
        let mut nodes = self.0.lock();
        nodes.retain(|(other, asked_at)| {
            *other == node || now.saturating_duration_since(*asked_at) < PLACE_KEPT_FOR
        });
        let known = nodes.iter().position(|(other, _)| *other == node);
        let ahead = known.unwrap_or(nodes.len());
        match known {
            Some(place) => nodes[place] = (node, now),
            None => nodes.push((node, now)),
        }
        CrowdPlace {
            others: nodes.len() as u32 - 1,
            ahead: ahead as u32,
        }
    }
}

/// This is longer than the pause between two queries on a congested link.
const PLACE_KEPT_FOR: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_neighbour_keeps_its_place_until_it_stops_asking() {
        let [first, second] = [2, 1].map(|byte| NodeId::from_bytes([byte; 32]));
        let crowd = Crowd::default();
        let place = |others, ahead| CrowdPlace { others, ahead };
        let begun = Instant::now();
        assert_eq!(crowd.enter(first, begun), place(0, 0));
        assert_eq!(crowd.enter(second, begun), place(1, 1));
        assert_eq!(crowd.enter(first, begun), place(1, 0));
        assert_eq!(crowd.enter(second, begun + PLACE_KEPT_FOR), place(0, 0));
        assert_eq!(crowd.enter(first, begun + PLACE_KEPT_FOR), place(1, 1));
    }
}
