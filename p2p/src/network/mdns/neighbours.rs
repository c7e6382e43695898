//! Remembers the nodes and addresses that mDNS has found on the local network, until their TTL expires.

use std::collections::BTreeMap;
use std::time::Duration;

use libp2p::Multiaddr;
use tokio::time::Instant;

use crate::ids::NodeId;
use crate::network::mdns::packet::AddressSighting;

#[derive(Default)]
pub(super) struct NeighbourTable(BTreeMap<(NodeId, Multiaddr), Instant>);

impl NeighbourTable {
    /// Records an address and returns whether it is new. One that does not fit into the table is new every time.
    pub(super) fn insert(&mut self, now: Instant, sighting: &AddressSighting) -> bool {
        let key = (sighting.node, sighting.address.clone());
        let is_new = !self.0.contains_key(&key);
        if !is_new || self.0.len() < ADDRESSES_MAX {
            self.0.insert(key, now + sighting.ttl.min(TTL_MAX));
        }
        is_new
    }

    pub(super) fn contains(&self, node: &NodeId) -> bool {
        let first = self.0.range((*node, Multiaddr::empty())..).next();
        first.is_some_and(|((other, _), _)| other == node)
    }

    pub(super) fn expire(&mut self, now: Instant) {
        self.0.retain(|_, until| now < *until);
    }
}

/// Bounds the table, because any host of the network can invent addresses.
const ADDRESSES_MAX: usize = 8192;
const TTL_MAX: Duration = Duration::from_hours(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_table_displaces_no_neighbour_and_hides_no_newcomer() {
        let sighting = |node, port| AddressSighting {
            node: NodeId::from_bytes([node; 32]),
            address: format!("/ip4/10.0.0.1/tcp/{port}").parse().unwrap(),
            ttl: Duration::MAX,
        };
        let now = Instant::now();
        let mut neighbours = NeighbourTable::default();
        let first = sighting(1, 1);
        assert!(neighbours.insert(now, &first));
        for port in 0..2 * ADDRESSES_MAX {
            assert!(neighbours.insert(now, &sighting(2, port)));
        }
        assert_eq!(neighbours.0.len(), ADDRESSES_MAX);
        assert!(neighbours.contains(&first.node));
        assert!(!neighbours.insert(now, &first));
        neighbours.expire(now + TTL_MAX);
        assert!(!neighbours.contains(&first.node));
    }
}
