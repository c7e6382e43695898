//! Per-peer statistics with which the download scheduler chooses sources, and the bans of peers that sent bad data.
//!
//! One table serves all downloads of a node. It outlives connections, so a ban does too. Whether a peer is alive comes
//! from its [`PeerLink`](crate::link::PeerLink), as a [`LinkProgress`]. Times are durations since any fixed moment.

use std::collections::BTreeMap;
use std::time::Duration;

use attic_store::Backoff;

use crate::ids::NodeId;
use crate::link_speed::RATE_UNKNOWN;
use crate::progress::LinkProgress;

/// Maximum tracked peers. The least recently used is evicted, unbanned peers first.
pub const PEERS_MAX: usize = 1024;
/// Bounds of a peer's in-flight limit, in bytes.
const IN_FLIGHT_MIN: u64 = 1 << 20;
const IN_FLIGHT_MAX: u64 = 32 << 20;
/// A slow peer's limit is below [`IN_FLIGHT_MIN`]: what it sends in this time, but at least one chunk.
const QUEUE_TIME_MAX: Duration = Duration::from_secs(8);
const SLOW_IN_FLIGHT_MIN: u64 = 128 << 10;
/// Peers below this many bytes a second are assumed to share one slow physical line, such as this machine's uplink.
const SHARED_LINE_RATE: u64 = 4 << 20;
/// Duration of a peer's first ban.
pub const BANNED_FOR: Duration = Duration::from_mins(10);
/// Maximum ban duration. Each strike doubles the duration.
const BANNED_FOR_MAX: Duration = Duration::from_hours(6);
/// A past ban counts as a *strike*, which expires after this long without another.
const STRIKE_DECAY: Duration = Duration::from_hours(1);

#[derive(Debug, Default)]
pub struct PeerTable {
    peers: BTreeMap<NodeId, PeerStats>,
    /// Peers in LRU order, keyed by an increasing counter.
    uses: BTreeMap<u64, NodeId>,
    next_use: u64,
    /// How many downloads of each urgency wait for capacity at a peer.
    waiting: BTreeMap<(DownloadUrgency, NodeId), u32>,
}

/// The priority of a download, most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DownloadUrgency {
    /// A client is waiting for the download.
    Client,
    /// A client is waiting, but a server outside the cluster could deliver the NAR too.
    Replaceable,
    /// A client will request the NAR soon.
    Ahead,
    /// A background copy, which nobody waits for.
    Copy,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerSnapshot {
    /// Bytes in flight, over all downloads.
    pub(crate) outstanding: u64,
    /// The in-flight limit in bytes: twice the bandwidth-delay product.
    pub(crate) in_flight_max: u64,
    /// Preference for the next request; higher is better.
    pub(crate) score: u64,
    /// The *goodput*: the measured bytes per second while requests are in flight; 0 when unknown.
    pub(crate) goodput: u64,
    pub(crate) banned: bool,
    pub(crate) link: LinkProgress,
}

impl PeerSnapshot {
    /// Whether the peer owes no chunk.
    pub fn is_idle(&self) -> bool {
        self.outstanding == 0
    }

    /// How long a request for `bytes` would take from now. `None` while the peer's first request is still open.
    pub(crate) fn time_for(&self, now: Duration, bytes: u64) -> Option<Duration> {
        let micros = match self.goodput {
            0 if self.outstanding > 0 => return None,
            0 => 0,
            goodput => (self.outstanding + bytes).saturating_mul(1_000_000) / goodput,
        };
        Some(Duration::from_micros(micros) + self.link.delay(now))
    }
}

#[derive(Debug, Default)]
struct PeerStats {
    last_use: u64,
    link: LinkProgress,
    /// When the last delta arrived. A delta uses far less bandwidth than the requested size suggests.
    delta_at: Option<Duration>,
    goodput: u64,
    rtt: Option<Duration>,
    outstanding: u64,
    /// Start and bytes of the goodput sample that is being taken.
    window_start: Duration,
    window_bytes: u64,
    banned_until: Option<Duration>,
    strikes: u32,
    last_strike: Duration,
}

impl PeerTable {
    pub fn record_request(&mut self, now: Duration, node: NodeId, bytes: u64) {
        let peer = self.touch(node);
        if peer.outstanding == 0 {
            peer.window_start = now;
            peer.window_bytes = 0;
        }
        peer.outstanding += bytes;
    }

    pub fn record_arrival(&mut self, now: Duration, node: NodeId, bytes: u64) {
        let peer = self.touch(node);
        peer.outstanding = peer.outstanding.saturating_sub(bytes);
        peer.window_bytes += bytes;
        peer.sample(now);
    }

    /// Records that requested `bytes` have arrived as a delta of `delta_len` bytes.
    pub fn record_delta(&mut self, now: Duration, node: NodeId, bytes: u64, delta_len: u64) {
        let peer = self.touch(node);
        peer.outstanding = peer.outstanding.saturating_sub(bytes);
        peer.window_bytes += delta_len;
        peer.delta_at = Some(now);
        // Short deltas do not fill the link, so they give only a lower bound on its rate.
        let known = peer.goodput;
        peer.sample(now);
        peer.goodput = peer.goodput.max(known);
    }

