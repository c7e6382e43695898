//! Opens and closes the on-demand connections of a large cluster, as the dialer decides.

use std::time::Instant;

use crate::control::REQUEST_DEADLINE;
use crate::dialer::ON_DEMAND_INTERVAL;
use crate::ids::NodeId;
use crate::network::swarm::SwarmTask;

impl SwarmTask<'_> {
    /// Starts to connect to one of the nodes. Returns whether one of them may still connect.
    pub(super) fn request_connection(&mut self, nodes: &[NodeId]) -> bool {
        let now = Instant::now();
        let due = self.state.dialer.request_connection(now, nodes);
        // If a direct dial has not succeeded by the caller's next request, a search for a relay begins too.
        for node in due.iter().filter(|node| nodes.contains(node)) {
            self.searches.start(*node, now + ON_DEMAND_INTERVAL);
        }
        if !due.is_empty() {
            self.dial_due();
        }
        let dialer = &self.state.dialer;
        nodes.iter().any(|node| dialer.is_awaited(now, node))
    }

    /// Disconnects surplus peers, idle ones first. Only the side that dialed does so, and never under a circuit.
    pub(super) fn close_unneeded(&mut self, now: Instant) {
        if !self.state.dialer.members().is_large() {
            return;
        }
        let dialed = self
            .peers
            .iter()
            .filter(|(node, peer)| peer.is_dialed() && !self.carries_circuits(**node))
            .map(|(node, _)| *node)
            .collect();
        let is_busy = |node: &NodeId| {
            let peer = &self.peers[node];
            let mut requests = self.requests.values();
            now < peer.last_message_at + REQUEST_DEADLINE
                || self.swarm.behaviour().bulk.has_streams(peer.best().id)
                || requests.any(|(request, _)| request.node == *node)
        };
        for node in self.state.dialer.surplus_peers(now, dialed, is_busy) {
            tracing::debug!(%node, "peer no longer needed");
            // This fails only if the peer has just disconnected.
            let _ = self.swarm.disconnect_peer_id(self.peers[&node].id);
        }
    }

    /// Whether this node relays for the peer, or reaches another node through it.
    fn carries_circuits(&self, node: NodeId) -> bool {
        let server = self.swarm.behaviour().relay.as_ref();
        server.is_some_and(|server| server.is_relaying_for(&self.peers[&node].id))
            || self.peers.values().any(|peer| peer.relay() == Some(node))
    }
}
