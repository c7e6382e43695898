//! The store paths of the garbage collection simulation, and the chunks of their NARs.

use std::collections::BTreeSet;

/// Index into `CollectionSimulation::nars`.
pub(super) type NarIndex = usize;

pub(super) type ChunkNumber = u32;

/// A path and the chunks that its NAR is cut into.
pub(super) struct ChunkedNar {
    pub(super) record: attic_p2p::record::PathRecord,
    pub(super) chunks: BTreeSet<ChunkNumber>,
}
