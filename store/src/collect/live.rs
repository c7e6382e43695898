//! A compact set of live chunks.

use crate::hash::ChunkId;

/// Chunk ids by their first eight bytes.
///
/// On a prefix collision a dead chunk may appear live, never the reverse. Ten million chunks take
/// 80 MB.
#[derive(Default)]
pub(crate) struct LiveSet {
    prefixes: Vec<u64>,
    sealed: bool,
}

impl LiveSet {
    pub(super) fn insert(&mut self, id: &ChunkId) {
        debug_assert!(!self.sealed);
        self.prefixes.push(prefix(id));
    }

    /// Ends insertion and prepares for lookups.
    pub(super) fn seal(mut self) -> LiveSet {
        self.prefixes.sort_unstable();
        self.prefixes.dedup();
        self.sealed = true;
        self
    }

    pub(super) fn contains(&self, id: &ChunkId) -> bool {
        debug_assert!(self.sealed);
        self.prefixes.binary_search(&prefix(id)).is_ok()
    }
}

fn prefix(id: &ChunkId) -> u64 {
    let (first, _) = id
        .as_bytes()
        .split_first_chunk::<8>()
        .expect("an id has 32 bytes");
    u64::from_be_bytes(*first)
}
