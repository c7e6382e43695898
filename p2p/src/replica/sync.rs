//! Anti-entropy: finds the segments that a peer has and this node is missing, and serves such requests of peers.
//!
//! A session with a peer has one request in flight, which its [`SyncStep`] names:
//!
//! 1. `Hello` sends the summary, a hash of the tips of all logs. If the peer's differs, it replies with a hash for each
//!    of 64 groups of logs. A `u64` is a set of groups.
//! 2. `Tips` requests the tips in the groups that differ. A log that is longer there becomes a fetch target.
//! 3. `Pull` fetches the targets. `Probe` finds where a compacted log now starts, and `Awaited` requests a log that the
//!    targets depend on. `Repair` refetches segments that are damaged here.
//! 4. If the logs are equal, `Shards` checks that the directories are too, by comparing the digests of their shards.
//!
//! A response takes its session out of the table, and only `send_request` puts it back. So a session ends when it is
//! dropped. Data flows only to the requester: `sync_back` invites the peer to sync in return.

use bytes::Bytes;

use crate::directory::NODES_MAX;
use crate::ids::NodeId;
use crate::log::LogStore;
use crate::reconcile::{
    RESPONSE_LEN_MAX, SegmentRange, SyncRequest, SyncResponse, TipHashes, tips_in_groups,
};
use crate::replica::peers::{PeerTips, SyncSession, SyncStep};
use crate::replica::{Replica, ReplicaAction};
use crate::time::UnixMillis;

impl<L: LogStore> Replica<L> {
    pub(super) fn start_sessions(&mut self, now: UnixMillis) {
        self.sync.tick(now);
        self.request_damaged(now);
        while let Some((peer, sync_back)) = self.sync.take_due() {
            let summary = self.summary().all;
            let hello = SyncRequest::Hello { summary, sync_back };
            self.send_request(now, SyncSession::new(peer), SyncStep::Hello, hello);
        }
    }

    pub(super) fn summary(&self) -> TipHashes {
        TipHashes::from_tips(&self.directory.tips())
    }

    pub(super) fn send_request(
        &mut self,
        now: UnixMillis,
        mut session: SyncSession,
        step: SyncStep,
        request: SyncRequest,
    ) {
        self.sync.next_id += 1;
        let to = session.peer;
        let id = self.sync.next_id;
        if step == SyncStep::Hello {
            session.first_id = id;
        }
        session.id = id;
        session.step = step;
        session.sent_at = now;
        self.sync.sessions.insert(to, session);
        let bytes = request.encode();
        self.actions.push(ReplicaAction::Request { to, id, bytes });
    }

    pub(super) fn respond(&mut self, now: UnixMillis, from: NodeId, id: u64, bytes: &[u8]) {
        let response = match SyncRequest::decode(bytes) {
            Ok(SyncRequest::Hello { summary, sync_back }) => {
                self.respond_to_hello(from, summary, sync_back)
            }
            Ok(SyncRequest::Tips { groups }) => {
                let (tips, left) = tips_in_groups(&self.directory.tips(), groups);
                SyncResponse::Tips { tips, left }
            }
            Ok(SyncRequest::Pull { ranges }) => {
                let segments = self.read_ranges(&self.redirect_dropped_log(ranges));
                if let Some(known) = self.lags.get_mut(&from) {
                    known.peer_missing = known.peer_missing.saturating_sub(segments.len() as u64);
                }
                SyncResponse::Segments(segments)
            }
            Ok(SyncRequest::Shards {
                summary,
                fold_version,
                first,
            }) => {
                let may_compare = self.may_compare(now, summary, fold_version);
                SyncResponse::Shards(may_compare.then(|| self.digests_from(first)))
            }
            Err(error) => {
                self.report(from, format!("request: {error}"));
                let bytes = Bytes::new();
                return self.actions.push(ReplicaAction::Respond { id, bytes });
            }
        };
        let bytes = response.encode();
        self.actions.push(ReplicaAction::Respond { id, bytes });
    }

    /// Equal logs show that this node has caught up, unless it is joining, since the peer may be new too. A hello does
    /// not tell that, but a reply does, so a joining node syncs back even then.
    fn respond_to_hello(&mut self, from: NodeId, summary: u64, sync_back: bool) -> SyncResponse {
        let mine = self.summary();
        let differs = mine.all != summary;
        if (differs || self.is_joining()) && sync_back {
            self.sync.sync_back(from);
        }
        if !differs {
            self.lags.insert(from, PeerTips::default());
            self.sync.has_caught_up |= !self.is_joining();
        }
        SyncResponse::Hello {
            yours: self.directory.seq(from),
            groups: differs.then(|| mine.groups.to_vec()),
            is_joining: self.is_joining(),
        }
    }

    /// A peer that still requests the log of a forgotten job would wait for ever, so it gets the segments of other logs
    /// that announce this drop and later ones instead. It asked for segments 1 to `to`, so it gets at most `to` of
    /// them. Any other request is returned unchanged.
    fn redirect_dropped_log(&self, ranges: Vec<SegmentRange>) -> Vec<SegmentRange> {
        match ranges[..] {
            [SegmentRange { node, to, .. }] if self.directory.is_forgotten(node) => {
                let segments = self.directory.segments_that_forget(node).take(to as usize);
                let ranges = segments.map(|at| SegmentRange::single(at.node, at.seq));
                ranges.collect()
            }
            _ => ranges,
        }
    }

