//! Tracks the paths that the store has lately evicted, removed or expired, for clients that upload path by path.
//!
//! Plain `nix copy --to` sends references before their referrers, in separate requests, and Nix remembers for 30 days
//! what a cache has. It would therefore skip a dropped reference, and leave an incomplete closure. If a closure exceeds
//! the store's size cap, its later paths even evict the earlier ones
//! ([`Store::publish_with_references`](crate::Store::publish_with_references)). Eviction removes referrers first, so
//! accepted paths keep their references too.
//!
//! The latest [`DROPPED_MAX`] paths are kept. The list is saved before each eviction, during maintenance and on close,
//! without fsync, so a crash may lose the newest entries. A forgotten path is treated as never stored. A crash may also
//! bring back the entry of a path that was uploaded again, which matters only once that path is missing again.
//!
//! **Shape**: postcard; the list of evicted paths, and then that of the others, which version 0.10.0 does not write.

use std::fs;
use std::hash::RandomState;
use std::path::Path;

use hashlink::LinkedHashMap;

use crate::atomic_file::{self, DEFAULT_MODE};
use crate::cache_name::CacheName;
use crate::lock::Mutex;
use crate::store_path::StorePathHash;

#[derive(Debug, Default)]
pub(crate) struct DroppedPaths {
    /// The oldest come first. Clients choose the keys, so this needs the standard hasher.
    drops: Mutex<LinkedHashMap<CachePathKey, PathDrop, RandomState>>,
    /// Whether paths were added since the last save. The lock is held while the file is written.
    is_unsaved: Mutex<bool>,
}

#[derive(Clone, Copy, Debug)]
struct PathDrop {
    /// In seconds since 1970.
    at: u64,
    cause: DropCause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DropCause {
    Evicted,
    /// It was removed on request, or has expired.
    Removed,
}

type CachePathKey = (CacheName, StorePathHash);
type SavedList = Vec<(u64, CachePathKey)>;

impl DroppedPaths {
    /// Loads the file written by [`save`](Self::save). Empty if the file is unreadable.
    pub(crate) fn load(dir: &Path) -> Self {
        let saved = fs::read(dir.join(FILE)).unwrap_or_default();
        let mut rest = &saved[..];
        let mut rows = Vec::new();
        for cause in SAVED_CAUSES {
            let list: SavedList;
            (list, rest) = postcard::take_from_bytes(rest).unwrap_or_default();
            rows.extend(
                list.into_iter()
                    .map(|(at, key)| (key, PathDrop { at, cause })),
            );
        }
        rows.sort_by_key(|(_, drop)| drop.at);
        Self {
            drops: Mutex::new(rows.into_iter().collect()),
            is_unsaved: Mutex::default(),
        }
    }

    /// Replaces the saved file if it lacks a path. Best effort: errors are only logged.
    pub(crate) fn save(&self, dir: &Path) {
        let mut is_unsaved = self.is_unsaved.lock();
        if !std::mem::take(&mut *is_unsaved) {
            return;
        }
        let drops = self.drops.lock();
        let lists = SAVED_CAUSES.map(|cause| {
            let of_cause = drops.iter().filter(|(_, drop)| drop.cause == cause);
            of_cause
                .map(|(key, drop)| (drop.at, key))
                .collect::<Vec<_>>()
        });
        let bytes = postcard::to_vec(&lists).expect("plain data always encodes");
        drop(drops);
        let file = dir.join(FILE);
        if let Err(error) = atomic_file::replace_unsynced(&file, bytes, DEFAULT_MODE) {
            tracing::warn!(%error, file = %file.display(), "cannot save the list of dropped paths");
        }
    }

    pub(crate) fn record(
        &self,
        cache: &CacheName,
        hashes: impl IntoIterator<Item = StorePathHash>,
        cause: DropCause,
        now: u64,
    ) {
        let mut is_unsaved = self.is_unsaved.lock();
        *is_unsaved = true;
        let mut drops = self.drops.lock();
        for hash in hashes {
            drops.insert((cache.clone(), hash), PathDrop { at: now, cause });
        }
        while let Some((_, oldest)) = drops.front()
            && (drops.len() > DROPPED_MAX || !oldest.is_recent(now))
        {
            drops.pop_front();
        }
    }

    /// Whether the path was evicted so lately that the copy of its own closure may have caused that.
    pub(crate) fn was_just_evicted(
        &self,
        cache: &CacheName,
        hash: &StorePathHash,
        now: u64,
    ) -> bool {
        self.find(cache, hash).is_some_and(|drop| {
            drop.cause == DropCause::Evicted && now.saturating_sub(drop.at) < COPY_SECONDS
        })
    }

    pub(crate) fn contains(&self, cache: &CacheName, hash: &StorePathHash, now: u64) -> bool {
        self.find(cache, hash)
            .is_some_and(|drop| drop.is_recent(now))
    }

