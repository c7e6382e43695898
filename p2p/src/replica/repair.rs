//! Detects and repairs corruption of the stored logs and of the directory.
//!
//! The directory is folded from the logs alone, and a log is a signed hash chain, so its tip identifies all of it.
//! Repair therefore needs no trust in peers:
//!
//! - **The log** is verified daily and on suspicion: signatures, and the chain up to the folded tip. A bad segment is
//!   fetched from any peer and must match the id that its successor names.
//! - **The folded state** is compared with a peer at equal tips, hourly and after a start, by a digest for each of its
//!   [`SHARDS`] parts. On a mismatch either side may be wrong, so the log is verified and repaired, and the state is
//!   rebuilt from it (a *refold*). If the digest changes, this node was wrong. Otherwise the peer is, and will detect
//!   that the same way.
//!
//! Copying the state from a peer would be quicker, but it is unsigned, so the peer could add or restore a path.
//!
//! **Bounds.** Mismatches trigger at most one verification and one refold per hour. A peer that still differs two hours
//! after it was found wrong has had time to repair, and [misbehaves](ReplicaAction::Misbehaved). It is cleared once the
//! shard matches again.
//!
//! [`SHARDS`]: crate::directory::SHARDS

use std::time::Duration;

use bytes::Bytes;

use crate::directory::LogTip;
use crate::ids::NodeId;
use crate::log::LogStore;
use crate::reconcile::{SegmentRange, SyncRequest};
use crate::replica::peers::{SESSIONS_MAX, SyncSession, SyncStep};
use crate::replica::repair_state::{LogVerification, RepairStats, VerificationCursor};
use crate::replica::{Replica, ReplicaAction};
use crate::segment::{Segment, SegmentId};
use crate::time::UnixMillis;

mod compare;

impl<L: LogStore> Replica<L> {
    /// Repair statistics since the replica was created.
    pub fn repair_stats(&self) -> RepairStats {
        RepairStats {
            damaged: self.repair.damaged.len(),
            ..self.repair.stats
        }
    }

    pub(super) fn run_repair(&mut self, now: UnixMillis) {
        let repair = &mut self.repair;
        repair.compare_at.get_or_insert(now.plus(COMPARE_FIRST));
        let verify_at = *repair.verify_at.get_or_insert(now.plus(VERIFY_EVERY));
        let is_idle = repair.verification.is_none() && repair.damaged.is_empty();
        // Only so many damaged segments are tracked. Once those are repaired, another verification finds the rest.
        let must_find_rest = is_idle && repair.more_damaged;
        if verify_at <= now || must_find_rest {
            repair.more_damaged &= !must_find_rest;
            self.begin_verification(now);
        }
        self.continue_verification(now);
        self.investigate_mismatch(now);
    }

    fn begin_verification(&mut self, now: UnixMillis) {
        self.repair.verify_at = Some(now.plus(VERIFY_EVERY));
        let start = |tip: &LogTip| VerificationCursor {
            node: tip.node,
            seq: 0,
            prev: None,
        };
        self.repair.verification.get_or_insert(LogVerification {
            cursors: self.directory.tips().iter().map(start).collect(),
            next_step: now,
        });
    }

    fn continue_verification(&mut self, now: UnixMillis) {
        let due = |walk: &mut LogVerification| walk.next_step <= now;
        let Some(mut walk) = self.repair.verification.take_if(due) else {
            return;
        };
        for _ in 0..SEGMENTS_PER_STEP {
            let Some(mut cursor) = walk.cursors.pop() else {
                self.repair.stats.verified += 1;
                return;
            };
            self.verify_one(&mut cursor);
            if cursor.seq <= self.directory.seq(cursor.node) {
                walk.cursors.push(cursor);
            }
        }
        walk.next_step = now.plus(STEP_PAUSE);
        self.repair.verification = Some(walk);
    }

    /// Checks the cursor's segment against its predecessor, and the last one against the tip. Then advances the cursor.
    fn verify_one(&mut self, cursor: &mut VerificationCursor) {
        let first = self.directory.first_needed_seq(cursor.node);
        if cursor.seq < first {
            // The log was compacted, and the segments before `first` are obsolete.
            (cursor.seq, cursor.prev) = (first, None);
        }
        let tip = self.directory.tip(cursor.node);
        if cursor.seq <= tip.seq {
            let id = self
                .verified_id(cursor.node, cursor.seq, cursor.prev)
                .filter(|id| cursor.seq < tip.seq || *id == tip.id);
            if id.is_none() {
                self.repair.mark_damaged(cursor.node, cursor.seq);
            }
            cursor.prev = id;
        }
        cursor.seq += 1;
    }

