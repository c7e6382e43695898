//! Fetches missing log segments from a peer. A *want* is a log that is longer there, and the *window*
//! is the number of segments in one request. A session ends unless it sends another request.
//! If a checkpoint has replaced the start of a log, *probes* bisect for the peer's first segment, the *live start*.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::directory::Refused;
use crate::ids::NodeId;
use crate::log::Log;
use crate::reconcile::{Range, SyncRequest, TipHint};
use crate::replica::Replica;
use crate::replica::pace::TARGET;
use crate::replica::peers::{LiveStart, Session, Step, Want};
use crate::segment::{Segment, SegmentKind};
use crate::time::Millis;

impl<L: Log> Replica<L> {
    /// The segments to fetch, given a peer's tip.
    pub(super) fn want(&self, theirs: &TipHint) -> Option<Want> {
        let mine = TipHint::from(&self.directory.tip(theirs.node));
        let contradicts = theirs.seq == mine.seq && theirs.id != mine.id;
        (theirs.seq > mine.seq || contradicts).then_some(Want {
            node: theirs.node,
            to: theirs.seq,
            contradicts,
            live_start: None,
        })
    }

    /// Asks for the next segments, or ends the session.
    pub(super) fn pull(&mut self, now: Millis, mut session: Session) {
        let wants = &mut session.wants;
        wants.retain(|want| self.is_still_wanted(now, want));
        let wanted = wants.len();
        let being_pulled = self.sync.being_pulled();
        wants.retain(|want| !being_pulled.contains(&want.node));
        if wants.len() < wanted {
            session.is_partial = true;
            self.sync.standby.insert(session.peer);
        }
        // This node cannot write without its own log, and one long log must not hold up all others.
        wants.sort_by_cached_key(|want| {
            (
                self.is_blocked(want.node),
                want.node != self.me,
                self.missing(want),
            )
        });
        let window = self.sync.pace(session.peer).window;
        if let Some(node) = self.next_awaited(&session, &being_pulled) {
            session.awaited.insert(node);
            let to = window.min(AWAITED_WINDOW);
            let ranges = vec![Range { node, from: 1, to }];
            return self.send_request(now, session, Step::Awaited, SyncRequest::Pull { ranges });
        }
        let wants = &session.wants;
        let Some(first) = wants.first() else {
            self.sync.complete(&session);
            if session.has_received {
                self.sync.sync_back(session.peer);
            }
            return;
        };
        let (step, ranges) = match first.live_start {
            Some(LiveStart { after, until }) if until - after > window => {
                let seq = after + (until - after) / 2;
                (Step::Probe { seq }, vec![Range::one(first.node, seq)])
            }
            Some(_) | None => {
                let ranges = self.ranges(wants, window);
                (Step::Pull { first: ranges[0] }, ranges)
            }
        };
        self.send_request(now, session, step, SyncRequest::Pull { ranges });
    }

    /// A log that holds up others and that no session is fetching, once nothing else is left to do.
    fn next_awaited(&self, session: &Session, being_pulled: &BTreeSet<NodeId>) -> Option<NodeId> {
        let mut blocked = Vec::new();
        for want in &session.wants {
            let next = self.directory.next_wanted(want.node);
            blocked.push(self.waiting.get(want.node, next)?);
        }
        self.directory
            .awaited(blocked.into_iter())
            .into_iter()
            .find(|node| {
                !session.awaited.contains(node)
                    && !being_pulled.contains(node)
                    && !self.too_long.contains_key(node)
                    && session.wants.iter().all(|want| want.node != *node)
            })
    }

    fn is_still_wanted(&self, now: Millis, want: &Want) -> bool {
        let refused_until = self.too_long.get(&want.node);
        refused_until.is_none_or(|until| now >= *until)
            && !self.directory.has_forked(want.node)
            && !self.directory.is_forgotten(want.node)
            && (want.contradicts || self.missing(want) > 0)
    }

    pub(super) fn missing(&self, want: &Want) -> u64 {
        want.to
            .saturating_sub(self.directory.next_wanted(want.node) - 1)
    }

