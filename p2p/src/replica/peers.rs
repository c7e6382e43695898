//! Schedules sync sessions with connected peers, since gossip may lose segments.
//!
//! Data flows only to the requester, so a peer may sync back. A *round* is the periodic sync with a random peer.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use attic_store::split_mix::SplitMix64;

use crate::ids::NodeId;
use crate::reconcile::SegmentRange;
use crate::replica::pace::PeerSpeed;
use crate::time::UnixMillis;

#[derive(Debug, Default)]
pub(super) struct SyncScheduler {
    pub(super) peers: BTreeMap<NodeId, PeerSpeed>,
    /// Peers with logs that another session is fetching. They are synced when that session ends or proves slow.
    pub(super) standby: BTreeSet<NodeId>,
    /// Peers to sync with soon. The value is `true` if the peer is invited to start a sync in return.
    due: BTreeMap<NodeId, bool>,
    /// Scheduled syncs, after a failed request or when this node has new segments.
    retries: BTreeMap<NodeId, UnixMillis>,
    /// A rate limit for each peer to which gossip could not be sent: the earliest time of the next sync for that cause.
    unsent: BTreeMap<NodeId, UnixMillis>,
    pub(super) sessions: BTreeMap<NodeId, SyncSession>,
    /// The counter for request ids. It is incremented before each request, so it has the id of the last one.
    pub(super) next_id: u64,
    /// When the next round is due; `None` before the first event.
    next_round: Option<UnixMillis>,
    random: SplitMix64,
    /// Whether a peer has reported its tip of this node's log, which shows the segment numbers that are already used.
    pub(super) knows_own_tip: bool,
    /// Whether a session has fetched everything that its peer had.
    pub(super) has_caught_up: bool,
    /// Whether segments have come from the bucket since the last session that fetched everything.
    pub(super) has_new_from_bucket: bool,
    /// Whether more segments are still being read from the bucket.
    pub(super) is_reading_bucket: bool,
    /// The syncs that callers wait for, each with the last request id at that time. Only a later session counts.
    pub(super) requested: BTreeMap<NodeId, u64>,
    /// Segments taken from responses so far.
    pub(super) fetched: u64,
}

/// A sync with one peer, from hello to the last segment.
#[derive(Debug)]
pub(super) struct SyncSession {
    pub(super) peer: NodeId,
    /// The id of its first request. `id`, `sent_at` and `step` describe the request that now awaits a response.
    pub(super) first_id: u64,
    pub(super) id: u64,
    pub(super) sent_at: UnixMillis,
    pub(super) step: SyncStep,
    pub(super) targets: Vec<FetchTarget>,
    /// The logs for which [`SyncStep::Awaited`] was tried, so that each is tried only once.
    pub(super) awaited: BTreeSet<NodeId>,
    pub(super) has_received: bool,
    /// Whether segments may still be missing at the end, for example because a log was left to another session.
    pub(super) is_partial: bool,
}

impl SyncSession {
    pub(super) fn new(peer: NodeId) -> Self {
        Self {
            peer,
            first_id: 0,
            id: 0,
            sent_at: UnixMillis(0),
            step: SyncStep::Hello,
            targets: Vec::new(),
            awaited: BTreeSet::new(),
            has_received: false,
            is_partial: false,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SyncStep {
    /// Compares one hash of all tips. If it differs, the tips themselves are requested.
    Hello,
    Tips {
        /// The groups of logs whose tips were requested, one bit for each of 64.
        groups: u64,
        /// The groups to request afterwards.
        later: u64,
    },
    Pull {
        /// The segments that were requested of the first log in `targets`.
        first: SegmentRange,
    },
    /// Requests one segment of the first target, to narrow its [`LogStartBounds`].
    Probe { seq: u64 },
    /// Requests a log that is not a target, but that the targets' next segments depend on. If the cluster has dropped
    /// that log, the peer sends the records that say so, which ends the wait.
    Awaited,
    /// Checks that both nodes derive the same state from the same logs, by comparing the digests of the shards from
    /// number `first` on. The comparison is valid only while all tips still hash to `summary`.
    Shards { summary: u64, first: u8 },
    /// Requests segments that are damaged on this node.
    Repair,
}

/// A log to fetch: the peer has segments of it that this node is missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FetchTarget {
    pub(super) node: NodeId,
    /// The number of the peer's last segment.
    pub(super) to: u64,
    pub(super) kind: FetchKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FetchKind {
    /// The ones that follow this node's last.
    Next,
    /// The peer no longer has the next segment, since a checkpoint has replaced the start of the log.
    Compacted(LogStartBounds),
    /// The peer's last one. It differs from this node's of that number, which proves that the author has signed two.
    ForkProof,
}

/// Bounds on the first segment that a peer still has of a compacted log.
///
/// No response names that segment, and a range that reaches far beyond it would yield too long a response. So it is
/// found by bisection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LogStartBounds {
    /// The first segment is later than `after`, and no later than `until`.
    pub(super) after: u64,
    pub(super) until: u64,
}

impl SyncScheduler {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            random: SplitMix64::new(seed),
            ..Self::default()
        }
    }

