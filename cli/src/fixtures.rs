//! Numbered store paths for unit tests.

use attic_store::{NarHash, PathInfo, StorePath, StorePathHash};

pub(crate) fn path(number: u64) -> StorePath {
    let mut hash = [0; 20];
    hash[..8].copy_from_slice(&number.to_le_bytes());
    StorePath::new(StorePathHash::from_bytes(hash), "path").unwrap()
}

pub(crate) fn info(number: u64, nar_size: u64, references: &[u64]) -> PathInfo {
    PathInfo {
        references: references.iter().copied().map(path).collect(),
        ..PathInfo::new(path(number), NarHash::of(&number.to_le_bytes()), nar_size)
    }
}
