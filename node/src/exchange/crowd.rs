//! The neighbours that fetch publicly signed paths from this node, and could use the site's line instead.
//!
//! They keep asking for their place, by which they take turns to try that line.

use std::time::{Duration, Instant};

use attic_p2p::ids::NodeId;
use parking_lot::Mutex;

/// The neighbours in the order of their arrival, each with the time of its latest query.
#[derive(Default)]
pub(crate) struct Crowd(Mutex<Vec<(NodeId, Instant)>>);

impl Crowd {
    /// Adds a neighbour, or keeps its place. Returns how many others there are, and how many came before it.
    pub(crate) fn enter(&self, node: NodeId, now: Instant) -> (usize, usize) {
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
        (nodes.len() - 1, ahead)
    }
}

/// Longer than the pause between two queries on a crowded link.
const PLACE_KEPT_FOR: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_neighbour_keeps_its_place_until_it_stops_asking() {
        let [first, second] = [2, 1].map(|byte| NodeId::from_bytes([byte; 32]));
        let crowd = Crowd::default();
        let begun = Instant::now();
        assert_eq!(crowd.enter(first, begun), (0, 0));
        assert_eq!(crowd.enter(second, begun), (1, 1));
        assert_eq!(crowd.enter(first, begun), (1, 0));
        assert_eq!(crowd.enter(second, begun + PLACE_KEPT_FOR), (0, 0));
        assert_eq!(crowd.enter(first, begun + PLACE_KEPT_FOR), (1, 1));
    }
}
