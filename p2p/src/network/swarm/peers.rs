//! The swarm task's record of each connected peer and its connections, and the choice of the best connection. A
//! *circuit* is a connection through a relay.

use std::time::{Duration, Instant};

use libp2p::core::ConnectedPoint;
use libp2p::ping::Failure;
use libp2p::swarm::ConnectionId;
use libp2p::{Multiaddr, PeerId};

use crate::fetch::Tier;
use crate::ids::NodeId;
use crate::multiaddr::{bare, is_loopback, relay_of};
use crate::network::behaviour::OLDER_PROTOCOL_VERSION;
use crate::network::command::Command;
use crate::network::event::Direction;
use crate::network::status::PeerInfo;
use crate::progress::FAR_ROUND_TRIP;
use crate::transport::probe::SURPLUS_AFTER;
use crate::transport::relay_server::{CIRCUITS_PER_OLDER_PEER_MAX, CIRCUITS_PER_PEER_MAX};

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
    pub(super) relay: Option<NodeId>,
    /// See [`PeerInfo::is_dialable`].
    pub(super) is_dialable: bool,
    pub(super) is_identified: bool,
    pub(super) has_lost_relay: bool,
    pub(super) least_rtt: Option<Duration>,
    since: Instant,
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
            relay: relay_of(address),
            is_dialable: false,
            is_identified: false,
            has_lost_relay: false,
            least_rtt: None,
            address: bare(address.clone()),
            since: Instant::now(),
            rtt: None,
            pings_missed: 0,
        }
    }

    /// Records a ping. Returns whether the connection is dead.
    pub(super) fn pinged(&mut self, result: &Result<Duration, Failure>) -> bool {
        match *result {
            Ok(rtt) => {
                self.rtt = Some(rtt);
                self.pings_missed = 0;
                self.answered_within(rtt);
            }
            Err(Failure::Unsupported) => {}
            Err(Failure::Timeout | Failure::Other { .. }) => self.pings_missed += 1,
        }
        self.pings_missed >= PINGS_MISSED_MAX
    }

    pub(super) fn answered_within(&mut self, time: Duration) {
        self.least_rtt = Some(self.least_rtt.map_or(time, |least| least.min(time)));
    }

    pub(super) fn is_young(&self, now: Instant) -> bool {
        now.duration_since(self.since) <= SURPLUS_AFTER
    }

    /// The peer's distance. One that mDNS has found is near even if it is so busy that it replies late.
    fn tier(&self, is_neighbour: bool) -> Tier {
        if self.relay.is_some() {
            Tier::Wan
        } else if is_neighbour
            || is_loopback(&self.address)
            || self.least_rtt < Some(FAR_ROUND_TRIP)
        {
            Tier::Lan
        } else {
            Tier::Site
        }
    }
}

pub(super) struct Peer {
    pub(super) id: PeerId,
    /// In the order in which they were made; never empty.
    pub(super) connections: Vec<Connection>,
    /// Set while its only connection is a circuit that has closed.
    pub(super) rerouting: Option<Rerouting>,
    pub(super) is_older: bool,
    pub(super) has_restarted: bool,
    /// When a request or a response last came from it.
    pub(super) heard_at: Instant,
    since: Instant,
    /// The peer's start id, once it has identified itself.
    start: Option<String>,
    agent: String,
    pub(super) listening: Vec<Multiaddr>,
}

/// The state of a peer whose circuit has closed. It still counts as connected while another route is sought.
pub(super) struct Rerouting {
    pub(super) until: Instant,
    /// Commands for the peer. They are bounded by its request slots, and by the callers that open streams.
    pub(super) waiting: Vec<Command>,
}

impl Peer {
    pub(super) fn new(id: PeerId, first: Connection) -> Peer {
        Peer {
            id,
            since: first.since,
            heard_at: first.since,
            connections: vec![first],
            rerouting: None,
            is_older: false,
            has_restarted: false,
            start: None,
            agent: String::new(),
            listening: Vec::new(),
        }
    }

