//! The contents of a node's next checkpoint.

use std::collections::BTreeMap;

use crate::ids::NodeId;
use crate::membership::certificate::Certificate;
use crate::record::{Frontier, Record};
use crate::signed::Signed;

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
    /// The certificates by which the records count, the newest first.
    pub(super) certificates: Vec<Signed<Certificate>>,
}

impl Live {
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

/// 36 to 42 bytes each.
const AFTER_PER_RECORD: usize = 256;
