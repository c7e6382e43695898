//! The store paths and NARs of a simulation, and a ledger of the records that announce or remove them.

use std::collections::BTreeMap;
use std::sync::Arc;

use attic_p2p::ids::RecordId;
use attic_p2p::record::{NarTag, PathRecord};
use attic_p2p::wire::{ChunkedNarId, NarLayout};
use attic_store::StorePathHash;

use crate::credentials::ClusterCredentials;
use crate::seed::TestRng;

/// An index into [`NarCatalog`].
pub(crate) type NarIndex = usize;

/// A path and its NAR's chunk layout.
#[derive(Clone, Debug)]
pub(crate) struct SimulatedNar {
    pub(crate) path: PathRecord,
    pub(crate) object: ChunkedNarId,
    pub(crate) layout: Arc<NarLayout>,
    pub(crate) hash: StorePathHash,
    pub(crate) tag: NarTag,
}

/// Every path ever pushed. Only the simulator has this view.
#[derive(Debug, Default)]
pub(crate) struct NarCatalog {
    pub(crate) nars: Vec<SimulatedNar>,
    by_hash: BTreeMap<StorePathHash, NarIndex>,
    by_tag: BTreeMap<NarTag, NarIndex>,
}

impl NarCatalog {
    /// Creates a path whose NAR is `len` bytes on the wire.
    pub(crate) fn create_path(
        &mut self,
        credentials: &ClusterCredentials,
        random: &mut TestRng,
        len: u64,
    ) -> NarIndex {
        let index = self.nars.len();
        let path = credentials.path(index, len);
        let layout = NarLayout::new(chunk_lens(random, len)).expect("chunks are not empty");
        let object = ChunkedNarId {
            nar: path.info.nar_hash,
            manifest: path.manifest,
            cache: path.cache,
        };
        let nar = SimulatedNar {
            hash: *path.info.path.hash(),
            tag: NarTag::of(&object.nar),
            path,
            object,
            layout: Arc::new(layout),
        };
        self.by_hash.insert(nar.hash, index);
        self.by_tag.insert(nar.tag, index);
        self.nars.push(nar);
        index
    }

    pub(crate) fn by_hash(&self, hash: &StorePathHash) -> Option<NarIndex> {
        self.by_hash.get(hash).copied()
    }

    pub(crate) fn by_tag(&self, tag: &NarTag) -> Option<NarIndex> {
        self.by_tag.get(tag).copied()
    }

    pub(crate) fn by_object(&self, object: &ChunkedNarId) -> Option<NarIndex> {
        let index = self.by_tag(&NarTag::of(&object.nar))?;
        (self.nars[index].object == *object).then_some(index)
    }
}

/// Models chunks of 32 to 512 KiB, which compress to about 80 KiB.
fn chunk_lens(random: &mut TestRng, len: u64) -> Vec<u32> {
    let mut lens = Vec::new();
    let mut left = len.max(1);
    while left > 0 {
        let chunk = left.min(24_000 + random.below(120_000));
        lens.push(chunk as u32);
        left -= chunk;
    }
    lens
}

/// The true identity of bytes on the wire or on disk, regardless of their label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChunkIdentity {
    /// A NAR and a chunk number.
    Chunk(NarIndex, u32),
    /// Not a valid chunk.
    Junk,
}

/// The records published by honest nodes.
#[derive(Debug, Default)]
pub(crate) struct RecordLedger {
    /// The records announcing each path.
    pub(crate) announced: BTreeMap<StorePathHash, Vec<RecordId>>,
    /// The removals of each removed record.
    pub(crate) removed: BTreeMap<RecordId, Vec<RecordId>>,
}
