//! The phases in which a simulated keeper waits between two bucket requests, while it writes or collects garbage.

use std::collections::{BTreeMap, BTreeSet};

use attic_p2p::collector::{Collector, DurabilityWriter, ReadJournalsStep};
use attic_p2p::ids::RecordId;
use attic_store::PackId;

use crate::collection::content::{Chunk, NarIndex};

/// State of a batch between two requests.
pub(super) enum Writing {
    /// Upload the packs.
    Upload(Batch, Vec<(PackId, BTreeSet<Chunk>)>),
    /// Write the journal entry.
    WriteEntry(Batch),
    /// Run the remaining steps of the writer state machine.
    Machine(DurabilityWriter),
}

/// Records, and the pack of each chunk that they need.
pub(super) struct Batch {
    pub(super) items: Vec<(RecordId, NarIndex)>,
    pub(super) packs: BTreeMap<Chunk, PackId>,
}

/// State of a collection between two requests.
pub(super) enum Collecting {
    /// Read the journals.
    Journals(Others, Collector),
    /// Compute the plan.
    Plan(Others, Collector),
    /// Journal the log segments that the plan is based on.
    Carry(Drive, Collector),
    Drive(Drive, Collector),
    /// Journal the log segments that the recheck of condemned packs is based on.
    CarryRecheck(Drive, ReadJournalsStep, BTreeMap<RecordId, bool>),
    /// Rewrite sparse packs.
    Rewrite(Writing),
}

/// Packs condemned by other keepers.
pub(super) type Others = Vec<PackId>;

/// The packs still to condemn, and then to rewrite.
#[derive(Default)]
pub(super) struct Drive {
    pub(super) garbage: BTreeSet<PackId>,
    pub(super) sparse: BTreeSet<PackId>,
    /// Packs being rechecked, until the result is written.
    pub(super) rechecked: BTreeSet<PackId>,
}
