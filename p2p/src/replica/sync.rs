//! Compares log tips with peers and fetches missing segments.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use super::lag::PeerTips;
use super::{Action, Replica};
use crate::ids::NodeId;
use crate::log::Log;
use crate::reconcile::{
    RANGES_MAX, RESPONSE_LEN_MAX, Range, Summary, SyncRequest, SyncResponse, TipHint, tips_in,
};
use crate::time::Millis;

/// Connected peers and their sync sessions.
#[derive(Debug, Default)]
pub(super) struct Sync {
    peers: BTreeSet<NodeId>,
    /// Peers to be asked soon, and whether they may ask back.
    due: BTreeMap<NodeId, bool>,
    /// Scheduled syncs, after a failed request or when this node has new segments.
    retries: BTreeMap<NodeId, Millis>,
    /// Peers that missed gossip, with the earliest time of the next sync for that reason.
    unsent: BTreeMap<NodeId, Millis>,
    pub(super) sessions: BTreeMap<NodeId, Session>,
    next_id: u64,
    /// When a random peer is asked; `None` before the first event.
    next_round: Option<Millis>,
    random: u64,
    /// Whether a peer has reported its tip of this node's log.
    pub(super) knows_own_tip: bool,
    /// Whether a comparison came to its end.
    pub(super) has_caught_up: bool,
}

/// A sync with one peer, from hello to the last segment.
#[derive(Debug)]
pub(super) struct Session {
    pub(super) peer: NodeId,
    /// The id of the in-flight request.
    id: u64,
    deadline: Millis,
    step: Step,
    /// The logs to fetch, each with the peer's last segment.
    wants: Vec<Want>,
    has_received: bool,
    /// Whether some logs were left to another session.
    left_over: bool,
}