    pub(super) fn peer_up(&mut self, node: NodeId) {
        if let Entry::Vacant(peer) = self.peers.entry(node) {
            peer.insert(PeerSpeed::default());
            self.due.insert(node, true);
        }
    }

    pub(super) fn peer_down(&mut self, node: NodeId) {
        self.peers.remove(&node);
        self.standby.remove(&node);
        self.due.remove(&node);
        self.retries.remove(&node);
        self.unsent.remove(&node);
        self.sessions.remove(&node);
    }

    /// The next peer to start a session with, if the limit allows, and whether it may sync in return.
    pub(super) fn take_due(&mut self) -> Option<(NodeId, bool)> {
        if self.sessions.len() >= SESSIONS_MAX {
            return None;
        }
        let is_free = |peer: &&NodeId| !self.sessions.contains_key(peer);
        let peer = *self.due.keys().find(is_free)?;
        self.standby.remove(&peer);
        self.due.remove_entry(&peer)
    }

    pub(super) fn take_session(&mut self, peer: NodeId, request: u64) -> Option<SyncSession> {
        if self.sessions.get(&peer)?.id != request {
            return None;
        }
        self.sessions.remove(&peer)
    }

    /// Records that the session has fetched all that it could.
    pub(super) fn on_session_complete(&mut self, session: &SyncSession) {
        if session.is_partial {
            return;
        }
        self.has_caught_up = true;
        self.has_new_from_bucket = false;
        let requested_after = self.requested.get(&session.peer);
        if requested_after.is_some_and(|id| *id < session.first_id) {
            self.requested.remove(&session.peer);
        }
    }

    /// Schedules a retry. The request may have been lost when a duplicate connection closed, and waiting for the next
    /// round could leave this node a minute behind. A `Hello` is too small for its failure to indicate a slow link.
    pub(super) fn on_request_failed(&mut self, now: UnixMillis, session: &SyncSession) {
        if let Some(speed) = self.peers.get_mut(&session.peer) {
            if session.step != SyncStep::Hello {
                speed.record_failure();
            }
            self.retries.insert(session.peer, now.plus(RETRY_AFTER));
        }
        // Another peer should be tried soon too. The next round is brought forward for that, as it picks one at random.
        self.next_round = self.next_round.map(|at| at.min(now.plus(AFTER_FAILURE)));
    }

    /// Syncs with all peers soon, so that they sync back and fetch the segments that gossip may not deliver: the first
    /// that this node writes after its start, and those that it has read from the bucket.
    pub(super) fn sync_with_all(&mut self, now: UnixMillis) {
        let soon = now.plus(RETRY_AFTER);
        let peers = self.peers.keys().map(|peer| (*peer, soon));
        self.retries.extend(peers);
    }

    pub(super) fn sync_soon(&mut self, node: NodeId) {
        if self.peers.contains_key(&node) {
            self.due.entry(node).or_insert(true);
        }
    }

    /// Syncs with a peer that missed gossip, so that it syncs back. This happens at most once per [`RETRY_AFTER`].
    pub(super) fn on_gossip_dropped(&mut self, now: UnixMillis, node: NodeId) {
        if !self.peers.contains_key(&node) {
            return;
        }
        let at = self.unsent.get(&node).map_or(now, |until| now.max(*until));
        if let Entry::Vacant(retry) = self.retries.entry(node) {
            retry.insert(at);
            self.unsent.insert(node, at.plus(RETRY_AFTER));
        }
    }

    /// Schedules a one-way sync, which does not invite the peer to sync in return. It answers a peer's invitation, so
    /// that two nodes do not alternate for ever. It also resumes a peer on standby, which was compared already.
    pub(super) fn sync_back(&mut self, node: NodeId) {
        if self.peers.contains_key(&node) && !self.sessions.contains_key(&node) {
            self.due.entry(node).or_insert(false);
        }
    }

