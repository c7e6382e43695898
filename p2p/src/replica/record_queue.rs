//! Encoded records that wait to be written to this node's log together, as one segment. The caller of a commit waits
//! for a receipt, which says that its records are on disk.

use std::collections::VecDeque;
use std::time::Duration;

use crate::record::Record;
use crate::segment::{BODY_LEN_MAX, Segment};
use crate::time::UnixMillis;

#[derive(Debug, Default)]
pub(super) struct RecordQueue {
    records: VecDeque<Vec<u8>>,
    pub(super) bytes: usize,
    pub(super) first_at: UnixMillis,
    last_at: UnixMillis,
    /// Delays writes after a log failure.
    pub(super) paused_until: UnixMillis,
    /// Records written so far.
    written: u64,
    /// The id of each commit, with the value of `written` that completes it.
    receipts: VecDeque<(u64, u64)>,
}

impl RecordQueue {
    /// Queues a record. Returns false if it cannot be encoded or the queue is full.
    pub(super) fn push(&mut self, now: UnixMillis, record: &Record) -> bool {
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

    /// Queues a record ahead of all others, unless it is already first.
    pub(super) fn push_front(&mut self, now: UnixMillis, encoded: Vec<u8>) {
        if self.records.front() == Some(&encoded) {
            return;
        }
        self.bytes += encoded.len();
        self.records.push_front(encoded);
        self.first_at = now;
        for (_, end) in &mut self.receipts {
            *end += 1;
        }
    }

    /// Makes [`take_receipt`](Self::take_receipt) report `id` once all currently queued records are written.
    pub(super) fn add_receipt(&mut self, id: u64) {
        let end = self.written + self.records.len() as u64;
        self.receipts.push_back((id, end));
    }

    /// The next commit whose records are written.
    pub(super) fn take_receipt(&mut self) -> Option<u64> {
        let (id, end) = *self.receipts.front()?;
        if end > self.written {
            return None;
        }
        self.receipts.pop_front();
        Some(id)
    }

    /// Removes and returns the ids of all commits that are still waiting.
    pub(super) fn take_all_receipts(&mut self) -> impl Iterator<Item = u64> {
        self.receipts.drain(..).map(|(id, _)| id)
    }

    /// Whether even the longest possible record would fit.
    pub(super) fn has_capacity(&self) -> bool {
        self.bytes + BODY_LEN_MAX <= WAITING_BYTES_MAX
    }

    /// When to write: once a segment is full, no record has come for a while, or the first has waited long enough.
    pub(super) fn due_at(&self) -> Option<UnixMillis> {
        let quiet = self.last_at.plus(IDLE_DELAY);
        let due = if self.bytes >= FLUSH_BYTES {
            self.first_at
        } else {
            quiet.min(self.first_at.plus(DELAY_MAX))
        };
        (!self.records.is_empty()).then_some(due.max(self.paused_until))
    }

    /// The next segment's worth of records, end to end, and how many they are.
    pub(super) fn next_body(&self) -> (Vec<u8>, usize) {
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

    pub(super) fn remove(&mut self, count: usize, now: UnixMillis) {
        let gone: usize = self.records.drain(..count).map(|record| record.len()).sum();
        self.bytes -= gone;
        self.written += count as u64;
        self.first_at = now;
        self.paused_until = UnixMillis(0);
    }
}

/// This node's next segment. Until it is on disk, it is neither folded nor sent to a peer.
///
/// There is one at a time: a crash must not leave a later segment without an earlier one.
pub(super) struct StagedSegment {
    pub(super) segment: Segment,
    /// Whether it depends on other members' logs, which must then reach the disk first.
    pub(super) relies_on_others: bool,
    pub(super) content: StagedContent,
}

pub(super) enum StagedContent {
    /// This many records from the front of the queue.
    Records(usize),
    /// A part of a checkpoint. It takes nothing from the queue.
    CheckpointPart,
}

/// The queue is written after this long without a new record.
const IDLE_DELAY: Duration = Duration::from_millis(50);
/// No record waits longer than this.
const DELAY_MAX: Duration = Duration::from_millis(250);
/// The queue is written at once when it has this many bytes.
const FLUSH_BYTES: usize = 12 * 1024;
/// Maximum queued bytes, for example during startup: 20,000 paths.
pub(super) const WAITING_BYTES_MAX: usize = 8 << 20;
