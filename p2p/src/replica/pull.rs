//! Fetches the log segments that a peer has and this node is missing.
//!
//! A comparison with the peer has given the session its *targets*: one for each log to fetch. [`Replica::pull`] sends
//! one request, and the handler of the response calls it again. A session that sends no further request has ended. Each
//! request is the first of these that applies:
//!
//! | [`SyncStep`] | when | requests |
//! |---|---|---|
//! | `Awaited` | all targets are blocked, and the peer has not offered a log that is waited for | that log |
//! | `Probe` | the peer has compacted the first target's log, and its new start is too uncertain | one segment |
//! | `Pull` | any target is left | the next segments of the first targets |
//!
//! A segment may name records of another log. Until that has arrived, the segment waits, and its own log is *blocked*.
//! The *window* is the most segments in one request. A *checkpoint* is a compacted log.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::directory::Refused;
use crate::ids::NodeId;
use crate::log::Log;
use crate::reconcile::{Range, SyncRequest, TipHint};
use crate::replica::Replica;
use crate::replica::pace::TARGET;
use crate::replica::peers::{LiveStart, Session, Step, Want, WantKind};
use crate::segment::{Segment, SegmentKind};
use crate::time::Millis;

impl<L: Log> Replica<L> {
    /// Decides what to fetch of a log, given the last segment that the peer has.
    pub(super) fn want(&self, theirs: &TipHint) -> Option<Want> {
        let mine = TipHint::from(&self.directory.tip(theirs.node));
        let kind = if theirs.seq > mine.seq {
            WantKind::Next
        } else if theirs.seq == mine.seq && theirs.id != mine.id {
            WantKind::ForkProof
        } else {
            return None;
        };
        Some(Want {
            node: theirs.node,
            to: theirs.seq,
            kind,
        })
    }

    /// Sends the session's next request, or ends the session.
    pub(super) fn pull(&mut self, now: Millis, mut session: Session) {
        let being_pulled = self.sync.being_pulled();
        self.update_wants(now, &mut session, &being_pulled);
        let window = self.sync.pace(session.peer).window;
        let (step, ranges) = if let Some(node) = self.next_awaited(&session, &being_pulled) {
            session.awaited.insert(node);
            let to = window.min(AWAITED_WINDOW);
            (Step::Awaited, vec![Range { node, from: 1, to }])
        } else if session.wants.is_empty() {
            self.end_session(&session);
            return;
        } else {
            self.request_for(&session.wants, window)
        };
        self.send_request(now, session, step, SyncRequest::Pull { ranges });
    }

    /// Drops the targets that are complete or that another session is fetching, and puts the most urgent first.
    fn update_wants(
        &mut self,
        now: Millis,
        session: &mut Session,
        being_pulled: &BTreeSet<NodeId>,
    ) {
        let wants = &mut session.wants;
        wants.retain(|want| self.is_still_wanted(now, want));
        let wanted = wants.len();
        wants.retain(|want| !being_pulled.contains(&want.node));
        if wants.len() < wanted {
            // The other session may fail, so this peer is synced again when that one has ended.
            session.is_partial = true;
            self.sync.standby.insert(session.peer);
        }
        // This node cannot write without its own log, and one long log must not delay all others.
        wants.sort_by_cached_key(|want| {
            (
                self.is_blocked(want.node),
                want.node != self.me,
                self.missing(want),
            )
        });
    }

    fn is_still_wanted(&self, now: Millis, want: &Want) -> bool {
        let refused_until = self.too_long.get(&want.node);
        refused_until.is_none_or(|until| now >= *until)
            && !self.directory.has_forked(want.node)
            && !self.directory.is_forgotten(want.node)
            && (want.kind == WantKind::ForkProof || self.missing(want) > 0)
    }

    /// A log that blocked logs wait for, and that nobody is fetching. It may be the dropped log of a CI job, for which
    /// the peer sends the records that drop it. `None` while any target is not blocked.
    fn next_awaited(&self, session: &Session, being_pulled: &BTreeSet<NodeId>) -> Option<NodeId> {
        let mut waiting = Vec::new();
        for want in &session.wants {
            let next = self.directory.next_wanted(want.node);
            waiting.push(self.waiting.get(want.node, next)?);
        }
        self.directory
            .awaited(waiting.into_iter())
            .into_iter()
            .find(|node| {
                !session.awaited.contains(node)
                    && !being_pulled.contains(node)
                    && !self.too_long.contains_key(node)
                    && session.wants.iter().all(|want| want.node != *node)
            })
    }

    fn end_session(&mut self, session: &Session) {
        self.sync.complete(session);
        // Another comparison finds the segments that the peer has got meanwhile.
        if session.has_received {
            self.sync.sync_back(session.peer);
        }
    }