    fn find(&self, cache: &CacheName, hash: &StorePathHash) -> Option<PathDrop> {
        self.drops.lock().get(&(cache.clone(), *hash)).copied()
    }

    pub(crate) fn forget(&self, cache: &CacheName, hash: &StorePathHash) {
        self.drops.lock().remove(&(cache.clone(), *hash));
    }

    pub(crate) fn forget_cache(&self, cache: &CacheName) {
        *self.is_unsaved.lock() = true;
        self.drops.lock().retain(|(name, _), _| name != cache);
    }
}

impl PathDrop {
    fn is_recent(self, now: u64) -> bool {
        now.saturating_sub(self.at) < RETENTION_SECONDS
    }
}

const FILE: &str = "evicted";
const SAVED_CAUSES: [DropCause; 2] = [DropCause::Evicted, DropCause::Removed];
/// Maximum paths tracked (about 10 MB of memory). The oldest are dropped first.
const DROPPED_MAX: usize = 1 << 16;
/// The default of Nix's `narinfo-cache-positive-ttl`.
const RETENTION_SECONDS: u64 = 30 * 24 * 3600;
/// Longer than copying a closure takes, including a retry.
const COPY_SECONDS: u64 = 24 * 3600;

#[cfg(test)]
mod tests {
    use super::*;

    fn cache(name: &str) -> CacheName {
        name.parse().expect("a cache's name")
    }

    fn hash(index: u32) -> StorePathHash {
        let mut bytes = [0; 20];
        bytes[..4].copy_from_slice(&index.to_be_bytes());
        StorePathHash::from_bytes(bytes)
    }

    #[test]
    fn a_path_is_remembered_in_its_cache_until_it_is_back_or_nix_has_forgotten_it() {
        let main = &cache("main");
        let other = &cache("other");
        let dropped = DroppedPaths::default();
        dropped.record(main, [hash(1), hash(2)], DropCause::Evicted, 1000);
        dropped.record(other, [hash(3)], DropCause::Evicted, 1000);
        dropped.forget(main, &hash(2));
        dropped.forget_cache(other);
        let rows = [
            (main, 1, 1000, true),
            (main, 1, 1000 + RETENTION_SECONDS - 1, true),
            (main, 1, 1000 + RETENTION_SECONDS, false),
            (main, 2, 1000, false),
            (other, 1, 1000, false),
            (other, 3, 1000, false),
        ];
        for (cache, index, now, expected) in rows {
            let found = dropped.contains(cache, &hash(index), now);
            assert_eq!(found, expected, "{index} of {cache} at {now}");
        }
    }

    #[test]
    fn the_latest_are_kept_when_there_are_too_many() {
        let dropped = DroppedPaths::default();
        let main = &cache("main");
        let many = DROPPED_MAX as u32;
        dropped.record(main, [hash(0)], DropCause::Evicted, 1000);
        dropped.record(main, (0..many).map(hash), DropCause::Evicted, 1000);
        assert!(dropped.contains(main, &hash(1), 1000));
        dropped.record(main, [hash(many), hash(many + 1)], DropCause::Evicted, 1000);
        assert!(!dropped.contains(main, &hash(1), 1000));
        assert!(dropped.contains(main, &hash(2), 1000));
        assert_eq!(dropped.drops.lock().len(), DROPPED_MAX);
    }

    #[test]
    fn save_and_load_round_trip() {
        let dir = tempfile::tempdir().expect("a folder");
        let main = &cache("main");
        let dropped = DroppedPaths::default();
        dropped.record(main, [hash(1), hash(2)], DropCause::Evicted, 1000);
        dropped.record(main, [hash(3)], DropCause::Removed, 1000);
        dropped.forget(main, &hash(1));
        dropped.save(dir.path());
        let loaded = DroppedPaths::load(dir.path());
        let found = [1, 2, 3].map(|index| loaded.contains(main, &hash(index), 1000));
        assert_eq!(found, [false, true, true]);
        let evicted = [2, 3].map(|index| loaded.was_just_evicted(main, &hash(index), 1000));
        assert_eq!(evicted, [true, false]);
    }

    #[test]
    fn a_file_with_only_evictions_is_read() {
        let dir = tempfile::tempdir().expect("a folder");
        let list: SavedList = vec![(1000, (cache("main"), hash(1)))];
        fs::write(
            dir.path().join(FILE),
            postcard::to_vec(&list).expect("encode"),
        )
        .expect("write");
        let loaded = DroppedPaths::load(dir.path());
        assert!(loaded.was_just_evicted(&cache("main"), &hash(1), 1000));
        assert!(!loaded.was_just_evicted(&cache("main"), &hash(1), 1000 + COPY_SECONDS));
    }

    #[test]
    fn damaged_file_loads_as_empty() {
        let dir = tempfile::tempdir().expect("a folder");
        fs::write(dir.path().join(FILE), [0xff; 40]).expect("write");
        assert!(DroppedPaths::load(dir.path()).drops.lock().is_empty());
    }
}