    pub(super) fn connection(&mut self, id: ConnectionId) -> Option<&mut Connection> {
        self.connections
            .iter_mut()
            .find(|connection| connection.id == id)
    }

    /// Records the peer's generation and start id. Returns whether they changed.
    ///
    /// This happens when a machine loses power and returns before its old connection times out. The
    /// new process has then missed the state sent on first connect, like our topic subscriptions.
    pub(super) fn runs_as(&mut self, start: &str) -> bool {
        self.is_older = start.split(' ').next() == Some(OLDER_PROTOCOL_VERSION);
        let start = start.chars().take(START_LEN_MAX).collect();
        let before = self.start.replace(start);
        self.has_restarted = before.is_some() && before != self.start;
        self.has_restarted
    }

    pub(super) fn identified(&mut self, agent: &str, listening: Vec<Multiaddr>) {
        let agent = agent.chars().filter(|c| !c.is_control());
        self.agent = agent.take(AGENT_LEN_MAX).collect();
        self.listening = listening;
    }

    /// The peer's listen address on the remote host of a direct connection that this node's dialer did not make.
    pub(super) fn listening_where_it_came_from(&self) -> Option<Multiaddr> {
        let direct = self.direct().filter(|connection| !connection.is_dialable)?;
        let is_there = |address: &&Multiaddr| address.iter().next() == direct.address.iter().next();
        self.listening.iter().find(is_there).cloned()
    }

    pub(super) fn is_on_this_host(&self) -> bool {
        let mut connections = self.connections.iter();
        connections.any(|connection| connection.relay.is_none() && is_loopback(&connection.address))
    }

    /// The newest connection without a relay.
    pub(super) fn direct(&self) -> Option<&Connection> {
        self.connections.iter().rfind(|other| other.relay.is_none())
    }

    fn newest(&self) -> &Connection {
        self.connections.last().expect("never empty")
    }

    pub(super) fn only_direct(&self) -> Option<&Connection> {
        if self.connections.len() != 1 {
            return None;
        }
        self.direct()
    }

    /// The connection to use. A node reconnects only if it has lost its connection or found a better route, so the
    /// newest wins. Among connections that were made at about the same time, a direct one wins.
    pub(super) fn best(&self) -> &Connection {
        let newest = self.newest();
        self.direct()
            .filter(|direct| direct.is_young(newest.since))
            .unwrap_or(newest)
    }

    pub(super) fn relay(&self) -> Option<NodeId> {
        self.best().relay
    }

    pub(super) fn is_dialed(&self) -> bool {
        self.best().direction == Direction::Outbound
    }

    pub(super) fn carries_paths(&self) -> bool {
        !self.is_older || self.relay().is_none()
    }

    pub(super) fn circuits_max(&self) -> usize {
        if self.is_older {
            CIRCUITS_PER_OLDER_PEER_MAX
        } else {
            CIRCUITS_PER_PEER_MAX
        }
    }

    pub(super) fn all_but_best(&self) -> impl Iterator<Item = &Connection> {
        self.connections
            .iter()
            .filter(|other| other.id != self.best().id)
    }

    /// Whether a connection was made at about the same time as the best.
    pub(super) fn is_simultaneous(&self, connection: &Connection) -> bool {
        connection.is_young(self.best().since)
    }

    /// Whether no connection was made just now.
    pub(super) fn is_settled(&self, now: Instant) -> bool {
        !self.newest().is_young(now)
    }

    pub(super) fn info(&self, node: NodeId, is_neighbour: bool) -> PeerInfo {
        let best = self.best();
        let others = self.listening.iter().filter(|at| **at != best.address);
        PeerInfo {
            node,
            addresses: [&best.address].into_iter().chain(others).cloned().collect(),
            direction: best.direction,
            since: self.since,
            rtt: best.rtt,
            least_rtt: best.least_rtt,
            agent: self.agent.clone(),
            connections: self.connections.len(),
            relay: best.relay,
            is_dialable: best.is_dialable,
            tier: best.tier(is_neighbour),
            carries_paths: self.carries_paths(),
        }
    }
}
