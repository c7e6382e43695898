//! The addresses at which this node and its peers can be reached.

use attic_p2p::Multiaddr;
use attic_p2p::ids::NodeId;
use attic_p2p::network::{Direction, PeerInfo};

use crate::cluster::Mesh;
use crate::cluster::query::with_peer_id;
use crate::config::MeshConfig;

impl Mesh {
    /// This node's addresses, best first: configured, listening, then relayed.
    pub(crate) fn addresses(&self, config: &MeshConfig) -> Vec<Multiaddr> {
        let announced = parse_all(&config.announce);
        // The network's list includes the announced addresses.
        let mut others = self.network.listen_addresses();
        others.retain(|address| !announced.contains(address));
        reachable(announced.into_iter().chain(others).collect())
    }

    /// This node's best address, then a direct and a relayed address of each peer. Any of these
    /// nodes can admit the holder of an open ticket.
    pub(crate) fn addresses_of_all(&self, config: &MeshConfig) -> Vec<(NodeId, Multiaddr)> {
        let own = self.addresses(config).into_iter().take(1);
        let mut all: Vec<_> = own.map(|address| (self.me, address)).collect();
        for peer in self.network.peers() {
            let (circuits, direct): (Vec<_>, _) =
                addresses_of(&peer).into_iter().partition(is_circuit);
            let both = direct.first().into_iter().chain(circuits.first());
            all.extend(both.map(|address| (peer.node, address.clone())));
        }
        all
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
        self.addresses.lock().get(node).map(ToString::to_string)
    }

    pub(crate) fn remembered(&self) -> Vec<Multiaddr> {
        let addresses = self.addresses.lock();
        let named = |(node, address)| with_peer_id(address, node);
        addresses.iter().filter_map(named).collect()
    }
}

/// Skips invalid addresses.
pub(super) fn parse_all(texts: &[String]) -> Vec<Multiaddr> {
    texts.iter().filter_map(|text| text.parse().ok()).collect()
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
        let scopes = [
            ("/ip4/127.", Reach::Host),
            ("/ip6/::1/", Reach::Host),
            ("/ip4/169.254.", Reach::Link),
            ("/ip6/fe80:", Reach::Link),
        ];
        let scope = scopes.iter().find(|(prefix, _)| text.starts_with(prefix));
        scope.map_or(Reach::Routed, |(_, reach)| *reach)
    }
}

/// Whether an address leads through a relay.
pub(super) fn is_circuit(address: &Multiaddr) -> bool {
    address.to_string().contains("/p2p-circuit")
}

/// Maximum nodes with a saved address.
const ADDRESSES_MAX: usize = 1024;
