//! Checks whether a segment may be folded.
//!
//! An ordinary segment is folded as soon as it is received. A checkpoint is folded only once all its parts and the logs
//! that it depends on are there. It replaces all earlier segments, so a node that lacks those may jump to it.

use std::collections::BTreeMap;

use crate::directory::Directory;
use crate::directory::author::{AuthorLog, LogDependency, log_dependencies};
use crate::directory::rejection::SegmentRejection;
use crate::ids::NodeId;
use crate::log::{LogError, LogStore};
use crate::record::{LogPosition, PathRemovalRecord, Record, kind};
use crate::segment::{ForkProof, Segment, SegmentEntry, SegmentKind};

impl Directory {
    /// Whether `segment`, whose signature was verified, can be folded now.
    pub(crate) fn check(
        &self,
        segment: &Segment,
        log: &dyn LogStore,
    ) -> Result<(), SegmentRejection> {
        let head = segment.head();
        if head.cluster != self.cluster {
            return Err(SegmentRejection::WrongCluster);
        }
        if self.forks.contains(&head.node) {
            return Err(SegmentRejection::ForkedEarlier);
        }
        if self.cut(head.node).is_some_and(|cut| head.seq > cut) {
            return Err(SegmentRejection::Revoked);
        }
        self.check_position(segment, log)?;
        // Only the first accepted segment of a log must contain its author's certificate.
        if self.next_missing_seq(head.node) == 1 && !self.has_author_certificate(segment) {
            return Err(SegmentRejection::NotMember);
        }
        if self.nodes.is_full() && self.nodes.number(&head.node).is_none() {
            return Err(SegmentRejection::TooManyAuthors);
        }
        self.check_dependencies(segment)
    }

    /// Whether `node` may write `record` now. Each record of another log that it names must be folded.
    pub(crate) fn may_publish(&self, node: NodeId, record: &Record) -> bool {
        let is_known = |other, seq| other == node || self.has_folded(other, seq);
        match record {
            Record::Remove(PathRemovalRecord { dots, .. }) | Record::Unpin(dots) => {
                dots.iter().all(|dot| is_known(dot.node, dot.seq))
            }
            Record::DependsOn(logs) => logs.iter().all(|log| is_known(log.node, log.seq)),
            _ => true,
        }
    }

    /// Checks that `segment` has the next number and names its predecessor's hash, or belongs to a jump.
    fn check_position(
        &self,
        segment: &Segment,
        log: &dyn LogStore,
    ) -> Result<(), SegmentRejection> {
        let head = segment.head();
        let newcomer = AuthorLog::new(head.node, &self.cluster);
        let author = self.author(head.node).unwrap_or(&newcomer);
        let received = author.received();
        if head.seq <= received.seq {
            return Err(detect_fork(segment, head.seq, log)?.unwrap_or(SegmentRejection::Duplicate));
        }
        let next = received.seq + 1;
        if head.seq > next && !head.kind.begins_checkpoint() {
            return Err(SegmentRejection::Gap { next });
        }
        if head.seq == next && head.prev != received.id {
            let fork = detect_fork(segment, received.seq, log)?;
            return Err(fork.unwrap_or(SegmentRejection::Misplaced));
        }
        // A jump must begin with a checkpoint's first part, and only its next part may follow until it is complete.
        if (head.seq > next || author.is_jumping()) && !author.may_jump(segment) {
            return Err(SegmentRejection::Misplaced);
        }
        Ok(())
    }

    /// Checks the other logs that `segment` depends on. Records that it removes need only be `received`. A log that it
    /// names in `DependsOn` must be `folded`: the author omits removals of records that this log's checkpoint drops.
    /// A checkpoint is checked only when complete, because two checkpoints may depend on each other.
    fn check_dependencies(&self, segment: &Segment) -> Result<(), SegmentRejection> {
        if !matches!(segment.head().kind, SegmentKind::Append) {
            return Ok(());
        }
        for (node, dependency) in log_dependencies(segment) {
            let waiting = |seq| Err(SegmentRejection::Waiting(LogPosition { node, seq }));
            if !self.has_received(node, dependency.received) {
                return waiting(dependency.received);
            }
            if !self.has_folded(node, dependency.folded) {
                return waiting(dependency.folded);
            }
        }
        Ok(())
    }

    /// Whether the log is received up to `seq` or will never count that far.
    pub(super) fn has_received(&self, node: NodeId, seq: u64) -> bool {
        self.next_missing_seq(node) > seq || self.will_be_void(node, seq)
    }

    pub(super) fn has_folded(&self, node: NodeId, seq: u64) -> bool {
        self.seq(node) >= seq || self.will_be_void(node, seq)
    }

    /// Whether the segment is void, or in the log of an ended CI job that is about to be dropped. Nothing waits for it.
    fn will_be_void(&self, node: NodeId, seq: u64) -> bool {
        self.is_void(node, seq) || self.forgotten.announced.contains(&node)
    }

    /// The logs to fetch next: for each of `segments` and each waiting checkpoint, the first needed log not received.
    pub(crate) fn awaited<'a>(&self, segments: impl Iterator<Item = &'a Segment>) -> Vec<NodeId> {
        let first_missing = |needs: &BTreeMap<NodeId, LogDependency>| {
            let missing = needs.iter().find(|(node, dependency)| {
                !self.has_received(**node, dependency.received.max(dependency.folded))
            });
            missing.map(|(node, _)| *node)
        };
        let checkpoints = self.pending_checkpoints.iter().filter_map(|number| {
            first_missing(&self.authors.get(number)?.pending_checkpoint()?.needs)
        });
        let logs = segments.filter_map(|segment| first_missing(&log_dependencies(segment)));
        logs.chain(checkpoints).collect()
    }

    /// Whether the segment does not count: its author has forked, or it is past the cut, which is 0 for a dropped log.
    pub(super) fn is_void(&self, node: NodeId, seq: u64) -> bool {
        self.forks.contains(&node) || self.cut(node).is_some_and(|cut| cut < seq)
    }

    fn has_author_certificate(&self, segment: &Segment) -> bool {
        let node = segment.head().node;
        segment.entries().any(|SegmentEntry { record, .. }| {
            record.kind == kind::MEMBER
                && matches!(record.decode(), Record::Member(own) if self.is_valid_certificate(node, &own))
        })
    }
}

/// A fork proof, if `segment` conflicts with its author's stored segment `seq`.
fn detect_fork(
    segment: &Segment,
    seq: u64,
    log: &dyn LogStore,
) -> Result<Option<SegmentRejection>, LogError> {
    let kept = log.segment(segment.head().node, seq)?;
    let proof = kept.and_then(|kept| ForkProof::between(&kept, segment));
    Ok(proof.map(|proof| SegmentRejection::Fork(Box::new(proof))))
}
