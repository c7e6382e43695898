//! Schedules dials. Uses no clock, sockets or randomness.
//!
//! Addresses come from the configuration, tickets, mDNS and peers (their own and other nodes'). The
//! dialer dials every known node that is not connected: immediately, then with backoff, and
//! immediately again when the network changes or a lost peer returns. Recently connected peers are
//! retried every few seconds. Time is an argument and jitter is derived from a seed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;

use crate::ids::NodeId;

/// Maximum known targets. When full, the least reachable target that is not configured is evicted.
pub const TARGETS_MAX: usize = 512;

/// Maximum addresses per node. When full, the oldest is evicted.
pub const ADDRESSES_MAX: usize = 8;

/// Longest address, in bytes of its binary form.
pub const ADDRESS_LEN_MAX: usize = 128;

/// Attempts in progress at a time.
const DIALS_MAX: usize = 16;

/// The initial backoff. Doubles with each further failure.
const PAUSE_FIRST: Duration = Duration::from_secs(1);
/// Maximum backoff by time since the last connection closed. Partitions usually heal, and only a
/// dial detects that. Other targets use `PAUSE_MAX`.
const PAUSES_MAX: [(Duration, Duration); 2] = [
    (Duration::from_secs(3600), PAUSE_LOST_MAX),
    (Duration::from_secs(24 * 3600), Duration::from_secs(60)),
];
/// Maximum backoff for a peer that was connected within the last hour. It is raised when many peers
/// are unreachable, to leave room for other dials.
pub const PAUSE_LOST_MAX: Duration = Duration::from_secs(6);
/// The backoff cap is at least this much per lost peer, to leave room for other dials.
const LOST_PAUSE: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(5 * 60);
/// The backoff after a refusal, which only an operator can resolve.
const PAUSE_REFUSED: Duration = Duration::from_secs(60);
/// A peer that returns after this many failures suggests that a partition healed.
const FAILURES_LOST: u32 = 3;
/// Maximum jitter of the first dials after a change, so that nodes do not all dial at once.
const SPREAD: Duration = Duration::from_millis(250);
/// Extra delay for one of two nodes that discover each other, so that only the other dials.
const COURTESY: Duration = Duration::from_millis(500);

/// Burst size and interval for dialing unverified addresses.
const STRANGERS_AT_ONCE: u32 = 32;
const STRANGER_PAUSE: Duration = Duration::from_millis(100);

/// How an address became known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// From the configuration or a ticket. Never evicted.
    Configured,
    /// Worked before, or was announced by the peer itself.
    Remembered,
    /// From mDNS. Both sides discover each other at the same time, and the node may not be a
    /// member.
    Discovered,
    /// Reported by a peer for another node. Never evicts an address.
    Told,
}

impl Origin {
    /// Whether a third party may have forged the address.
    fn is_hearsay(self) -> bool {
        matches!(self, Origin::Discovered | Origin::Told)
    }
}

/// A dial target.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    /// A node by its id.
    Node(NodeId),
    /// Any node at this address.
    Address(Multiaddr),
}

/// An attempt to make.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dial {
    /// The target to dial.
    pub target: Target,
    /// Its addresses, without a trailing `/p2p`. Never empty.
    pub addresses: Vec<Multiaddr>,
}

/// Keeps addresses and decides about attempts.
#[derive(Debug)]
pub struct Dialer {
    me: NodeId,
    seed: u64,
    targets: BTreeMap<Target, Entry>,
    /// The last time slot assigned to an unverified address.
    strangers_until: Option<Instant>,
}

#[derive(Debug)]
struct Entry {
    /// Oldest first.
    addresses: Vec<Multiaddr>,
    configured: bool,
    state: State,
    /// Attempts in a row that failed.
    failures: u32,
    /// Whether the last attempt was refused.
    refused: bool,
    /// When the last connection closed.
    lost: Option<Instant>,
    /// Whether an attempt has ended, or the node connected by itself.
    tried: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Not connected. Holds the time of the next dial.
    Waiting(Instant),
    Dialing,
    /// Connected. For an address target, holds the node that answered.
    Connected(NodeId),
}

impl Dialer {
    /// Creates an empty dialer. `seed` determines the jitter and should differ between nodes.
    pub fn new(me: NodeId, seed: u64) -> Dialer {
        Dialer {
            me,
            seed,
            targets: BTreeMap::new(),
            strangers_until: None,
        }
    }

