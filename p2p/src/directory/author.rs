//! Tracks how far one node's log has been folded.
//!
//! The segments of a checkpoint are its parts. They copy the live records with their old positions. A node that was
//! behind may receive the checkpoint without the segments before it, which is a *jump*. A checkpoint takes effect only
//! when it is complete and the other logs that it depends on have arrived. It is discarded if a part is invalid or the
//! series breaks off.

use std::collections::{BTreeMap, BTreeSet};

use attic_store::references::ReferrerIndex;

use crate::directory::path_parts::PathPartIndex;
use crate::directory::position::RecordPosition;
use crate::ids::{CacheId, ClusterId, NodeId};
use crate::membership::time::UnixTime;
use crate::record::{MemberContact, MemberPresence, PathRemovalRecord, Record, kind};
use crate::segment::{Segment, SegmentHead, SegmentId, SegmentKind};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogTip {
    pub node: NodeId,
    pub seq: u64,
    /// The id of that segment.
    pub id: SegmentId,
}

impl LogTip {
    pub(super) fn before_first(node: NodeId, cluster: &ClusterId) -> Self {
        let id = SegmentId::before_first(cluster);
        Self { node, seq: 0, id }
    }

    fn from_segment(segment: &Segment) -> Self {
        let &SegmentHead { node, seq, .. } = segment.head();
        let id = segment.id();
        Self { node, seq, id }
    }
}

/// How far another node's log must have arrived before a segment or checkpoint can take effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogDependency {
    /// The log must be received up to this segment, because the dependent log removes records in it.
    pub(crate) received: u64,
    /// The log must be folded up to here, where its own checkpoint has dropped some removed records. The dependent
    /// checkpoint no longer repeats their removals, so with an older state of this log they would come back.
    pub(crate) folded: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct CheckpointParts {
    pub(crate) start: u64,
    part_count: u32,
    /// The position of the first record in each received part. Positions ascend across all parts.
    firsts: Vec<RecordPosition>,
    last_position: Option<RecordPosition>,
    /// The newest part.
    tip: Option<LogTip>,
    /// Whether this node never received the segments before the first part.
    jumped: bool,
    pub(crate) needs: BTreeMap<NodeId, LogDependency>,
}

impl CheckpointParts {
    fn begin(start: u64, part_count: u32, jumped: bool) -> Self {
        Self {
            start,
            part_count,
            jumped,
            ..Self::default()
        }
    }

    /// Adds part number `part` of `parts`. Returns false if the segment does not fit, and all parts must be discarded.
    fn add(&mut self, segment: &Segment, part: u32, parts: u32) -> bool {
        let Some(validated) = self.validate_part(segment, part, parts) else {
            return false;
        };
        self.firsts.push(validated.first);
        self.last_position = Some(validated.last);
        self.tip = Some(LogTip::from_segment(segment));
        for (node, needed) in validated.needs {
            let dependency = self.needs.entry(node).or_default();
            dependency.received = dependency.received.max(needed.received);
            dependency.folded = dependency.folded.max(needed.folded);
        }
        true
    }

    /// Returns what `segment` adds, if it is the next part. Its records must ascend, and be older than the checkpoint.
    fn validate_part(&self, segment: &Segment, part: u32, parts: u32) -> Option<ValidatedPart> {
        if part as usize != self.firsts.len() || parts != self.part_count {
            return None;
        }
        let mut first = None;
        let mut last = self.last_position;
        for entry in segment.entries() {
            let position = RecordPosition::of(&entry.dot(segment.head().node))?;
            if last >= Some(position) || entry.seq >= self.start {
                return None;
            }
            first = first.or(Some(position));
            last = Some(position);
        }
        let first = first?;
        let last = last?;
        let needs = log_dependencies(segment);
        let is_new = |node: &&NodeId| !self.needs.contains_key(*node);
        let count = self.needs.len() + needs.keys().filter(is_new).count();
        (count <= NODES_MAX).then_some(ValidatedPart { first, last, needs })
    }

    pub(crate) fn is_complete(&self) -> bool {
        self.firsts.len() == self.part_count as usize
    }

    pub(crate) fn end(&self) -> u64 {
        self.start + u64::from(self.part_count) - 1
    }

    /// The segment number of the only part that can have a copy of the record at `position`.
    fn segment_of(&self, position: RecordPosition) -> Option<u64> {
        let part = self.firsts.partition_point(|first| *first <= position);
        Some(self.start + part.checked_sub(1)? as u64)
    }
}

