//! Decides which peers to dial, and when. Uses no clock, sockets or randomness.
//!
//! Addresses come from the configuration, tickets, mDNS and peers (their own and other nodes'). The dialer dials every
//! known node without a direct connection: immediately, then with backoff, and immediately again when the network
//! changes or a lost peer returns. Recently connected peers are retried every few seconds. Time is an argument and
//! jitter is derived from a seed. Addresses from mDNS and about other nodes are *unverified*.
//!
//! A former member is forgotten at once. A CI job's node and a *stranger* (a node that is no member) are forgotten
//! after a few failures: if they still run, they dial in.
//!
//! In a [large](MemberList::is_large) cluster, a node dials only a few persistent peers, and others on demand.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_store::Backoff;
use libp2p::Multiaddr;

use crate::dialer::selection::PeerSelection;
use crate::ids::NodeId;
use crate::member_list::MemberList;
use crate::multiaddr::{first_hop, is_dialable, is_named, is_public, is_web, join, split};

pub use crate::dialer::selection::{ON_DEMAND_INTERVAL, ON_DEMAND_TIMEOUT};

mod on_demand;
mod persistent_peers;
mod selection;

/// The most connections that a node of a large cluster opens. Its persistent peers may take half of them.
pub(crate) const OUTBOUND_MAX: usize = 256;

/// Maximum known targets. When full, the least reachable target that is not configured is evicted.
pub(crate) const TARGETS_MAX: usize = 512;

/// Maximum addresses per node. When full, the oldest is evicted: a private IP address first, a web address last.
pub(crate) const ADDRESSES_MAX: usize = 8;

/// The most concurrent attempts, counted separately for public and private addresses. Away from the office, its private
/// addresses time out, and would otherwise delay the dial to a relay.
const DIALS_MAX: usize = 16;

/// The initial backoff. Doubles with each further failure.
const BACKOFF_FIRST: Duration = Duration::from_secs(1);
/// Pairs of a time since the last connection closed, and the maximum backoff within that time. Partitions usually heal,
/// and only a dial detects that. Other targets use `BACKOFF_MAX`.
const BACKOFF_CAPS: [(Duration, Duration); 2] = [
    (Duration::from_hours(1), BACKOFF_LOST_MAX),
    (Duration::from_hours(24), Duration::from_secs(60)),
];
/// Maximum backoff for a peer that was connected within the last hour, unless many peers are lost.
pub const BACKOFF_LOST_MAX: Duration = Duration::from_secs(6);
/// The backoff cap is at least this much per lost peer, to leave capacity for other dials.
const BACKOFF_PER_LOST_PEER: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_mins(5);
/// Maximum backoff for a peer that is connected through a relay.
const BACKOFF_RELAYED_MAX: Duration = Duration::from_secs(60);
/// Maximum backoff for a configured public address that was never reached. A machine there may be waiting for this dial
/// in order to join.
const BACKOFF_AWAITED_MAX: Duration = Duration::from_secs(30);
/// The backoff after one side has refused the other, as for a revoked member. Only an operator can resolve that.
const BACKOFF_REFUSED: Duration = Duration::from_secs(60);
/// A peer that returns after this many failures suggests that a partition healed.
const FAILURES_LOST: u32 = 3;
/// Failures in a row after which a CI job's node is forgotten, and a node that is no member.
const FAILURES_TEMPORARY: u32 = 5;
const FAILURES_STRANGER: u32 = 3;
/// Maximum jitter of the first dials after a change, so that nodes do not all dial at once.
const JITTER_MAX: Duration = Duration::from_millis(250);
/// Extra delay for the higher id of two nodes that discover each other, so that only the other dials.
const TIE_BREAK_DELAY: Duration = Duration::from_millis(500);

/// Burst size and interval for dialing unverified addresses.
const UNVERIFIED_BURST: u32 = 32;
const UNVERIFIED_INTERVAL: Duration = Duration::from_millis(100);