    /// Records that requested `bytes` will not arrive, or no longer matter.
    pub fn record_abandoned(&mut self, node: NodeId, bytes: u64) {
        let peer = self.touch(node);
        peer.outstanding = peer.outstanding.saturating_sub(bytes);
    }

    /// Records a round-trip sample from a ping or from the first response after an idle period.
    pub fn observe_rtt(&mut self, node: NodeId, rtt: Duration) {
        let peer = self.touch(node);
        peer.rtt = Some(peer.rtt.map_or(rtt, |known| known.min(rtt)));
    }

    /// Updates the progress of the peer's link.
    pub fn observe_link(&mut self, node: NodeId, link: LinkProgress) {
        self.touch(node).link = link;
    }

    /// Records that a download begins to wait for capacity at a peer.
    pub(crate) fn enqueue(&mut self, urgency: DownloadUrgency, node: NodeId) {
        *self.waiting.entry((urgency, node)).or_default() += 1;
    }

    pub(crate) fn dequeue(&mut self, urgency: DownloadUrgency, node: NodeId) {
        if let Some(count @ 2..) = self.waiting.remove(&(urgency, node)) {
            self.waiting.insert((urgency, node), count - 1);
        }
    }

    /// Whether a more urgent download waits for the peer. A background copy from a slow peer also yields to those that
    /// wait for other slow peers, since they may share a line.
    pub(crate) fn is_outranked(&self, urgency: DownloadUrgency, node: &NodeId) -> bool {
        let is_slow = |node| {
            let peer = self.peers.get(node);
            peer.is_some_and(|peer| (1..SHARED_LINE_RATE).contains(&peer.goodput))
        };
        let yields_line = urgency == DownloadUrgency::Copy && is_slow(node);
        self.waiting
            .keys()
            .take_while(|(other, _)| *other < urgency)
            .any(|(_, peer)| peer == node || (yields_line && is_slow(peer)))
    }

    /// Bans the peer and returns the duration, which grows with repeated strikes.
    pub fn ban(&mut self, now: Duration, node: NodeId) -> Duration {
        let peer = self.touch(node);
        peer.strikes = peer.active_strikes(now).saturating_add(1);
        peer.last_strike = now;
        let backoff = Backoff {
            first: BANNED_FOR,
            max: BANNED_FOR_MAX,
        };
        let time = backoff.pause(peer.strikes - 1);
        peer.banned_until = Some(now + time);
        time
    }

    /// The peer's unexpired strikes.
    pub fn strikes(&self, now: Duration, node: &NodeId) -> u32 {
        let peer = self.peers.get(node);
        peer.map_or(0, |peer| peer.active_strikes(now))
    }

    /// When the peer's ban ends, if it is banned.
    pub fn banned_until(&self, now: Duration, node: &NodeId) -> Option<Duration> {
        let peer = self.peers.get(node)?;
        peer.banned_until.filter(|until| *until > now)
    }

    /// A snapshot of the peer. Unknown peers get a decent score so that they are tried.
    pub fn snapshot(&self, now: Duration, node: &NodeId) -> PeerSnapshot {
        let unknown = PeerStats::default();
        let peer = self.peers.get(node).unwrap_or(&unknown);
        let filled = peer.bandwidth_delay();
        PeerSnapshot {
            outstanding: peer.outstanding,
            in_flight_max: (2 * filled).clamp(peer.in_flight_min(now), IN_FLIGHT_MAX),
            link: peer.link,
            score: peer.score(),
            goodput: peer.goodput,
            banned: peer.banned_until.is_some_and(|until| until > now),
        }
    }

    /// All peers, by id.
    pub fn snapshots(&self, now: Duration) -> impl Iterator<Item = PeerSnapshot> + '_ {
        self.peers.keys().map(move |node| self.snapshot(now, node))
    }

    fn touch(&mut self, node: NodeId) -> &mut PeerStats {
        if self.peers.len() >= PEERS_MAX && !self.peers.contains_key(&node) {
            self.evict_one();
        }
        self.next_use += 1;
        let peer = self.peers.entry(node).or_default();
        self.uses.remove(&peer.last_use);
        peer.last_use = self.next_use;
        self.uses.insert(self.next_use, node);
        peer
    }

    /// Evicts the least recently used peer, preferring unbanned peers.
    fn evict_one(&mut self) {
        let unbanned = |node: &&NodeId| self.peers[*node].banned_until.is_none();
        let forgotten = self.uses.values().find(unbanned);
        if let Some(node) = forgotten.or_else(|| self.uses.values().next()).copied()
            && let Some(peer) = self.peers.remove(&node)
        {
            self.uses.remove(&peer.last_use);
        }
    }
}

impl PeerStats {
    fn active_strikes(&self, now: Duration) -> u32 {
        let expired = now.saturating_sub(self.last_strike).as_secs() / STRIKE_DECAY.as_secs();
        let expired = u32::try_from(expired).unwrap_or(u32::MAX);
        self.strikes.saturating_sub(expired)
    }

