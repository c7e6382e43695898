//! The dialer in a cluster that is too large for a full mesh.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use crate::dialer::{DialState, Dialer, OUTBOUND_MAX, Origin, Target};
use crate::ids::NodeId;

impl Dialer {
    /// The first connection to `node` has opened, directly or through a relay.
    pub fn peer_up(&mut self, now: Instant, node: NodeId) {
        self.selection.peer_up(now, node);
    }

    /// The last connection to `node` has closed.
    pub fn peer_down(&mut self, now: Instant, node: NodeId) {
        self.selection.peer_down(node);
        self.set_relayed(node, false);
        self.disconnected(now, node);
    }

    /// How many more connections this node may open, if it has opened `outbound`.
    pub fn room(&self, outbound: usize) -> usize {
        if self.list.is_large() {
            OUTBOUND_MAX.saturating_sub(outbound)
        } else {
            self.list
                .limits
                .full_mesh
                .saturating_sub(self.selection.peer_count())
        }
    }

    /// Asks for a connection to one of `nodes`, the first preferred, or keeps the one that exists.
    /// Returns the members that have become due.
    pub fn need(&mut self, now: Instant, nodes: &[NodeId]) -> Vec<NodeId> {
        let mut due = self.selection.need(now, nodes);
        due.retain(|node| *node != self.me);
        for node in &due {
            self.add_listed(now, *node);
            if let Some(entry) = self.targets.get_mut(&Target::Node(*node))
                && let DialState::Waiting(at) = &mut entry.state
            {
                *at = now;
            }
        }
        due
    }

    /// Whether a member that was needed may still connect.
    pub(crate) fn is_awaited(&self, now: Instant, node: &NodeId) -> bool {
        *node != self.me && self.selection.is_awaited(now, node)
    }

    /// Whether this node has a use for a connection to `node`.
    pub(crate) fn wants(&self, now: Instant, node: &NodeId) -> bool {
        self.selection.wants(now, node)
    }

    /// Whether to ask relays for a member that nobody waits for, while `sought` others are asked for.
    /// A hub cannot carry the standing connections of all.
    pub(crate) fn is_worth_a_circuit(&self, node: &NodeId, sought: usize) -> bool {
        let has_few_peers = self.selection.peer_count() + sought <= self.list.limits.standing / 4;
        self.selection.is_in_full_mesh(node)
            || (has_few_peers && self.selection.standing.contains(node))
    }

    /// `None` if the cluster fits into a full mesh.
    pub(crate) fn standing(&self) -> Option<Arc<BTreeSet<NodeId>>> {
        self.list
            .is_large()
            .then(|| Arc::clone(&self.selection.standing))
    }

    /// The `dialed` peers to disconnect; to be called every second. Only the end that has
    /// dialed closes a connection. If the other end wants it, that dials the next one.
    pub fn surplus(
        &mut self,
        now: Instant,
        mut dialed: Vec<NodeId>,
        is_busy: impl Fn(&NodeId) -> bool,
    ) -> Vec<NodeId> {
        self.select(now);
        for entry in self
            .targets
            .values()
            .filter(|entry| entry.origin == Origin::Configured)
        {
            dialed.retain(|node| entry.state != DialState::Connected(*node));
        }
        self.selection.surplus(now, dialed, is_busy)
    }

    pub(super) fn select(&mut self, now: Instant) {
        for node in self
            .selection
            .update(|node| self.targets.contains_key(&Target::Node(*node)))
        {
            self.add_listed(now, node);
        }
    }

    /// Only the members that are wanted become targets, so their number is not bounded by these.
    fn add_listed(&mut self, now: Instant, node: NodeId) {
        for address in Arc::clone(&self.list).addresses(&node) {
            self.add_bare(now, Some(node), address.clone(), Origin::Remembered);
        }
    }
}
