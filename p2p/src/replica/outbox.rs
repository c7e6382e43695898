//! Records that wait to be written together.

use std::collections::VecDeque;
use std::time::Duration;

use super::{Action, Replica};
use crate::log::Log;
use crate::record::Record;
use crate::segment::{BODY_LEN_MAX, Place, Segment};
use crate::time::Millis;

/// Records that wait to be written together, in wire form.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    records: VecDeque<Vec<u8>>,
    pub(super) bytes: usize,
    first_at: Millis,
    last_at: Millis,
    /// Delays writes after a log failure.
    paused_until: Millis,
}

impl Outbox {
    /// Queues a record. Returns false if it cannot be encoded or the outbox is full.
    pub(super) fn push(&mut self, now: Millis, record: &Record) -> bool {
        let encoded = match record.encode() {
            Ok(encoded) if self.bytes + encoded.len() <= WAITING_BYTES_MAX => encoded,
            Ok(_) | Err(_) => return false,
        };
        if self.records.is_empty() {
            self.first_at = now;
        }
        self.last_at = now;
        self.bytes += encoded.len();
        self.records.push_back(encoded);
        true
    }

    /// Whether any record would fit.
    pub(super) fn has_room(&self) -> bool {
        self.bytes + BODY_LEN_MAX <= WAITING_BYTES_MAX
    }

    /// When to write: as soon as a segment is full, or nothing came for a while, or the first
    /// record has waited long enough.
    pub(super) fn due_at(&self) -> Option<Millis> {
        let quiet = self.last_at.plus(QUIET);
        let due = if self.bytes >= FLUSH_BYTES {
            self.first_at
        } else {
            quiet.min(self.first_at.plus(DELAY_MAX))
        };
        (!self.records.is_empty()).then_some(due.max(self.paused_until))
    }

    /// The next segment's worth of records, end to end, and how many they are.
    fn next_body(&self) -> (Vec<u8>, usize) {
        let mut body = Vec::new();
        let mut count = 0;
        for record in &self.records {
            if body.len() + record.len() > BODY_LEN_MAX || body.len() >= FLUSH_BYTES {
                break;
            }
            body.extend_from_slice(record);
            count += 1;
        }
        (body, count)
    }

    fn remove(&mut self, count: usize, now: Millis) {
        let gone: usize = self.records.drain(..count).map(|record| record.len()).sum();
        self.bytes -= gone;
        self.first_at = now;
        self.paused_until = Millis(0);
    }
}

impl<L: Log> Replica<L> {
    /// Writes the due records.
    pub(super) fn flush(&mut self, now: Millis) {
        while self.outbox.due_at().is_some_and(|at| at <= now) {
            self.introduce(now);
            let (body, count) = self.outbox.next_body();
            if count == 0 {
                return;
            }
            let segment = Segment::append(&self.identity, self.next_place(now), &body);
            let segment = segment.expect("the body is of records and fits");
            if !self.take_own(now, &segment) {
                self.outbox.paused_until = now.plus(PAUSE);
                return;
            }
            self.actions.push(Action::Publish(segment.bytes().clone()));
            self.outbox.remove(count, now);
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
            self.outbox.bytes += encoded.len();
            self.outbox.records.push_front(encoded);
            self.outbox.first_at = now;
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

/// Flush after this long without a new record.
const QUIET: Duration = Duration::from_millis(50);

/// No record waits longer.
const DELAY_MAX: Duration = Duration::from_millis(250);

/// Flush immediately at this size.
const FLUSH_BYTES: usize = 12 * 1024;

/// Maximum queued bytes, for example during startup: 20,000 paths.
pub(super) const WAITING_BYTES_MAX: usize = 8 << 20;

/// Retry delay after a log failure.
const PAUSE: Duration = Duration::from_secs(1);