    /// Goodput divided by bytes in flight, scaled so that fewer than [`SCORE_SCALE`] bytes in flight hardly matter.
    fn score(&self) -> u64 {
        let goodput = match self.goodput {
            0 => RATE_UNKNOWN,
            known => known,
        };
        goodput.saturating_mul(SCORE_SCALE) / (SCORE_SCALE + self.outstanding)
    }

    /// The floor of the in-flight limit. It is lower for a slow peer, unless that sends deltas, which are much smaller.
    fn in_flight_min(&self, now: Duration) -> u64 {
        if self.goodput == 0 || self.delta_at.is_some_and(|at| now < at + QUEUE_TIME_MAX) {
            return IN_FLIGHT_MIN;
        }
        self.goodput
            .saturating_mul(QUEUE_TIME_MAX.as_secs())
            .clamp(SLOW_IN_FLIGHT_MIN, IN_FLIGHT_MIN)
    }

    fn bandwidth_delay(&self) -> u64 {
        let micros = self.rtt.map_or(0, |rtt| rtt.as_micros());
        let bytes = u128::from(self.goodput) * micros / 1_000_000;
        u64::try_from(bytes).unwrap_or(u64::MAX).min(IN_FLIGHT_MAX)
    }

    /// Takes a goodput sample once arrivals span more than a burst or no bytes are in flight.
    fn sample(&mut self, now: Duration) {
        let span = now.saturating_sub(self.window_start);
        let enough = span >= SAMPLE_SPAN.max(2 * self.rtt.unwrap_or_default());
        if span.is_zero() || !(enough || self.outstanding == 0) {
            return;
        }
        let rate = u128::from(self.window_bytes) * 1_000_000_000 / span.as_nanos();
        let rate = u64::try_from(rate).unwrap_or(u64::MAX).max(1);
        // Rise quickly, so that long fat pipes fill within seconds, and fall slowly.
        self.goodput = match self.goodput {
            0 => rate,
            known if rate > known => known + (rate - known).div_ceil(2),
            known => known - (known - rate) / 8,
        };
        self.window_start = now;
        self.window_bytes = 0;
    }
}

/// Arrivals are averaged over at least this long.
const SAMPLE_SPAN: Duration = Duration::from_millis(20);
const SCORE_SCALE: u64 = 64 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u64) -> NodeId {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&number.to_be_bytes());
        NodeId::from_bytes(bytes)
    }

    fn score(table: &PeerTable, number: u64) -> u64 {
        table.snapshot(at(50), &node(number)).score
    }

    fn at(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn long_fat_pipe_fills_within_two_seconds() {
        // 1 Gbit/s, 50 ms there and back: 6.25 MB fill it.
        let rate = 125_000_000u64;
        let rtt = at(50);
        let peer = node(1);
        let mut table = PeerTable::default();
        table.observe_rtt(peer, rtt);
        let mut now = at(0);
        while now < at(2_000) {
            let bytes = table.snapshot(now, &peer).in_flight_max;
            table.record_request(now, peer, bytes);
            now += rtt.max(Duration::from_micros(bytes * 1_000_000 / rate));
            table.record_arrival(now, peer, bytes);
        }
        let in_flight = table.snapshot(now, &peer).in_flight_max;
        assert!(in_flight >= 10 << 20, "{in_flight}");
    }

    #[test]
    fn bans_grow_and_decay() {
        let mut table = PeerTable::default();
        let liar = node(1);
        let mut now = at(1);
        assert_eq!(table.ban(now, liar), BANNED_FOR);
        assert!(table.banned_until(now, &liar).is_some());
        now += BANNED_FOR;
        assert!(table.banned_until(now, &liar).is_none());
        assert_eq!(table.ban(now, liar), BANNED_FOR * 2);
        assert_eq!(table.strikes(now, &liar), 2);
        now += STRIKE_DECAY;
        assert_eq!(table.strikes(now, &liar), 1);
        now += STRIKE_DECAY;
        assert_eq!(table.strikes(now, &liar), 0);
        assert_eq!(table.ban(now, liar), BANNED_FOR);
        for _ in 0..100 {
            table.ban(now, liar);
        }
        assert_eq!(table.ban(now, liar), BANNED_FOR_MAX);
    }

    #[test]
    fn the_table_is_bounded_and_keeps_bans() {
        let mut table = PeerTable::default();
        table.ban(at(0), node(0));
        for number in 1..3 * PEERS_MAX as u64 {
            table.record_request(at(0), node(number), 1);
        }
        assert_eq!(table.snapshots(at(0)).count(), PEERS_MAX);
        assert_eq!(table.uses.len(), PEERS_MAX);
        assert!(table.banned_until(at(1), &node(0)).is_some());
    }

    #[test]
    fn idle_and_fast_peers_score_higher() {
        let mut table = PeerTable::default();
        table.record_request(at(0), node(1), 8 << 20);
        assert!(score(&table, 2) > score(&table, 1));
        table.record_arrival(at(50), node(1), 8 << 20);
        assert!(score(&table, 1) > score(&table, 2));
        table.record_abandoned(node(1), 1);
        assert_eq!(table.snapshot(at(50), &node(1)).outstanding, 0);
    }
}