    pub(super) fn has_peers(&self) -> bool {
        !self.peers.is_empty()
    }

    pub(super) fn random_free_peer(&mut self) -> Option<NodeId> {
        let is_free = |peer: &NodeId| !self.sessions.contains_key(peer);
        let free: Vec<NodeId> = self.peers.keys().copied().filter(is_free).collect();
        let number = self.random().checked_rem(free.len() as u64)?;
        free.get(number as usize).copied()
    }

    pub(super) fn next_wake(&self) -> Option<UnixMillis> {
        self.retries.values().copied().chain(self.next_round).min()
    }

    pub(super) fn logs_being_pulled(&self) -> BTreeSet<NodeId> {
        let targets = self.sessions.values().flat_map(|session| &session.targets);
        targets.map(|target| target.node).collect()
    }

    pub(super) fn speed(&self, peer: NodeId) -> PeerSpeed {
        self.peers.get(&peer).copied().unwrap_or_default()
    }

    /// Lets a peer on standby take over from `slow`, if it is twice as fast or unmeasured. Returns whether it does.
    pub(super) fn yield_to_faster(&mut self, slow: NodeId) -> bool {
        let Some(other) = self.fastest_on_standby() else {
            return false;
        };
        if self.speed(other).optimistic_rate() / 2 <= self.speed(slow).optimistic_rate() {
            return false;
        }
        self.due.remove(&slow);
        self.standby.insert(slow);
        self.sync_back(other);
        true
    }

    fn fastest_on_standby(&self) -> Option<NodeId> {
        let standby = self.standby.iter().copied();
        standby.max_by_key(|peer| self.speed(*peer).optimistic_rate())
    }

    /// Marks peers as due: one on standby if nothing else runs, those whose retry has come, and one for the round.
    pub(super) fn tick(&mut self, now: UnixMillis) {
        if self.sessions.is_empty()
            && self.due.is_empty()
            && let Some(peer) = self.fastest_on_standby()
        {
            self.sync_back(peer);
        }
        for (peer, _) in self.retries.iter().filter(|(_, at)| **at <= now) {
            self.due.entry(*peer).or_insert(true);
        }
        self.retries.retain(|_, at| *at > now);
        let is_round_due = self.next_round.is_some_and(|at| at <= now);
        if is_round_due && let Some(peer) = self.random_peer() {
            self.due.entry(peer).or_insert(true);
        }
        if is_round_due || self.next_round.is_none() {
            let half = ROUND.as_millis() as u64 / 2;
            let wait = half + self.random() % (2 * half + 1);
            self.next_round = Some(now.plus(Duration::from_millis(wait)));
        }
    }

    pub(super) fn random_peer(&mut self) -> Option<NodeId> {
        let count = self.peers.len() as u64;
        let number = self.random().checked_rem(count)?;
        self.peers.keys().nth(number as usize).copied()
    }

    pub(super) fn random(&mut self) -> u64 {
        self.random.bits()
    }
}

/// The lag between this node and a peer, in segments over all logs.
///
/// Segments that a checkpoint has replaced still count, so the numbers do not indicate bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerLag {
    /// Segments that this node is missing, according to the peer's last report.
    pub behind: u64,
    /// Segments that the peer was missing at the last comparison and has not fetched from this node since.
    pub peer_missing: u64,
}

/// How far the fetching of logs has come, in segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SyncProgress {
    /// Fetched since the start.
    pub fetched: u64,
    /// Still to be requested; `None` while nothing is being fetched.
    pub left: Option<u64>,
}

/// Lag state per peer. It is reset at the start of each comparison.
pub(super) type PeerTipsMap = BTreeMap<NodeId, PeerTips>;

#[derive(Debug, Default)]
pub(super) struct PeerTips {
    /// The peer's tips of the logs in which it was ahead of this node. Their number is bounded.
    pub(super) tips: BTreeMap<NodeId, u64>,
    pub(super) peer_missing: u64,
}

/// The interval between syncs with a random peer, plus or minus 50 %.
const ROUND: Duration = Duration::from_secs(20);
/// Delay before retrying a connected peer.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The longest delay until the next round after a peer has failed to reply.
const AFTER_FAILURE: Duration = Duration::from_secs(5);
/// Maximum concurrent sessions started by this node.
pub(super) const SESSIONS_MAX: usize = 2;
