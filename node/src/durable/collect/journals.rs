//! The contents of the bucket's journals, kept from one collection to the next.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use attic_p2p::collector::References;
use attic_p2p::ids::NodeId;

use crate::durable::missing_segments::MissingSegments;

/// Journal state cached between runs. Locked for the duration of a run.
#[derive(Default)]
pub(super) struct Journals {
    pub(super) references: References,
    /// Entries that were read.
    pub(super) read: HashSet<String>,
    /// Journal objects that are not valid entries.
    pub(super) damaged: BTreeSet<String>,
    /// The highest sequence number of each log in the journals.
    pub(super) journaled: BTreeMap<NodeId, u64>,
    pub(super) missing: MissingSegments,
}
