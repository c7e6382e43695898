//! The set in which garbage collection marks the chunks, NARs and records that are still in use.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use crate::fields::u64_at;
use crate::pack_id::PackId;

/// A compact set that keeps only the first eight bytes of each hash. It is filled, sealed (sorted), and then queried.
///
/// On a prefix collision a dead item may appear live, never the reverse. Ten million chunks take 80 MB.
#[derive(Default)]
pub(crate) struct LiveHashSet {
    prefixes: Vec<u64>,
    sealed: bool,
}

/// A live record that has no hash: a manifest by its position in a pack, or a row by its number.
#[derive(Clone, Copy, Hash)]
pub(super) enum LiveRecordKey {
    Manifest { pack: PackId, offset: u32 },
    Row { seq: u64 },
}

impl LiveRecordKey {
    fn prefix(self) -> u64 {
        BuildHasherDefault::<DefaultHasher>::new().hash_one(self)
    }
}

impl LiveHashSet {
    pub(super) fn insert(&mut self, hash: &[u8; 32]) {
        debug_assert!(!self.sealed);
        self.prefixes.push(u64_at(hash, 0));
    }

    pub(super) fn insert_record(&mut self, record: LiveRecordKey) {
        debug_assert!(!self.sealed);
        self.prefixes.push(record.prefix());
    }

    /// Ends insertion, and sorts the set for binary search.
    pub(super) fn seal(mut self) -> Self {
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

    pub(super) fn contains_record(&self, record: LiveRecordKey) -> bool {
        debug_assert!(self.sealed);
        self.prefixes.binary_search(&record.prefix()).is_ok()
    }
}
