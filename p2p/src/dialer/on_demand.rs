//! The dialer's methods for a large cluster, in which most members are dialed on demand.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use crate::dialer::{AddressOrigin, DialState, DialTarget, Dialer, OUTBOUND_MAX};
use crate::ids::NodeId;

impl Dialer {
    /// Records that the first connection to `node` has opened, directly or through a relay.
    pub fn peer_up(&mut self, now: Instant, node: NodeId) {
        self.selection.peer_up(now, node);
    }

    /// Records that the last connection to `node` has closed.
    pub fn peer_down(&mut self, now: Instant, node: NodeId) {
        self.selection.peer_down(node);
        self.set_relayed(node, false);
        self.on_disconnected(now, node);
    }

    /// How many more connections this node may open, if it has opened `outbound`.
    pub fn capacity(&self, outbound: usize) -> usize {
        if self.list.is_large() {
            OUTBOUND_MAX.saturating_sub(outbound)
        } else {
            let full_mesh = self.list.limits.full_mesh;
            full_mesh.saturating_sub(self.selection.peer_count())
        }
    }

    /// Requests a connection to any one of `nodes`, preferring the first, or keeps an existing one alive. Returns the
    /// members that are now due to be dialed.
    pub fn request_connection(&mut self, now: Instant, nodes: &[NodeId]) -> Vec<NodeId> {
        let mut due = self.selection.request_connection(now, nodes);
        due.retain(|node| *node != self.me);
        for node in &due {
            self.add_member_addresses(now, *node);
            if let Some(entry) = self.targets.get_mut(&DialTarget::Node(*node))
                && let DialState::Waiting(at) = &mut entry.state
            {
                *at = now;
            }
        }
        due
    }

    /// Whether a connection to `node` was requested so recently that it may still succeed.
    pub(crate) fn is_awaited(&self, now: Instant, node: &NodeId) -> bool {
        *node != self.me && self.selection.is_awaited(now, node)
    }

    pub(crate) fn needs_connection(&self, now: Instant, node: &NodeId) -> bool {
        self.selection.needs_connection(now, node)
    }

    /// Whether to look for a route through a relay to a member that nobody waits for, while `sought` other such
    /// searches run. A relay cannot carry all members' persistent connections, so only a node with few peers searches.
    pub(crate) fn should_relay_to(&self, node: &NodeId, sought: usize) -> bool {
        let has_few_peers = self.selection.peer_count() + sought <= self.list.limits.persistent / 4;
        self.selection.is_in_full_mesh(node)
            || (has_few_peers && self.selection.persistent.contains(node))
    }

    /// The members that this node stays connected to. `None` if the cluster fits into a full mesh.
    pub(crate) fn persistent_peers(&self) -> Option<Arc<BTreeSet<NodeId>>> {
        let is_large = self.list.is_large();
        is_large.then(|| Arc::clone(&self.selection.persistent))
    }

    /// Returns the `dialed` peers to disconnect, but none with a configured address. Call it every second. Only the
    /// side that dialed closes a connection; if the other side still needs it, that side dials the next one.
    pub fn surplus_peers(
        &mut self,
        now: Instant,
        mut dialed: Vec<NodeId>,
        is_busy: impl Fn(&NodeId) -> bool,
    ) -> Vec<NodeId> {
        self.update_selection(now);
        for entry in self.targets.values() {
            if entry.origin == AddressOrigin::Configured {
                dialed.retain(|node| entry.state != DialState::Connected(*node));
            }
        }
        self.selection.surplus_peers(now, dialed, is_busy)
    }

    /// Chooses the persistent peers again if needed, and makes the unconnected ones targets of the dialer.
    pub(super) fn update_selection(&mut self, now: Instant) {
        let has_address = |node: &NodeId| self.targets.contains_key(&DialTarget::Node(*node));
        let unconnected = self.selection.update(has_address);
        for node in unconnected {
            self.add_member_addresses(now, node);
        }
    }

    /// Adds the addresses of `node` from the member list. Members become targets only when they are needed, so the
    /// limit on targets does not limit the cluster's size.
    fn add_member_addresses(&mut self, now: Instant, node: NodeId) {
        for address in Arc::clone(&self.list).addresses(&node) {
            self.add_bare(now, Some(node), address.clone(), AddressOrigin::Remembered);
        }
    }
}
