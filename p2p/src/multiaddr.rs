//! Functions on libp2p addresses.
//!
//! A node's address is a host and a TCP port, optionally followed by a node id. The address of a circuit is
//! `HOST/tcp/PORT/p2p/RELAY/p2p-circuit`. A *web address* stands for a member's public URL, and is `HOST/tcp/PORT/wss`,
//! or `ws` without TLS. That last part carries the URL's path.

use std::net::SocketAddr;

use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;
use url::{Host, Url};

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

/// Whether an address is a web address, or that of a peer that has connected to one. A circuit is neither.
pub fn is_web(address: &Multiaddr) -> bool {
    let mut parts = address.iter();
    parts.any(|part| matches!(part, Protocol::Ws(_) | Protocol::Wss(_))) && !is_circuit(address)
}

/// The web address of an `http://` or `https://` URL. `None` if it is too long for a ticket.
pub fn web_address(url: &Url) -> Option<Multiaddr> {
    let host = match url.host()? {
        Host::Domain(name) => Protocol::Dns(name.into()),
        Host::Ipv4(ip) => Protocol::Ip4(ip),
        Host::Ipv6(ip) => Protocol::Ip6(ip),
    };
    let socket = match url.scheme() {
        "https" => Protocol::Wss(url.path().into()),
        _ => Protocol::Ws(url.path().into()),
    };
    let port = Protocol::Tcp(url.port_or_known_default()?);
    let address = Multiaddr::empty().with(host).with(port).with(socket);
    (address.to_string().len() <= ADDRESS_LEN_MAX).then_some(address)
}

/// The inverse of [`web_address`]. `None` for any other address, also for one with a node id.
pub fn web_url(address: &Multiaddr) -> Option<Url> {
    let parts: Vec<_> = address.iter().collect();
    let [host, Protocol::Tcp(port), socket] = &parts[..] else {
        return None;
    };
    let host = match host {
        Protocol::Dns(name) | Protocol::Dns4(name) | Protocol::Dns6(name) => {
            Host::parse(name).ok()?
        }
        Protocol::Ip4(ip) => Host::Ipv4(*ip),
        Protocol::Ip6(ip) => Host::Ipv6(*ip),
        _ => return None,
    };
    let (scheme, path) = match socket {
        Protocol::Wss(path) => ("https", path),
        Protocol::Ws(path) => ("http", path),
        _ => return None,
    };
    let mut url = Url::parse(&format!("{scheme}://{host}:{port}")).ok()?;
    url.set_path(path);
    Some(url)
}

/// Whether an address begins with a host name that is resolved before a dial. A web address keeps its name, which TLS
/// and proxies need.
pub fn is_named(address: &Multiaddr) -> bool {
    matches!(
        address.iter().next(),
        Some(Protocol::Dns(_) | Protocol::Dns4(_) | Protocol::Dns6(_))
    ) && !is_web(address)
}

/// The IP address and TCP port of an address that has nothing else.
pub(crate) fn socket_address(address: &Multiaddr) -> Option<SocketAddr> {
    match address.iter().collect::<Vec<_>>()[..] {
        [Protocol::Ip4(ip), Protocol::Tcp(port)] => Some((ip, port).into()),
        [Protocol::Ip6(ip), Protocol::Tcp(port)] => Some((ip, port).into()),
        _ => None,
    }
}

/// Whether an address is exactly a host and TCP port, optionally followed by a relay circuit or a WebSocket.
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
        (None, ..)
            | (Some(Protocol::Ws(_) | Protocol::Wss(_)), None, _)
            | (Some(Protocol::P2p(_)), Some(Protocol::P2pCircuit), None)
    );
    host && port && rest && address.len() <= ADDRESS_LEN_MAX
}

/// Whether an address is a host and TCP port, a relay circuit or a web address, optionally followed by a node id.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_survives_the_text_of_its_web_address() {
        for text in [
            "https://cache.example.org/",
            "https://cache.example.org:8443/nix/p2p/a%20b/",
            "http://192.0.2.1:7745/",
            "https://[2001:db8::1]/nix/",
        ] {
            let url = Url::parse(text).unwrap();
            let address: Multiaddr = web_address(&url).unwrap().to_string().parse().unwrap();
            assert!(is_web(&address) && is_dialable(&address), "{address}");
            assert!(!is_named(&address), "{address}");
            assert_eq!(web_url(&address), Some(url));
        }
    }

    #[test]
    fn other_addresses_have_no_url() {
        for text in ["/wss", "/dns/example.org/tcp/443", "/dns/a@b/tcp/443/wss"] {
            assert_eq!(web_url(&text.parse().unwrap()), None, "{text}");
        }
    }
}
