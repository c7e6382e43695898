//! Writes the records of the outbox to this node's log.

use std::time::Duration;

use crate::directory::needs;
use crate::log::Log;
use crate::record::Record;
use crate::replica::{Action, Replica};
use crate::segment::{Place, Segment};
use crate::time::Millis;

impl<L: Log> Replica<L> {
    /// Writes the due records.
    pub(super) fn flush(&mut self, now: Millis) {
        while self.outbox.due_at().is_some_and(|at| at <= now) {
            self.introduce(now);
            let (body, count) = self.outbox.next_body();
            if count == 0 {
                return;
            }
            let segment = Segment::append(&self.identity, self.next_place(now), &body)
                .expect("the body is of records and fits");
            if !self.take_own(now, &segment) {
                self.outbox.paused_until = now.plus(PAUSE);
                return;
            }
            self.actions.push(Action::Publish(segment.bytes().clone()));
            self.outbox.remove(count, now);
        }
    }

    /// Reports the commits that are written, and those that never will be.
    pub(super) fn send_receipts(&mut self) {
        // Until the start is over, the directory may lack records that this node has written.
        while !self.is_starting()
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

    /// Stores and folds a segment of this node. Returns false on failure.
    pub(super) fn take_own(&mut self, now: Millis, segment: &Segment) -> bool {
        // After a loss of power, this node's log must not wait for segments that the disk has lost.
        let relies_on_others =
            segment.head().kind.begins_checkpoint() || !needs(segment).is_empty();
        if relies_on_others && let Err(error) = self.log.sync() {
            self.actions.push(Action::LogFailed(error));
            return false;
        }
        match self.take(segment) {
            Ok(()) => {
                if !self.has_written {
                    self.has_written = true;
                    self.sync.sync_with_all(now);
                }
                self.unexamined_bytes += segment.bytes().len();
                return true;
            }
            Err(super::Refused::Log(error)) => self.actions.push(Action::LogFailed(error)),
            Err(refused) => self.blame(self.me, format!("own segment: {refused}")),
        }
        false
    }
}

/// Retry delay after a log failure.
const PAUSE: Duration = Duration::from_secs(1);