impl Session {
    pub(super) fn with(peer: NodeId) -> Session {
        Session {
            peer,
            id: 0,
            deadline: Millis(0),
            step: Step::Hello,
            wants: Vec::new(),
            has_received: false,
            left_over: false,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Hello,
    Tips {
        /// The buckets that were asked for.
        buckets: u64,
    },
    Pull {
        /// The number that must rise for the session to go on with its first want.
        first_next: u64,
    },
    /// Digests of these shards, at this summary of log ends.
    Shards {
        summary: u64,
        first: u8,
    },
    /// Segments that are damaged here.
    Repair,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Want {
    node: NodeId,
    to: u64,
    /// Whether the peer has another segment of this number: to be fetched as proof.
    contradicts: bool,
}

impl Sync {
    pub(super) fn new(seed: u64) -> Sync {
        Sync {
            random: seed,
            ..Sync::default()
        }
    }

    pub(super) fn peer_up(&mut self, node: NodeId) {
        if self.peers.insert(node) {
            self.due.insert(node, true);
        }
    }

    pub(super) fn peer_down(&mut self, node: NodeId) {
        self.peers.remove(&node);
        self.due.remove(&node);
        self.retries.remove(&node);
        self.unsent.remove(&node);
        self.sessions.remove(&node);
    }

    /// Schedules a retry. The request may have been lost when a duplicate connection closed, and
    /// waiting for the next round could leave this node a minute behind.
    fn failed(&mut self, now: Millis, node: NodeId) {
        if self.peers.contains(&node) {
            self.retries.insert(node, now.plus(RETRY_AFTER));
        }
    }

    /// Syncs with all peers soon. Called on the first write, when peers may not have subscribed to
    /// gossip yet.
    pub(super) fn sync_with_all(&mut self, now: Millis) {
        let soon = now.plus(RETRY_AFTER);
        let peers = self.peers.iter().map(|peer| (*peer, soon));
        self.retries.extend(peers);
    }

    /// Asks `node` as soon as there is room.
    pub(super) fn sync_soon(&mut self, node: NodeId) {
        if self.peers.contains(&node) {
            self.due.entry(node).or_insert(true);
        }
    }

    /// Syncs with a peer that missed gossip, so that it syncs back: immediately, then every
    /// [`RETRY_AFTER`] while drops continue.
    pub(super) fn unsent(&mut self, now: Millis, node: NodeId) {
        if !self.peers.contains(&node) {
            return;
        }
        let at = self.unsent.get(&node).map_or(now, |until| now.max(*until));
        if let Entry::Vacant(retry) = self.retries.entry(node) {
            retry.insert(at);
            self.unsent.insert(node, at.plus(RETRY_AFTER));
        }
    }

    /// Schedules a sync that the peer will not reciprocate.
    fn sync_back(&mut self, node: NodeId) {
        if self.peers.contains(&node) && !self.sessions.contains_key(&node) {
            self.due.entry(node).or_insert(false);
        }
    }

    pub(super) fn has_peers(&self) -> bool {
        !self.peers.is_empty()
    }

    /// A peer that no session is held with.
    pub(super) fn free_peer(&mut self) -> Option<NodeId> {
        let free = self.peers.iter();
        let free = free.filter(|peer| !self.sessions.contains_key(peer));
        let free: Vec<NodeId> = free.copied().collect();
        let number = self.random().checked_rem(free.len() as u64)?;
        free.get(number as usize).copied()
    }

    pub(super) fn next_wake(&self) -> Option<Millis> {
        let deadlines = self.sessions.values().map(|session| session.deadline);
        let retries = self.retries.values().copied();
        deadlines.chain(retries).chain(self.next_round).min()
    }

    /// Whether a waiting session fetches the log of `node`.
    fn is_claimed(&self, node: NodeId) -> bool {
        let mut wants = self.sessions.values().flat_map(|session| &session.wants);
        wants.any(|want| want.node == node)
    }

    /// Drops sessions without an answer and chooses a peer when it is time.
    fn tick(&mut self, now: Millis) {
        let led = self.sessions.len();
        self.sessions.retain(|_, session| session.deadline > now);
        if self.sessions.len() < led {
            self.sync_with_another(now);
        }
        for (peer, _) in self.retries.iter().filter(|(_, at)| **at <= now) {
            self.due.entry(*peer).or_insert(true);
        }
        self.retries.retain(|_, at| *at > now);
        let due = self.next_round.is_some_and(|at| at <= now);
        if due && let Some(peer) = self.random_peer() {
            self.due.entry(peer).or_insert(true);
        }
        if due || self.next_round.is_none() {
            let half = ROUND.as_millis() as u64 / 2;
            let wait = half + self.random() % (2 * half + 1);
            self.next_round = Some(now.plus(Duration::from_millis(wait)));
        }
    }

    /// Moves the next random round forward after a failure. A random choice avoids favouring the
    /// silent peer or the lowest id.
    fn sync_with_another(&mut self, now: Millis) {
        let soon = now.plus(AFTER_FAILURE);
        self.next_round = self.next_round.map(|at| at.min(soon));
    }

    fn random_peer(&mut self) -> Option<NodeId> {
        let count = self.peers.len() as u64;
        let number = self.random().checked_rem(count)?;
        self.peers.iter().nth(number as usize).copied()
    }

    /// SplitMix64.
    fn random(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = self.random;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        bits ^ (bits >> 31)
    }
}

impl<L: Log> Replica<L> {
    /// Starts due sessions, up to the limit.
    pub(super) fn start_sessions(&mut self, now: Millis) {
        self.sync.tick(now);
        self.request_damaged(now);
        while self.sync.sessions.len() < SESSIONS_MAX {
            let is_free = |peer: &&NodeId| !self.sync.sessions.contains_key(peer);
            let Some(&peer) = self.sync.due.keys().find(is_free) else {
                return;
            };
            let sync_back = self.sync.due.remove(&peer).unwrap_or(false);
            let summary = self.summary().all;
            let hello = SyncRequest::Hello { summary, sync_back };
            self.send_request(now, Session::with(peer), Step::Hello, hello);
        }
    }

    pub(super) fn summary(&self) -> Summary {
        Summary::of(&self.directory.tips())
    }

    pub(super) fn send_request(
        &mut self,
        now: Millis,
        mut session: Session,
        step: Step,
        request: SyncRequest,
    ) {
        self.sync.next_id += 1;
        let (to, id) = (session.peer, self.sync.next_id);
        session.id = id;
        session.step = step;
        session.deadline = now.plus(RESPONSE_TIMEOUT);
        self.sync.sessions.insert(to, session);
        let bytes = request.encode();
        self.actions.push(Action::Request { to, id, bytes });
    }

    pub(super) fn respond(&mut self, now: Millis, from: NodeId, id: u64, bytes: &[u8]) {
        let response = match SyncRequest::decode(bytes) {
            Ok(SyncRequest::Hello { summary, sync_back }) => {
                self.respond_to_hello(from, summary, sync_back)
            }
            Ok(SyncRequest::Tips { buckets }) => {
                let (tips, left) = tips_in(&self.directory.tips(), buckets);
                SyncResponse::Tips { tips, left }
            }
            Ok(SyncRequest::Pull { ranges }) => {
                let segments = self.read_ranges(&ranges);
                if let Some(known) = self.lags.get_mut(&from) {
                    known.lacks = known.lacks.saturating_sub(segments.len() as u64);
                }
                SyncResponse::Segments(segments)
            }
            Ok(SyncRequest::Shards {
                summary,
                fold_version,
                first,
            }) => {
                let may = self.may_compare(now, summary, fold_version);
                SyncResponse::Shards(may.then(|| self.digests_from(first)))
            }
            Err(error) => {
                self.blame(from, format!("request: {error}"));
                let bytes = Bytes::new();
                return self.actions.push(Action::Respond { id, bytes });
            }
        };
        let bytes = response.encode();
        self.actions.push(Action::Respond { id, bytes });
    }

    fn respond_to_hello(&mut self, from: NodeId, summary: u64, sync_back: bool) -> SyncResponse {
        let mine = self.summary();
        let differs = mine.all != summary;
        if differs && sync_back {
            self.sync.sync_back(from);
        }
        if !differs {
            self.lags.insert(from, PeerTips::default());
            self.sync.has_caught_up = true;
        }
        SyncResponse::Hello {
            yours: self.directory.seq(from),
            buckets: differs.then(|| mine.buckets.to_vec()),
        }
    }

    /// The requested segments, as many as fit a response.
    fn read_ranges(&mut self, ranges: &[Range]) -> Vec<Bytes> {
        let mut segments = Vec::new();
        let mut room = RESPONSE_LEN_MAX - RESPONSE_HEAD_MAX;
        for range in ranges {
            let from = range.from.max(self.directory.first_needed(range.node));
            let to = range.to.min(self.directory.seq(range.node));
            for seq in from..=to {
                let bytes = match self.log.read(range.node, seq) {
                    Ok(Some(bytes)) => bytes,
                    failed => {
                        self.repair.suspect(range.node, seq);
                        self.actions.extend(failed.err().map(Action::LogFailed));
                        break;
                    }
                };
                let Some(left) = room.checked_sub(bytes.len() + SEGMENT_HEAD_MAX) else {
                    return segments;
                };
                room = left;
                segments.push(bytes);
            }
        }
        segments
    }

    /// Handles a response and sends the next request, if any.
    pub(super) fn receive_response(
        &mut self,
        now: Millis,
        from: NodeId,
        id: u64,
        bytes: Option<Bytes>,
    ) {
        let mut session = match self.sync.sessions.entry(from) {
            Entry::Occupied(session) if session.get().id == id => session.remove(),
            Entry::Occupied(_) | Entry::Vacant(_) => return,
        };
        let Some(bytes) = bytes.filter(|bytes| !bytes.is_empty()) else {
            self.sync.failed(now, from);
            self.sync.sync_with_another(now);
            return;
        };
        match (session.step, SyncResponse::decode(&bytes)) {
            (Step::Hello, Ok(SyncResponse::Hello { yours, buckets })) => {
                self.receive_own_log(now, yours);
                self.sync.knows_own_tip = true;
                self.lags.insert(from, PeerTips::default());
                match buckets.map(|theirs| self.summary().differing(&theirs)) {
                    None => {
                        self.sync.has_caught_up = true;
                        self.continue_comparison(now, session);
                    }
                    Some(0) => {}
                    Some(buckets) => self.request_tips(now, session, buckets),
                }
            }
            (Step::Tips { buckets }, Ok(SyncResponse::Tips { tips, left })) => {
                // Only buckets that were requested and not deferred are complete.
                let (complete, deferred) = (buckets & !left, buckets & left);
                self.note_tips(from, &tips, complete);
                let wants = tips.iter().filter_map(|tip| self.want(now, tip));
                session.wants.extend(wants);
                // A peer that defers every bucket would hold the session for ever.
                if complete != 0 && deferred != 0 && session.wants.len() < WANTS_MAX {
                    self.request_tips(now, session, deferred)
                } else {
                    self.pull(now, session)
                }
            }
            (Step::Pull { first_next }, Ok(SyncResponse::Segments(segments))) => {
                self.receive_pulled(now, session, first_next, segments);
            }
            (Step::Shards { summary, first }, Ok(SyncResponse::Shards(theirs))) => {
                if let Some(theirs) = theirs.filter(|_| self.summary().all == summary) {
                    self.receive_shards(now, session, first, theirs);
                }
            }
            (Step::Repair, Ok(SyncResponse::Segments(segments))) => {
                self.receive_repairs(from, segments)
            }
            (_, Ok(_)) => self.blame(from, "answer to another question".to_owned()),
            (_, Err(error)) => self.blame(from, format!("answer: {error}")),
        }
    }

    fn request_tips(&mut self, now: Millis, session: Session, buckets: u64) {
        self.send_request(
            now,
            session,
            Step::Tips { buckets },
            SyncRequest::Tips { buckets },
        );
    }

    /// The segments to fetch, given a peer's tip.
    fn want(&self, now: Millis, theirs: &TipHint) -> Option<Want> {
        let node = theirs.node;
        let is_refused = self.too_long.get(&node).is_some_and(|until| now < *until);
        if is_refused || self.directory.is_quarantined(node) {
            return None;
        }
        let mine = TipHint::from(&self.directory.tip(node));
        let contradicts = theirs.seq == mine.seq && theirs.id != mine.id;
        (theirs.seq > mine.seq || contradicts).then_some(Want {
            node,
            to: theirs.seq,
            contradicts,
        })
    }

    /// Asks for the next segments, or ends the session.
    fn pull(&mut self, now: Millis, mut session: Session) {
        let wants = &mut session.wants;
        wants.retain(|want| want.contradicts || self.directory.next_wanted(want.node) <= want.to);
        // Logs that another session is fetching are rechecked in the next sync.
        let wanted = wants.len();
        wants.retain(|want| !self.sync.is_claimed(want.node));
        session.left_over |= wants.len() < wanted;
        let Some(first) = wants.first() else {
            self.sync.has_caught_up |= !session.left_over;
            if session.has_received {
                self.sync.sync_back(session.peer);
            }
            return;
        };
        let first_next = self.directory.next_wanted(first.node);
        let ranges = session.wants.iter().take(RANGES_MAX);
        let ranges = ranges.map(|want| self.range(want)).collect();
        let step = Step::Pull { first_next };
        self.send_request(now, session, step, SyncRequest::Pull { ranges });
    }

    fn range(&self, want: &Want) -> Range {
        let next = self.directory.next_wanted(want.node);
        Range {
            node: want.node,
            from: if want.contradicts { want.to } else { next },
            to: want.to,
        }
    }

    /// `next` is the segment of the first want that the request began with.
    fn receive_pulled(&mut self, now: Millis, mut session: Session, next: u64, all: Vec<Bytes>) {
        for bytes in all {
            let outcome = self.receive(now, session.peer, bytes);
            session.has_received |= outcome.is_ok();
            if outcome.is_err_and(|refused| refused.is_misbehaviour()) {
                return;
            }
        }
        // A conflicting segment is requested only once.
        session.wants.retain(|want| !want.contradicts);
        let first = session.wants.first();
        if first.is_some_and(|want| self.directory.next_wanted(want.node) == next) {
            session.wants.remove(0);
        }
        self.pull(now, session);
    }
}

/// How often a random peer is asked, give or take a half.
const ROUND: Duration = Duration::from_secs(20);

/// Delay before retrying a connected peer.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// When a random peer is asked instead of one that did not answer.
const AFTER_FAILURE: Duration = Duration::from_secs(5);

/// Maximum concurrent sessions started by this node.
pub(super) const SESSIONS_MAX: usize = 2;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum logs per session.
const WANTS_MAX: usize = 1 << 16;

/// Overhead in bytes, per response and per segment.
const RESPONSE_HEAD_MAX: usize = 16;
const SEGMENT_HEAD_MAX: usize = 3;
