//! The settings with which the network starts.

use std::sync::Arc;

use libp2p::Multiaddr;

use crate::member_list::MemberList;
use crate::transport::web::WebConnector;

#[derive(Clone, Debug, Default)]
pub struct NetworkOptions {
    /// Listen addresses, like `/ip4/0.0.0.0/tcp/0`. TCP only.
    pub listen: Vec<Multiaddr>,
    /// Peers to stay connected to, from the configuration. `/p2p/…` is optional. Host
    /// names (`/dns/…`) are resolved by the system.
    pub peers: Vec<Multiaddr>,
    /// Like `peers`, but taken from the ticket with which this node joins.
    pub from_ticket: Vec<Multiaddr>,
    /// The members at the start: see [`super::NetworkHandle::set_members`].
    pub members: Arc<MemberList>,
    /// Addresses from [`super::NetworkEvent::AddressLearned`] in earlier runs, with `/p2p/…`.
    pub remembered: Vec<Multiaddr>,
    /// Whether to find nodes on the local network, and to be found.
    pub mdns: bool,
    /// Addresses to announce in addition to the listen addresses.
    pub external: Vec<Multiaddr>,
    /// Dials web addresses. Without it, they cannot be reached.
    pub web: Option<Arc<dyn WebConnector>>,
    /// Whether to reach nodes, and be reachable, through any peer that relays.
    pub relay_client: bool,
    /// Relays to stay connected to, to try first and to announce, with `/p2p/…`.
    pub relays: Vec<Multiaddr>,
    pub relay_server: bool,
    /// Whether two nodes that met through a relay try to reach each other without it.
    pub hole_punching: bool,
    /// Whether to have peers test which of this node's addresses they can reach, and to test theirs.
    pub autonat: bool,
    /// The TCP congestion control algorithm, such as `bbr`. If it is unset or refused, the system's default applies.
    pub congestion_control: Option<Arc<str>>,
    /// Gossip topics, at most [`TOPICS_MAX`]. Other topics are not forwarded.
    pub topics: Vec<GossipTopic>,
    /// Name and version shown to peers; if empty, those of this program.
    pub agent: String,
    /// The seed for jitter. It differs for every node and start.
    pub seed: u64,
}

impl NetworkOptions {
    /// Whether circuits can be made.
    pub(crate) fn uses_relays(&self) -> bool {
        self.relay_client || !self.relays.is_empty()
    }

    /// Whether hole punching is possible. It needs relays, because it is coordinated over a circuit.
    pub(crate) fn may_punch_holes(&self) -> bool {
        self.hole_punching && self.uses_relays()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct GossipTopic(Arc<str>);

impl GossipTopic {
    pub fn new(name: impl Into<Arc<str>>) -> Self {
        Self(name.into())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Longest gossip message, in bytes.
pub const GOSSIP_LEN_MAX: usize = 64 * 1024;
pub const TOPICS_MAX: usize = 16;
