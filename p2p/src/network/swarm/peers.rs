//! The record of each connected peer and its connections, and the choice of the best connection.
//!
//! If both nodes dial each other at once, they get two young connections, and must agree on which one to keep.

use std::time::{Duration, Instant};

use libp2p::core::ConnectedPoint;
use libp2p::ping::Failure;
use libp2p::swarm::ConnectionId;
use libp2p::{Multiaddr, PeerId};

use crate::fetch::SourceTier;
use crate::ids::NodeId;
use crate::multiaddr::{is_loopback, is_web, relay_of, without_peer_id};
use crate::network::command::NetworkCommand;
use crate::network::event::ConnectionDirection;
use crate::network::status::PeerInfo;
use crate::progress::FAR_ROUND_TRIP;
use crate::transport::probe::YOUNG_CONNECTION_AGE;

/// Pings in a row that must fail for a connection to count as dead.
const PINGS_MISSED_MAX: u32 = 2;

/// The most characters that are kept of the name and version that a peer reports.
const AGENT_LEN_MAX: usize = 128;

/// Characters that are kept of a peer's *start id*: its protocol version, with a number that changes at each restart.
const START_LEN_MAX: usize = 64;

pub(super) struct PeerConnection {
    pub(super) id: ConnectionId,
    pub(super) direction: ConnectionDirection,
    pub(super) address: Multiaddr,
    pub(super) relay: Option<NodeId>,
    /// Whether this node has dialed `address` itself, without a relay or hole punching.
    pub(super) is_dialable: bool,
    pub(super) is_identified: bool,
    pub(super) has_lost_relay: bool,
    pub(super) min_rtt: Option<Duration>,
    since: Instant,
    rtt: Option<Duration>,
    pings_missed: u32,
}

impl PeerConnection {
    pub(super) fn new(id: ConnectionId, endpoint: &ConnectedPoint) -> Self {
        let direction = if endpoint.is_dialer() {
            ConnectionDirection::Outbound
        } else {
            ConnectionDirection::Inbound
        };
        let address = match endpoint {
            // For a relayed peer, only the relay's address is known.
            ConnectedPoint::Listener { local_addr, .. } if endpoint.is_relayed() => local_addr,
            _ => endpoint.get_remote_address(),
        };
        Self {
            id,
            direction,
            relay: relay_of(address),
            is_dialable: false,
            is_identified: false,
            has_lost_relay: false,
            min_rtt: None,
            address: without_peer_id(address.clone()),
            since: Instant::now(),
            rtt: None,
            pings_missed: 0,
        }
    }

    /// Records a ping. Returns whether the connection is dead.
    pub(super) fn record_ping(&mut self, result: &Result<Duration, Failure>) -> bool {
        match *result {
            Ok(rtt) => {
                self.rtt = Some(rtt);
                self.pings_missed = 0;
                self.record_rtt(rtt);
            }
            Err(Failure::Unsupported) => {}
            Err(Failure::Timeout | Failure::Other { .. }) => self.pings_missed += 1,
        }
        self.pings_missed >= PINGS_MISSED_MAX
    }

    pub(super) fn record_rtt(&mut self, time: Duration) {
        self.min_rtt = Some(self.min_rtt.map_or(time, |least| least.min(time)));
    }

    pub(super) fn is_young(&self, now: Instant) -> bool {
        now.duration_since(self.since) <= YOUNG_CONNECTION_AGE
    }

    /// The peer's distance: `Wan` if relayed, `Site` if direct with a long round trip, and `Lan` if that is short or
    /// not measured yet. A neighbour that mDNS has found is `Lan` even if it is slow. A public URL is always `Site`.
    fn tier(&self, is_neighbour: bool) -> SourceTier {
        if self.relay.is_some() {
            SourceTier::Wan
        } else if is_web(&self.address) {
            SourceTier::Site
        } else if is_neighbour || is_loopback(&self.address) || self.min_rtt < Some(FAR_ROUND_TRIP)
        {
            SourceTier::Lan
        } else {
            SourceTier::Site
        }
    }
}

pub(super) struct PeerConnections {
    pub(super) id: PeerId,
    /// In the order in which they were made; never empty.
    pub(super) connections: Vec<PeerConnection>,
    /// Set while its only connection is a circuit that has closed.
    pub(super) rerouting: Option<PendingReroute>,
    pub(super) has_restarted: bool,
    /// When a request or a response last came from it.
    pub(super) last_message_at: Instant,
    since: Instant,
    /// The peer's start id, once it has identified itself.
    start_id: Option<String>,
    agent: String,
    pub(super) listening: Vec<Multiaddr>,
}

