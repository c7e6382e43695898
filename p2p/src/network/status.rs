//! A snapshot of the network's peers, bans and counters.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use libp2p::Multiaddr;

use crate::fetch::SourceTier;
use crate::ids::NodeId;
use crate::network::event::ConnectionDirection;

#[derive(Clone, Debug, Default)]
pub struct NetworkStatus {
    /// Connected peers, ordered by node.
    pub peers: Vec<PeerInfo>,
    /// Listen addresses, including relayed and external addresses.
    pub listen_addresses: Vec<Multiaddr>,
    /// Banned nodes, ordered by node.
    pub bans: Vec<PeerBan>,
    /// Whether, at some point since the start, every peer to be dialed had connected or had a dial attempt finished.
    pub tried_all: bool,
    /// Whether a route to some node is still being searched for: see [`super::NetworkHandle::seek`].
    pub is_seeking: bool,
    /// Whether this machine has had an address on a network, and has none now.
    pub has_lost_network: bool,
    /// When this machine last got an address again, after it had lost its network.
    pub network_returned_at: Option<Instant>,
    /// In a large cluster, the members that this node tries to stay connected to. `None` means all members.
    pub persistent_peers: Option<Arc<BTreeSet<NodeId>>>,
    /// Totals since the start.
    pub counters: NetworkCounters,
}

impl NetworkStatus {
    /// Whether a member is dialed only when it is needed: see [`super::NetworkHandle::reach`].
    pub fn is_on_demand(&self, node: &NodeId) -> bool {
        let persistent = self.persistent_peers.as_ref();
        persistent.is_some_and(|peers| !peers.contains(node))
    }

    pub fn peer(&self, node: &NodeId) -> Option<&PeerInfo> {
        self.peers.iter().find(|peer| peer.node == *node)
    }
}

/// A connected node.
#[derive(Clone, Debug)]
pub struct PeerInfo {
    pub node: NodeId,
    /// The connection's address, then the peer's announced listen addresses.
    pub addresses: Vec<Multiaddr>,
    /// The side that dialed.
    pub direction: ConnectionDirection,
    /// When the peer connected.
    pub since: Instant,
    /// The last round trip that was measured; `None` in the first moments.
    pub rtt: Option<Duration>,
    /// The shortest round trip so far, which a full queue or a busy machine is least likely to have lengthened.
    pub min_rtt: Option<Duration>,
    /// The peer's reported name and version, empty until received. At most 128 characters.
    pub agent: String,
    /// Open connections. Normally one, briefly two.
    pub connections: usize,
    /// The peer that relays the connection.
    pub relay: Option<NodeId>,
    /// Whether a dial to the first of `addresses` has succeeded without a relay or hole punching.
    pub is_dialable: bool,
    /// How far away the peer is.
    pub tier: SourceTier,
}

#[derive(Clone, Debug)]
pub struct PeerBan {
    pub node: NodeId,
    pub until: Instant,
    pub why: String,
}

/// Totals since the start, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NetworkCounters {
    /// Inbound connections that were not admitted, or failed during the handshake.
    pub inbound_failed: u64,
    /// Dials that reached no node.
    pub dials_failed: u64,
    /// Gossip messages dropped because the node did not take them in time.
    pub gossip_dropped: u64,
    /// Gossip messages dropped because their sender sent too many.
    pub gossip_limited: u64,
    /// Gossip messages dropped for slow peers, counted once per peer.
    pub gossip_unsent: u64,
    /// Requests dropped because the node did not take them in time.
    pub requests_dropped: u64,
    /// Requests dropped because their sender sent too many.
    pub requests_limited: u64,
    /// Bulk streams reset because the node did not take them, or the peer had too many.
    pub bulk_dropped: u64,
    /// Starts of the network's task after a panic.
    pub restarts: u64,
    /// Times a peer found that it can reach an address of ours.
    pub confirmed: u64,
    /// Circuits carried for others.
    pub circuits_carried: u64,
    /// Successful hole punches.
    pub punched: u64,
}
