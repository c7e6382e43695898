//! Connected peers and their connections.

use std::time::{Duration, Instant};

use libp2p::Multiaddr;
use libp2p::core::ConnectedPoint;
use libp2p::multiaddr::Protocol;
use libp2p::ping::Failure;
use libp2p::swarm::ConnectionId;

use crate::dialer::{bare, is_circuit};
use crate::ids::NodeId;
use crate::network::event::Direction;
use crate::network::status::PeerInfo;
use crate::probe::SURPLUS_AFTER;

/// Pings in a row that must fail for a connection to count as dead.
const PINGS_MISSED_MAX: u32 = 2;

/// Characters of an agent's name that are kept.
const AGENT_LEN_MAX: usize = 128;

/// Characters kept of a peer's start id.
const START_LEN_MAX: usize = 64;

pub(super) struct Connection {
    pub(super) id: ConnectionId,
    pub(super) direction: Direction,
    pub(super) address: Multiaddr,
    since: Instant,
    relayed: bool,
    rtt: Option<Duration>,
    pings_missed: u32,
}

impl Connection {
    pub(super) fn new(id: ConnectionId, endpoint: &ConnectedPoint) -> Connection {
        let direction = if endpoint.is_dialer() {
            Direction::Outbound
        } else {
            Direction::Inbound
        };
        let address = match endpoint {
            // For a relayed peer, only the relay's address is known.
            ConnectedPoint::Listener { local_addr, .. } if endpoint.is_relayed() => local_addr,
            _ => endpoint.get_remote_address(),
        };
        Connection {
            id,
            direction,
            relayed: is_circuit(address),
            address: bare(address.clone()),
            since: Instant::now(),
            rtt: None,
            pings_missed: 0,
        }
    }
}

pub(super) struct Peer {
    /// In the order in which they were made; never empty.
    pub(super) connections: Vec<Connection>,
    since: Instant,
    /// The peer's start id, once it has identified itself.
    start: Option<String>,
    agent: String,
    listening: Vec<Multiaddr>,
}

impl Peer {
    pub(super) fn new(first: Connection) -> Peer {
        Peer {
            since: first.since,
            connections: vec![first],
            start: None,
            agent: String::new(),
            listening: Vec::new(),
        }
    }

    /// Records a ping. Returns whether the connection is dead.
    pub(super) fn pinged(&mut self, id: ConnectionId, result: &Result<Duration, Failure>) -> bool {
        let Some(connection) = self.connections.iter_mut().find(|other| other.id == id) else {
            return false;
        };
        match result {
            Ok(rtt) => (connection.rtt, connection.pings_missed) = (Some(*rtt), 0),
            Err(Failure::Unsupported) => {}
            Err(Failure::Timeout | Failure::Other { .. }) => connection.pings_missed += 1,
        }
        connection.pings_missed >= PINGS_MISSED_MAX
    }

    /// Records the peer's start id. Returns whether it changed.
    ///
    /// This happens when a machine loses power and returns before its old connection times out. The
    /// new process has then missed the state sent on first connect, like our topic subscriptions.
    pub(super) fn runs_as(&mut self, start: &str) -> bool {
        let start = start.chars().take(START_LEN_MAX).collect();
        let before = self.start.replace(start);
        before.is_some() && before != self.start
    }

    pub(super) fn identified(&mut self, agent: &str, listening: Vec<Multiaddr>) {
        let agent = agent.chars().filter(|c| !c.is_control());
        self.agent = agent.take(AGENT_LEN_MAX).collect();
        self.listening = listening;
    }

    /// The listen address on the host from which the peer has dialed this node.
    pub(super) fn listening_where_it_came_from(&self) -> Option<Multiaddr> {
        let inbound = self
            .direct()
            .filter(|connection| connection.direction == Direction::Inbound)?;
        let is_there =
            |address: &&Multiaddr| address.iter().next() == inbound.address.iter().next();
        self.listening.iter().find(is_there).cloned()
    }

    pub(super) fn is_on_this_host(&self) -> bool {
        let mut connections = self.connections.iter();
        connections.any(|connection| !connection.relayed && is_loopback(&connection.address))
    }

    /// The newest connection without a relay.
    pub(super) fn direct(&self) -> Option<&Connection> {
        self.connections.iter().rfind(|other| !other.relayed)
    }

    fn newest(&self) -> &Connection {
        self.connections.last().expect("never empty")
    }

    fn best(&self) -> &Connection {
        self.direct().unwrap_or(self.newest())
    }

    pub(super) fn all_but_best(&self) -> impl Iterator<Item = ConnectionId> {
        let ids = self.connections.iter().map(|connection| connection.id);
        ids.filter(|id| *id != self.best().id)
    }

    /// Whether all connections were made just now.
    pub(super) fn is_fresh(&self, now: Instant) -> bool {
        now.duration_since(self.connections[0].since) <= SURPLUS_AFTER
    }

    /// Whether no connection was made just now.
    pub(super) fn is_settled(&self, now: Instant) -> bool {
        now.duration_since(self.newest().since) > SURPLUS_AFTER
    }

    pub(super) fn info(&self, node: NodeId) -> PeerInfo {
        let best = self.best();
        let others = self.listening.iter().filter(|at| **at != best.address);
        PeerInfo {
            node,
            addresses: [&best.address].into_iter().chain(others).cloned().collect(),
            direction: best.direction,
            since: self.since,
            rtt: best.rtt,
            agent: self.agent.clone(),
            connections: self.connections.len(),
            relayed: best.relayed,
        }
    }
}

pub(super) fn is_loopback(address: &Multiaddr) -> bool {
    match address.iter().next() {
        Some(Protocol::Ip4(ip)) => ip.is_loopback(),
        Some(Protocol::Ip6(ip)) => ip.is_loopback(),
        _ => false,
    }
}