    /// Adds an address. A trailing `/p2p` identifies its node.
    ///
    /// Ignores this node's own addresses, overlong addresses and undialable addresses (no TCP port,
    /// unspecified IP).
    pub fn learn(&mut self, now: Instant, address: &Multiaddr, origin: Origin) {
        let Some((node, address)) = split(address) else {
            return;
        };
        if node == Some(self.me) || !is_dialable(&address) {
            return;
        }
        // A relay needs the id of the destination.
        if node.is_none() && is_circuit(&address) {
            return;
        }
        let target = match node {
            Some(node) => Target::Node(node),
            None => Target::Address(address.clone()),
        };
        if let Some(entry) = self.targets.get_mut(&target) {
            if entry.addresses.contains(&address) {
                entry.configured |= origin == Origin::Configured;
                if origin == Origin::Discovered {
                    self.try_again(now, &target);
                }
                return;
            }
            if origin == Origin::Told && entry.addresses.len() == ADDRESSES_MAX {
                return;
            }
        }
        if !self.targets.contains_key(&target) && !self.make_room(origin) {
            return;
        }
        let mut first = now + self.delay_first(&target, origin);
        if origin.is_hearsay() {
            first = first.max(self.turn_of_stranger(now));
        }
        let entry = self.targets.entry(target).or_insert_with(|| Entry {
            addresses: Vec::new(),
            configured: false,
            state: State::Waiting(first),
            failures: 0,
            refused: false,
            lost: None,
            tried: false,
        });
        entry.configured |= origin == Origin::Configured;
        if entry.addresses.len() == ADDRESSES_MAX {
            entry.addresses.remove(0);
        }
        entry.addresses.push(address);
        // A new address triggers a retry, except after a refusal.
        entry.bring_forward(first);
    }

    /// Records a connection to `node`. `target` is set if this node dialed.
    ///
    /// If `node` was unreachable for a while, a partition may have healed, so all other unreachable
    /// targets are retried immediately.
    pub fn connected(&mut self, now: Instant, node: NodeId, target: Option<&Target>) {
        let mut was_lost = false;
        for target in [Some(&Target::Node(node)), target].into_iter().flatten() {
            if let Some(entry) = self.targets.get_mut(target) {
                was_lost |= entry.failures >= FAILURES_LOST && !entry.refused;
                entry.state = State::Connected(node);
                (entry.failures, entry.refused) = (0, false);
                entry.tried = true;
            }
        }
        if was_lost {
            let seed = self.seed;
            for (target, entry) in &mut self.targets {
                entry.bring_forward(now + jitter(seed, target, 0, SPREAD));
            }
        }
    }

    /// Retries a target whose known address was discovered again.
    fn try_again(&mut self, now: Instant, target: &Target) {
        let first = now + self.delay_first(target, Origin::Discovered);
        let first = first.max(self.turn_of_stranger(now));
        if let Some(entry) = self.targets.get_mut(target) {
            entry.bring_forward(first);
        }
    }

    /// The last connection to `node` is gone.
    pub fn disconnected(&mut self, now: Instant, node: NodeId) {
        let delay = PAUSE_FIRST.mul_f64(0.5) + self.jitter(&Target::Node(node), 0, SPREAD);
        for entry in self.targets.values_mut() {
            if entry.state == State::Connected(node) {
                entry.state = State::Waiting(now + delay);
                entry.lost = Some(now);
            }
        }
    }

    /// Records that `target` was unreachable.
    pub fn failed(&mut self, now: Instant, target: &Target) {
        self.postpone(now, target, false);
    }

    /// Records that either side refused the connection to `target`.
    pub fn refused(&mut self, now: Instant, target: &Target) {
        self.postpone(now, target, true);
    }

    /// Retries all targets after the machine woke up or its addresses changed.
    pub fn network_changed(&mut self, now: Instant) {
        let seed = self.seed;
        for (target, entry) in &mut self.targets {
            if let State::Waiting(at) = &mut entry.state {
                *at = (now + jitter(seed, target, 0, SPREAD)).min(*at);
                (entry.failures, entry.refused) = (0, false);
            }
        }
    }

