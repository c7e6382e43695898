//! Selects a node's peers in a cluster that is too large for a full mesh.
//!
//! A few *persistent* peers stay connected, and others are dialed on demand. If only CI jobs make the cluster large,
//! all other members (the *lasting* ones) are persistent peers, so they still form a full mesh.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::dialer::persistent_peers::CandidateGroup;
use crate::ids::NodeId;
use crate::member_list::MemberList;

/// How often a caller that waits for a member repeats its request. Each repetition dials more candidates.
pub const ON_DEMAND_INTERVAL: Duration = Duration::from_millis(200);
/// How long a dial on demand is worth waiting for.
pub const ON_DEMAND_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(super) struct PeerSelection {
    list: Arc<MemberList>,
    /// Ranked candidates for each kind of persistent peer, such as hubs. Empty if the lasting members fit a full mesh.
    groups: Vec<CandidateGroup>,
    /// The members to stay connected to. Includes unreachable members that would be preferred.
    pub(super) persistent: Arc<BTreeSet<NodeId>>,
    /// Whether `persistent` has to be chosen again.
    pub(super) is_stale: bool,
    /// The unconnected members that were dialed on demand. None is dialed that way again while it is listed here.
    requests: BTreeMap<NodeId, OnDemandDialRequest>,
    /// The connected peers, each with the time at which it was last needed.
    peers: BTreeMap<NodeId, Instant>,
    /// The members whose last dial has failed.
    unreachable: BTreeSet<NodeId>,
}

#[derive(Debug)]
struct OnDemandDialRequest {
    since: Instant,
    has_tried_hubs: bool,
}

impl PeerSelection {
    pub(super) fn set_members(&mut self, me: NodeId, list: Arc<MemberList>) {
        self.groups.clear();
        if list.lasting().count() > list.limits.full_mesh {
            self.groups = CandidateGroup::all(&list, me);
        }
        // A member whose addresses have changed is worth a new attempt.
        let is_same = |node: &NodeId| {
            list.members.contains_key(node) && list.addresses(node) == self.list.addresses(node)
        };
        self.requests.retain(|node, _| is_same(node));
        self.unreachable.retain(is_same);
        self.list = list;
        self.is_stale = true;
    }

    pub(super) fn peer_up(&mut self, now: Instant, node: NodeId) {
        self.peers.insert(node, now);
        self.requests.remove(&node);
        self.unreachable.remove(&node);
        self.is_stale = true;
    }

    pub(super) fn peer_down(&mut self, node: NodeId) {
        self.is_stale |= self.peers.remove(&node).is_some();
    }

    pub(super) fn on_dial_failed(&mut self, node: NodeId) {
        self.is_stale |= self.list.members.contains_key(&node) && self.unreachable.insert(node);
    }

    /// Chooses the persistent peers again if they are stale, and then returns the unconnected ones. `has_address` tells
    /// whether the dialer knows an address of a member, which it may even if the member list has none.
    pub(super) fn update(&mut self, has_address: impl Fn(&NodeId) -> bool) -> Vec<NodeId> {
        if !self.list.is_large() || !std::mem::take(&mut self.is_stale) {
            return Vec::new();
        }
        self.persistent = Arc::new(if self.groups.is_empty() {
            self.list.lasting().map(|(node, _)| node).collect()
        } else {
            let choose = |group: &CandidateGroup| self.choose(group, &has_address);
            self.groups.iter().flat_map(choose).collect()
        });
        let persistent = self.persistent.iter().copied();
        let unconnected = persistent.filter(|node| !self.peers.contains_key(node));
        unconnected.collect()
    }

    /// Takes a group's candidates in order, until enough of them are connected or untried. The unreachable ones among
    /// them are included, so that they are dialed again and a partition can heal.
    fn choose(&self, group: &CandidateGroup, has_address: impl Fn(&NodeId) -> bool) -> Vec<NodeId> {
        let mut chosen = Vec::new();
        let mut missing = group.count;
        for node in &group.candidates {
            if missing == 0 || chosen.len() == CANDIDATES_MAX {
                break;
            }
            let is_peer = self.peers.contains_key(node);
            if is_peer || !self.list.addresses(node).is_empty() || has_address(node) {
                chosen.push(*node);
                missing -= usize::from(is_peer || !self.unreachable.contains(node));
            }
        }
        chosen
    }

    /// Whether `node` should always be connected, as in a small cluster.
    pub(super) fn is_in_full_mesh(&self, node: &NodeId) -> bool {
        !self.list.is_large() || (self.groups.is_empty() && !self.list.is_temporary(node))
    }

