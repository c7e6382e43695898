//! Tracks recently evicted paths, for clients that upload a closure path by path.
//!
//! Plain `nix copy --to` sends references before their referrers, in separate requests. If the closure exceeds the
//! store's size cap, later paths evict earlier ones that the client counts as present; Nix caches that for days. A path
//! that refers to a recently evicted path is therefore rejected
//! ([`Store::publish_with_references`](crate::Store::publish_with_references)). Eviction removes referrers first, so
//! accepted paths keep their references too.
//!
//! The latest [`EVICTED_MAX`] paths are kept for a day. The list is saved before each eviction and on close, without
//! fsync, so a machine crash may lose the newest entries. A forgotten path is treated as never stored. A crash may also
//! bring back the entry of a path that was uploaded again, which matters only once that path is missing again.

use std::fs;
use std::hash::RandomState;
use std::path::Path;

use hashlink::LinkedHashMap;

use crate::atomic_file::{self, DEFAULT_MODE};
use crate::cache_name::CacheName;
use crate::lock::Mutex;
use crate::store_path::StorePathHash;

#[derive(Debug, Default)]
pub(crate) struct RecentEvictions {
    /// Eviction times in seconds since 1970, oldest first. Clients choose the keys, so this needs the standard hasher.
    times: Mutex<LinkedHashMap<CachePathKey, u64, RandomState>>,
}

type CachePathKey = (CacheName, StorePathHash);

impl RecentEvictions {
    /// Loads the file written by [`save`](Self::save). Empty if the file is unreadable.
    pub(crate) fn load(dir: &Path) -> Self {
        let saved = fs::read(dir.join(FILE)).ok();
        let rows =
            saved.and_then(|saved| postcard::from_bytes::<Vec<(u64, CachePathKey)>>(&saved).ok());
        let evicted = Self::default();
        for (at, (cache, hash)) in rows.unwrap_or_default() {
            evicted.record(&cache, [hash], at);
        }
        evicted
    }

    /// Replaces the saved file. Best effort: errors are only logged. Must not be called concurrently.
    pub(crate) fn save(&self, dir: &Path) {
        let times = self.times.lock();
        let rows: Vec<_> = times.iter().map(|(key, at)| (at, key)).collect();
        let bytes = postcard::to_vec(&rows).expect("plain data always encodes");
        drop(times);
        let file = dir.join(FILE);
        if let Err(error) = atomic_file::replace_unsynced(&file, bytes, DEFAULT_MODE) {
            tracing::warn!(%error, file = %file.display(), "cannot save the list of evicted paths");
        }
    }

    pub(crate) fn record(
        &self,
        cache: &CacheName,
        hashes: impl IntoIterator<Item = StorePathHash>,
        now: u64,
    ) {
        let mut times = self.times.lock();
        for hash in hashes {
            times.insert((cache.clone(), hash), now);
        }
        while let Some((_, &at)) = times.front()
            && (times.len() > EVICTED_MAX || !is_recent(at, now))
        {
            times.pop_front();
        }
    }

    pub(crate) fn contains(&self, cache: &CacheName, hash: &StorePathHash, now: u64) -> bool {
        let at = self.times.lock().get(&(cache.clone(), *hash)).copied();
        at.is_some_and(|at| is_recent(at, now))
    }

    pub(crate) fn forget(&self, cache: &CacheName, hash: &StorePathHash) {
        self.times.lock().remove(&(cache.clone(), *hash));
    }

    pub(crate) fn forget_cache(&self, cache: &CacheName) {
        self.times.lock().retain(|(name, _), _| name != cache);
    }
}

fn is_recent(at: u64, now: u64) -> bool {
    now.saturating_sub(at) < RETENTION_SECONDS
}

const FILE: &str = "evicted";
/// Maximum paths tracked (about 10 MB of memory). The oldest are dropped first.
const EVICTED_MAX: usize = 1 << 16;
/// Retention in seconds: longer than copying a closure takes, including a retry.
const RETENTION_SECONDS: u64 = 24 * 3600;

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
    fn a_path_is_remembered_in_its_cache_until_it_is_back_or_a_day_has_passed() {
        let main = &cache("main");
        let other = &cache("other");
        let evicted = RecentEvictions::default();
        evicted.record(main, [hash(1), hash(2)], 1000);
        evicted.record(other, [hash(3)], 1000);
        evicted.forget(main, &hash(2));
        evicted.forget_cache(other);
        let rows = [
            (main, 1, 1000, true),
            (main, 1, 1000 + RETENTION_SECONDS - 1, true),
            (main, 1, 1000 + RETENTION_SECONDS, false),
            (main, 2, 1000, false),
            (other, 1, 1000, false),
            (other, 3, 1000, false),
        ];
        for (cache, index, now, expected) in rows {
            let found = evicted.contains(cache, &hash(index), now);
            assert_eq!(found, expected, "{index} of {cache} at {now}");
        }
    }

    #[test]
    fn the_latest_are_kept_when_there_are_too_many() {
        let evicted = RecentEvictions::default();
        let main = &cache("main");
        let many = EVICTED_MAX as u32;
        evicted.record(main, [hash(0)], 1000);
        evicted.record(main, (0..many).map(hash), 1000);
        assert!(evicted.contains(main, &hash(1), 1000));
        evicted.record(main, [hash(many), hash(many + 1)], 1000);
        assert!(!evicted.contains(main, &hash(1), 1000));
        assert!(evicted.contains(main, &hash(2), 1000));
        assert_eq!(evicted.times.lock().len(), EVICTED_MAX);
    }

    #[test]
    fn save_and_load_round_trip() {
        let dir = tempfile::tempdir().expect("a folder");
        let main = &cache("main");
        let evicted = RecentEvictions::default();
        evicted.record(main, [hash(1), hash(2)], 1000);
        evicted.forget(main, &hash(1));
        evicted.save(dir.path());
        let loaded = RecentEvictions::load(dir.path());
        let found = [1, 2].map(|index| loaded.contains(main, &hash(index), 1000));
        assert_eq!(found, [false, true]);
    }

    #[test]
    fn damaged_file_loads_as_empty() {
        let dir = tempfile::tempdir().expect("a folder");
        fs::write(dir.path().join(FILE), [0xff; 40]).expect("write");
        assert!(RecentEvictions::load(dir.path()).times.lock().is_empty());
    }
}
