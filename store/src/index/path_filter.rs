//! Tells from memory that a cache lacks a path. Most of Nix's requests are for such paths, and a read of the index has
//! to change to a thread that may block.
//!
//! The filter is empty until the first miss, and each miss adds a page of the stored paths. Removed paths stay in it
//! until it is full and starts again. It takes up to five bytes for each path.

use sled::Tree;

use crate::bloom::BloomFilter;
use crate::error::Result;
use crate::hash::ChunkId;
use crate::lock::RwLock;

/// A filter over the keys of the tree of paths.
#[derive(Default)]
pub(super) struct PathKeyFilter(RwLock<Option<FilterState>>);

struct FilterState {
    bits: BloomFilter,
    capacity: u64,
    len: u64,
    /// The key at which the scan of the tree goes on. `None` once the filter has all keys.
    scan_from: Option<Vec<u8>>,
}

impl PathKeyFilter {
    /// Returns false only if the tree lacks `key`. Never waits.
    pub(super) fn may_contain(&self, key: &[u8]) -> bool {
        let Some(state) = self.0.try_read() else {
            return true;
        };
        let complete = state.as_ref().filter(|state| state.scan_from.is_none());
        complete.is_none_or(|state| state.bits.may_contain(&ChunkId::of(key)))
    }

    /// Adds `key`, which `insert` writes to the tree. The lock covers both, or a scan could pass the key in between.
    pub(super) fn add(&self, key: &[u8], insert: impl FnOnce() -> Result<()>) -> Result<()> {
        let mut state = self.0.write();
        if let Some(state) = state.as_mut() {
            state.add(key);
        }
        insert()
    }

    /// Adds the next page of the keys in `tree`, if the filter lacks any.
    pub(super) fn scan_page(&self, tree: &Tree) -> Result<()> {
        if self
            .0
            .read()
            .as_ref()
            .is_some_and(|state| state.scan_from.is_none())
        {
            return Ok(());
        }
        let mut state = self.0.write();
        let state = state.get_or_insert_with(|| FilterState::with_capacity(2 * PAGE_LEN as u64));
        let Some(from) = state.scan_from.clone() else {
            return Ok(());
        };
        let keys = tree.range(from..).keys().take(PAGE_LEN + 1);
        let keys = keys.collect::<sled::Result<Vec<_>>>()?;
        let capacity = state.capacity;
        for key in keys.iter().take(PAGE_LEN) {
            state.add(key);
        }
        // A filter that has grown has started its scan again.
        if state.capacity == capacity {
            state.scan_from = keys.get(PAGE_LEN).map(|key| key.to_vec());
        }
        Ok(())
    }
}

impl FilterState {
    fn with_capacity(capacity: u64) -> Self {
        Self {
            bits: BloomFilter::with_capacity(capacity),
            capacity,
            len: 0,
            scan_from: Some(Vec::new()),
        }
    }

    fn add(&mut self, key: &[u8]) {
        let hash = ChunkId::of(key);
        // A row that is written again takes no more space.
        if self.bits.may_contain(&hash) {
            return;
        }
        self.bits.insert(&hash);
        self.len += 1;
        // A scan must leave half of the space for later paths, so that scans stay rare.
        if self.scan_from.is_some() && self.len > self.capacity / 2 {
            *self = Self::with_capacity(self.capacity * 2);
        } else if self.len > self.capacity {
            *self = Self::with_capacity(self.capacity);
        }
    }
}

/// A page delays its request by about a millisecond.
const PAGE_LEN: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_filter_never_denies_a_stored_key_and_soon_denies_most_others() {
        let dir = tempfile::tempdir().unwrap();
        let tree = sled::open(dir.path()).unwrap();
        let filter = PathKeyFilter::default();
        // The keys arrive in no order, so they fall on both sides of the scan.
        let key = |number: u32| *ChunkId::of(&number.to_le_bytes()).as_bytes();
        for number in 0..6_000 {
            let insert = || Ok(tree.insert(key(number), &[]).map(drop)?);
            filter.add(&key(number), insert).unwrap();
            if number >= 2_000 && number % 300 == 0 {
                filter.scan_page(&tree).unwrap();
                assert!((0..=number).all(|stored| filter.may_contain(&key(stored))));
            }
        }
        for _ in 0..20 {
            filter.scan_page(&tree).unwrap();
        }
        assert!((0..6_000).all(|stored| filter.may_contain(&key(stored))));
        let passed = (6_000..16_000).filter(|absent| filter.may_contain(&key(*absent)));
        assert!(passed.count() < 200);
    }
}