    /// Whether the log's next segment is here, and waits for another log.
    pub(super) fn is_blocked(&self, node: NodeId) -> bool {
        let next = self.directory.next_wanted(node);
        self.waiting.first_from(node, next) == Some(next)
    }

    /// Ranges that yield up to `room` segments. The first want always gets one: even if it is
    /// blocked, the peer may have a checkpoint that replaces the waiting segment.
    fn ranges(&self, wants: &[Want], mut room: u64) -> Vec<Range> {
        let mut ranges = Vec::new();
        for want in wants {
            let node = want.node;
            let is_special = want.contradicts || want.live_start.is_some() || self.is_blocked(node);
            if room == 0 || (is_special && !ranges.is_empty()) {
                break;
            }
            if want.contradicts {
                return vec![Range::one(node, want.to)];
            }
            let from = self.directory.next_wanted(node);
            if let Some(start) = want.live_start {
                let to = want.to.min(start.after.saturating_add(room));
                return vec![Range { node, from, to }];
            }
            let before_waiting = self
                .waiting
                .first_from(node, from + 1)
                .map_or(u64::MAX, |seq| seq - 1);
            let to = want
                .to
                .min(before_waiting)
                .min(from.saturating_add(room - 1));
            room -= to - from + 1;
            ranges.push(Range { node, from, to });
        }
        ranges
    }

    /// Folds the segments of a response, and asks for more. `first` is the range that was asked for the first want.
    pub(super) fn receive_pulled(
        &mut self,
        now: Millis,
        mut session: Session,
        first: Range,
        segments: Vec<Bytes>,
    ) {
        let has_first =
            first_of(&segments).is_some_and(|segment| segment.head().node == first.node);
        let was_blocked = self.is_blocked(first.node);
        for bytes in segments {
            match self.receive(now, session.peer, bytes) {
                Ok(()) => {
                    session.has_received = true;
                    self.sync.fetched += 1;
                    self.prolong_start(now, first.node);
                }
                Err(refused) if refused.is_misbehaviour() => return,
                Err(Refused::Log(_)) => session.is_partial |= self.is_joining(),
                Err(_) => {}
            }
        }
        let has_advanced = self.directory.next_wanted(first.node) > first.from
            || (!was_blocked && self.is_blocked(first.node));
        let want = &mut session.wants[0];
        if has_advanced && !want.contradicts {
            want.live_start = None;
        } else if !has_first && want.live_start.is_none() && first.to < want.to {
            want.live_start = Some(LiveStart {
                after: first.to,
                until: want.to,
            });
        } else {
            session.wants.remove(0);
        }
        let is_slow = now.since(session.sent_at) >= TARGET / 2;
        let has_more = session.wants.iter().any(|want| self.missing(want) > 0);
        if is_slow && has_more && self.sync.yield_to_faster(session.peer) {
            return;
        }
        self.pull(now, session);
    }

    /// Narrows the first want's [`LiveStart`] by whether the peer has segment `seq`.
    pub(super) fn receive_probe(
        &mut self,
        now: Millis,
        mut session: Session,
        seq: u64,
        segments: &[Bytes],
    ) {
        if let Some(start) = &mut session.wants[0].live_start {
            match first_of(segments).map(|segment| segment.head().kind) {
                None => start.after = seq,
                Some(SegmentKind::Append) => start.until = seq,
                Some(SegmentKind::Checkpoint { part, .. }) => {
                    start.until = seq.saturating_sub(part.into());
                    start.after = start.until.saturating_sub(1);
                }
            }
        }
        self.pull(now, session);
    }
}

/// The first segment of a response. It is not verified, since it only guides the next request.
fn first_of(segments: &[Bytes]) -> Option<Segment> {
    Segment::decode(segments.first()?.clone()).ok()
}

/// For the dropped log of a CI job, a peer sends up to this many segments that drop it and the logs of later jobs.
const AWAITED_WINDOW: u64 = 16;
