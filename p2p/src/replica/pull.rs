//! Fetches the segments that a peer has and this node is missing.
//!
//! Comparing logs has given the session one [`FetchTarget`] for each log to fetch. [`Replica::pull`] sends one request,
//! and the handler of the response calls it again. A session that sends no further request has ended. Each request is
//! the first of these that applies:
//!
//! | [`SyncStep`] | when | requests |
//! |---|---|---|
//! | `Awaited` | all targets are blocked, and the peer has not offered a log that is waited for | that log |
//! | `Probe` | the peer has compacted the first target's log, whose new start is sought by bisection | one segment |
//! | `Pull` | any target is left | the next segments of the first targets |
//!
//! A segment may name records of another log. Until that has arrived, the segment waits, and its own log is *blocked*.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::directory::SegmentRejection;
use crate::ids::NodeId;
use crate::log::LogStore;
use crate::reconcile::{AbbreviatedTip, SegmentRange, SyncRequest};
use crate::replica::Replica;
use crate::replica::pace::TARGET_TIME;
use crate::replica::peers::{FetchKind, FetchTarget, LogStartBounds, SyncSession, SyncStep};
use crate::segment::{Segment, SegmentKind};
use crate::time::UnixMillis;

impl<L: LogStore> Replica<L> {
    /// Decides what to fetch of a log, given the peer's last segment. If that conflicts with ours, it proves a fork.
    pub(super) fn fetch_target_for(&self, theirs: &AbbreviatedTip) -> Option<FetchTarget> {
        let mine = AbbreviatedTip::from(&self.directory.tip(theirs.node));
        let kind = if theirs.seq > mine.seq {
            FetchKind::Next
        } else if theirs.seq == mine.seq && theirs.id != mine.id {
            FetchKind::ForkProof
        } else {
            return None;
        };
        Some(FetchTarget {
            node: theirs.node,
            to: theirs.seq,
            kind,
        })
    }

    /// Sends the session's next request, or ends the session.
    pub(super) fn pull(&mut self, now: UnixMillis, mut session: SyncSession) {
        let being_pulled = self.sync.logs_being_pulled();
        self.update_targets(now, &mut session, &being_pulled);
        let window = self.sync.speed(session.peer).window;
        let (step, ranges) = if let Some(node) = self.next_awaited(&session, &being_pulled) {
            session.awaited.insert(node);
            let to = window.min(AWAITED_WINDOW);
            (SyncStep::Awaited, vec![SegmentRange { node, from: 1, to }])
        } else if session.targets.is_empty() {
            self.end_session(&session);
            return;
        } else {
            self.request_for(&session.targets, window)
        };
        self.send_request(now, session, step, SyncRequest::Pull { ranges });
    }

    /// Drops the targets that are complete or that another session is fetching, and puts the most urgent first.
    fn update_targets(
        &mut self,
        now: UnixMillis,
        session: &mut SyncSession,
        being_pulled: &BTreeSet<NodeId>,
    ) {
        let targets = &mut session.targets;
        targets.retain(|target| self.is_still_needed(now, target));
        let count_before = targets.len();
        targets.retain(|target| !being_pulled.contains(&target.node));
        if targets.len() < count_before {
            // The other session may fail, so this peer is synced again when that one has ended.
            session.is_partial = true;
            self.sync.standby.insert(session.peer);
        }
        // This node cannot write without its own log, and one long log must not delay all others.
        targets.sort_by_cached_key(|target| {
            let is_blocked = self.is_blocked(target.node);
            (is_blocked, target.node != self.me, self.missing(target))
        });
    }

    fn is_still_needed(&self, now: UnixMillis, target: &FetchTarget) -> bool {
        // A log that has exceeded the size limit is left alone for a while.
        let refused_until = self.too_long.get(&target.node);
        refused_until.is_none_or(|until| now >= *until)
            && !self.directory.has_forked(target.node)
            && !self.directory.is_forgotten(target.node)
            && (target.kind == FetchKind::ForkProof || self.missing(target) > 0)
    }

    /// A log that the blocked targets wait for, and that no session is fetching. If it is forgotten, the peer instead
    /// sends the records that say so, which unblocks the targets. `None` while any target is not blocked.
    fn next_awaited(
        &self,
        session: &SyncSession,
        being_pulled: &BTreeSet<NodeId>,
    ) -> Option<NodeId> {
        let mut waiting = Vec::new();
        for target in &session.targets {
            let next = self.directory.next_missing_seq(target.node);
            waiting.push(self.waiting.get(target.node, next)?);
        }
        let awaited = self.directory.awaited(waiting.into_iter());
        awaited.into_iter().find(|node| {
            !session.awaited.contains(node)
                && !being_pulled.contains(node)
                && !self.too_long.contains_key(node)
                && session.targets.iter().all(|target| target.node != *node)
        })
    }

    fn end_session(&mut self, session: &SyncSession) {
        self.sync.on_session_complete(session);
        // Another comparison finds the segments that the peer has got meanwhile.
        if session.has_received {
            self.sync.sync_back(session.peer);
        }
    }

