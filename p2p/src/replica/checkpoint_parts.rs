//! Divides a checkpoint into parts that each fit one segment, and reads them one at a time.

use std::collections::VecDeque;

use crate::directory::LiveRecords;
use crate::log::{LogError, LogStore};
use crate::membership::certificate::Certificate;
use crate::segment::{PARTS_MAX, Segment};
use crate::signed::Signed;

/// A checkpoint that is being written. New records wait until its last part is written.
pub(super) struct CheckpointWriter {
    /// The unwritten entries that precede the live records: the author's certificate, which peers need to accept the
    /// checkpoint, and its dependencies on other logs. They have segment number 0, as they are new.
    preamble: VecDeque<Vec<u8>>,
    live: LiveRecords,
    /// The number of entries in each part.
    parts: Vec<usize>,
    parts_read: usize,
    records_read: usize,
    pub(super) len_bytes: u64,
}

impl CheckpointWriter {
    /// Plans the parts of a checkpoint. `None` if it would have too many.
    pub(super) fn new(live: LiveRecords, certificate: &Signed<Certificate>) -> Option<Self> {
        let own = live.preamble(certificate);
        let preamble: VecDeque<_> = (0u16..)
            .zip(own.iter().filter_map(|record| record.encode().ok()))
            .map(|(index, record)| Segment::checkpoint_entry(0, index, &record))
            .collect();
        let mut parts: Vec<usize> = Vec::new();
        let mut part_len = 0;
        let mut len_bytes = 0;
        for len in preamble.iter().map(Vec::len).chain(live.lens()) {
            len_bytes += len as u64;
            part_len += len;
            match parts.last_mut() {
                Some(entries) if part_len <= PART_LEN => *entries += 1,
                Some(_) | None => {
                    parts.push(1);
                    part_len = len;
                }
            }
        }
        if parts.len() > PARTS_MAX as usize {
            return None;
        }
        Some(Self {
            preamble,
            live,
            parts,
            parts_read: 0,
            records_read: 0,
            len_bytes,
        })
    }

    /// The number of the next part, and the count of all parts. `None` after the last.
    pub(super) fn next_part(&self) -> Option<(u32, u32)> {
        (self.parts_read < self.parts.len())
            .then_some((self.parts_read as u32, self.parts.len() as u32))
    }

    /// The body of the [next part](Self::next_part).
    pub(super) fn read_part(&mut self, log: &impl LogStore) -> Result<Vec<u8>, LogError> {
        let entries = self.parts[self.parts_read];
        let of_preamble = entries.min(self.preamble.len());
        let end = self.records_read + entries - of_preamble;
        let records = self.live.read(log, self.records_read..end)?;
        let mut body: Vec<u8> = self.preamble.drain(..of_preamble).flatten().collect();
        for record in records {
            body.extend(record.to_checkpoint_entry());
        }
        self.parts_read += 1;
        self.records_read = end;
        Ok(body)
    }
}

/// Bytes of records in a segment of a checkpoint, unless one record is longer.
const PART_LEN: usize = 15 * 1024;