    /// The requested segments, as many as fit a response.
    fn read_ranges(&mut self, ranges: &[SegmentRange]) -> Vec<Bytes> {
        let mut segments = Vec::new();
        let mut capacity = RESPONSE_LEN_MAX - RESPONSE_HEAD_MAX;
        for range in ranges {
            let from = range.from.max(self.directory.first_needed_seq(range.node));
            let to = range.to.min(self.directory.seq(range.node));
            for seq in from..=to {
                let bytes = match self.log.read(range.node, seq) {
                    Ok(Some(bytes)) => bytes,
                    failed => {
                        // This segment was applied earlier, so the stored log is damaged if it cannot be read.
                        self.repair.mark_damaged(range.node, seq);
                        self.actions
                            .extend(failed.err().map(ReplicaAction::LogFailed));
                        break;
                    }
                };
                let Some(left) = capacity.checked_sub(bytes.len() + SEGMENT_HEAD_MAX) else {
                    return segments;
                };
                capacity = left;
                segments.push(bytes);
            }
        }
        segments
    }

    /// Handles a response and sends the next request, if any. An empty one means that the request was not understood.
    pub(super) fn receive_response(
        &mut self,
        now: UnixMillis,
        from: NodeId,
        id: u64,
        bytes: Option<Bytes>,
    ) {
        let Some(session) = self.sync.take_session(from, id) else {
            return;
        };
        let Some(bytes) = bytes.filter(|bytes| !bytes.is_empty()) else {
            return self.sync.on_request_failed(now, &session);
        };
        let response = match SyncResponse::decode(&bytes) {
            Ok(response) => response,
            Err(error) => return self.report(from, format!("answer: {error}")),
        };
        if let Some(speed) = self.sync.peers.get_mut(&from) {
            let segments = match &response {
                SyncResponse::Segments(segments) => segments.len() as u64,
                _ => 0,
            };
            speed.record_response(now.since(session.sent_at), segments, bytes.len());
        }
        self.continue_session(now, session, response);
    }

    fn continue_session(
        &mut self,
        now: UnixMillis,
        mut session: SyncSession,
        response: SyncResponse,
    ) {
        let from = session.peer;
        match (session.step, response) {
            (
                SyncStep::Hello,
                SyncResponse::Hello {
                    yours,
                    groups,
                    is_joining,
                },
            ) => {
                // `yours` is the peer's tip of this node's own log. If that is ahead, this node has lost segments, and
                // must fetch them before it writes, or it would reuse their numbers.
                self.record_own_tip(now, yours);
                // Two joining nodes may both lack most logs, so a session between them does not count as catching up.
                session.is_partial = is_joining && self.is_joining();
                self.sync.knows_own_tip |= !session.is_partial;
                self.lags.insert(from, PeerTips::default());
                match groups.map(|theirs| self.summary().differing_groups(&theirs)) {
                    // The logs are equal, so the states derived from them can be compared.
                    None => {
                        self.sync.on_session_complete(&session);
                        self.compare_digests(now, session);
                    }
                    // This node has received the missing segments since it sent its hello.
                    Some(NO_GROUPS) => {}
                    Some(groups) => self.request_tips(now, session, groups),
                }
            }
            (SyncStep::Tips { groups, later }, SyncResponse::Tips { mut tips, left }) => {
                tips.retain(|tip| !self.directory.is_forgotten(tip.node));
                // `left` are the groups that did not fit into the reply, and `later` those not requested yet.
                let complete = groups & !left;
                let deferred = (groups & left) | later;
                self.record_tips(from, &tips, complete);
                let targets = tips.iter().filter_map(|tip| self.fetch_target_for(tip));
                session.targets.extend(targets);
                // A peer that defers every group would keep the session open for ever.
                let has_more = complete != NO_GROUPS && deferred != NO_GROUPS;
                if has_more && session.targets.len() < NODES_MAX {
                    self.request_tips(now, session, deferred)
                } else {
                    self.pull(now, session)
                }
            }
            (SyncStep::Pull { first }, SyncResponse::Segments(segments)) => {
                self.receive_pulled(now, session, first, segments);
            }
            (SyncStep::Probe { seq }, SyncResponse::Segments(segments)) => {
                self.receive_probe(now, session, seq, &segments);
            }
            // If the awaited log was dropped, these segments say so (see `redirect_dropped_log`), which ends the wait.
            (SyncStep::Awaited, SyncResponse::Segments(segments)) => {
                for bytes in segments {
                    self.preview_forgets(bytes);
                }
                self.pull(now, session);
            }
            (SyncStep::Shards { summary, first }, SyncResponse::Shards(theirs)) => {
                if let Some(theirs) = theirs
                    && self.summary().all == summary
                {
                    self.receive_shards(now, session, first, theirs);
                }
            }
            (SyncStep::Repair, SyncResponse::Segments(segments)) => {
                self.receive_repairs(from, segments)
            }
            _ => self.report(from, "answer to another question".to_owned()),
        }
    }

    fn request_tips(&mut self, now: UnixMillis, session: SyncSession, all: u64) {
        let groups = self.sync.speed(session.peer).limit_groups(all);
        let later = all & !groups;
        let step = SyncStep::Tips { groups, later };
        self.send_request(now, session, step, SyncRequest::Tips { groups });
    }
}

const NO_GROUPS: u64 = 0;
/// Overhead in bytes, per response and per segment.
const RESPONSE_HEAD_MAX: usize = 16;
const SEGMENT_HEAD_MAX: usize = 3;
