//! The addresses at which this node and its peers can be reached.

use attic_p2p::Multiaddr;
use attic_p2p::ids::NodeId;
use attic_p2p::network::{Direction, PeerInfo};

use crate::cluster::Mesh;
use crate::config::MeshConfig;

impl Mesh {
    /// This node's addresses, best first: configured, listening, then relayed.
    pub(crate) fn addresses(&self, config: &MeshConfig) -> Vec<Multiaddr> {
        let announced = config.announce.iter().filter_map(|text| text.parse().ok());
        let announced: Vec<Multiaddr> = announced.collect();
        // The network's list includes the announced addresses.
        let mut others = self.network.listen_addresses();
        others.retain(|address| !announced.contains(address));
        reachable(announced.into_iter().chain(others).collect())
    }

    /// This node's best address, then a direct and a relayed address of each peer. Any of these
    /// nodes can admit the holder of an open ticket.
    pub(crate) fn addresses_of_all(&self, config: &MeshConfig) -> Vec<(NodeId, Multiaddr)> {
        let own = self.addresses(config).into_iter().take(1);
        let own = own.map(|address| (self.me, address));
        let peers = self.network.peers();
        let others = peers.iter().flat_map(|peer| {
            let addresses = addresses_of(peer);
            let direct = addresses.iter().find(|address| !is_circuit(address));
            let circuit = addresses.iter().find(|address| is_circuit(address));
            let both = [direct, circuit].into_iter().flatten();
            both.map(|address| (peer.node, address.clone()))
                .collect::<Vec<_>>()
        });
        own.chain(others).collect()
    }

    pub(crate) fn remember(&self, node: NodeId, address: Multiaddr) {
        let mut addresses = self.addresses.lock();
        let has_room = addresses.len() < ADDRESSES_MAX || addresses.contains_key(&node);
        if has_room && addresses.insert(node, address.clone()) != Some(address) {
            self.address_added.notify_one();
        }
    }

    /// The address at which `node` was last reached since startup.
    pub(crate) fn address_of(&self, node: &NodeId) -> Option<String> {
        let addresses = self.addresses.lock();
        addresses.get(node).map(ToString::to_string)
    }

    pub(crate) fn remembered(&self) -> Vec<Multiaddr> {
        let addresses = self.addresses.lock();
        let named = addresses.iter().filter_map(|(node, address)| {
            let peer = node.peer_id()?;
            format!("{address}/p2p/{peer}").parse().ok()
        });
        named.collect()
    }
}

/// Addresses at which others can reach a peer, the best first.
pub(super) fn addresses_of(peer: &PeerInfo) -> Vec<Multiaddr> {
    // The first address is the connection's, which cannot be dialed if it is inbound.
    let not_dialed = usize::from(peer.direction == Direction::Inbound);
    reachable(peer.addresses.iter().skip(not_dialed).cloned().collect())
}

/// Sorts addresses in dial order and deduplicates them. Drops loopback and link-local addresses if
/// wider ones exist.
fn reachable(mut addresses: Vec<Multiaddr>) -> Vec<Multiaddr> {
    addresses.sort_by_key(Reach::of);
    addresses.dedup();
    let widest = addresses.first().map_or(Reach::Routed, Reach::of);
    addresses.retain(|address| Reach::of(address) == widest);
    addresses
}

/// The scope of an address, widest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reach {
    Routed,
    Link,
    Host,
}

impl Reach {
    pub(crate) fn of(address: &Multiaddr) -> Reach {
        let text = address.to_string();
        match text.as_str() {
            local if local.starts_with("/ip4/127.") || local.starts_with("/ip6/::1/") => {
                Reach::Host
            }
            link if link.starts_with("/ip6/fe80:") || link.starts_with("/ip4/169.254.") => {
                Reach::Link
            }
            _ => Reach::Routed,
        }
    }
}

/// Whether an address leads through a relay.
pub(super) fn is_circuit(address: &Multiaddr) -> bool {
    address.to_string().contains("/p2p-circuit")
}

/// Maximum nodes with a saved address.
const ADDRESSES_MAX: usize = 1024;
