//! The phases in which a simulated keeper waits between two bucket requests, while it writes or collects garbage.

use std::collections::{BTreeMap, BTreeSet};

use attic_p2p::collector::{Collector, DurabilityStateMachine, ReadJournalsStep};
use attic_p2p::ids::RecordId;
use attic_store::PackId;

use crate::collection::content::{ChunkNumber, NarIndex};

/// State of a batch between two requests.
pub(super) enum BatchWritePhase {
    /// Upload the packs.
    Upload(WriteBatch, Vec<(PackId, BTreeSet<ChunkNumber>)>),
    /// Write the journal entry.
    WriteEntry(WriteBatch),
    /// Run the remaining steps of the writer state machine.
    Machine(DurabilityStateMachine),
}

/// Records, and the pack of each chunk that they need.
pub(super) struct WriteBatch {
    pub(super) items: Vec<(RecordId, NarIndex)>,
    pub(super) packs: BTreeMap<ChunkNumber, PackId>,
}

/// State of a collection between two requests.
pub(super) enum CollectionPhase {
    /// Read the journals.
    Journals(ForeignCondemnedPacks, Collector),
    /// Compute the plan.
    Plan(ForeignCondemnedPacks, Collector),
    /// Journal the log segments that the plan is based on.
    Carry(PackWorklist, Collector),
    Drive(PackWorklist, Collector),
    /// Journal the log segments that the recheck of condemned packs is based on.
    CarryRecheck(PackWorklist, ReadJournalsStep, BTreeMap<RecordId, bool>),
    /// Rewrite sparse packs.
    Rewrite(BatchWritePhase),
}

/// Packs condemned by other keepers.
pub(super) type ForeignCondemnedPacks = Vec<PackId>;

/// The packs still to condemn, and then to rewrite.
#[derive(Default)]
pub(super) struct PackWorklist {
    pub(super) garbage: BTreeSet<PackId>,
    pub(super) sparse: BTreeSet<PackId>,
    /// Packs being rechecked, until the result is written.
    pub(super) rechecked: BTreeSet<PackId>,
}