    /// Returns up to `room` due dials and marks them as in flight.
    pub fn due(&mut self, now: Instant, room: usize) -> Vec<Dial> {
        let busy = (self.targets.values())
            .filter(|entry| entry.state == State::Dialing)
            .count();
        let room = room.min(DIALS_MAX.saturating_sub(busy));
        let mut due: Vec<_> = (self.targets.iter_mut())
            .filter_map(|(target, entry)| match entry.state {
                State::Waiting(at) if at <= now => Some((at, target, entry)),
                _ => None,
            })
            .collect();
        due.sort_by_key(|(at, ..)| *at);
        (due.into_iter().take(room))
            .map(|(_, target, entry)| {
                entry.state = State::Dialing;
                Dial {
                    target: target.clone(),
                    addresses: entry.addresses.clone(),
                }
            })
            .collect()
    }

    /// When [`Dialer::due`] next returns a dial, absent other events.
    pub fn next_wake(&self) -> Option<Instant> {
        let waiting = self.targets.values().filter_map(|entry| match entry.state {
            State::Waiting(at) => Some(at),
            State::Dialing | State::Connected(_) => None,
        });
        waiting.min()
    }

    /// Whether every target has connected or finished one dial attempt.
    pub fn has_tried_all(&self) -> bool {
        self.targets.values().all(|entry| entry.tried)
    }

    /// The addresses known for `node`.
    pub fn addresses(&self, node: NodeId) -> &[Multiaddr] {
        let entry = self.targets.get(&Target::Node(node));
        entry.map_or(&[], |entry| &entry.addresses)
    }

    /// All known addresses, in the form that [`Dialer::learn`] takes.
    pub fn known(&self) -> impl Iterator<Item = (Multiaddr, Origin)> {
        self.targets.iter().flat_map(|(target, entry)| {
            let origin = match entry.configured {
                true => Origin::Configured,
                false => Origin::Remembered,
            };
            (entry.addresses.iter()).map(move |address| (whole(target, address), origin))
        })
    }

    fn postpone(&mut self, now: Instant, target: &Target, refused: bool) {
        let seed = self.seed;
        let is_lost =
            |entry: &&Entry| entry.lost.is_some() && !matches!(entry.state, State::Connected(_));
        let lost_count = self.targets.values().filter(is_lost).count() as u32;
        let Some(entry) = self.targets.get_mut(target) else {
            return;
        };
        if entry.state != State::Dialing {
            return;
        }
        entry.tried = true;
        if refused != entry.refused {
            (entry.failures, entry.refused) = (0, refused);
        }
        entry.failures = entry.failures.saturating_add(1);
        let crowd = LOST_PAUSE * lost_count;
        let ago = entry.lost.map(|lost| now.saturating_duration_since(lost));
        let of_lost = |ago| PAUSES_MAX.iter().find(|(lately, _)| ago < *lately);
        let (first, max) = match refused {
            true => (PAUSE_REFUSED, PAUSE_MAX),
            false => {
                let max = ago.and_then(of_lost).map(|(_, max)| crowd.max(*max));
                (PAUSE_FIRST, max.unwrap_or(PAUSE_MAX).min(PAUSE_MAX))
            }
        };
        let doublings = (entry.failures - 1).min(DOUBLINGS_MAX);
        let pause = first.saturating_mul(1 << doublings).min(max);
        // Between half of the pause and one and a half.
        let pause = pause / 2 + jitter(seed, target, entry.failures, pause);
        entry.state = State::Waiting(now + pause);
    }

    /// Makes room for a new target. Returns `false` if this origin may not evict any.
    fn make_room(&mut self, origin: Origin) -> bool {
        if self.targets.len() < TARGETS_MAX {
            return true;
        }
        let worst = (self.targets.iter())
            .filter(|(_, entry)| !entry.configured && matches!(entry.state, State::Waiting(_)))
            // An unverified address only evicts targets that have failed.
            .filter(|(_, entry)| !origin.is_hearsay() || entry.failures > 0)
            .max_by_key(|(_, entry)| (entry.refused, entry.failures))
            .map(|(target, _)| target.clone());
        worst.is_some_and(|target| self.targets.remove(&target).is_some())
    }