    /// The request for the first of `targets`, and for further ones if they can share it.
    fn request_for(&self, wants: &[Want], window: u64) -> (Step, Vec<Range>) {
        let Want { node, to, kind } = wants[0];
        let ranges = match kind {
            WantKind::Next => self.next_ranges(wants, window),
            WantKind::ForkProof => vec![Range::one(node, to)],
            WantKind::Compacted(LiveStart { after, until }) if until - after > window => {
                let seq = after + (until - after) / 2;
                return (Step::Probe { seq }, vec![Range::one(node, seq)]);
            }
            // The peer skips the segments that it has dropped, so at most a window comes.
            WantKind::Compacted(LiveStart { after, .. }) => vec![Range {
                node,
                from: self.directory.next_wanted(node),
                to: to.min(after.saturating_add(window)),
            }],
        };
        (Step::Pull { first: ranges[0] }, ranges)
    }

    /// Ranges that yield up to `capacity` segments. The first target always gets one: even if it is blocked, the peer
    /// may have a checkpoint that replaces the waiting segment.
    fn next_ranges(&self, wants: &[Want], mut room: u64) -> Vec<Range> {
        let mut ranges = Vec::new();
        for want in wants {
            let node = want.node;
            let needs_own_request = want.kind != WantKind::Next || self.is_blocked(node);
            if room == 0 || (needs_own_request && !ranges.is_empty()) {
                break;
            }
            let from = self.directory.next_wanted(node);
            // Gossip may have brought later segments, which need not come again.
            let end_of_gap = self
                .waiting
                .first_from(node, from + 1)
                .map_or(u64::MAX, |seq| seq - 1);
            let to = want.to.min(end_of_gap).min(from.saturating_add(room - 1));
            room -= to - from + 1;
            ranges.push(Range { node, from, to });
        }
        ranges
    }

    /// Applies the response to a [`SyncStep::Pull`], and requests more. `requested` is the first target's range.
    pub(super) fn receive_pulled(
        &mut self,
        now: Millis,
        mut session: Session,
        asked: Range,
        segments: Vec<Bytes>,
    ) {
        let was_sent = first_of(&segments).is_some_and(|segment| segment.head().node == asked.node);
        let was_blocked = self.is_blocked(asked.node);
        for bytes in segments {
            match self.receive(now, session.peer, bytes) {
                Ok(()) => {
                    session.has_received = true;
                    self.sync.fetched += 1;
                    self.prolong_start(now, asked.node);
                }
                Err(refused) if refused.is_misbehaviour() => return,
                // A new member has not caught up while it cannot store the logs.
                Err(Refused::Log(_)) => session.is_partial |= self.is_joining(),
                Err(_) => {}
            }
        }
        let has_advanced = self.directory.next_wanted(asked.node) > asked.from
            || (!was_blocked && self.is_blocked(asked.node));
        let want = &mut session.wants[0];
        match want.kind {
            WantKind::Next | WantKind::Compacted(_) if has_advanced => want.kind = WantKind::Next,
            // The peer has later segments but none of these, so it has compacted the log.
            WantKind::Next if !was_sent && asked.to < want.to => {
                want.kind = WantKind::Compacted(LiveStart {
                    after: asked.to,
                    until: want.to,
                });
            }
            // Asking again would bring the same response.
            WantKind::Next | WantKind::Compacted(_) | WantKind::ForkProof => {
                session.wants.remove(0);
            }
        }
        let is_slow = now.since(session.sent_at) >= TARGET / 2;
        let has_more = session.wants.iter().any(|want| self.missing(want) > 0);
        if is_slow && has_more && self.sync.yield_to_faster(session.peer) {
            return;
        }
        self.pull(now, session);
    }

    /// Narrows the first target's [`LogStartBounds`] by whether the peer has segment `seq`, and requests more.
    pub(super) fn receive_probe(
        &mut self,
        now: Millis,
        mut session: Session,
        seq: u64,
        segments: &[Bytes],
    ) {
        if let WantKind::Compacted(start) = &mut session.wants[0].kind {
            match first_of(segments).map(|segment| segment.head().kind) {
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
    pub(super) fn missing(&self, want: &Want) -> u64 {
        want.to
            .saturating_sub(self.directory.next_wanted(want.node) - 1)
    }

    /// Whether the log's next segment is here, and waits for another log.
    pub(super) fn is_blocked(&self, node: NodeId) -> bool {
        let next = self.directory.next_wanted(node);
        self.waiting.first_from(node, next) == Some(next)
    }
}

/// The first segment of a response. It is not verified, since it only guides the next request.
fn first_of(segments: &[Bytes]) -> Option<Segment> {
    Segment::decode(segments.first()?.clone()).ok()
}

/// For the dropped log of a CI job, a peer sends up to this many segments that drop it and the logs of later jobs.
const AWAITED_WINDOW: u64 = 16;