    /// The request for the first of `targets`, and for further ones if they can share it.
    fn request_for(&self, targets: &[FetchTarget], window: u64) -> (SyncStep, Vec<SegmentRange>) {
        let FetchTarget { node, to, kind } = targets[0];
        let ranges = match kind {
            FetchKind::Next => self.next_ranges(targets, window),
            FetchKind::ForkProof => vec![SegmentRange::single(node, to)],
            FetchKind::Compacted(LogStartBounds { after, until }) if until - after > window => {
                let seq = after + (until - after) / 2;
                let range = SegmentRange::single(node, seq);
                return (SyncStep::Probe { seq }, vec![range]);
            }
            // The peer has nothing up to `after`, so this long range yields at most a window of segments.
            FetchKind::Compacted(LogStartBounds { after, .. }) => vec![SegmentRange {
                node,
                from: self.directory.next_missing_seq(node),
                to: to.min(after.saturating_add(window)),
            }],
        };
        (SyncStep::Pull { first: ranges[0] }, ranges)
    }

    /// Ranges that yield up to `capacity` segments. The first target always gets one: even if it is blocked, the peer
    /// may have a checkpoint that replaces the waiting segment.
    fn next_ranges(&self, targets: &[FetchTarget], mut capacity: u64) -> Vec<SegmentRange> {
        let mut ranges = Vec::new();
        for target in targets {
            let node = target.node;
            let needs_own_request = target.kind != FetchKind::Next || self.is_blocked(node);
            if capacity == 0 || (needs_own_request && !ranges.is_empty()) {
                break;
            }
            let from = self.directory.next_missing_seq(node);
            // Gossip may have brought later segments, which need not come again.
            let buffered = self.waiting.first_seq_from(node, from + 1);
            let end_of_gap = buffered.map_or(u64::MAX, |seq| seq - 1);
            let end_of_window = from.saturating_add(capacity - 1);
            let to = target.to.min(end_of_gap).min(end_of_window);
            capacity -= to - from + 1;
            ranges.push(SegmentRange { node, from, to });
        }
        ranges
    }

    /// Applies the response to a [`SyncStep::Pull`], and requests more. `requested` is the first target's range.
    pub(super) fn receive_pulled(
        &mut self,
        now: UnixMillis,
        mut session: SyncSession,
        requested: SegmentRange,
        segments: Vec<Bytes>,
    ) {
        let was_sent =
            first_segment(&segments).is_some_and(|segment| segment.head().node == requested.node);
        let was_blocked = self.is_blocked(requested.node);
        for bytes in segments {
            match self.receive(now, session.peer, bytes) {
                Ok(()) => {
                    session.has_received = true;
                    self.sync.fetched += 1;
                    // A starting node waits for its own log before it writes. Progress on that log extends the wait.
                    self.prolong_start(now, requested.node);
                }
                Err(refused) if refused.is_misbehaviour() => return,
                // The segment could not be stored. A joining member must not count such a session as complete.
                Err(SegmentRejection::Log(_)) => session.is_partial |= self.is_joining(),
                Err(_) => {}
            }
        }
        // The request has helped if segments were applied, or if the next one has arrived and waits for another log.
        let has_advanced = self.directory.next_missing_seq(requested.node) > requested.from
            || (!was_blocked && self.is_blocked(requested.node));
        let target = &mut session.targets[0];
        match target.kind {
            FetchKind::Next | FetchKind::Compacted(_) if has_advanced => {
                target.kind = FetchKind::Next
            }
            // The peer has later segments but none of these, so it has compacted the log.
            FetchKind::Next if !was_sent && requested.to < target.to => {
                target.kind = FetchKind::Compacted(LogStartBounds {
                    after: requested.to,
                    until: target.to,
                });
            }
            // Another request would bring the same response.
            FetchKind::Next | FetchKind::Compacted(_) | FetchKind::ForkProof => {
                session.targets.remove(0);
            }
        }
        // A slow session ends here if another peer that has the same logs may be faster.
        let is_slow = now.since(session.sent_at) >= TARGET_TIME / 2;
        let mut targets = session.targets.iter();
        let has_more = targets.any(|target| self.missing(target) > 0);
        if is_slow && has_more && self.sync.yield_to_faster(session.peer) {
            return;
        }
        self.pull(now, session);
    }

    /// Handles the response to a probe for segment `seq`, and requests more. The peer's first segment of the log lies
    /// in `after + 1..=until`, and whether it has `seq` narrows that range.
    pub(super) fn receive_probe(
        &mut self,
        now: UnixMillis,
        mut session: SyncSession,
        seq: u64,
        segments: &[Bytes],
    ) {
        if let FetchKind::Compacted(start) = &mut session.targets[0].kind {
            match first_segment(segments).map(|segment| segment.head().kind) {
                None => start.after = seq,
                Some(SegmentKind::Append) => start.until = seq,
                // The log now begins with this checkpoint, whose parts are numbered from 0.
                Some(SegmentKind::Checkpoint { part, .. }) => {
                    start.until = seq.saturating_sub(part.into());
                    start.after = start.until.saturating_sub(1);
                }
            }
        }
        self.pull(now, session);
    }

    /// The number of a target's segments that this node is still missing.
    pub(super) fn missing(&self, target: &FetchTarget) -> u64 {
        let next = self.directory.next_missing_seq(target.node);
        target.to.saturating_sub(next - 1)
    }

    /// Whether the log's next segment is here, and waits for another log.
    pub(super) fn is_blocked(&self, node: NodeId) -> bool {
        let next = self.directory.next_missing_seq(node);
        self.waiting.first_seq_from(node, next) == Some(next)
    }
}

/// The first segment of a response. It is not verified, since it only guides the next request.
fn first_segment(segments: &[Bytes]) -> Option<Segment> {
    Segment::decode(segments.first()?.clone()).ok()
}

/// The most segments in an `Awaited` request. The response can declare the logs of several CI jobs forgotten at once.
const AWAITED_WINDOW: u64 = 16;
