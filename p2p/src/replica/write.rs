//! Writes the records of the outbox to this node's log.

use std::task::Poll;
use std::time::Duration;

use crate::directory::{Refused, needs};
use crate::log::Log;
use crate::record::Record;
use crate::replica::outbox::Staged;
use crate::replica::{Action, Replica};
use crate::segment::{Place, Segment};
use crate::time::Millis;

impl<L: Log> Replica<L> {
    /// Writes the due records and checkpoints, as far as the log has them on disk.
    pub(super) fn flush(&mut self, now: Millis) {
        match self.write_due(now) {
            Ok(()) => return,
            Err(Refused::Log(error)) => self.actions.push(Action::LogFailed(error)),
            Err(refused) => self.blame(self.me, format!("own segment: {refused}")),
        }
        self.abandon_write();
        self.outbox.paused_until = now.plus(PAUSE);
    }

    /// The records stay in the outbox. A partial checkpoint is ignored, and the next one starts over.
    pub(super) fn abandon_write(&mut self) {
        self.staged = None;
        self.checkpoint = None;
    }

    fn write_due(&mut self, now: Millis) -> Result<(), Refused> {
        while let Some(staged) = self.next_segment(now)? {
            match self.log.stage(&staged.segment, staged.relies_on_others) {
                Poll::Ready(outcome) => outcome?,
                Poll::Pending => {
                    self.staged = Some(staged);
                    break;
                }
            }
            self.take_own(now, &staged)?;
        }
        Ok(())
    }

    /// The segment that waits for the disk, or else a new one if any is due.
    fn next_segment(&mut self, now: Millis) -> Result<Option<Staged>, Refused> {
        if self.staged.is_some() {
            return Ok(self.staged.take());
        }
        let part = self.next_checkpoint_part(now).map(|part| (part, 0));
        let Some((segment, records)) = part.or_else(|| self.sign_due_records(now)) else {
            return Ok(None);
        };
        self.directory.check(&segment, &self.log)?;
        // After a loss of power, this node's log must not wait for segments that the disk has lost.
        let relies_on_others =
            segment.head().kind.begins_checkpoint() || !needs(&segment).is_empty();
        Ok(Some(Staged {
            segment,
            relies_on_others,
            records,
        }))
    }

    /// A segment with the first records of the outbox, and their number.
    fn sign_due_records(&mut self, now: Millis) -> Option<(Segment, usize)> {
        if self.outbox.due_at()? > now {
            return None;
        }
        self.introduce(now);
        let (body, count) = self.outbox.next_body();
        if count == 0 {
            return None;
        }
        let segment = Segment::append(&self.identity, self.next_place(now), &body);
        Some((segment.expect("the body is of records and fits"), count))
    }

    /// Reports the commits that are written, and those that never will be.
    pub(super) fn send_receipts(&mut self) {
        // Until the start is over, the directory may lack records that this node has written.
        // A stop waits for a receipt, and should not leave half a checkpoint.
        while !self.is_starting()
            && self.checkpoint.is_none()
            && let Some(id) = self.outbox.take_receipt()
        {
            let is_logged = true;
            self.actions.push(Action::Receipt { id, is_logged });
        }
        if self.is_retired() {
            for id in self.outbox.take_all_receipts() {
                let is_logged = false;
                self.actions.push(Action::Receipt { id, is_logged });
            }
        }
    }

    /// Puts this node's certificate at the start of its first segment.
    fn introduce(&mut self, now: Millis) {
        if self.directory.seq(self.me) > 0 {
            return;
        }
        let certificate = Record::Member(self.certificate.clone());
        let encoded = certificate.encode().expect("certificates are short");
        if self.outbox.records.front() != Some(&encoded) {
            self.outbox.push_front(now, encoded);
        }
    }

    /// The position of this node's next segment.
    pub(super) fn next_place(&self, now: Millis) -> Place {
        let tip = self.directory.tip(self.me);
        Place {
            cluster: self.directory.cluster(),
            seq: tip.seq + 1,
            prev: tip.id,
            hlc: now.0.max(self.directory.hlc(self.me) + 1),
        }
    }

    /// Stores, folds and publishes a segment of this node.
    fn take_own(&mut self, now: Millis, staged: &Staged) -> Result<(), Refused> {
        self.take(&staged.segment)?;
        if !self.has_written {
            self.has_written = true;
            self.sync.sync_with_all(now);
        }
        let bytes = staged.segment.bytes();
        self.unexamined_bytes += bytes.len();
        // A checkpoint adds nothing for peers that are up to date, and the others fetch it.
        if staged.records > 0 {
            self.actions.push(Action::Publish(bytes.clone()));
            self.outbox.remove(staged.records, now);
        }
        Ok(())
    }
}

/// Retry delay after a log failure.
const PAUSE: Duration = Duration::from_secs(1);
