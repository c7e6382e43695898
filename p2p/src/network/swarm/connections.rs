//! Handles the life cycle of a peer connection: it opens, identifies its peer, replaces other connections, and closes.
//!
//! When a circuit closes, its peer is *rerouted*: it counts as connected, and its requests wait, while the other relays
//! are tried. Handlers return `Option<()>` only to exit early with `?`, if the peer or the connection is gone.

use std::time::{Duration, Instant};

use libp2p::core::ConnectedPoint;
use libp2p::swarm::ConnectionId;
use libp2p::{Multiaddr, PeerId, identify, ping, relay};

use crate::control::REQUEST_DEADLINE;
use crate::dialer::AddressOrigin;
use crate::ids::NodeId;
use crate::multiaddr::{is_circuit, is_dialable, is_loopback, is_public, is_web, join, split};
use crate::network::event::{ConnectionDirection, NetworkEvent};
use crate::network::swarm::peers::{PeerConnection, PeerConnections, PendingReroute};
use crate::network::swarm::rate_limit::PeerActivity;
use crate::network::swarm::{LISTEN_ADDRESSES_MAX, SwarmTask};
use crate::relay_search::RelayRoute;

impl SwarmTask<'_> {
    pub(super) fn on_connected(
        &mut self,
        node: NodeId,
        peer_id: PeerId,
        mut connection: PeerConnection,
    ) {
        let id = connection.id;
        let direction = connection.direction;
        let relay = connection.relay;
        let address = connection.address.clone();
        tracing::debug!(%node, %address, ?direction, "connected");
        let now = Instant::now();
        let attempt = self.attempts.remove(&id);
        if let Some(route) = self.opening_circuits.remove(&id) {
            self.searches.on_reply(route);
        }
        if direction == ConnectionDirection::Inbound {
            self.state.rate_limit(node, PeerActivity::Connection);
        }
        // There is an `attempt` if this node dialed. An address at which a direct dial succeeded is worth remembering.
        let is_dialable = attempt.is_some() && relay.is_none();
        connection.is_dialable = is_dialable;
        self.state.links.link_to(node).record_connected();
        self.add_connection(node, peer_id, connection);
        if is_dialable {
            let dialer = &mut self.state.dialer;
            dialer.add(now, &join(Some(node), &address), AddressOrigin::Remembered);
            let learned = NetworkEvent::AddressLearned { node, address };
            self.state.to_node.offer(learned);
        }
        match relay {
            None => {
                let target = attempt.as_ref().and_then(|attempt| attempt.target.as_ref());
                self.state.dialer.on_connected(now, node, target);
            }
            // `None` means that the relay is gone or has too many circuits.
            Some(relay) if self.circuits_left_at(relay).is_none() => {
                self.swarm.close_connection(id);
            }
            Some(_) => {}
        }
        self.dial_due();
        self.publish_status();
        if let Some(reply) = attempt.and_then(|attempt| attempt.reply) {
            let _ = reply.send(Ok(node));
        }
    }

    fn add_connection(&mut self, node: NodeId, peer_id: PeerId, connection: PeerConnection) {
        let Some(peer) = self.peers.get_mut(&node) else {
            let address = connection.address.clone();
            let direction = connection.direction;
            tracing::debug!(%node, %address, "peer up");
            self.peers
                .insert(node, PeerConnections::new(peer_id, connection));
            self.state.dialer.peer_up(Instant::now(), node);
            self.publish_status();
            return self.state.to_node.send(NetworkEvent::PeerUp {
                node,
                address,
                direction,
            });
        };
        let Some(rerouting) = peer.rerouting.take() else {
            return peer.connections.push(connection);
        };
        // The rerouting has succeeded. Gossip was lost meanwhile, so the node is told to catch the peer up.
        peer.connections = vec![connection];
        let unsent = NetworkEvent::GossipUnsent { node };
        self.state.to_node.offer(unsent);
        for command in rerouting.waiting {
            self.on_command(command);
        }
    }

    pub(super) fn on_identified(
        &mut self,
        node: NodeId,
        id: ConnectionId,
        info: &identify::Info,
    ) -> Option<()> {
        let peer = self.peers.get_mut(&node)?;
        // The version string identifies the peer's process. This is true if it has changed, and sets `has_restarted`.
        if peer.record_start_id(&info.protocol_version) {
            tracing::debug!(%node, "peer restarted, reconnecting");
            // The new process has missed what is sent on first connect. After the disconnect, both sides dial again.
            return self.swarm.disconnect_peer_id(peer.id).ok();
        }
        let connection = peer.connection(id)?;
        connection.is_identified = true;
        if connection.relay.is_none() && !is_web(&connection.address) {
            // Dials to public addresses leave from the port for hole punching, so the peer saw the router's mapping.
            let left_from_punch_port = connection.is_dialable && is_public(&connection.address);
            self.on_observed_address(&info.observed_addr, left_from_punch_port);
        }
        // The peer offers to relay, so `reserve_due` will request a reservation that lets others reach this node there.
        if self.state.options.uses_relays() && info.protocols.contains(&relay::HOP_PROTOCOL_NAME) {
            self.reservations.entry(node).or_default();
        }
        self.record_addresses(node, info);
        self.close_replaced(node);
        self.reserve_due();
        self.dial_due();
        self.publish_status();
        Some(())
    }

    /// Gives the peer's listen addresses to the dialer, and reports those that are worth saving for the next start.
    fn record_addresses(&mut self, node: NodeId, info: &identify::Info) -> Option<()> {
        let now = Instant::now();
        let peer = self.peers.get_mut(&node)?;
        let mut listening: Vec<Multiaddr> = info
            .listen_addrs
            .iter()
            .filter_map(|address| match split(address)? {
                (Some(other), _) if other != node => None,
                (_, address) => Some(address),
            })
            // The peer's loopback addresses are usable only if it runs on this machine.
            .filter(|address| {
                is_dialable(address) && (peer.is_on_this_host() || !is_loopback(address))
            })
            .filter(|address| self.state.options.uses_relays() || !is_circuit(address))
            .collect();
        // A web address works from any network, so it must survive every limit on the number of addresses.
        listening.sort_by_key(|address| !is_web(address));
        listening.truncate(LISTEN_ADDRESSES_MAX);
        let dialer = &mut self.state.dialer;
        let direct = peer.direct();
        // The dialer evicts the oldest of too many addresses, so those on the host in use are added again, last.
        let in_use = direct.map(|connection| &connection.address);
        let is_dialed = direct.is_some_and(|connection| connection.is_dialable);
        let host = in_use.and_then(|address| address.iter().next());
        let on_host = listening
            .iter()
            .filter(|address| address.iter().next() == host);
        let preferred = on_host.chain(in_use.filter(|_| is_dialed));
        for address in listening.iter().chain(preferred) {
            dialer.add(now, &join(Some(node), address), AddressOrigin::Remembered);
        }
        dialer.set_relayed(node, peer.relay().is_some());
        if direct.is_some() {
            dialer.on_connected(now, node, None);
        } else {
            dialer.dial_soon(now, node);
        }
        let addresses = listening.clone();
        let advertised = NetworkEvent::AddressesAdvertised { node, addresses };
        self.state.to_node.offer(advertised);
        peer.record_identity(&info.agent_version, listening);
        // These are an address with a host name and, if the peer dialed in, its listen address on the IP it came from.
        let worth_saving = [
            dialer.named_address(node),
            peer.listen_address_on_remote_host(),
        ];
        for address in worth_saving.into_iter().flatten() {
            let learned = NetworkEvent::AddressLearned { node, address };
            self.state.to_node.offer(learned);
        }
        Some(())
    }

    /// Closes all but the best connection, once the peer has identified itself on it. Until then it may not last: a
    /// peer that meant to dial another node at this address hangs up.
    fn close_replaced(&mut self, node: NodeId) {
        let peer = &self.peers[&node];
        if !peer.best().is_identified {
            return;
        }
        for other in peer.all_but_best() {
            let may_close = if peer.is_simultaneous(other) {
                // The two nodes may see the connections in different orders, so only the lower id chooses.
                self.state.me < node
            } else {
                // Unless this node has dialed it, the new connection may be a reachability probe (autonat), whose
                // result comes over the old one.
                peer.best().is_dialable || !self.state.options.autonat
            };
            if may_close {
                self.swarm.close_connection(other.id);
            }
        }
    }

    pub(super) fn on_ping(&mut self, ping: &ping::Event) -> Option<()> {
        let node = NodeId::from_peer_id(&ping.peer)?;
        let link = self.state.links.link_to(node);
        if let Ok(round_trip) = ping.result {
            link.record_ping(round_trip);
        }
        let connection = self.peers.get_mut(&node)?.connection(ping.connection)?;
        // The reply to a ping may be queued behind other replies, so the whole link must be silent too.
        if connection.record_ping(&ping.result) && link.silence() >= REQUEST_DEADLINE {
            tracing::info!(%node, "peer stopped responding to pings");
            self.swarm.close_connection(ping.connection);
        }
        Some(())
    }

    /// Falls back to the peer's other connection, or reroutes a peer that is still needed, or else removes the peer.
    pub(super) fn on_closed(
        &mut self,
        node: NodeId,
        id: ConnectionId,
        endpoint: &ConnectedPoint,
    ) -> Option<()> {
        let now = Instant::now();
        let peer = self.peers.get_mut(&node)?;
        if peer.connections.len() > 1 {
            peer.connections.retain(|connection| connection.id != id);
            if peer.direct().is_none() {
                self.state.dialer.on_disconnected(now, node);
            }
            // Gossip on the closed connection may be lost, and the peer may have forgotten this node's subscriptions.
            self.swarm
                .behaviour_mut()
                .resubscribe(peer.id, id, endpoint);
            let unsent = NetworkEvent::GossipUnsent { node };
            self.state.to_node.offer(unsent);
            self.reserve_due();
        } else if let Some(relay) = peer.relay()
            && !peer.has_restarted
            && self.state.dialer.needs_connection(now, &node)
        {
            peer.rerouting = Some(PendingReroute {
                until: now + REROUTING_MAX,
                waiting: Vec::new(),
            });
            // A circuit that closed before the peer identified itself never worked, so its relay is not tried again.
            if peer.best().is_identified {
                self.searches.start(node, now);
            } else {
                self.searches.skip_relay(now, RelayRoute { node, relay });
            }
        } else {
            self.remove_peer(node);
            // A member may only have changed networks, so it is dialed again at once, and then sought through relays.
            if !self.state.dialer.members().is_stranger(&node) {
                self.seek(node);
            }
        }
        self.dial_due();
        Some(())
    }

    pub(super) fn end_failed_reroutings(&mut self, now: Instant) {
        let mut failed = Vec::new();
        for (node, peer) in &self.peers {
            // A relay that was lost may only be restarting, so the peer is waited for even if no search runs.
            let may_recover = self.searches.is_seeking(node) || peer.best().has_lost_relay;
            if let Some(rerouting) = &peer.rerouting
                && (rerouting.until <= now || !may_recover)
            {
                failed.push(*node);
            }
        }
        for node in failed {
            self.remove_peer(node);
        }
    }

    fn remove_peer(&mut self, node: NodeId) {
        tracing::debug!(%node, "peer down");
        let rerouting = self.peers.remove(&node).and_then(|peer| peer.rerouting);
        self.reservations.remove(&node);
        self.on_relay_lost(node);
        let now = Instant::now();
        let dialer = &self.state.dialer;
        let link = self.state.links.link_to(node);
        if dialer.needs_connection(now, &node) && !dialer.members().is_stranger(&node) {
            link.record_lost();
        } else {
            link.record_unneeded();
        }
        self.state.dialer.peer_down(now, node);
        if !self.state.dialer.needs_connection(now, &node) {
            self.searches.end(&node);
        }
        self.publish_status();
        self.state.to_node.send(NetworkEvent::PeerDown { node });
        // The requests that waited are now handled like any request to a node that is not connected.
        if let Some(rerouting) = rerouting {
            for command in rerouting.waiting {
                self.on_command(command);
            }
        }
    }
}

/// How long a peer may be rerouted. Its waiting requests have timed out by then.
const REROUTING_MAX: Duration = REQUEST_DEADLINE;
