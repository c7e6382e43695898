//! Keeps a reservation with every directly connected peer that relays, so that others can reach this node through it.
//!
//! libp2p requests one by listening on this node's circuit address, so a reservation ends when its listener closes. The
//! handlers return `None` if they ignore an event of an unknown relay or listener.

use std::time::Instant;

use libp2p::Multiaddr;
use libp2p::core::transport::ListenerId;

use crate::ids::NodeId;
use crate::multiaddr::through;
use crate::network::event::NetworkEvent;
use crate::network::swarm::SwarmTask;
use crate::network::swarm::peers::PeerConnections;

impl SwarmTask<'_> {
    /// Requests the missing reservations whose `retry_at` is unset or past. A reservation ends with its connection, and
    /// libp2p would use the oldest, which may be about to be replaced, so this waits until the relay has only one.
    pub(super) fn reserve_due(&mut self) {
        let now = Instant::now();
        for (relay, reservation) in &mut self.reservations {
            if reservation.listener.is_none()
                && reservation.retry_at <= Some(now)
                && let Some(connection) =
                    self.peers.get(relay).and_then(PeerConnections::only_direct)
            {
                match self.swarm.listen_on(through(*relay, &connection.address)) {
                    Ok(listener) => reservation.listener = Some(listener),
                    Err(_) => reservation.back_off(now),
                }
            }
        }
    }

    pub(super) fn on_reserved(&mut self, relay: NodeId) -> Option<()> {
        self.reservations.get_mut(&relay)?.is_granted = true;
        if let Some(address) = self.state.configured_circuit(relay)
            && !self.listen_addresses.contains(&address)
        {
            self.announce_circuit(address);
        }
        // Connections through a member that has paused or limited its uploads may now be able to move to this relay.
        self.leave_last_resort_relays();
        Some(())
    }

    /// Announces the circuit address of a configured relay, for use in invitations.
    fn announce_circuit(&mut self, address: Multiaddr) {
        tracing::info!(%address, "reachable through a relay");
        self.swarm.add_external_address(address.clone());
        self.push_addresses();
        self.listen_addresses.push(address.clone());
        self.publish_status();
        self.state.to_node.send(NetworkEvent::Listening(address));
    }

    /// Handles a reservation that was refused or has ended. A later tick requests another.
    pub(super) fn on_reservation_ended(&mut self, listener: ListenerId) -> Option<()> {
        let mut all = self.reservations.iter_mut();
        let (&relay, reservation) = all.find(|(_, other)| other.listener == Some(listener))?;
        reservation.back_off(Instant::now());
        self.on_relay_lost(relay);
        Some(())
    }

    /// Stops using a relay, also in the `searches` for a route to a peer. Connections through it are marked, so that
    /// their peers are not reported as disconnected at once: the relay may only be restarting.
    pub(super) fn on_relay_lost(&mut self, relay: NodeId) {
        self.searches.on_relay_lost(relay);
        for peer in self.peers.values_mut() {
            for connection in &mut peer.connections {
                connection.has_lost_relay |= connection.relay == Some(relay);
            }
        }
        if let Some(address) = self.state.configured_circuit(relay)
            && self.listen_addresses.contains(&address)
        {
            tracing::info!(%address, "not reachable through a relay any more");
            self.swarm.remove_external_address(&address);
            self.listen_addresses.retain(|other| *other != address);
        }
    }
}
