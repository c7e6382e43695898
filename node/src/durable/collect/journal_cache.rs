//! Caches what a garbage collection has read from the keepers' journals in the bucket. Journal entries never change, so
//! the next collection has to read only the new ones.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use attic_p2p::collector::ReferenceIndex;
use attic_p2p::ids::NodeId;

use crate::durable::missing_segments::MissingSegments;

/// The combined contents of all journal entries that were read so far. The `BucketCollector` locks it during a run.
#[derive(Default)]
pub(super) struct JournalCache {
    /// The packs that each path record needs.
    pub(super) references: ReferenceIndex,
    /// The object keys of the entries that were read.
    pub(super) read_keys: HashSet<String>,
    /// The keys of the objects in the journals that are not valid entries.
    pub(super) damaged: BTreeSet<String>,
    /// The highest sequence number of each log in the journals.
    pub(super) journaled: BTreeMap<NodeId, u64>,
    pub(super) missing: MissingSegments,
}
