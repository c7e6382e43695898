//! A compact set of live chunks or NARs.

use crate::fields::u64_at;

/// Hashes by their first eight bytes.
///
/// On a prefix collision a dead one may appear live, never the reverse. Ten million chunks take
/// 80 MB.
#[derive(Default)]
pub(crate) struct LiveSet {
    prefixes: Vec<u64>,
    sealed: bool,
}

impl LiveSet {
    pub(super) fn insert(&mut self, hash: &[u8; 32]) {
        debug_assert!(!self.sealed);
        self.prefixes.push(u64_at(hash, 0));
    }

    /// Ends insertion and prepares for lookups.
    pub(super) fn seal(mut self) -> LiveSet {
        self.prefixes.sort_unstable();
        self.prefixes.dedup();
        self.sealed = true;
        self
    }

    pub(super) fn contains(&self, hash: &[u8; 32]) -> bool {
        debug_assert!(self.sealed);
        let prefix = u64_at(hash, 0);
        self.prefixes.binary_search(&prefix).is_ok()
    }
}