    /// The id of a segment, if its author signed it and it follows `prev`.
    fn verified_id(&self, node: NodeId, seq: u64, prev: Option<SegmentId>) -> Option<SegmentId> {
        let segment = self.log.segment(node, seq).ok()??;
        let head = segment.head();
        let fits = (head.node, head.seq) == (node, seq) && prev.is_none_or(|id| head.prev == id);
        (fits && segment.verify().is_ok()).then(|| segment.id())
    }

    /// Requests damaged segments from a peer, if that is due and the limit on sessions allows it.
    pub(super) fn request_damaged(&mut self, now: UnixMillis) {
        let directory = &self.directory;
        // Segments past the folded tip are fetched by the normal sync.
        self.repair.damaged.retain(|(node, seq)| {
            (directory.first_needed_seq(*node)..=directory.seq(*node)).contains(seq)
        });
        if self.repair.damaged.is_empty() || self.repair.request_at > now {
            return;
        }
        let has_capacity = self.sync.sessions.len() < SESSIONS_MAX;
        let peer = has_capacity.then(|| self.sync.random_free_peer()).flatten();
        let Some(peer) = peer else {
            self.repair.request_at = now.plus(BUSY_PAUSE);
            return;
        };
        self.repair.request_at = now.plus(REQUEST_PAUSE);
        let ranges = self.damaged_ranges(self.sync.speed(peer).window as usize);
        let request = SyncRequest::Pull { ranges };
        self.send_request(now, SyncSession::new(peer), SyncStep::Repair, request);
    }

    /// Up to `count` damaged segments, last first, since each one's id comes from its successor. They begin with a
    /// random run of adjacent segments, so that a run which no peer has does not block the others.
    fn damaged_ranges(&mut self, count: usize) -> Vec<SegmentRange> {
        let damaged = &self.repair.damaged;
        let to_range = |(node, seq): &(NodeId, u64)| SegmentRange::single(*node, *seq);
        let mut ranges: Vec<_> = damaged.iter().rev().map(to_range).collect();
        let run_starts: Vec<_> = (0..ranges.len())
            .filter(|at| !damaged.contains(&(ranges[*at].node, ranges[*at].to + 1)))
            .collect();
        if ranges.len() > count {
            ranges.rotate_left(run_starts[self.sync.random() as usize % run_starts.len()]);
            ranges.truncate(count);
        }
        ranges
    }

    /// Replaces damaged segments with a peer's copies.
    pub(super) fn receive_repairs(&mut self, from: NodeId, segments: Vec<Bytes>) {
        for bytes in segments {
            let segment = match Segment::decode_verified(bytes) {
                Ok(segment) => segment,
                Err(error) => return self.report(from, format!("segment for repair: {error}")),
            };
            let position = (segment.head().node, segment.head().seq);
            let is_damaged = self.repair.damaged.contains(&position);
            if !is_damaged || self.expected_id(position) != Some(segment.id()) {
                continue;
            }
            let (node, seq) = position;
            match self.log.repair(node, seq, segment.bytes().clone()) {
                Ok(()) => {
                    self.repair.damaged.remove(&position);
                    self.repair.stats.repaired += 1;
                    // Request any remaining segments immediately.
                    self.repair.request_at = UnixMillis(0);
                }
                Err(error) => self.actions.push(ReplicaAction::LogFailed(error)),
            }
        }
    }

    /// The id that the segment at this position must have; `None` while that cannot be known.
    fn expected_id(&self, (node, seq): (NodeId, u64)) -> Option<SegmentId> {
        let tip = self.directory.tip(node);
        if seq == tip.seq {
            return Some(tip.id);
        }
        let next = self.log.segment(node, seq + 1).ok()??;
        next.verify().ok()?;
        Some(next.head().prev)
    }
}

/// From the start to the first comparison: by then a node has caught up.
const COMPARE_FIRST: Duration = Duration::from_secs(60);

/// Interval between full comparisons, and minimum interval between refolds.
const COMPARE_EVERY: Duration = Duration::from_hours(1);

/// How long a peer that is wrong may take to find out: its own comparisons are hourly too.
const REPAIR_GRACE: Duration = Duration::from_hours(2);

const VERIFY_EVERY: Duration = Duration::from_hours(24);

/// Segments verified per step (a few milliseconds), and the pause between steps.
const SEGMENTS_PER_STEP: usize = 64;
const STEP_PAUSE: Duration = Duration::from_millis(20);

/// Delay before requesting damaged segments from another peer.
const REQUEST_PAUSE: Duration = Duration::from_secs(10);

/// Retry delay when no peer is free.
const BUSY_PAUSE: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests;
