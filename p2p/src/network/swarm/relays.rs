//! Relay reservations, relaying for other nodes, and hole punching.

use std::time::Instant;

use libp2p::core::transport::ListenerId;
use libp2p::multiaddr::Protocol;
use libp2p::{Multiaddr, dcutr, relay};

use crate::dialer::{bare, is_circuit};
use crate::network::event::NetworkEvent;
use crate::network::swarm::Task;
use crate::network::swarm::peers::{Peer, is_loopback};

impl Task<'_> {
    /// Requests due reservations from connected relays.
    ///
    /// The dialer connects to the other relays.
    pub(super) fn reserve_due(&mut self, now: Instant) {
        for reservation in &mut self.reservations {
            let due = reservation.listener.is_none() && reservation.retry_at <= Some(now);
            let direct = self.peers.get(&reservation.relay).and_then(Peer::direct);
            if !due || direct.is_none() {
                continue;
            }
            let circuit = reservation.address.clone().with(Protocol::P2pCircuit);
            match self.swarm.listen_on(circuit) {
                Ok(listener) => reservation.listener = Some(listener),
                Err(error) => {
                    tracing::warn!(relay = %reservation.address, %error, "no reservation");
                    reservation.back_off(now);
                }
            }
        }
    }

    /// Announces a listen address of this relay. Clients cannot reserve with a relay that has no
    /// address.
    pub(super) fn announce_as_relay(&mut self, address: &Multiaddr) {
        let options = &self.state.options;
        let only_here = options.listen.iter().all(is_loopback);
        let of_use = match address.iter().next() {
            Some(Protocol::Ip6(ip)) if ip.is_unicast_link_local() => false,
            _ => only_here || !is_loopback(address),
        };
        if options.relay_server && of_use {
            self.swarm.add_external_address(address.clone());
        }
    }

    /// Reverts [`Task::announce_as_relay`].
    pub(super) fn withdraw_as_relay(&mut self, address: &Multiaddr) {
        let options = &self.state.options;
        if options.relay_server && !options.external.contains(address) {
            self.swarm.remove_external_address(address);
        }
    }

    /// Handles a granted reservation. The relay reports its listen addresses, but only the
    /// configured address is known to work.
    pub(super) fn on_reserved(&mut self, listener: ListenerId, address: Multiaddr) {
        let address = bare(address);
        let mut all = self.reservations.iter_mut();
        let Some(reservation) = all.find(|other| other.listener == Some(listener)) else {
            return;
        };
        reservation.failures = 0;
        let configured = reservation.address.clone().with(Protocol::P2pCircuit);
        if self.listen_addresses.contains(&configured) {
            return;
        }
        tracing::info!(address = %configured, reported = %address, "reachable through a relay");
        let address = configured;
        self.listen_addresses.push(address.clone());
        self.state.outbox.send(NetworkEvent::Listening(address));
        self.publish_status();
    }

    /// Handles a closed listener. Returns whether it was a reservation, which is then retried.
    pub(super) fn on_unreserved(&mut self, listener: ListenerId) -> bool {
        let mut all = self.reservations.iter_mut();
        let Some(reservation) = all.find(|other| other.listener == Some(listener)) else {
            return false;
        };
        tracing::info!(relay = %reservation.address, "not reachable through a relay any more");
        reservation.back_off(Instant::now());
        let relay = reservation.relay.peer_id();
        self.listen_addresses.retain(|address| {
            let mut parts = address.iter();
            !is_circuit(address)
                || !parts.any(|part| matches!(part, Protocol::P2p(peer) if Some(peer) == relay))
        });
        self.publish_status();
        true
    }

    /// A peer found that this address of ours can be reached.
    pub(super) fn on_reachable(&mut self, address: Multiaddr) {
        let address = bare(address);
        // Circuit addresses come from reservations.
        if is_circuit(&address) {
            return;
        }
        self.state.counters.confirmed += 1;
        if !self.external_addresses.contains(&address)
            && self.external_addresses.len() < EXTERNAL_MAX
        {
            tracing::debug!(%address, "reachable");
            self.external_addresses.push(address);
            self.publish_status();
        }
    }

    pub(super) fn on_relay(&mut self, event: relay::Event) {
        match event {
            relay::Event::CircuitReqAccepted {
                src_peer_id,
                dst_peer_id,
            } => {
                tracing::info!(from = %src_peer_id, to = %dst_peer_id, "relaying a connection");
                self.state.counters.circuits_carried += 1;
            }
            event => tracing::debug!(?event, "relay"),
        }
    }

    pub(super) fn on_punch(&mut self, event: dcutr::Event) {
        let node = event.remote_peer_id;
        match event.result {
            Ok(_) => {
                tracing::info!(%node, "connected without the relay");
                self.state.counters.punched += 1;
            }
            Err(error) => {
                tracing::info!(%node, %error, "hole punching failed, staying on the relay");
            }
        }
    }
}

/// Addresses of ours that peers found to be reachable.
const EXTERNAL_MAX: usize = 16;
