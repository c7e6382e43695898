//! Compares log tips with peers and fetches missing segments.

use std::collections::btree_map::Entry;
use std::time::Duration;

use bytes::Bytes;

use crate::ids::NodeId;
use crate::log::Log;
use crate::reconcile::{
    RANGES_MAX, RESPONSE_LEN_MAX, Range, Summary, SyncRequest, SyncResponse, TipHint, tips_in,
};
use crate::replica::peers::{PeerTips, SESSIONS_MAX, Session, Step, Want};
use crate::replica::{Action, Replica};
use crate::time::Millis;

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
        let to = session.peer;
        let id = self.sync.next_id;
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
                let complete = buckets & !left;
                let deferred = buckets & left;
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
                if let Some(theirs) = theirs
                    && self.summary().all == summary
                {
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
        let ranges = session
            .wants
            .iter()
            .take(RANGES_MAX)
            .map(|want| self.range(want))
            .collect();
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

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);

/// Maximum logs per session.
const WANTS_MAX: usize = 1 << 16;

/// Overhead in bytes, per response and per segment.
const RESPONSE_HEAD_MAX: usize = 16;
const SEGMENT_HEAD_MAX: usize = 3;
