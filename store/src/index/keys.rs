//! Builds the byte keys of the store's sled index.
//!
//! A key of a cache's row starts with the cache's name and a zero byte, so a prefix scan finds only that cache's rows.

use crate::cache_name::CacheName;
use crate::hash::NarHash;
use crate::pack_id::PackId;
use crate::record::PathRow;
use crate::store_path::{StorePath, StorePathHash};

pub(super) fn cache(cache: &CacheName) -> Vec<u8> {
    named(cache, "")
}

/// Sorts right after all keys of a cache.
pub(super) fn after_cache(cache: &CacheName) -> Vec<u8> {
    [cache.as_str().as_bytes(), &[1]].concat()
}

/// A path's key. The hash is reversed to sort like its text, because Nix's base 32 starts with the last byte.
pub(super) fn path(name: &CacheName, hash: &StorePathHash) -> Vec<u8> {
    let mut key = cache(name);
    key.extend(hash.as_bytes().iter().rev());
    key
}

/// The key prefix of a cache's paths with this NAR.
pub(super) fn nar(name: &CacheName, nar: &NarHash) -> Vec<u8> {
    [&cache(name)[..], nar.as_bytes()].concat()
}

pub(super) fn path_by_nar(path: &PathRow) -> Vec<u8> {
    let mut key = nar(&path.cache, &path.info.nar_hash);
    key.extend_from_slice(path.info.path.hash().as_bytes());
    key
}

pub(super) fn named(cache: &CacheName, name: &str) -> Vec<u8> {
    [cache.as_str().as_bytes(), &[0], name.as_bytes()].concat()
}

pub(super) fn pin(cache: &CacheName, name: &str, path: &StorePath) -> Vec<u8> {
    [&named(cache, name)[..], &[0], path.hash().as_bytes()].concat()
}

/// The key of the record that `key` was removed. `kind` tells what it was the key of, such as a path or a pin.
pub(super) fn removal(kind: u8, key: &[u8]) -> Vec<u8> {
    [&[kind][..], key].concat()
}

/// The key of one copy of a chunk, by its location in a pack.
pub(super) fn chunk_copy(pack: PackId, offset: u32) -> Vec<u8> {
    [&pack.as_bytes()[..], &offset.to_be_bytes()].concat()
}

pub(super) fn parse_chunk_copy(key: &[u8]) -> Option<(PackId, u32)> {
    let (pack, offset) = key.split_first_chunk::<16>()?;
    let offset = u32::from_be_bytes(offset.try_into().ok()?);
    Some((PackId::from_bytes(*pack), offset))
}
