//! Opens circuits to nodes that no direct connection reaches, and supplies hole punching with addresses.
//!
//! A search for a node tries, one after another, the peers that granted this node a reservation. *Last-resort* relays
//! are members that are paused or limit their uploads, and should be spared.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use libp2p::multiaddr::Protocol;
use libp2p::swarm::dial_opts::{DialOpts, PeerCondition};
use libp2p::swarm::{ConnectionId, FromSwarm, NetworkBehaviour, NewExternalAddrCandidate};
use libp2p::{Multiaddr, dcutr, relay};

use crate::ids::NodeId;
use crate::multiaddr::{is_dialable, is_loopback, through, without_peer_id};
use crate::network::swarm::SwarmTask;
use crate::network::swarm::peers::PeerConnections;
use crate::relay_search::RelayRoute;
use crate::transport::relay_server::CIRCUITS_PER_PEER_MAX;

impl SwarmTask<'_> {
    /// Dials a node that is believed to be online, and tries the relays if that takes long.
    pub(super) fn seek(&mut self, node: NodeId) {
        let dialer = &mut self.state.dialer;
        if node != self.state.me
            && !self.peers.contains_key(&node)
            && !self.searches.is_seeking(&node)
            && dialer.should_relay_to(&node, self.searches.active_count())
        {
            let dialed_at = dialer.dial_soon(Instant::now(), node);
            self.searches.start(node, dialed_at + DIRECT_HEAD_START);
        }
    }

    /// Starts a search for a better relay for each peer that is connected through a last-resort one.
    pub(super) fn leave_last_resort_relays(&mut self) {
        for (node, peer) in &self.peers {
            if let Some(relay) = peer.relay()
                && self.state.last_resort_relays.contains(&relay)
            {
                self.searches.start(*node, Instant::now());
            }
        }
        self.dial_due();
    }

    pub(super) fn open_due_circuits(&mut self, now: Instant) {
        if self.searches.is_empty() {
            return;
        }
        let relays = self.ranked_relays();
        let last_resort = &self.state.last_resort_relays;
        let preferred = &relays[..relays.partition_point(|relay| !last_resort.contains(relay))];
        // A connected peer needs a circuit only to leave a last-resort relay. A node that is not connected, or is
        // `rerouting` because its only circuit has closed, may be reached through any relay unless it is banned.
        let relays_to = |node: &NodeId| match self.peers.get(node) {
            Some(peer) if peer.rerouting.is_none() => {
                last_resort.contains(&peer.relay()?).then_some(preferred)
            }
            _ => (!self.state.bans.contains_key(node)).then_some(&relays[..]),
        };
        let capacity = self.dial_capacity();
        for route in self.searches.take_due_routes(now, capacity, relays_to) {
            // A dial that cannot start counts as a failed reply, so that the search does not wait for this relay.
            match self.open_circuit(route) {
                Some(id) => drop(self.opening_circuits.insert(id, route)),
                None => self.searches.on_reply(route),
            }
        }
    }

    /// The relays that can carry another circuit, the best first.
    fn ranked_relays(&self) -> Vec<NodeId> {
        let circuits = self.circuits_by_relay();
        let mut relays: Vec<NodeId> = self
            .reservations
            .iter()
            .filter(|(relay, reservation)| {
                let open = circuits.get(*relay).copied().unwrap_or(0);
                reservation.is_granted
                    && self.peers.contains_key(*relay)
                    && open < CIRCUITS_PER_PEER_MAX
            })
            .map(|(relay, _)| *relay)
            .collect();
        let list = self.state.dialer.members();
        relays.sort_by_cached_key(|relay| {
            let peer = &self.peers[relay];
            let is_last_resort = self.state.last_resort_relays.contains(relay);
            let is_configured = self.state.configured_circuit(*relay).is_some();
            // Lower keys sort first, so `false` is better.
            (
                is_last_resort,
                !is_configured,
                // In a large cluster, only a hub is likely connected to the target.
                list.is_large() && !list.is_hub(relay),
                peer.best().min_rtt,
            )
        });
        relays
    }

    /// How many more circuits a relay can carry. `None` if it is disconnected, or already has too many.
    pub(super) fn circuits_left_at(&self, relay: NodeId) -> Option<usize> {
        if !self.peers.contains_key(&relay) {
            return None;
        }
        let open = self.circuits_by_relay().remove(&relay).unwrap_or(0);
        CIRCUITS_PER_PEER_MAX.checked_sub(open)
    }

    fn circuits_by_relay(&self) -> BTreeMap<NodeId, usize> {
        let mut circuits = BTreeMap::new();
        let connected = self.peers.values().filter(|peer| peer.rerouting.is_none());
        for relay in connected.filter_map(PeerConnections::relay) {
            *circuits.entry(relay).or_default() += 1;
        }
        circuits
    }

    fn open_circuit(&mut self, RelayRoute { node, relay }: RelayRoute) -> Option<ConnectionId> {
        let address = through(relay, &self.peers.get(&relay)?.direct()?.address);
        let opts = DialOpts::peer_id(node.peer_id()?)
            .condition(PeerCondition::Always)
            .addresses(vec![address])
            .build();
        let id = opts.connection_id();
        self.swarm.dial(opts).ok()?;
        Some(id)
    }

    /// Gives hole punching this node's likely public addresses, from the one that a peer has `observed`. Hole punching
    /// dials from the local `punch_port`, whose number is `kept` by most NAT routers, so that port is joined to the
    /// observed IP address. For routers that change it, `observed` itself is added if its connection used that port.
    pub(super) fn on_observed_address(
        &mut self,
        observed: &Multiaddr,
        left_from_punch_port: bool,
    ) -> Option<()> {
        let port = self.state.punch_port?;
        let observed = without_peer_id(observed.clone());
        if !is_dialable(&observed) || is_loopback(&observed) {
            return None;
        }
        let kept = observed.replace(1, |_| Some(Protocol::Tcp(port)));
        for addr in kept.iter().chain(left_from_punch_port.then_some(&observed)) {
            let candidate = FromSwarm::NewExternalAddrCandidate(NewExternalAddrCandidate { addr });
            self.swarm.behaviour_mut().punch.on_swarm_event(candidate);
        }
        Some(())
    }

    pub(super) fn on_relay(&mut self, event: &relay::Event) {
        tracing::debug!(?event, "relay");
        if let relay::Event::CircuitReqAccepted { .. } = event {
            self.state.counters.circuits_carried += 1;
        }
    }

    pub(super) fn on_punch(&mut self, event: &dcutr::Event) {
        tracing::debug!(?event, "hole punching");
        self.state.counters.punched += u64::from(event.result.is_ok());
    }
}

/// How long a direct dial may take before the relays are tried too.
const DIRECT_HEAD_START: Duration = Duration::from_secs(1);
