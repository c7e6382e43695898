//! Opens the listen addresses. One that this machine does not have yet, such as a VPN's, is opened when it appears.
//! Peers are told the best of them.

use std::io;
use std::net::{IpAddr, TcpListener};

use libp2p::Multiaddr;
use libp2p::core::transport::{ListenerId, TransportError};
use libp2p::swarm::behaviour::{ExpiredListenAddr, NewListenAddr};
use libp2p::swarm::{FromSwarm, NetworkBehaviour, Swarm};

use crate::multiaddr::socket_address;
use crate::network::behaviour::Behaviour;
use crate::network::error::NetworkStartError;
use crate::network::swarm::state::PersistentNetworkState;
use crate::network::swarm::{LISTEN_ADDRESSES_MAX, SwarmTask};

impl SwarmTask<'_> {
    /// Runs every second. A failure that lasts is logged only once.
    pub(super) fn listen_on_new_addresses(&mut self) {
        let outcome = listen(&mut self.swarm, self.state);
        if let Err(error) = &outcome
            && !self.has_listen_error
        {
            let error = error as &dyn std::error::Error;
            tracing::warn!(error, "members cannot connect yet");
        }
        self.has_listen_error = outcome.is_err();
    }

    /// Makes identify forget all listen addresses but the best. It would send every one, and a peer drops a message
    /// above 4,096 bytes, along with the offer to relay.
    pub(super) fn advertise_best_addresses(&mut self) {
        let best = best_addresses(&self.listen_addresses);
        let identify = &mut self.swarm.behaviour_mut().identify;
        // Identify looks only at the address.
        let listener_id = ListenerId::next();
        for addr in &self.listen_addresses {
            identify.on_swarm_event(if best.contains(addr) {
                FromSwarm::NewListenAddr(NewListenAddr { listener_id, addr })
            } else {
                FromSwarm::ExpiredListenAddr(ExpiredListenAddr { listener_id, addr })
            });
        }
        if best != self.advertised_addresses {
            self.advertised_addresses = best;
            self.push_addresses();
        }
    }
}

/// The addresses of sockets that other machines are most likely to reach. Each container brings a link-local address,
/// and each bridge the first one of a private network.
fn best_addresses(addresses: &[Multiaddr]) -> Vec<Multiaddr> {
    let rank = |address: &Multiaddr| {
        Some(match socket_address(address)?.ip() {
            IpAddr::V4(ip) if ip.is_link_local() => 3,
            IpAddr::V6(ip) if ip.is_unicast_link_local() => 3,
            IpAddr::V4(ip) if ip.is_private() && ip.octets()[3] == 1 => 2,
            IpAddr::V6(_) => 1,
            IpAddr::V4(_) => 0,
        })
    };
    let mut best = addresses.to_vec();
    best.retain(|address| rank(address).is_some());
    best.sort_by_cached_key(rank);
    best.truncate(LISTEN_ADDRESSES_MAX);
    best
}

/// Listens on each configured address that exists and has no listener yet.
pub(crate) fn listen(
    swarm: &mut Swarm<Behaviour>,
    state: &mut PersistentNetworkState,
) -> Result<(), NetworkStartError> {
    let mut free = Vec::new();
    // All are checked before any is opened, because an IPv6 socket may also claim the IPv4 port.
    for (index, address) in state.options.listen.iter().enumerate() {
        if state.listeners.values().any(|open| *open == index) {
            continue;
        }
        // libp2p enables port reuse, so two programs of one user would split the connections between
        // them. Binding without reuse shows whether the port is free.
        let socket = socket_address(address).ok_or(io::ErrorKind::Unsupported.into());
        match socket.and_then(TcpListener::bind) {
            Ok(_) => free.push((index, address)),
            Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {}
            Err(source) => {
                let address = address.clone();
                return Err(NetworkStartError::Listen { address, source });
            }
        }
    }
    for (index, address) in free {
        let listener = swarm.listen_on(address.clone()).map_err(|error| {
            let source = match error {
                TransportError::Other(source) => source,
                TransportError::MultiaddrNotSupported(_) => io::ErrorKind::Unsupported.into(),
            };
            let address = address.clone();
            NetworkStartError::Listen { address, source }
        })?;
        state.listeners.insert(listener, index);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_of_containers_do_not_displace_a_later_one_on_the_network() {
        let address = |host: String| format!("{host}/tcp/1").parse::<Multiaddr>().unwrap();
        let containers = (1..100).map(|n| format!("/ip6/fe80::{n}"));
        let bridges = (1..100).map(|n| format!("/ip4/10.{n}.0.1"));
        let real = ["/ip4/192.168.1.7", "/ip6/2001:db8::7"].map(str::to_owned);
        let all: Vec<_> = containers.chain(bridges).chain(real).map(address).collect();
        let best = best_addresses(&all);
        assert_eq!(best.len(), LISTEN_ADDRESSES_MAX);
        assert_eq!(best[..2], all[all.len() - 2..]);
    }
}