struct ValidatedPart {
    first: RecordPosition,
    last: RecordPosition,
    needs: BTreeMap<NodeId, LogDependency>,
}

/// How far one node's log has been folded, and where its records are.
#[derive(Clone, Debug)]
pub(crate) struct AuthorLog {
    /// The last folded segment. It is unrelated to `Segment::head`, which is a segment's header.
    pub(crate) head: LogTip,
    /// The checkpoint in force.
    pub(crate) base: Option<CheckpointParts>,
    /// A checkpoint that is incomplete or waiting for other logs.
    run: Option<CheckpointParts>,
    /// The last received segment, if it cannot be folded yet: a jump is incomplete, or a checkpoint is waiting.
    ahead: Option<LogTip>,
    /// The latest time of the author's hybrid logical clock, in milliseconds.
    pub(crate) hlc: u64,
    pub(crate) derived: DerivedState,
}

/// The state derived from an author's records. A checkpoint resets it.
#[derive(Clone, Debug, Default)]
pub(crate) struct DerivedState {
    /// Counts the author's records that are kept in memory, such as certificates and pins, in order to limit them.
    pub(crate) statements: RecordQuota,
    pub(crate) grants: RecordQuota,
    /// Counts the paths for which the author's last read time is kept.
    pub(crate) touched: RecordQuota,
    /// The directory's numbers for the caches that the author's records name, kept to limit how many it may name.
    pub(crate) caches: BTreeSet<u16>,
    /// The caches for which it has sealed records, readable or not. They are limited apart from `caches`.
    pub(crate) sealed_caches: BTreeSet<CacheId>,
    /// Whether the key for any sealed record is missing.
    pub(crate) has_undecrypted: bool,
    /// When the node left, unless it has published a certificate since.
    pub(crate) left_at: Option<UnixTime>,
    /// Where the author can be dialed. It is boxed, since most authors have none.
    pub(crate) contact: Option<Box<MemberContact>>,
    /// The author's latest heartbeat.
    pub(crate) presence: Option<MemberPresence>,
    pub(crate) revoked_tokens: usize,
    /// The pieces of path records that were too long for one record. They are unrelated to a checkpoint's parts.
    pub(crate) parts: PathPartIndex,
    /// Indexes the references in the author's path records. A record's key is its cache's number and its position.
    pub(crate) referrers: ReferrerIndex<(u16, RecordPosition)>,
    /// The number and total size of the author's path records, live or not.
    pub(crate) path_records: u64,
    pub(crate) path_bytes: u64,
}

/// The private cache that a record was sealed for. `None` for an unsealed record.
pub(crate) type EncryptedForCacheId = Option<CacheId>;

/// Counts unsealed and sealed records separately, in that order, since not every node can read the sealed ones.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecordQuota([u32; 2]);

impl RecordQuota {
    /// Counts a record. `None` if `max` is reached.
    pub(crate) fn take(&mut self, seal: EncryptedForCacheId, max: u32) -> Option<()> {
        let used = &mut self.0[usize::from(seal.is_some())];
        (*used < max).then(|| *used += 1)
    }
}

/// What the directory must do after a log has advanced by one segment.
#[derive(Debug)]
pub(crate) enum SegmentFoldAction {
    /// Fold its records.
    Append,
    /// Nothing: the segment belongs to an incomplete or invalid checkpoint, or follows one that waits for other logs.
    Skip,
    /// A checkpoint is complete and takes effect once its dependencies are met.
    CheckpointComplete,
}

impl AuthorLog {
    pub(crate) fn new(node: NodeId, cluster: &ClusterId) -> Self {
        Self {
            head: LogTip::before_first(node, cluster),
            base: None,
            run: None,
            ahead: None,
            hlc: 0,
            derived: DerivedState::default(),
        }
    }

    /// The last received segment, whether it is folded or not.
    pub(crate) fn received(&self) -> LogTip {
        self.ahead.unwrap_or(self.head)
    }

    /// Whether a checkpoint that jumped is still incomplete, so that only a valid part of a checkpoint may follow.
    pub(crate) fn is_jumping(&self) -> bool {
        self.ahead.is_some() && self.pending_checkpoint().is_none()
    }

    /// The checkpoint that is complete but has not taken effect yet.
    pub(crate) fn pending_checkpoint(&self) -> Option<&CheckpointParts> {
        self.run.as_ref().filter(|run| run.is_complete())
    }

