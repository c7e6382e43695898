//! The contents of a node's next checkpoint.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use crate::ids::NodeId;
use crate::log::{LogError, LogStore};
use crate::membership::certificate::Certificate;
use crate::record::{LogPosition, Record};
use crate::segment::{Segment, SegmentEntry};
use crate::signed::Signed;

/// A live record. The next checkpoint copies it together with its original position, by which other records name it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiveRecord {
    /// Number of the record's original segment.
    pub seq: u64,
    /// Position in that segment.
    pub index: u16,
    pub encoded: Vec<u8>,
}

/// The records of a log that still count. Their contents stay in the log, so each takes only 8 bytes here.
#[derive(Clone, Debug)]
pub struct LiveRecords {
    author: NodeId,
    /// Where to read the records to copy, in log order.
    records: Vec<RecordLocation>,
    /// A record may list several items, such as paths. If some are obsolete, this has its wire form without them.
    shortened: BTreeMap<RecordLocation, Vec<u8>>,
    /// Bytes of the whole log, including obsolete records.
    pub(crate) log_bytes: usize,
    /// The segment up to which each other log must be applied before this checkpoint. Suppose that this log cancels a
    /// record of node B, and B's own checkpoint has since dropped that record. This checkpoint then omits the
    /// cancellation, so a node that still had B's older log would treat the record as live again.
    pub(super) dependencies: BTreeMap<NodeId, u64>,
    /// The author's certificates, which authorise the records, the newest first.
    pub(super) certificates: Vec<Signed<Certificate>>,
}

/// Where a live record is stored now: in its original segment, or in the last checkpoint if that has copied it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RecordLocation {
    segment: u32,
    /// The number of its entry in that segment.
    entry: u16,
    /// The record's length in a checkpoint, in bytes.
    len: u16,
}

impl LiveRecord {
    pub fn to_checkpoint_entry(&self) -> Vec<u8> {
        Segment::checkpoint_entry(self.seq, self.index, &self.encoded)
    }
}

impl LiveRecords {
    pub(super) fn new(author: NodeId) -> Self {
        Self {
            author,
            records: Vec::new(),
            shortened: BTreeMap::new(),
            log_bytes: 0,
            dependencies: BTreeMap::new(),
            certificates: Vec::new(),
        }
    }

    /// Adds the entry `number` of a segment. `encoded` is its record without the items that no longer count.
    pub(super) fn add(
        &mut self,
        segment: &Segment,
        number: u16,
        entry: &SegmentEntry<'_>,
        encoded: Vec<u8>,
    ) {
        // A segment's number has 32 bits, and a record is at most 60 KiB long.
        let location = RecordLocation {
            segment: segment.head().seq as u32,
            entry: number,
            len: Segment::checkpoint_entry(entry.seq, entry.index, &encoded).len() as u16,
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

    /// Reads a range of the live records, as they were when the log was scanned. Fails if a segment is unreadable.
    pub fn read(
        &self,
        log: &impl LogStore,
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
                let index = usize::from(location.entry);
                let entry = entries.get(index).ok_or_else(damaged)?;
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

    pub(super) fn add_dependency(&mut self, node: NodeId, seq: u64) {
        let required = self.dependencies.entry(node).or_default();
        *required = seq.max(*required);
    }

    /// The records with which the checkpoint begins: the `current` certificate, earlier ones that allowed more (records
    /// written under them would otherwise stop counting), and the dependencies on other logs.
    pub fn preamble(&self, current: &Signed<Certificate>) -> Vec<Record> {
        let mut needed = vec![current];
        for earlier in &self.certificates {
            let older = earlier.value();
            if !needed.iter().any(|later| later.value().covers(older)) {
                needed.push(earlier);
            }
        }
        let certificates = needed.into_iter().cloned().map(Record::Member);
        let position = |(&node, &seq): (&NodeId, &u64)| LogPosition { node, seq };
        let logs: Vec<LogPosition> = self.dependencies.iter().map(position).collect();
        let batches = logs.chunks(LOGS_PER_RECORD);
        let dependencies = batches.map(|batch| Record::DependsOn(batch.to_vec()));
        certificates.chain(dependencies).collect()
    }
}

/// The most dependencies in one record. Each takes 36 to 42 bytes.
const LOGS_PER_RECORD: usize = 256;
