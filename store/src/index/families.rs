//! Remembers the newest paths of each [family](crate::StorePath::family) as candidate bases for deltas, in at most 20
//! MiB of memory.
//!
//! The index starts to fill this table, in batches, when it is first queried, and then reports every change to it.
//! Entries are hints: one may name a path that is gone, and old ones are dropped for newer.

use std::collections::HashMap;

use crate::cache_name::CacheName;
use crate::frame::checksum;
use crate::record::PathRow;
use crate::store_path::{StorePath, StorePathHash};

/// A shorter NAR is not worth a delta, and most paths of a large cache are shorter.
pub const FAMILY_NAR_LEN_MIN: u64 = 4 << 10;

#[derive(Default)]
pub(super) struct FamilyTable {
    /// Each bucket is sorted from new to old. Families whose keys end in the same bits share a bucket.
    buckets: HashMap<u16, Vec<DeltaBaseEntry>>,
    pub(super) scan: DeltaBaseScanState,
}

/// How far the stored paths have been read. Before the first use, changes are ignored, as the scan will find them.
#[derive(Clone, Default)]
pub(super) enum DeltaBaseScanState {
    #[default]
    NotBegun,
    /// The next page begins at this key of the index.
    From(Vec<u8>),
    Done,
}

struct DeltaBaseEntry {
    key: u64,
    /// When the path was added to its cache, in seconds since 1970. The low 32 bits are enough for ordering.
    published_at: u32,
    hash: StorePathHash,
}

impl FamilyTable {
    pub(super) fn add(&mut self, row: &PathRow) {
        if matches!(self.scan, DeltaBaseScanState::NotBegun)
            || row.info.nar_size < FAMILY_NAR_LEN_MIN
        {
            return;
        }
        self.remove(row);
        let entry = DeltaBaseEntry {
            key: family_key(&row.cache, &row.info.path),
            published_at: row.published_at as u32,
            hash: *row.info.path.hash(),
        };
        let key = entry.key;
        let bucket = self.buckets.entry(bucket_of(key)).or_default();
        let index = bucket.partition_point(|other| other.published_at > entry.published_at);
        // Doubling a bucket's capacity would waste memory.
        bucket.reserve_exact(1);
        bucket.insert(index, entry);
        let mut family = (0..bucket.len()).filter(|at| bucket[*at].key == key);
        if let Some(oldest) = family.nth(FAMILY_LEN_MAX) {
            bucket.remove(oldest);
        }
        bucket.truncate(BUCKET_LEN_MAX);
    }

    pub(super) fn remove(&mut self, row: &PathRow) {
        let key = family_key(&row.cache, &row.info.path);
        if let Some(bucket) = self.buckets.get_mut(&bucket_of(key)) {
            bucket.retain(|entry| entry.key != key || entry.hash != *row.info.path.hash());
        }
    }

    /// The paths in the family of `path`, from new to old.
    pub(super) fn members_of(&self, cache: &CacheName, path: &StorePath) -> Vec<StorePathHash> {
        let key = family_key(cache, path);
        let bucket = self.buckets.get(&bucket_of(key)).into_iter().flatten();
        let family = bucket.filter(|entry| entry.key == key);
        family.map(|entry| entry.hash).collect()
    }
}

fn family_key(cache: &CacheName, path: &StorePath) -> u64 {
    checksum(cache.as_str().as_bytes()) ^ path.family()
}

fn bucket_of(key: u64) -> u16 {
    (key % BUCKETS) as u16
}

// These limits allow 2¹⁹ entries of 32 bytes, and so bound the memory.
const BUCKETS: u64 = 1 << 15;
const BUCKET_LEN_MAX: usize = 16;
const FAMILY_LEN_MAX: usize = 8;
