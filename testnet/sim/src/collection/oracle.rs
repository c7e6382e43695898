//! The oracle of the garbage collection simulation: all records and references ever published, and the violations.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use attic_p2p::directory::{Directory, KeylessUnsealer};
use attic_p2p::ids::RecordId;
use attic_p2p::journal::PackReference;
use attic_p2p::log::MemoryLog;
use attic_store::PackId;
use thiserror::Error;

use crate::collection::content::{ChunkNumber, NarIndex};
use crate::credentials::ClusterCredentials;

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Violation {
    /// The bucket lacks chunks of a live durable record.
    #[error("lost: {0}")]
    Lost(String),
    /// The bucket has unreferenced packs after settling.
    #[error("leaked: {0}")]
    Leaked(String),
    /// A record whose data a member holds is not durable after settling.
    #[error("not durable: {0}")]
    NotDurable(String),
}

/// The oracle's global view, which no member has.
pub(super) struct CollectionOracle {
    pub(super) directory: Directory,
    pub(super) log: MemoryLog,
    pub(super) nars: BTreeMap<RecordId, NarIndex>,
    /// Every reference ever journalled.
    references: BTreeMap<RecordId, BTreeSet<Vec<PackId>>>,
    /// Number of chunks created.
    pub(super) chunks: ChunkNumber,
    pub(super) violations: Vec<Violation>,
}

impl CollectionOracle {
    pub(super) fn new(credentials: &ClusterCredentials) -> CollectionOracle {
        CollectionOracle {
            directory: Directory::new(credentials.genesis.clone(), Arc::new(KeylessUnsealer)),
            log: MemoryLog::default(),
            nars: BTreeMap::new(),
            references: BTreeMap::new(),
            chunks: 0,
            violations: Vec::new(),
        }
    }

    pub(super) fn record_reference(&mut self, references: &[PackReference]) {
        for reference in references {
            let packs = reference.packs.iter().map(|(pack, _)| *pack).collect();
            let of_record = self.references.entry(reference.dot).or_default();
            of_record.insert(packs);
        }
    }

    pub(super) fn references_of(&self, dot: &RecordId) -> impl Iterator<Item = &Vec<PackId>> {
        self.references.get(dot).into_iter().flatten()
    }
}
