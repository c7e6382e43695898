//! The contents of a node's next checkpoint.

use std::collections::BTreeMap;

use crate::ids::NodeId;
use crate::record::{Frontier, Record};

/// A record to be restated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiveRecord {
    /// Number of the record's original segment.
    pub seq: u64,
    /// Position in that segment.
    pub index: u16,
    /// The record in wire form.
    pub encoded: Vec<u8>,
}

/// The live part of a log.
#[derive(Clone, Debug, Default)]
pub struct Live {
    /// The records to restate, in log order.
    pub records: Vec<LiveRecord>,
    /// Bytes of the whole log, including obsolete records.
    pub(crate) log_bytes: usize,
    /// Logs that must be folded first, because omitted records referred to them.
    pub(super) after: BTreeMap<NodeId, u64>,
}

impl Live {
    pub(super) fn require(&mut self, node: NodeId, seq: u64) {
        let required = self.after.entry(node).or_default();
        *required = seq.max(*required);
    }

    /// The checkpoint's dependencies on other logs, as records.
    pub fn context(&self) -> Vec<Record> {
        let frontier = |(&node, &seq)| Frontier { node, seq };
        let after: Vec<Frontier> = self.after.iter().map(frontier).collect();
        let chunks = after.chunks(AFTER_PER_RECORD);
        chunks.map(|chunk| Record::After(chunk.to_vec())).collect()
    }
}

/// 36 to 42 bytes each.
const AFTER_PER_RECORD: usize = 256;
