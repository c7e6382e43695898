//! Appends to this node's own log, one segment at a time.
//!
//! A segment has new records from the queue, or a part of a checkpoint. It is signed, staged until the disk has it, and
//! only then folded and gossiped. Otherwise a crash could make this node sign one number twice, and that fork would
//! exclude it for good. Records leave the queue last, so a failed write loses none.

use std::task::Poll;
use std::time::Duration;

use crate::directory::{SegmentRejection, log_dependencies};
use crate::log::LogStore;
use crate::record::Record;
use crate::replica::record_queue::{StagedContent, StagedSegment};
use crate::replica::{Replica, ReplicaAction};
use crate::segment::{Segment, SegmentPosition};
use crate::time::UnixMillis;

impl<L: LogStore> Replica<L> {
    /// Writes the due records and checkpoints, until the storage has to wait for the disk.
    pub(super) fn flush(&mut self, now: UnixMillis) {
        match self.write_due(now) {
            Ok(()) => return,
            Err(SegmentRejection::Log(error)) => self.actions.push(ReplicaAction::LogFailed(error)),
            Err(refused) => self.report(self.me, format!("own segment: {refused}")),
        }
        self.abandon_write();
        self.queue.paused_until = now.plus(RETRY_AFTER);
    }

    /// Abandons the current write. Its records stay in the queue, and a partial checkpoint is started again.
    pub(super) fn abandon_write(&mut self) {
        self.staged = None;
        self.checkpoint = None;
    }

    fn write_due(&mut self, now: UnixMillis) -> Result<(), SegmentRejection> {
        while let Some(staged) = self.next_segment(now)? {
            match self.log.stage(&staged.segment, staged.relies_on_others) {
                Poll::Ready(outcome) => outcome?,
                Poll::Pending => {
                    self.staged = Some(staged);
                    break;
                }
            }
            self.apply_and_publish(now, &staged)?;
        }
        Ok(())
    }

    /// The segment that waits for the disk, or else a new one if any is due.
    fn next_segment(&mut self, now: UnixMillis) -> Result<Option<StagedSegment>, SegmentRejection> {
        if self.staged.is_some() {
            return Ok(self.staged.take());
        }
        let (segment, content) = if let Some(part) = self.next_checkpoint_part(now) {
            (part, StagedContent::CheckpointPart)
        } else if let Some((segment, count)) = self.sign_due_records(now) {
            (segment, StagedContent::Records(count))
        } else {
            return Ok(None);
        };
        self.directory.check(&segment, &self.log)?;
        // If it depends on other logs, those go to disk first. After a power loss, it must not wait for lost segments.
        let relies_on_others =
            segment.head().kind.begins_checkpoint() || !log_dependencies(&segment).is_empty();
        Ok(Some(StagedSegment {
            segment,
            relies_on_others,
            content,
        }))
    }

    /// A segment with the first records of the queue, and their number.
    fn sign_due_records(&mut self, now: UnixMillis) -> Option<(Segment, usize)> {
        if self.queue.due_at()? > now {
            return None;
        }
        if self.directory.seq(self.me) == 0 {
            // Peers accept a log only if it begins with its author's certificate.
            let certificate = Record::Member(self.certificate.clone());
            let encoded = certificate.encode().expect("certificates are short");
            self.queue.push_front(now, encoded);
        }
        let (body, count) = self.queue.next_body();
        if count == 0 {
            return None;
        }
        let segment = Segment::append(&self.identity, self.next_position(now), &body);
        Some((segment.expect("the body is of records and fits"), count))
    }

    /// Tells waiting callers that their records are written, or that they never will be because the log is retired.
    pub(super) fn send_receipts(&mut self) {
        // During start-up, records that this node has written may still be missing from the directory.
        // A shutdown waits for a receipt, and should not leave half a checkpoint.
        while !self.is_starting()
            && self.checkpoint.is_none()
            && let Some(id) = self.queue.take_receipt()
        {
            let is_logged = true;
            self.actions.push(ReplicaAction::Receipt { id, is_logged });
        }
        if self.is_retired() {
            for id in self.queue.take_all_receipts() {
                let is_logged = false;
                self.actions.push(ReplicaAction::Receipt { id, is_logged });
            }
        }
    }

    /// The position of this node's next segment. Its `hlc` never goes back.
    pub(super) fn next_position(&self, now: UnixMillis) -> SegmentPosition {
        let tip = self.directory.tip(self.me);
        SegmentPosition {
            cluster: self.directory.cluster(),
            seq: tip.seq + 1,
            prev: tip.id,
            hlc: now.0.max(self.directory.hlc(self.me) + 1),
        }
    }

    fn apply_and_publish(
        &mut self,
        now: UnixMillis,
        staged: &StagedSegment,
    ) -> Result<(), SegmentRejection> {
        self.add_segment(&staged.segment)?;
        if !std::mem::replace(&mut self.has_written, true) {
            // This is the first write since the start, and gossip may not reach the peers yet.
            self.sync.sync_with_all(now);
        }
        // A checkpoint adds nothing for peers that are up to date, and the others fetch it.
        if let StagedContent::Records(count) = staged.content {
            self.actions
                .push(ReplicaAction::Publish(staged.segment.bytes().clone()));
            self.queue.remove(count, now);
        }
        Ok(())
    }
}

const RETRY_AFTER: Duration = Duration::from_secs(1);