    /// Applies the pending checkpoint. The caller must replay the segments received after it.
    pub(crate) fn apply_checkpoint(&mut self) {
        let run = self.run.take_if(|run| run.is_complete());
        if let Some((mut run, tip)) = run.and_then(|run| run.tip.map(|tip| (run, tip))) {
            // The dependencies are met and stay so, which makes their list unnecessary.
            run.needs.clear();
            self.head = tip;
            self.base = Some(run);
            self.ahead = None;
        }
    }

    /// Whether `segment` can start a jump or continue the current jump.
    pub(crate) fn may_jump(&self, segment: &Segment) -> bool {
        match segment.head().kind {
            SegmentKind::Append => false,
            SegmentKind::Checkpoint { part: 0, parts } => {
                let run = CheckpointParts::begin(segment.head().seq, parts, true);
                run.validate_part(segment, 0, parts).is_some()
            }
            SegmentKind::Checkpoint { part, parts } => {
                let run = self.run.as_ref();
                run.is_some_and(|run| run.validate_part(segment, part, parts).is_some())
            }
        }
    }

    /// The number of the folded segment in which to look for the record at `position`. A record older than the
    /// checkpoint in force has moved into it. No record has its position in a part, since parts only hold copies.
    pub(crate) fn segment_of(&self, position: RecordPosition) -> Option<u64> {
        let seq = u64::from(position.seq);
        match &self.base {
            Some(base) if seq < base.start => base.segment_of(position),
            Some(base) if seq <= base.end() => None,
            Some(_) | None => (seq > 0 && seq <= self.head.seq).then_some(seq),
        }
    }

    /// Advances to `segment`. The caller has checked that it is next in the chain, or a valid part of a jump.
    pub(crate) fn advance(&mut self, segment: &Segment) -> SegmentFoldAction {
        let head = segment.head();
        self.hlc = self.hlc.max(head.hlc);
        match head.kind {
            SegmentKind::Append if self.pending_checkpoint().is_some() => {
                self.ahead = Some(LogTip::from_segment(segment));
                SegmentFoldAction::Skip
            }
            SegmentKind::Append => {
                // An ordinary segment after an incomplete checkpoint means that the author has abandoned that.
                self.run = None;
                self.ahead = None;
                self.head = LogTip::from_segment(segment);
                SegmentFoldAction::Append
            }
            SegmentKind::Checkpoint { part, parts } => self.advance_run(segment, part, parts),
        }
    }

    /// Adds a part of a checkpoint. Without a jump, `head` moves over it: parts only hold copies, so the state is still
    /// current. After a jump, and for the final part, only `ahead` moves, since the checkpoint has yet to take effect.
    fn advance_run(&mut self, segment: &Segment, part: u32, parts: u32) -> SegmentFoldAction {
        let seq = segment.head().seq;
        if part == 0 {
            let jumped = seq != self.head.seq + 1;
            self.run = Some(CheckpointParts::begin(seq, parts, jumped));
        }
        let mut run = self.run.take();
        let jumped = run.as_ref().is_some_and(|run| run.jumped);
        self.run = run.take_if(|run| run.add(segment, part, parts));
        let complete = self.pending_checkpoint().is_some();
        if !jumped && !complete {
            self.head = LogTip::from_segment(segment);
        }
        let is_ahead = complete || (jumped && self.run.is_some());
        self.ahead = is_ahead.then(|| LogTip::from_segment(segment));
        if complete {
            SegmentFoldAction::CheckpointComplete
        } else {
            SegmentFoldAction::Skip
        }
    }
}

/// Finds what a segment needs of other logs: the records that it removes, and its `DependsOn`.
pub(crate) fn log_dependencies(segment: &Segment) -> BTreeMap<NodeId, LogDependency> {
    let mut needs: BTreeMap<NodeId, LogDependency> = BTreeMap::new();
    // Most records have no dependencies, so skip decoding them.
    for entry in segment.entries() {
        let raw = entry.record;
        if !matches!(raw.kind, kind::REMOVE | kind::UNPIN | kind::DEPENDS_ON) {
            continue;
        }
        match raw.decode() {
            Record::Remove(PathRemovalRecord { dots, .. }) | Record::Unpin(dots) => {
                for dot in dots {
                    let dependency = needs.entry(dot.node).or_default();
                    dependency.received = dependency.received.max(dot.seq);
                }
            }
            Record::DependsOn(logs) => {
                for log in logs {
                    let dependency = needs.entry(log.node).or_default();
                    dependency.folded = dependency.folded.max(log.seq);
                }
            }
            _ => {}
        }
    }
    needs.remove(&segment.head().node);
    needs
}

/// The most logs that the directory tracks. A checkpoint may depend on all of them.
pub(crate) const NODES_MAX: usize = 1 << 19;
