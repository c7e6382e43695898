//! A local on-disk index of the chunks and manifests in an S3 bucket, rebuilt from the bucket if lost.
//!
//! Each is keyed by its hash, and may have copies in several packs. The index reuses the code of the locator.

use std::collections::BTreeSet;
use std::path::Path;

use crate::bucket::pack::{BucketLocation, PackContents, locations};
use crate::hash::ChunkId;
use crate::locator::{ChunkLocation, ChunkLocator, LocatorError};
use crate::pack_id::PackId;
use crate::record::HEADER_LEN;

/// Maps chunk and manifest keys to locations in a bucket. Methods may block on disk I/O.
///
/// Entries may be stale: the data may be gone, and the caller must verify what it reads.
#[derive(Debug)]
pub struct BucketIndex {
    locator: ChunkLocator,
}

impl BucketIndex {
    /// Opens or creates the index in `dir`. The caller must ensure that only one process has it open. After an error,
    /// the directory may be removed and filled again.
    pub fn open(dir: &Path) -> Result<Self, LocatorError> {
        ChunkLocator::open(dir).map(|locator| Self { locator })
    }

    pub fn packs(&self) -> BTreeSet<PackId> {
        self.locator.covered_packs()
    }

    /// Adds a pack that is in the bucket.
    pub fn add(&self, pack: PackId, contents: &PackContents) {
        for (key, location) in locations(pack, contents) {
            self.locator
                .insert(ChunkId::from_bytes(key), to_locator_location(&location));
        }
        self.locator.mark_pack_complete(pack);
    }

    pub fn forget(&self, pack: PackId) {
        self.locator.drop_pack(pack);
    }

    /// Hides a copy that seems damaged until its pack is [restored](Self::restore_copies) or the index is reopened.
    /// Other copies of the key remain visible.
    pub fn forget_copy(&self, key: &[u8; 32], at: &BucketLocation) {
        self.locator
            .hide_copy(&ChunkId::from_bytes(*key), &to_locator_location(at));
    }

    /// Makes the copies in a pack that `forget_copy` has hidden visible again.
    pub fn restore_copies(&self, pack: PackId) {
        self.locator.restore_copies(pack);
    }

    pub fn retain(&self, packs: &BTreeSet<PackId>) {
        self.locator.retain_packs(packs);
    }

    /// Looks up the location of `key`. `None` if it is not indexed.
    ///
    /// **Errors**: [`LocatorError`]. The caller must re-add any pack now missing from [`packs`](Self::packs).
    pub fn find(&self, key: &[u8; 32]) -> Result<Option<BucketLocation>, LocatorError> {
        let found = self.locator.lookup(&ChunkId::from_bytes(*key))?;
        Ok(found.map(|at| to_bucket_location(&at)))
    }

    /// Number of chunks and manifests.
    pub fn len(&self) -> u64 {
        self.locator.len_estimate()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Runs one step of writing or merging the index's files. Returns `true` if more work is ready.
    pub fn maintain(&self) -> Result<bool, LocatorError> {
        self.locator.maintain()
    }

    /// Persists the added entries.
    pub fn flush(&self) -> Result<(), LocatorError> {
        self.locator.flush()
    }
}

/// In a pack, a header precedes each chunk or manifest. The locator points at it, and a [`BucketLocation`] past it.
fn to_locator_location(location: &BucketLocation) -> ChunkLocation {
    ChunkLocation {
        pack: location.pack,
        offset: location.offset - HEADER_LEN as u32,
        raw_len: location.raw_len,
        frame_len: location.len,
    }
}

fn to_bucket_location(at: &ChunkLocation) -> BucketLocation {
    BucketLocation {
        pack: at.pack,
        offset: at.offset + HEADER_LEN as u32,
        len: at.frame_len,
        raw_len: at.raw_len,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bucket::pack::PackBuilder;

    #[test]
    fn entries_survive_reopening() {
        let dir = tempfile::tempdir().unwrap();
        let mut builder = PackBuilder::new([1; 24]);
        builder.add_manifest(b"one");
        let pack = builder.finish();
        let key = *blake3::hash(b"one").as_bytes();
        let index = BucketIndex::open(&dir.path().join("index")).unwrap();
        assert_eq!(index.find(&key).unwrap(), None);
        index.add(pack.id, &pack.contents);
        index.flush().unwrap();
        drop(index);
        let index = BucketIndex::open(&dir.path().join("index")).unwrap();
        assert_eq!(index.packs(), BTreeSet::from([pack.id]));
        let location = index.find(&key).unwrap().unwrap();
        let range = location.range();
        assert_eq!(
            &pack.bytes[range.start as usize..range.end as usize],
            b"one"
        );
        index.forget_copy(&key, &location);
        assert_eq!(index.find(&key).unwrap(), None);
        index.restore_copies(pack.id);
        assert_eq!(index.find(&key).unwrap(), Some(location));
        index.forget(pack.id);
        assert_eq!(index.find(&key).unwrap(), None);
        assert!(index.packs().is_empty());
    }
}
