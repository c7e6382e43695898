//! Checks that a log segment follows its predecessor and may be folded (applied to the directory).

use std::collections::BTreeMap;

use crate::directory::Directory;
use crate::directory::author::{Author, Need, needs};
use crate::directory::refused::Refused;
use crate::ids::NodeId;
use crate::log::{Log, LogError};
use crate::record::{Del, Frontier, Record, kind};
use crate::segment::{Entry, ForkProof, Segment, SegmentKind};

impl Directory {
    /// Whether `segment`, whose signature was verified, can be folded now.
    pub(crate) fn check(&self, segment: &Segment, log: &dyn Log) -> Result<(), Refused> {
        let head = segment.head();
        if head.cluster != self.cluster {
            return Err(Refused::Cluster);
        }
        if self.forks.contains(&head.node) {
            return Err(Refused::ForkedEarlier);
        }
        if self.cut(head.node).is_some_and(|cut| head.seq > cut) {
            return Err(Refused::Revoked);
        }
        self.check_place(segment, log)?;
        // Only the first accepted segment of a log must contain its author's certificate.
        if self.next_wanted(head.node) == 1 && !self.introduces(segment) {
            return Err(Refused::NotMember);
        }
        if self.nodes.is_full() && self.nodes.number(&head.node).is_none() {
            return Err(Refused::Full);
        }
        self.check_context(segment)
    }

    /// Whether `node` may write `record` now: all its dependencies are folded.
    pub(crate) fn can_publish(&self, node: NodeId, record: &Record) -> bool {
        let is_known = |other, seq| other == node || self.has_folded(other, seq);
        match record {
            Record::Del(Del { dots, .. }) | Record::Unpin(dots) => {
                dots.iter().all(|dot| is_known(dot.node, dot.seq))
            }
            Record::After(logs) => logs.iter().all(|log| is_known(log.node, log.seq)),
            _ => true,
        }
    }

    fn check_place(&self, segment: &Segment, log: &dyn Log) -> Result<(), Refused> {
        let head = segment.head();
        let newcomer = Author::new(head.node, &self.cluster);
        let author = self.author(head.node).unwrap_or(&newcomer);
        let received = author.received();
        if head.seq <= received.seq {
            return Err(contradiction(segment, head.seq, log)?.unwrap_or(Refused::Known));
        }
        let next = received.seq + 1;
        if head.seq > next && !head.kind.begins_checkpoint() {
            return Err(Refused::Gap { next });
        }
        if head.seq == next && head.prev != received.id {
            return Err(contradiction(segment, received.seq, log)?.unwrap_or(Refused::Misplaced));
        }
        // The parts of a checkpoint without predecessors must be consecutive and all valid.
        if (head.seq > next || author.is_jumping()) && !author.can_jump(segment) {
            return Err(Refused::Misplaced);
        }
        Ok(())
    }

    /// Checks that the records named by `segment` have been written. A checkpoint is checked only
    /// when complete, because two checkpoints may depend on each other.
    fn check_context(&self, segment: &Segment) -> Result<(), Refused> {
        if !matches!(segment.head().kind, SegmentKind::Append) {
            return Ok(());
        }
        for (node, need) in needs(segment) {
            let waiting = |seq| Err(Refused::Waiting(Frontier { node, seq }));
            if !self.has_received(node, need.received) {
                return waiting(need.received);
            }
            if !self.has_folded(node, need.folded) {
                return waiting(need.folded);
            }
        }
        Ok(())
    }

    /// Whether the author signed a segment with this or a higher number, even if earlier segments
    /// are missing. Prevents removing a record before it is written.
    pub(super) fn has_received(&self, node: NodeId, seq: u64) -> bool {
        self.next_wanted(node) > seq || self.will_never_count(node, seq)
    }

    /// Whether the log is folded up to `seq` or will never count that far.
    pub(super) fn has_folded(&self, node: NodeId, seq: u64) -> bool {
        self.seq(node) >= seq || self.will_never_count(node, seq)
    }

    fn will_never_count(&self, node: NodeId, seq: u64) -> bool {
        self.never_counts(node, seq) || self.forgotten.soon.contains(&node)
    }

    /// For each of `segments` and each waiting checkpoint, the first log that it depends on and that is incomplete.
    pub(crate) fn awaited<'a>(&self, segments: impl Iterator<Item = &'a Segment>) -> Vec<NodeId> {
        let first = |needs: &BTreeMap<NodeId, Need>| {
            let lacking = needs
                .iter()
                .find(|(node, need)| !self.has_received(**node, need.received.max(need.folded)));
            lacking.map(|(node, _)| *node)
        };
        let checkpoints = self
            .pending
            .iter()
            .filter_map(|number| first(&self.authors.get(number)?.pending()?.needs));
        segments
            .filter_map(|segment| first(&needs(segment)))
            .chain(checkpoints)
            .collect()
    }

    /// Whether the segment is void: its author has forked, was revoked before it, or is a CI job with a dropped log.
    pub(super) fn never_counts(&self, node: NodeId, seq: u64) -> bool {
        self.forks.contains(&node) || self.cut(node).is_some_and(|cut| cut < seq)
    }

    fn introduces(&self, segment: &Segment) -> bool {
        let node = segment.head().node;
        segment.entries().any(|Entry { record, .. }| {
            record.kind == kind::MEMBER
                && matches!(record.read(), Record::Member(own) if self.is_certificate(node, &own))
        })
    }
}

/// A fork proof, if `segment` conflicts with its author's stored segment `seq`.
fn contradiction(segment: &Segment, seq: u64, log: &dyn Log) -> Result<Option<Refused>, LogError> {
    let kept = log.segment(segment.head().node, seq)?;
    let proof = kept.and_then(|kept| ForkProof::between(&kept, segment));
    Ok(proof.map(|proof| Refused::Fork(Box::new(proof))))
}
