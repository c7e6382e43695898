//! Caches what a garbage collection of the bucket has read from its journals. Entries never change, so the next
//! collection has to read only the new ones.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use attic_p2p::collector::PackReferenceIndex;
use attic_p2p::ids::NodeId;

use crate::jobs::bucket::missing_segments::MissingSegments;

/// The combined contents of all journal entries that were read so far. The `BucketCollector` locks it during a run.
#[derive(Default)]
pub(super) struct JournalCache {
    /// The packs that each path record needs.
    pub(super) references: PackReferenceIndex,
    /// The object keys of the entries that were read.
    pub(super) read_keys: HashSet<String>,
    /// The keys of the objects in the journals that are not valid entries.
    pub(super) damaged: BTreeSet<String>,
    /// For each member, the number of the last segment of its log that the journals have.
    pub(super) journaled: BTreeMap<NodeId, u64>,
    /// The segments from the journals that this node's copy of the logs does not have yet.
    pub(super) missing: MissingSegments,
}
