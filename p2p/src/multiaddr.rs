//! Functions on libp2p addresses.
//!
//! A node's address is a host and a TCP port, optionally followed by a node id. The address of a circuit is
//! `HOST/tcp/PORT/p2p/RELAY/p2p-circuit`.

use std::net::SocketAddr;

use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;

use crate::ids::NodeId;

/// Longest address, in bytes of its binary form.
pub const ADDRESS_LEN_MAX: usize = 128;

/// Splits off a trailing `/p2p`. `None` if it is not a valid node id.
pub(crate) fn split(address: &Multiaddr) -> Option<(Option<NodeId>, Multiaddr)> {
    let mut rest = address.clone();
    match rest.iter().last() {
        Some(Protocol::P2p(peer)) => {
            rest.pop();
            Some((Some(NodeId::from_peer_id(&peer)?), rest))
        }
        _ => Some((None, rest)),
    }
}

/// The inverse of [`split`].
pub(crate) fn join(node: Option<NodeId>, address: &Multiaddr) -> Multiaddr {
    match node.and_then(|node| node.peer_id()) {
        Some(peer) => address.clone().with(Protocol::P2p(peer)),
        None => address.clone(),
    }
}

pub(crate) fn without_peer_id(address: Multiaddr) -> Multiaddr {
    split(&address).map_or(address, |(_, bare)| bare)
}

pub fn is_circuit(address: &Multiaddr) -> bool {
    address.iter().any(|part| part == Protocol::P2pCircuit)
}

/// Whether an address begins with a host name.
pub fn is_named(address: &Multiaddr) -> bool {
    matches!(
        address.iter().next(),
        Some(Protocol::Dns(_) | Protocol::Dns4(_) | Protocol::Dns6(_))
    )
}

/// The IP address and TCP port of an address that has nothing else.
pub(crate) fn socket_address(address: &Multiaddr) -> Option<SocketAddr> {
    match address.iter().collect::<Vec<_>>()[..] {
        [Protocol::Ip4(ip), Protocol::Tcp(port)] => Some((ip, port).into()),
        [Protocol::Ip6(ip), Protocol::Tcp(port)] => Some((ip, port).into()),
        _ => None,
    }
}

/// Whether an address is exactly a host and TCP port, optionally followed by a relay circuit.
pub(crate) fn is_dialable(address: &Multiaddr) -> bool {
    let mut parts = address.iter();
    let host = match parts.next() {
        Some(Protocol::Ip4(ip)) => !ip.is_unspecified() && !ip.is_multicast(),
        Some(Protocol::Ip6(ip)) => !ip.is_unspecified() && !ip.is_multicast(),
        Some(Protocol::Dns(_) | Protocol::Dns4(_) | Protocol::Dns6(_)) => true,
        _ => false,
    };
    let port = matches!(parts.next(), Some(Protocol::Tcp(port)) if port != 0);
    let rest = matches!(
        (parts.next(), parts.next(), parts.next()),
        (None, ..) | (Some(Protocol::P2p(_)), Some(Protocol::P2pCircuit), None)
    );
    host && port && rest && address.len() <= ADDRESS_LEN_MAX
}

/// Whether an address is a host and TCP port or a relay circuit through one, optionally followed by a node id.
pub fn is_node_address(address: &Multiaddr) -> bool {
    let mut host_address = address.clone();
    if let Some(Protocol::P2p(_)) = host_address.iter().last() {
        host_address.pop();
    }
    is_dialable(&host_address)
}

pub(crate) fn through(relay: NodeId, address: &Multiaddr) -> Multiaddr {
    join(Some(relay), address).with(Protocol::P2pCircuit)
}

/// The part of an address that TCP reaches: for a circuit, its relay.
pub(crate) fn first_hop(address: &Multiaddr) -> Multiaddr {
    address
        .iter()
        .take_while(|part| *part != Protocol::P2pCircuit)
        .collect()
}

pub(crate) fn relay_of(address: &Multiaddr) -> Option<NodeId> {
    if !is_circuit(address) {
        return None;
    }
    let (node, _) = split(&first_hop(address))?;
    node
}

pub(crate) fn is_loopback(address: &Multiaddr) -> bool {
    match address.iter().next() {
        Some(Protocol::Ip4(ip)) => ip.is_loopback(),
        Some(Protocol::Ip6(ip)) => ip.is_loopback(),
        _ => false,
    }
}

/// Whether a listen address shows that this machine is on a network. A link-local one does not.
pub(crate) fn is_on_network(address: &Multiaddr) -> bool {
    match address.iter().collect::<Vec<_>>()[..] {
        [Protocol::Ip4(ip), Protocol::Tcp(_)] => !ip.is_loopback() && !ip.is_link_local(),
        [Protocol::Ip6(ip), Protocol::Tcp(_)] => !ip.is_loopback() && !ip.is_unicast_link_local(),
        _ => false,
    }
}

/// Whether the host of an address may be reachable from any network. A host name counts as public.
pub fn is_public(address: &Multiaddr) -> bool {
    match address.iter().next() {
        Some(Protocol::Ip4(ip)) => {
            let is_carrier_nat = matches!(ip.octets(), [100, 64..128, ..]);
            !(ip.is_private()
                || is_carrier_nat
                || ip.is_link_local()
                || ip.is_loopback()
                || ip.is_unspecified())
        }
        Some(Protocol::Ip6(ip)) => {
            !(ip.is_unique_local()
                || ip.is_unicast_link_local()
                || ip.is_loopback()
                || ip.is_unspecified())
        }
        Some(Protocol::Dns(_) | Protocol::Dns4(_) | Protocol::Dns6(_)) => true,
        _ => false,
    }
}
