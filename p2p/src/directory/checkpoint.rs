//! The contents of a node's next checkpoint, which replaces its log with the records that still count.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use crate::ids::NodeId;
use crate::log::{Log, LogError};
use crate::membership::certificate::Certificate;
use crate::record::{Frontier, Record};
use crate::segment::{Entry, Segment};
use crate::signed::Signed;

/// A record that still counts, and that the next checkpoint *restates* (copies).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiveRecord {
    /// Number of the record's original segment.
    pub seq: u64,
    /// Position in that segment.
    pub index: u16,
    /// The record in wire form.
    pub encoded: Vec<u8>,
}

/// The records of a log that still count. Their contents stay in the log, so each takes only 8 bytes here.
#[derive(Clone, Debug)]
pub struct Live {
    author: NodeId,
    /// The records to restate, in log order.
    records: Vec<Location>,
    /// The new wire form of the records from which obsolete items were removed.
    shortened: BTreeMap<Location, Vec<u8>>,
    /// Bytes of the whole log, including obsolete records.
    pub(crate) log_bytes: usize,
    /// How far other logs must be folded first. Their checkpoints dropped the records whose removals are omitted here.
    pub(super) after: BTreeMap<NodeId, u64>,
    /// The author's certificates, which authorise the records, the newest first.
    pub(super) certificates: Vec<Signed<Certificate>>,
}

/// Where a live record is stored, which after a checkpoint is not its original position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Location {
    segment: u32,
    /// The number of its entry in that segment.
    entry: u16,
    /// The record's length in a checkpoint, in bytes.
    len: u16,
}

impl LiveRecord {
    /// The record as an entry of a checkpoint.
    pub fn restated(&self) -> Vec<u8> {
        Segment::restate(self.seq, self.index, &self.encoded)
    }
}

impl Live {
    pub(super) fn new(author: NodeId) -> Live {
        Live {
            author,
            records: Vec::new(),
            shortened: BTreeMap::new(),
            log_bytes: 0,
            after: BTreeMap::new(),
            certificates: Vec::new(),
        }
    }

    /// Adds the entry `number` of a segment. `encoded` is its record without the items that no longer count.
    pub(super) fn add(
        &mut self,
        segment: &Segment,
        number: u16,
        entry: &Entry<'_>,
        encoded: Vec<u8>,
    ) {
        // A segment's number has 32 bits, and a record is at most 60 KiB long.
        let location = Location {
            segment: segment.head().seq as u32,
            entry: number,
            len: Segment::restate(entry.seq, entry.index, &encoded).len() as u16,
        };
        self.records.push(location);
        if encoded != entry.record.encode() {
            self.shortened.insert(location, encoded);
        }
    }

    /// The bytes that each record takes in a checkpoint.
    pub(crate) fn lens(&self) -> impl Iterator<Item = usize> {
        self.records.iter().map(|record| usize::from(record.len))
    }

    /// Reads a range of the live records, as they were when the log was scanned.
    ///
    /// **Errors**: a segment cannot be read any more.
    pub fn read(
        &self,
        log: &impl Log,
        range: impl RangeBounds<usize>,
    ) -> Result<Vec<LiveRecord>, LogError> {
        let range = (range.start_bound().cloned(), range.end_bound().cloned());
        let mut records = Vec::new();
        for locations in self.records[range].chunk_by(|one, next| one.segment == next.segment) {
            let seq = u64::from(locations[0].segment);
            let damaged = || LogError::damaged(self.author, seq);
            let segment = log.segment(self.author, seq)?.ok_or_else(damaged)?;
            let entries: Vec<_> = segment.entries().collect();
            for location in locations {
                let entry = entries
                    .get(usize::from(location.entry))
                    .ok_or_else(damaged)?;
                let shortened = self.shortened.get(location).cloned();
                records.push(LiveRecord {
                    seq: entry.seq,
                    index: entry.index,
                    encoded: shortened.unwrap_or_else(|| entry.record.encode()),
                });
            }
        }
        Ok(records)
    }

    pub(super) fn require(&mut self, node: NodeId, seq: u64) {
        let required = self.after.entry(node).or_default();
        *required = seq.max(*required);
    }

    /// The records with which the checkpoint begins: the `current` certificate, earlier ones that
    /// allowed more, and the dependencies on other logs.
    pub fn preamble(&self, current: &Signed<Certificate>) -> Vec<Record> {
        let mut needed = vec![current];
        for earlier in &self.certificates {
            if !needed
                .iter()
                .any(|later| later.value().covers(earlier.value()))
            {
                needed.push(earlier);
            }
        }
        let certificates = needed.into_iter().cloned().map(Record::Member);
        let after: Vec<Frontier> = self
            .after
            .iter()
            .map(|(&node, &seq)| Frontier { node, seq })
            .collect();
        let dependencies = after
            .chunks(AFTER_PER_RECORD)
            .map(|chunk| Record::After(chunk.to_vec()));
        certificates.chain(dependencies).collect()
    }
}

/// The most dependencies in one record. Each takes 36 to 42 bytes.
const AFTER_PER_RECORD: usize = 256;