    pub(super) fn needs_connection(&self, now: Instant, node: &NodeId) -> bool {
        let needed_at = self.peers.get(node);
        self.is_in_full_mesh(node)
            || self.persistent.contains(node)
            || self.is_awaited(now, node)
            || needed_at.is_some_and(|at| now < *at + IN_USE_FOR)
    }

    /// Whether a connection to `node` was requested so recently that it may still succeed.
    pub(super) fn is_awaited(&self, now: Instant, node: &NodeId) -> bool {
        let request = self.requests.get(node);
        request.is_some_and(|request| now < request.since + ON_DEMAND_TIMEOUT)
    }

    pub(super) fn peer_count(&self) -> usize {
        self.peers.len()
    }

    /// Returns the members to dial so that any one of `nodes` gets connected. The caller repeats this until one is.
    /// Each round dials two more members than all earlier rounds have `tried`, preferring those not known to fail.
    pub(super) fn request_connection(&mut self, now: Instant, nodes: &[NodeId]) -> Vec<NodeId> {
        // If some are connected already, the first few of them are only marked as needed, so that they stay.
        let mut connected = nodes.to_vec();
        connected.retain(|node| self.peers.contains_key(node));
        if !connected.is_empty() {
            for node in connected.into_iter().take(FIRST_DIALS) {
                self.peers.insert(node, now);
            }
            return Vec::new();
        }
        self.requests
            .retain(|_, request| now < request.since + ABSENT_FOR);
        let (tried, mut to_dial): (Vec<NodeId>, Vec<NodeId>) = nodes
            .iter()
            .filter(|node| self.list.members.contains_key(node) && !self.is_in_full_mesh(node))
            .partition(|node| self.requests.contains_key(node));
        // The previous dials get some time before more are started.
        let is_recent = |node: &NodeId| now < self.requests[node].since + ON_DEMAND_INTERVAL;
        if tried.iter().any(is_recent) {
            return Vec::new();
        }
        to_dial.sort_by_key(|node| self.unreachable.contains(node));
        to_dial.truncate((tried.len() + FIRST_DIALS).min(STEP_DIALS_MAX));
        // A tried member may be reachable only through a relay, so its hubs with listed addresses are dialed, once.
        for node in tried {
            if let Some(request) = self.requests.get_mut(&node)
                && !std::mem::replace(&mut request.has_tried_hubs, true)
            {
                for group in CandidateGroup::hubs_of(&self.list, node) {
                    to_dial.extend(self.choose(&group, |_| false));
                }
            }
        }
        to_dial.retain(|node| !self.peers.contains_key(node) && !self.requests.contains_key(node));
        for node in &to_dial {
            let request = OnDemandDialRequest {
                since: now,
                has_tried_hubs: false,
            };
            self.requests.insert(*node, request);
        }
        to_dial
    }

    /// Narrows the peers that this node has `dialed` to those to disconnect. Up to [`LINGERING_MAX`] unneeded ones stay
    /// for `limits.linger`, or while busy. Beyond that number, idle peers go first, the least recently needed first.
    pub(super) fn surplus_peers(
        &mut self,
        now: Instant,
        mut dialed: Vec<NodeId>,
        is_busy: impl Fn(&NodeId) -> bool,
    ) -> Vec<NodeId> {
        for (node, needed_at) in &mut self.peers {
            if self.persistent.contains(node) {
                *needed_at = now;
            }
        }
        dialed.retain(|node| self.peers.contains_key(node) && !self.needs_connection(now, node));
        dialed.sort_by_cached_key(|node| (is_busy(node), self.peers[node]));
        let lingering = dialed.split_off(dialed.len().saturating_sub(LINGERING_MAX));
        let limits = self.list.limits;
        for node in lingering {
            if now >= self.peers[&node] + limits.linger && !is_busy(&node) {
                dialed.push(node);
            }
        }
        // Any peer is better than none, so as many connections stay as there should be persistent peers.
        dialed.truncate(self.peers.len().saturating_sub(limits.persistent));
        dialed
    }
}

/// The most members of one group that are dialed, even if most of them are offline.
const CANDIDATES_MAX: usize = 128;
/// The first round of a request dials two members, in case one is offline. Later rounds dial more, up to the maximum.
const FIRST_DIALS: usize = 2;
const STEP_DIALS_MAX: usize = 16;
/// After a member has failed to connect on demand, no caller waits for it again for this long.
const ABSENT_FOR: Duration = Duration::from_secs(30);
/// A peer counts as in use for this long after a request. A download repeats its request more often.
const IN_USE_FOR: Duration = Duration::from_secs(2);
const LINGERING_MAX: usize = 64;