    /// The next time slot for an unverified address: [`STRANGERS_AT_ONCE`] now, then one per
    /// [`STRANGER_PAUSE`]. Any host on the network can announce fake nodes.
    fn turn_of_stranger(&mut self, now: Instant) -> Instant {
        let earliest = now.checked_sub(STRANGER_PAUSE * STRANGERS_AT_ONCE);
        let until = self.strangers_until.max(earliest).unwrap_or(now);
        // At most `TARGETS_MAX` targets are waiting.
        let latest = now + STRANGER_PAUSE * TARGETS_MAX as u32;
        let turn = latest.min(until + STRANGER_PAUSE);
        self.strangers_until = Some(turn);
        turn
    }

    fn delay_first(&self, target: &Target, origin: Origin) -> Duration {
        match (origin, target) {
            (Origin::Configured, _) => Duration::ZERO,
            (Origin::Discovered | Origin::Told, Target::Node(node)) if *node < self.me => {
                COURTESY + self.jitter(target, 0, SPREAD)
            }
            _ => self.jitter(target, 0, SPREAD),
        }
    }

    fn jitter(&self, target: &Target, round: u32, below: Duration) -> Duration {
        jitter(self.seed, target, round, below)
    }
}

impl Entry {
    /// Moves the next dial to `to` if that is earlier, except after a refusal.
    fn bring_forward(&mut self, to: Instant) {
        if let State::Waiting(at) = &mut self.state
            && !self.refused
        {
            *at = to.min(*at);
        }
    }
}

/// Enough doublings to reach the maximum backoff.
const DOUBLINGS_MAX: u32 = 16;

/// A deterministic duration less than `below`.
fn jitter(seed: u64, target: &Target, round: u32, below: Duration) -> Duration {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&seed.to_le_bytes());
    hasher.update(&round.to_le_bytes());
    match target {
        Target::Node(node) => hasher.update(node.as_bytes()),
        Target::Address(address) => hasher.update(address.as_ref()),
    };
    let bytes = hasher.finalize();
    let share = u32::from(u16::from_le_bytes([
        bytes.as_bytes()[0],
        bytes.as_bytes()[1],
    ]));
    below * share / (1 << 16)
}

/// Splits off a trailing `/p2p`. `None` if it is not a valid node id.
pub(crate) fn split(address: &Multiaddr) -> Option<(Option<NodeId>, Multiaddr)> {
    let mut rest = address.clone();
    match rest.iter().last() {
        Some(Protocol::P2p(peer)) => {
            rest.pop();
            Some((Some(NodeId::from_peer_id(&peer)?), rest))
        }
        _ => Some((None, rest)),
    }
}

/// Appends the target's node id, if any, to the address.
fn whole(target: &Target, address: &Multiaddr) -> Multiaddr {
    match target {
        Target::Node(node) => match node.peer_id() {
            Some(peer) => address.clone().with(Protocol::P2p(peer)),
            None => address.clone(),
        },
        Target::Address(address) => address.clone(),
    }
}

/// Whether an address leads through a relay.
pub(crate) fn is_circuit(address: &Multiaddr) -> bool {
    address.iter().any(|part| part == Protocol::P2pCircuit)
}

/// Whether an address is exactly a host and TCP port, optionally followed by a relay circuit.
pub(crate) fn is_dialable(address: &Multiaddr) -> bool {
    let mut parts = address.iter();
    let host = match parts.next() {
        Some(Protocol::Ip4(ip)) => !ip.is_unspecified() && !ip.is_multicast(),
        Some(Protocol::Ip6(ip)) => !ip.is_unspecified() && !ip.is_multicast(),
        Some(Protocol::Dns(_) | Protocol::Dns4(_) | Protocol::Dns6(_)) => true,
        _ => false,
    };
    let port = matches!(parts.next(), Some(Protocol::Tcp(port)) if port != 0);
    let rest = matches!(
        (parts.next(), parts.next(), parts.next()),
        (None, ..) | (Some(Protocol::P2p(_)), Some(Protocol::P2pCircuit), None)
    );
    host && port && rest && address.len() <= ADDRESS_LEN_MAX
}

/// Whether an address is a host and TCP port or a relay circuit through one, optionally followed by
/// a node id.
pub fn is_node_address(address: &Multiaddr) -> bool {
    let mut place = address.clone();
    if let Some(Protocol::P2p(_)) = place.iter().last() {
        place.pop();
    }
    is_dialable(&place)
}

#[cfg(test)]
mod tests;