/// How an address became known, the most authoritative origin first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AddressOrigin {
    /// From the configuration. Never evicted or forgotten.
    Configured,
    /// From the ticket with which this node joins. Never evicted.
    Ticket,
    /// Worked before, or was announced by the peer itself.
    Remembered,
    /// From mDNS. Both sides discover each other at the same time, and the node may not be a member.
    Discovered,
    /// Reported by a peer for another node. Never evicts an address.
    Reported,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DialTarget {
    Node(NodeId),
    Address(Multiaddr),
}

impl DialTarget {
    /// The node that the dial must reach. `None` if any node will do.
    pub fn node(&self) -> Option<NodeId> {
        match self {
            Self::Node(node) => Some(*node),
            Self::Address(_) => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DialCommand {
    pub target: DialTarget,
    /// Its addresses, without a trailing `/p2p`. Never empty.
    pub(crate) addresses: Vec<Multiaddr>,
    /// Whether the user requested this target: in the configuration, or with a ticket that has not connected yet.
    pub(crate) is_requested: bool,
}

/// Stores the known addresses of nodes, and schedules dials to them.
#[derive(Debug)]
pub struct Dialer {
    me: NodeId,
    seed: u64,
    targets: BTreeMap<DialTarget, DialEntry>,
    list: Arc<MemberList>,
    /// Tells which members this node needs a connection to: in a large cluster, the persistent and on-demand ones.
    selection: PeerSelection,
    /// The last time slot assigned to an unverified address.
    unverified_until: Option<Instant>,
}

#[derive(Debug)]
struct DialEntry {
    /// Oldest first.
    addresses: Vec<Multiaddr>,
    /// The most authoritative origin among the addresses.
    origin: AddressOrigin,
    state: DialState,
    /// Attempts in a row that failed.
    failures: u32,
    refused: bool,
    /// When the last connection closed, unless the node is a CI job.
    lost: Option<Instant>,
    /// Whether an attempt has ended, or the node connected by itself.
    was_tried: bool,
    is_relayed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DialState {
    /// Not connected, with the time of the next dial.
    Waiting(Instant),
    Dialing,
    /// Connected to this node. An address target does not name the node otherwise.
    Connected(NodeId),
}

impl Dialer {
    /// Creates an empty dialer. `seed` determines the jitter and should differ between nodes.
    pub fn new(me: NodeId, seed: u64) -> Self {
        Self {
            me,
            seed,
            targets: BTreeMap::new(),
            list: Arc::default(),
            selection: PeerSelection::default(),
            unverified_until: None,
        }
    }

    pub(crate) fn members(&self) -> &Arc<MemberList> {
        &self.list
    }

    /// Replaces the list of members, and forgets the members that are no longer in it.
    pub fn set_members(&mut self, list: Arc<MemberList>) {
        if list == self.list {
            return;
        }
        self.selection.set_members(self.me, Arc::clone(&list));
        let is_former =
            |node| self.list.members.contains_key(&node) && !list.members.contains_key(&node);
        self.targets.retain(|target, entry| {
            entry.origin == AddressOrigin::Configured || !target.node().is_some_and(is_former)
        });
        self.list = list;
    }

    /// Forgets the CI jobs and strangers that keep failing. Nodes on the LAN stay, as mDNS would not report them again.
    pub(crate) fn forget_failed(&mut self, is_neighbour: impl Fn(&NodeId) -> bool) {
        self.targets.retain(|target, entry| {
            let (node, failures_max) = match target {
                DialTarget::Node(node) if self.list.is_temporary(node) => {
                    (node, FAILURES_TEMPORARY)
                }
                DialTarget::Node(node) if self.list.is_stranger(node) => (node, FAILURES_STRANGER),
                DialTarget::Node(_) | DialTarget::Address(_) => return true,
            };
            entry.failures < failures_max
                || entry.origin == AddressOrigin::Configured
                || entry.is_relayed
                || is_neighbour(node)
        });
    }

    /// Adds an address. A trailing `/p2p` identifies its node. Of an address through a relay, only the relay is added.
    ///
    /// Ignores this node's own addresses, overlong addresses and undialable addresses (no TCP port, unspecified IP).
    pub(crate) fn add(&mut self, now: Instant, address: &Multiaddr, origin: AddressOrigin) {
        if let Some((node, address)) = split(&first_hop(address)) {
            self.add_bare(now, node, address, origin);
        }
    }

    /// Adds an address without its `/p2p` part. A known address is dialed anew only if mDNS has just seen it again.
    fn add_bare(
        &mut self,
        now: Instant,
        node: Option<NodeId>,
        address: Multiaddr,
        origin: AddressOrigin,
    ) {
        if node == Some(self.me) || !is_dialable(&address) {
            return;
        }
        let target = node.map_or_else(|| DialTarget::Address(address.clone()), DialTarget::Node);
        if let Some(entry) = self.targets.get_mut(&target) {
            if entry.addresses.contains(&address) {
                entry.origin = entry.origin.min(origin);
                if origin == AddressOrigin::Discovered {
                    let first = self.first_dial(now, &target, origin);
                    if let Some(entry) = self.targets.get_mut(&target) {
                        entry.dial_by(first);
                    }
                }
                return;
            }
            if origin == AddressOrigin::Reported && entry.addresses.len() == ADDRESSES_MAX {
                return;
            }
        } else if !self.make_capacity(now, origin) {
            return;
        }
        let first = self.first_dial(now, &target, origin);
        let entry = self.targets.entry(target).or_insert_with(|| DialEntry {
            addresses: Vec::new(),
            origin,
            state: DialState::Waiting(first),
            failures: 0,
            refused: false,
            lost: None,
            was_tried: false,
            is_relayed: false,
        });
        entry.origin = entry.origin.min(origin);
        if entry.addresses.len() == ADDRESSES_MAX {
            let worth = |known: &Multiaddr| (is_web(known), is_named(known), is_public(known));
            let least = (0..ADDRESSES_MAX).min_by_key(|index| worth(&entry.addresses[*index]));
            entry.addresses.remove(least.unwrap_or(0));
        }
        entry.addresses.push(address);
        self.selection.is_stale = true;
        // A new address triggers a retry, except after a refusal.
        entry.dial_by(first);
    }

    /// The known addresses of `node`, or none if it has refused this node.
    pub(crate) fn addresses_of(&self, node: NodeId) -> Vec<Multiaddr> {
        match self.targets.get(&DialTarget::Node(node)) {
            Some(entry) if !entry.refused => entry.addresses.clone(),
            Some(_) | None => Vec::new(),
        }
    }

    /// The most recently added address of `node` that has a host name.
    pub(crate) fn named_address(&self, node: NodeId) -> Option<Multiaddr> {
        let addresses = &self.targets.get(&DialTarget::Node(node))?.addresses;
        addresses.iter().rfind(|address| is_named(address)).cloned()
    }

    /// Records a direct connection to `node`. `target` is set if this node dialed.
    ///
    /// If `node` was unreachable for a while, a partition may have healed, so all other unreachable
    /// targets are retried immediately.
    pub fn on_connected(&mut self, now: Instant, node: NodeId, target: Option<&DialTarget>) {
        let mut was_lost = false;
        let by_node = DialTarget::Node(node);
        for target in [Some(&by_node), target].into_iter().flatten() {
            if let Some(entry) = self.targets.get_mut(target) {
                was_lost |= entry.failures >= FAILURES_LOST && !entry.refused;
                entry.state = DialState::Connected(node);
                entry.failures = 0;
                entry.refused = false;
                entry.was_tried = true;
            }
        }
        if was_lost {
            for (target, entry) in &mut self.targets {
                entry.dial_by(now + jitter(self.seed, target, 0, JITTER_MAX));
            }
        }
    }

    /// Records whether `node` is connected through a relay alone. It is then still dialed.
    pub(crate) fn set_relayed(&mut self, node: NodeId, is_relayed: bool) {
        if let Some(entry) = self.targets.get_mut(&DialTarget::Node(node)) {
            entry.is_relayed = is_relayed;
            entry.was_tried |= is_relayed;
        }
    }

    /// Ends the backoff for a node that is known to be online. Returns when it will be dialed.
    pub(crate) fn dial_soon(&mut self, now: Instant, node: NodeId) -> Instant {
        let target = DialTarget::Node(node);
        let soon = now + jitter(self.seed, &target, 0, JITTER_MAX);
        let Some(entry) = self.targets.get_mut(&target).filter(|entry| !entry.refused) else {
            return now;
        };
        if entry.failures > 0 {
            entry.dial_by(soon);
        }
        entry.next_dial().unwrap_or(now).max(now)
    }

    /// Records that the last direct connection to `node` has closed.
    pub(crate) fn on_disconnected(&mut self, now: Instant, node: NodeId) {
        let delay =
            BACKOFF_FIRST.mul_f64(0.5) + jitter(self.seed, &DialTarget::Node(node), 0, JITTER_MAX);
        let is_permanent = !self.list.is_temporary(&node);
        for entry in self.targets.values_mut() {
            if entry.state == DialState::Connected(node) {
                entry.state = DialState::Waiting(now + delay);
                entry.lost = is_permanent.then_some(now);
            }
        }
    }

    pub fn on_dial_failed(&mut self, now: Instant, target: &DialTarget) {
        self.postpone(now, target, false);
    }

    /// Records that either side refused the connection to `target`.
    pub(crate) fn on_dial_refused(&mut self, now: Instant, target: &DialTarget) {
        self.postpone(now, target, true);
    }

    /// Retries all targets after the machine woke up or its addresses changed.
    pub(crate) fn on_network_changed(&mut self, now: Instant) {
        for (target, entry) in &mut self.targets {
            if let DialState::Waiting(at) = &mut entry.state {
                *at = (now + jitter(self.seed, target, 0, JITTER_MAX)).min(*at);
                entry.failures = 0;
                entry.refused = false;
            }
        }
    }

    /// Returns up to `capacity` due dials and marks them as in flight.
    pub fn take_due_dials(&mut self, now: Instant, capacity: usize) -> Vec<DialCommand> {
        self.update_selection(now);
        let mut dials = Vec::new();
        // A client is waiting for these members, so their dials do not queue behind those to offline members.
        for (target, entry) in &mut self.targets {
            if let DialTarget::Node(node) = target
                && dials.len() < capacity
                && entry.is_due(now)
                && self.selection.is_awaited(now, node)
            {
                dials.push(entry.dial(target));
            }
        }
        dials.extend(self.take_due_among(now, capacity - dials.len(), DialEntry::is_public));
        dials.extend(self.take_due_among(now, capacity - dials.len(), |entry| !entry.is_public()));
        dials
    }

    /// Takes the due dials among the public or among the private targets, up to [`DIALS_MAX`] in flight for each kind.
    fn take_due_among(
        &mut self,
        now: Instant,
        capacity: usize,
        is_among: fn(&DialEntry) -> bool,
    ) -> Vec<DialCommand> {
        let is_busy = |entry: &&DialEntry| entry.state == DialState::Dialing && is_among(entry);
        let busy = self.targets.values().filter(is_busy).count();
        let mut due = Vec::new();
        for (target, entry) in &mut self.targets {
            if entry.is_due(now)
                && is_among(entry)
                && entry.should_dial(now, target, &self.selection)
            {
                due.push((target, entry));
            }
        }
        // Nodes that a relay already reaches come last, and CI jobs come after other members.
        let is_temporary = |node: NodeId| self.list.is_temporary(&node);
        due.sort_by_key(|(target, entry)| {
            let is_job = target.node().is_some_and(is_temporary);
            (entry.is_relayed, is_job, entry.next_dial())
        });
        due.into_iter()
            .take(capacity.min(DIALS_MAX.saturating_sub(busy)))
            .map(|(target, entry)| entry.dial(target))
            .collect()
    }

    /// When the next dial becomes due. Ignores dials that are already due and only wait for capacity.
    pub(crate) fn next_due_after(&self, now: Instant) -> Option<Instant> {
        let times = self.targets.values().filter_map(DialEntry::next_dial);
        times.filter(|at| *at > now).min()
    }

    /// Whether every target that should be dialed has connected or finished one attempt.
    pub(crate) fn has_tried_all(&self, now: Instant) -> bool {
        self.targets.iter().all(|(target, entry)| {
            entry.was_tried || !entry.should_dial(now, target, &self.selection)
        })
    }

    /// All known addresses, in the form that [`Dialer::add`] takes. Unverified ones are returned as `Remembered`.
    pub(crate) fn known_addresses(&self) -> impl Iterator<Item = (Multiaddr, AddressOrigin)> {
        self.targets.iter().flat_map(|(target, entry)| {
            let origin = entry.origin.min(AddressOrigin::Remembered);
            (entry.addresses.iter()).map(move |address| (join(target.node(), address), origin))
        })
    }

    /// Schedules the next dial after a failed one. The constants above explain each limit on the backoff.
    fn postpone(&mut self, now: Instant, target: &DialTarget, refused: bool) {
        let mut lost_count: u32 = 0;
        for (target, entry) in &self.targets {
            let is_lost = entry.lost.is_some() && !matches!(entry.state, DialState::Connected(_));
            lost_count += u32::from(is_lost && entry.should_dial(now, target, &self.selection));
        }
        let entry = self.targets.get_mut(target);
        let Some(entry) = entry.filter(|entry| entry.state == DialState::Dialing) else {
            return;
        };
        entry.was_tried = true;
        if let DialTarget::Node(node) = target {
            self.selection.on_dial_failed(*node);
        }
        if refused != entry.refused {
            entry.failures = 0;
            entry.refused = refused;
        }
        entry.failures = entry.failures.saturating_add(1);
        let for_lost_peers = BACKOFF_PER_LOST_PEER * lost_count;
        let ago = entry.lost.map(|lost| now.saturating_duration_since(lost));
        let of_lost = |ago| BACKOFF_CAPS.iter().find(|(within, _)| ago < *within);
        let (first, max) = match ago.and_then(of_lost) {
            _ if refused => (BACKOFF_REFUSED, BACKOFF_MAX),
            _ if entry.is_relayed => (BACKOFF_FIRST, BACKOFF_RELAYED_MAX),
            None if entry.origin <= AddressOrigin::Ticket
                && entry.lost.is_none()
                && entry.is_public() =>
            {
                (BACKOFF_FIRST, BACKOFF_AWAITED_MAX)
            }
            Some((_, max)) => (BACKOFF_FIRST, for_lost_peers.clamp(*max, BACKOFF_MAX)),
            None => (BACKOFF_FIRST, BACKOFF_MAX),
        };
        let pause = Backoff { first, max }.pause(entry.failures - 1);
        // The jitter spreads the pause between 0.5 and 1.5 times its value.
        let pause = pause / 2 + jitter(self.seed, target, entry.failures, pause);
        entry.state = DialState::Waiting(now + pause);
    }

    /// Evicts a target if the table is full. Returns `false` if an address of this origin may not evict any.
    fn make_capacity(&mut self, now: Instant, origin: AddressOrigin) -> bool {
        if self.targets.len() < TARGETS_MAX {
            return true;
        }
        let is_verified = origin <= AddressOrigin::Remembered;
        let is_unused = |target: &DialTarget| {
            target.node().is_some_and(|node| {
                !self.needs_connection(now, &node) && !self.list.addresses(&node).is_empty()
            })
        };
        let worst = (self.targets.iter())
            .filter(|(_, entry)| {
                entry.origin > AddressOrigin::Ticket && matches!(entry.state, DialState::Waiting(_))
            })
            // An unverified address only evicts failed targets, or unneeded ones whose addresses the member list has.
            .filter(|(target, entry)| is_verified || entry.failures > 0 || is_unused(target))
            .max_by_key(|(target, entry)| (is_unused(target), entry.refused, entry.failures))
            .map(|(target, _)| target.clone());
        worst.is_some_and(|target| self.targets.remove(&target).is_some())
    }

    /// The next time slot for an unverified address: [`UNVERIFIED_BURST`] now, then one per
    /// [`UNVERIFIED_INTERVAL`]. Any host on the network can announce fake nodes.
    fn next_unverified_slot(&mut self, now: Instant) -> Instant {
        let earliest = now.checked_sub(UNVERIFIED_INTERVAL * UNVERIFIED_BURST);
        let until = self.unverified_until.max(earliest).unwrap_or(now);
        // At most `TARGETS_MAX` targets are waiting.
        let latest = now + UNVERIFIED_INTERVAL * TARGETS_MAX as u32;
        let turn = latest.min(until + UNVERIFIED_INTERVAL);
        self.unverified_until = Some(turn);
        turn
    }

    /// When to dial an address that has just been added or discovered again.
    fn first_dial(&mut self, now: Instant, target: &DialTarget, origin: AddressOrigin) -> Instant {
        let soon = now + jitter(self.seed, target, 0, JITTER_MAX);
        match (origin, target) {
            (AddressOrigin::Configured | AddressOrigin::Ticket, _) => now,
            (AddressOrigin::Remembered, _) => soon,
            (_, DialTarget::Node(node)) if *node < self.me => {
                self.next_unverified_slot(now).max(soon + TIE_BREAK_DELAY)
            }
            _ => self.next_unverified_slot(now).max(soon),
        }
    }
}

impl DialEntry {
    /// Whether to dial this target. A node without peers dials all targets, since its member list may be stale.
    fn should_dial(&self, now: Instant, target: &DialTarget, selection: &PeerSelection) -> bool {
        let node = target.node();
        self.origin == AddressOrigin::Configured
            || self.is_relayed
            || selection.peer_count() == 0
            || node.is_none_or(|node| selection.needs_connection(now, &node))
    }

    fn is_due(&self, now: Instant) -> bool {
        self.next_dial().is_some_and(|at| at <= now)
    }

    fn dial(&mut self, target: &DialTarget) -> DialCommand {
        self.state = DialState::Dialing;
        DialCommand {
            target: target.clone(),
            addresses: self.addresses.clone(),
            is_requested: self.origin == AddressOrigin::Configured
                || (self.origin == AddressOrigin::Ticket && self.lost.is_none()),
        }
    }

    fn is_public(&self) -> bool {
        self.addresses.iter().any(is_public)
    }

    fn next_dial(&self) -> Option<Instant> {
        match self.state {
            DialState::Waiting(at) => Some(at),
            DialState::Dialing | DialState::Connected(_) => None,
        }
    }

    /// Moves the next dial to `to` if that is earlier, except after a refusal.
    fn dial_by(&mut self, to: Instant) {
        if let DialState::Waiting(at) = &mut self.state
            && !self.refused
        {
            *at = to.min(*at);
        }
    }
}

/// A deterministic duration less than `below`.
fn jitter(seed: u64, target: &DialTarget, round: u32, below: Duration) -> Duration {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&seed.to_le_bytes());
    hasher.update(&round.to_le_bytes());
    match target {
        DialTarget::Node(node) => hasher.update(node.as_bytes()),
        DialTarget::Address(address) => hasher.update(address.as_ref()),
    };
    let [low, high, ..] = *hasher.finalize().as_bytes();
    below * u32::from(u16::from_le_bytes([low, high])) / (1 << 16)
}

#[cfg(test)]
mod tests;
