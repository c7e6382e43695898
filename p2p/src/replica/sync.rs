//! Compares log tips with peers and answers their requests.

use std::collections::btree_map::Entry;

use bytes::Bytes;

use crate::directory::NODES_MAX;
use crate::ids::NodeId;
use crate::log::Log;
use crate::reconcile::{RESPONSE_LEN_MAX, Range, Summary, SyncRequest, SyncResponse, tips_in};
use crate::replica::peers::{PeerTips, SESSIONS_MAX, Session, Step};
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
            self.sync.standby.remove(&peer);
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
        if step == Step::Hello {
            session.first_id = id;
        }
        session.id = id;
        session.step = step;
        session.sent_at = now;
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
                let segments = self.read_ranges(&self.in_place_of_dropped(ranges));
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
        if (differs || self.is_joining()) && sync_back {
            self.sync.sync_back(from);
        }
        if !differs {
            self.lags.insert(from, PeerTips::default());
            // The request does not say whether the peer has caught up.
            self.sync.has_caught_up |= !self.is_joining();
        }
        SyncResponse::Hello {
            yours: self.directory.seq(from),
            buckets: differs.then(|| mine.buckets.to_vec()),
            is_joining: self.is_joining(),
        }
    }

    /// A request for one dropped log is answered with the segments that drop it and later jobs.
    fn in_place_of_dropped(&self, ranges: Vec<Range>) -> Vec<Range> {
        match ranges[..] {
            [Range { node, to, .. }] if self.directory.is_forgotten(node) => self
                .directory
                .segments_that_forget(node)
                .take(to as usize)
                .map(|segment| Range::one(segment.node, segment.seq))
                .collect(),
            _ => ranges,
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
        let session = match self.sync.sessions.entry(from) {
            Entry::Occupied(session) if session.get().id == id => session.remove(),
            Entry::Occupied(_) | Entry::Vacant(_) => return,
        };
        let Some(bytes) = bytes.filter(|bytes| !bytes.is_empty()) else {
            if session.step != Step::Hello
                && let Some(pace) = self.sync.peers.get_mut(&from)
            {
                pace.failed();
            }
            self.sync.failed(now, from);
            self.sync.sync_with_another(now);
            return;
        };
        let response = match SyncResponse::decode(&bytes) {
            Ok(response) => response,
            Err(error) => return self.blame(from, format!("answer: {error}")),
        };
        if let Some(pace) = self.sync.peers.get_mut(&from) {
            let segments = match &response {
                SyncResponse::Segments(segments) => segments.len() as u64,
                _ => 0,
            };
            pace.answered(now.since(session.sent_at), segments, bytes.len());
        }
        self.continue_session(now, session, response);
    }

    fn continue_session(&mut self, now: Millis, mut session: Session, response: SyncResponse) {
        let from = session.peer;
        match (session.step, response) {
            (
                Step::Hello,
                SyncResponse::Hello {
                    yours,
                    buckets,
                    is_joining,
                },
            ) => {
                self.receive_own_log(now, yours);
                // Nodes that join together agree with each other long before they know the cluster.
                session.is_partial = is_joining && self.is_joining();
                self.sync.knows_own_tip |= !session.is_partial;
                self.lags.insert(from, PeerTips::default());
                match buckets.map(|theirs| self.summary().differing(&theirs)) {
                    None => {
                        self.sync.complete(&session);
                        self.continue_comparison(now, session);
                    }
                    Some(0) => {}
                    Some(buckets) => self.request_tips(now, session, buckets),
                }
            }
            (Step::Tips { buckets, later }, SyncResponse::Tips { mut tips, left }) => {
                tips.retain(|tip| !self.directory.is_forgotten(tip.node));
                // Only buckets that were requested and not deferred are complete.
                let complete = buckets & !left;
                let deferred = (buckets & left) | later;
                self.note_tips(from, &tips, complete);
                let wants = tips.iter().filter_map(|tip| self.want(tip));
                session.wants.extend(wants);
                // A peer that defers every bucket would hold the session for ever.
                if complete != 0 && deferred != 0 && session.wants.len() < NODES_MAX {
                    self.request_tips(now, session, deferred)
                } else {
                    self.pull(now, session)
                }
            }
            (Step::Pull { first }, SyncResponse::Segments(segments)) => {
                self.receive_pulled(now, session, first, segments);
            }
            (Step::Probe { seq }, SyncResponse::Segments(segments)) => {
                self.receive_probe(now, session, seq, &segments);
            }
            (Step::Awaited, SyncResponse::Segments(segments)) => {
                for bytes in segments {
                    self.look_ahead(bytes);
                }
                self.pull(now, session);
            }
            (Step::Shards { summary, first }, SyncResponse::Shards(theirs)) => {
                if let Some(theirs) = theirs
                    && self.summary().all == summary
                {
                    self.receive_shards(now, session, first, theirs);
                }
            }
            (Step::Repair, SyncResponse::Segments(segments)) => {
                self.receive_repairs(from, segments)
            }
            _ => self.blame(from, "answer to another question".to_owned()),
        }
    }

    fn request_tips(&mut self, now: Millis, session: Session, all: u64) {
        let buckets = self.sync.pace(session.peer).some_of(all);
        let step = Step::Tips {
            buckets,
            later: all & !buckets,
        };
        self.send_request(now, session, step, SyncRequest::Tips { buckets });
    }
}

/// Overhead in bytes, per response and per segment.
const RESPONSE_HEAD_MAX: usize = 16;
const SEGMENT_HEAD_MAX: usize = 3;
