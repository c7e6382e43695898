//! A compact set of live chunks.

use crate::fields::u64_at;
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
        self.prefixes.push(u64_at(id.as_bytes(), 0));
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
        let prefix = u64_at(id.as_bytes(), 0);
        self.prefixes.binary_search(&prefix).is_ok()
    }
}