/// The state of a peer whose circuit has closed. It still counts as connected while another route is sought.
pub(super) struct PendingReroute {
    pub(super) until: Instant,
    /// Commands to run once the search has ended. The limit on requests per peer and the callers bound their number.
    pub(super) waiting: Vec<NetworkCommand>,
}

impl PeerConnections {
    pub(super) fn new(id: PeerId, first: PeerConnection) -> Self {
        Self {
            id,
            since: first.since,
            last_message_at: first.since,
            connections: vec![first],
            rerouting: None,
            has_restarted: false,
            start_id: None,
            agent: String::new(),
            listening: Vec::new(),
        }
    }

    pub(super) fn connection(&mut self, id: ConnectionId) -> Option<&mut PeerConnection> {
        self.connections.iter_mut().find(|other| other.id == id)
    }

    /// Records the peer's protocol version and start id. Returns whether they changed, which means a restart.
    ///
    /// This happens when a machine loses power and returns before its old connection times out. The
    /// new process has then missed the state sent on first connect, like our topic subscriptions.
    pub(super) fn record_start_id(&mut self, protocol_version: &str) -> bool {
        let start_id = protocol_version.chars().take(START_LEN_MAX).collect();
        let before = self.start_id.replace(start_id);
        self.has_restarted = before.is_some() && before != self.start_id;
        self.has_restarted
    }

    pub(super) fn record_identity(&mut self, agent: &str, listening: Vec<Multiaddr>) {
        let agent = agent.chars().filter(|c| !c.is_control());
        self.agent = agent.take(AGENT_LEN_MAX).collect();
        self.listening = listening;
    }

    /// For a peer that dialed in: its listen address on the IP address that it came from, where a dial should reach it.
    pub(super) fn listen_address_on_remote_host(&self) -> Option<Multiaddr> {
        let direct = self.direct().filter(|connection| !connection.is_dialable)?;
        let is_there = |address: &&Multiaddr| address.iter().next() == direct.address.iter().next();
        self.listening.iter().find(is_there).cloned()
    }

    pub(super) fn is_on_this_host(&self) -> bool {
        let mut connections = self.connections.iter();
        connections.any(|connection| connection.relay.is_none() && is_loopback(&connection.address))
    }

    /// The newest connection without a relay.
    pub(super) fn direct(&self) -> Option<&PeerConnection> {
        self.connections.iter().rfind(|other| other.relay.is_none())
    }

    fn newest(&self) -> &PeerConnection {
        self.connections.last().expect("never empty")
    }

    pub(super) fn only_direct(&self) -> Option<&PeerConnection> {
        if self.connections.len() != 1 {
            return None;
        }
        self.direct()
    }

    /// The connection to use. A node reconnects only if it has lost its connection or found a better route, so the
    /// newest wins. Among connections that were made at about the same time, TCP beats WebSocket, and both a relay.
    pub(super) fn best(&self) -> &PeerConnection {
        let newest = self.newest();
        self.connections
            .iter()
            .filter(|other| other.is_young(newest.since))
            .max_by_key(|other| (other.relay.is_none(), !is_web(&other.address)))
            .unwrap_or(newest)
    }

    pub(super) fn relay(&self) -> Option<NodeId> {
        self.best().relay
    }

    pub(super) fn is_dialed(&self) -> bool {
        self.best().direction == ConnectionDirection::Outbound
    }

    pub(super) fn all_but_best(&self) -> impl Iterator<Item = &PeerConnection> {
        let all = self.connections.iter();
        all.filter(|other| other.id != self.best().id)
    }

    /// Whether a connection was made at about the same time as the best.
    pub(super) fn is_simultaneous(&self, connection: &PeerConnection) -> bool {
        connection.is_young(self.best().since)
    }

    /// Whether no connection was made just now.
    pub(super) fn is_stable(&self, now: Instant) -> bool {
        !self.newest().is_young(now)
    }

    pub(super) fn to_status(&self, node: NodeId, is_neighbour: bool) -> PeerInfo {
        let best = self.best();
        let others = self.listening.iter().filter(|at| **at != best.address);
        PeerInfo {
            node,
            addresses: [&best.address].into_iter().chain(others).cloned().collect(),
            direction: best.direction,
            since: self.since,
            rtt: best.rtt,
            min_rtt: best.min_rtt,
            agent: self.agent.clone(),
            connections: self.connections.len(),
            relay: best.relay,
            is_dialable: best.is_dialable,
            tier: best.tier(is_neighbour),
        }
    }
}
