//! Moves the connection to a peer onto a local network that both have joined since they connected, as when a laptop is
//! docked while its VPN stays up.
//!
//! The newest connection replaces the others, so an address is dialed only after a plain TCP handshake has shown that
//! it is nearer. A round trip of at least [`FAR_ROUND_TRIP`] means that the peer is not in the same building.
//!
//! A connection through a public URL is replaced by any TCP address that responds, however far it is.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use futures::future::join_all;
use if_addrs::IfAddr;
use libp2p::Multiaddr;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::multiaddr::{is_public, is_web, socket_address};
use crate::network::swarm::peers::PeerConnection;
use crate::network::swarm::resolve::resolve;
use crate::network::swarm::{DialAttempt, SwarmTask};
use crate::progress::FAR_ROUND_TRIP;
use crate::transport::tcp::would_leak_to_provider;

impl SwarmTask<'_> {
    pub(super) fn probe_nearer_addresses(&mut self, now: Instant) {
        if now < self.probe_nearer_at {
            return;
        }
        self.probe_nearer_at = now + PROBE_INTERVAL;
        let networks = LocalNetworks::of_this_machine();
        let mut capacity = self.dial_capacity();
        for (node, peer) in &self.peers {
            let Some(connection) = peer.only_direct() else {
                continue;
            };
            let (candidates, limit) = if is_web(&connection.address) {
                let mut candidates = self.state.dialer.addresses_of(*node);
                candidates.retain(|address| self.may_replace_web(address, connection));
                (candidates, DIRECT_HANDSHAKE_MAX)
            } else {
                let to_beat = |rtt| networks.round_trip_to_beat(&connection.address, rtt);
                let Some(limit) = connection.min_rtt.and_then(to_beat) else {
                    continue;
                };
                let mut candidates = peer.listening.clone();
                candidates.retain(|address| networks.may_be_nearer(address, &connection.address));
                (candidates, limit)
            };
            if candidates.is_empty() || capacity == 0 {
                continue;
            }
            capacity -= 1;
            let attempt = DialAttempt {
                target: None,
                node: Some(*node),
                fallbacks: Vec::new(),
                reply: None,
                replaces_connection: true,
            };
            // The event loop dials the addresses that this future returns.
            self.lookups.push(Box::pin(async move {
                let candidates = resolve(&candidates).await;
                let probes = candidates.into_iter().map(|at| connects_within(at, limit));
                let nearer = join_all(probes).await.into_iter().flatten();
                (attempt, nearer.collect())
            }));
        }
    }

    /// Only the side that has dialed tries private addresses. Otherwise a server would probe every home network.
    fn may_replace_web(&self, address: &Multiaddr, connection: &PeerConnection) -> bool {
        !is_web(address)
            && (connection.is_dialable || is_public(address))
            && !self.listen_addresses.contains(address)
            && !would_leak_to_provider(address)
    }
}

/// Returns the address if a TCP handshake with it takes no longer than `limit`.
pub(super) async fn connects_within(address: Multiaddr, limit: Duration) -> Option<Multiaddr> {
    let started_at = Instant::now();
    let connecting = TcpStream::connect(socket_address(&address)?);
    timeout(limit, connecting).await.ok()?.ok()?;
    // A timer that is polled late lets a slower handshake pass.
    (started_at.elapsed() <= limit).then_some(address)
}

/// This machine's addresses with their netmasks, except those of tunnels and of the loopback interface.
struct LocalNetworks(Vec<IfAddr>);

impl LocalNetworks {
    fn of_this_machine() -> Self {
        let mut interfaces = if_addrs::get_if_addrs().unwrap_or_default();
        interfaces.retain(|interface| !interface.is_p2p() && !interface.is_loopback());
        let addresses = interfaces.into_iter().map(|interface| interface.addr);
        Self(addresses.collect())
    }

    /// The round trip that another address must beat to replace `current`. `None` if `current` is near enough.
    fn round_trip_to_beat(&self, current: &Multiaddr, round_trip: Duration) -> Option<Duration> {
        let ip = socket_address(current)?.ip();
        if round_trip >= FAR_ROUND_TRIP {
            // Only a clear gain is worth replacing a connection that works.
            Some(round_trip / 2)
        } else if ip.is_loopback() || self.contains(ip) {
            None
        } else {
            // A tunnel within the building has a short round trip, but less bandwidth than the local network.
            Some(FAR_ROUND_TRIP / 2)
        }
    }

    fn may_be_nearer(&self, address: &Multiaddr, current: &Multiaddr) -> bool {
        let ip_of = |address| socket_address(address).map(|socket| socket.ip());
        ip_of(address).is_some_and(|ip| {
            // Container bridges have the same address on every machine, so dialing one would reach this machine.
            let is_own = self.0.iter().any(|own| own.ip() == ip);
            self.contains(ip) && !is_own && Some(ip) != ip_of(current)
        })
    }

    fn contains(&self, ip: IpAddr) -> bool {
        self.0.iter().any(|own| match (own, ip) {
            (IfAddr::V4(own), IpAddr::V4(ip)) => own.ip & own.netmask == ip & own.netmask,
            (IfAddr::V6(own), IpAddr::V6(ip)) => {
                !ip.is_unicast_link_local() && own.ip & own.netmask == ip & own.netmask
            }
            _ => false,
        })
    }
}

const DIRECT_HANDSHAKE_MAX: Duration = Duration::from_secs(1);
const PROBE_INTERVAL: Duration = Duration::from_secs(15);
