//! In-memory cache of rendered narinfos.
//!
//! A bounded map from (cache, path) to bytes. Changing a path invalidates its entry. To reject responses rendered
//! before the change, [`NarinfoMemoryCache::keep`] takes the [`InvalidationEpoch`] from before the store was read.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use attic_store::StorePathHash;
use bytes::Bytes;
use hyper::header::HeaderValue;
use parking_lot::RwLock;

/// The response to a narinfo request.
pub(crate) struct RenderedNarinfo {
    pub(crate) body: Bytes,
    /// Quoted strong entity tag.
    pub(crate) etag: HeaderValue,
    /// When the path's access time was last updated in the store, in Unix seconds.
    touched_at: AtomicU64,
    /// Whether the entry was read since eviction last considered it.
    used: AtomicBool,
}

impl RenderedNarinfo {
    pub(crate) fn new(body: String) -> Self {
        let digest = blake3::hash(body.as_bytes()).to_hex();
        Self {
            etag: HeaderValue::try_from(format!("\"{}\"", &digest[..32]))
                .expect("hexadecimal digits make a header value"),
            body: body.into(),
            touched_at: AtomicU64::new(0),
            used: AtomicBool::new(false),
        }
    }

    /// Returns true if the caller should update the path's access time in the store: once per [`TOUCH_INTERVAL_SECS`].
    pub(crate) fn try_claim_touch(&self, now: u64) -> bool {
        let last = self.touched_at.load(Ordering::Relaxed);
        if now < last.saturating_add(TOUCH_INTERVAL_SECS) {
            return false;
        }
        self.touched_at
            .compare_exchange(last, now, Ordering::Relaxed, Ordering::Relaxed)
            .is_ok()
    }

    fn weight(&self) -> u64 {
        (self.body.len() + ENTRY_OVERHEAD) as u64
    }
}

/// A frequently read path updates its access time, which delays its expiry, at most this often.
const TOUCH_INTERVAL_SECS: u64 = 1;
/// Bytes per entry besides its body: map slot, queue slot, allocation headers.
const ENTRY_OVERHEAD: usize = 256;

/// Identifies a path in a cache: [`Cache::serial`](crate::caches::Cache::serial) and hash part.
pub(crate) type NarinfoKey = (u32, StorePathHash);

/// How often entries were invalidated in one of the map's separately locked shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct InvalidationEpoch(u64);

/// A size-bounded cache with approximate LRU eviction.
pub(crate) struct NarinfoMemoryCache {
    shards: [RwLock<NarinfoShard>; SHARDS],
    /// The size limit of each shard, in bytes.
    weight_max: u64,
    /// The sum of the change counters of the store and of the caches' settings when the entries were rendered.
    generation: AtomicU64,
}

#[derive(Default)]
struct NarinfoShard {
    entries: HashMap<NarinfoKey, Arc<RenderedNarinfo>>,
    /// The eviction order. It keeps invalidated keys, so `insert` also trims it when it is twice as long as needed.
    queue: VecDeque<NarinfoKey>,
    weight: u64,
    epoch: u64,
}

impl NarinfoMemoryCache {
    /// Creates a cache whose entries weigh at most `bytes_max` bytes in total; 0 disables it.
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self {
            shards: Default::default(),
            weight_max: bytes_max / SHARDS as u64,
            generation: AtomicU64::new(0),
        }
    }

    /// Drops all entries if the store or the caches have a new `generation`.
    pub(crate) fn clear_if_stale(&self, generation: u64) {
        if self.generation.load(Ordering::Relaxed) != generation {
            self.clear();
            self.generation.store(generation, Ordering::Relaxed);
        }
    }

    pub(crate) fn find(&self, key: &NarinfoKey) -> Option<Arc<RenderedNarinfo>> {
        let shard = self.shard(key).read();
        let entry = shard.entries.get(key)?;
        if !entry.used.load(Ordering::Relaxed) {
            entry.used.store(true, Ordering::Relaxed);
        }
        Some(Arc::clone(entry))
    }

    /// Returns the epoch to pass to `keep`. Call this before reading the store for `key`.
    pub(crate) fn epoch(&self, key: &NarinfoKey) -> InvalidationEpoch {
        InvalidationEpoch(self.shard(key).read().epoch)
    }

    /// Caches a response, unless its shard was invalidated since `epoch`.
    pub(crate) fn keep(
        &self,
        key: NarinfoKey,
        rendered: Arc<RenderedNarinfo>,
        epoch: InvalidationEpoch,
    ) {
        let mut shard = self.shard(&key).write();
        if shard.epoch == epoch.0 && rendered.weight() <= self.weight_max {
            shard.insert(key, rendered, self.weight_max);
        }
    }

    pub(crate) fn invalidate(&self, key: &NarinfoKey) {
        let mut shard = self.shard(key).write();
        shard.epoch += 1;
        if let Some(old) = shard.entries.remove(key) {
            shard.weight -= old.weight();
        }
    }

    fn clear(&self) {
        for shard in &self.shards {
            let mut shard = shard.write();
            let old = std::mem::take(&mut *shard);
            shard.epoch = old.epoch + 1;
        }
    }

    fn shard(&self, key: &NarinfoKey) -> &RwLock<NarinfoShard> {
        &self.shards[usize::from(key.1.as_bytes()[0]) % SHARDS]
    }
}

impl NarinfoShard {
    fn insert(&mut self, key: NarinfoKey, rendered: Arc<RenderedNarinfo>, weight_max: u64) {
        self.weight += rendered.weight();
        match self.entries.insert(key, rendered) {
            Some(old) => self.weight -= old.weight(),
            None => self.queue.push_back(key),
        }
        while self.weight > weight_max || self.queue.len() > 2 * self.entries.len() + 1 {
            self.evict_oldest();
        }
    }

    /// Evicts by second chance: the oldest key goes to the back of the queue if it was used since it was last at the
    /// front, and is removed otherwise.
    fn evict_oldest(&mut self) {
        let Some(key) = self.queue.pop_front() else {
            return;
        };
        match self.entries.get(&key) {
            Some(entry) if entry.used.swap(false, Ordering::Relaxed) => self.queue.push_back(key),
            Some(_) => {
                let old = self.entries.remove(&key);
                self.weight -= old.map_or(0, |old| old.weight());
            }
            None => {}
        }
    }
}

const SHARDS: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;

    fn key(index: u8) -> NarinfoKey {
        // All in one shard.
        (
            0,
            StorePathHash::from_bytes([[0].as_slice(), &[index; 19]].concat().try_into().unwrap()),
        )
    }

    fn rendered(len: usize) -> Arc<RenderedNarinfo> {
        Arc::new(RenderedNarinfo::new("x".repeat(len)))
    }

    #[test]
    fn a_response_read_before_a_change_is_not_cached() {
        let memory = NarinfoMemoryCache::new(1 << 20);
        let before = memory.epoch(&key(1));
        memory.invalidate(&key(1));
        memory.keep(key(1), rendered(10), before);
        assert!(memory.find(&key(1)).is_none());
        memory.keep(key(1), rendered(10), memory.epoch(&key(1)));
        assert!(memory.find(&key(1)).is_some());
        let before = memory.epoch(&key(1));
        memory.clear();
        memory.keep(key(1), rendered(10), before);
        assert!(memory.find(&key(1)).is_none());
    }

    #[test]
    fn the_memory_is_bounded_and_retains_hot_entries() {
        let memory = NarinfoMemoryCache::new(16 * 10 * (ENTRY_OVERHEAD as u64 + 1000));
        for index in 0..200 {
            memory.keep(key(index), rendered(1000), memory.epoch(&key(index)));
            memory.find(&key(0));
            let shard = memory.shard(&key(0)).read();
            let sum: u64 = shard.entries.values().map(|entry| entry.weight()).sum();
            assert_eq!(shard.weight, sum);
            assert!(shard.weight <= memory.weight_max);
            assert!(shard.queue.len() <= 25, "{}", shard.queue.len());
        }
        assert!(memory.find(&key(0)).is_some(), "in constant use");
        assert!(memory.find(&key(1)).is_none());
    }

    #[test]
    fn forgotten_keys_do_not_pile_up() {
        let memory = NarinfoMemoryCache::new(1 << 20);
        for _ in 0..1000 {
            memory.keep(key(1), rendered(10), memory.epoch(&key(1)));
            memory.invalidate(&key(1));
        }
        assert!(memory.shard(&key(1)).read().queue.len() <= 3);
    }

    #[test]
    fn entries_over_capacity_are_not_cached() {
        let memory = NarinfoMemoryCache::new(0);
        memory.keep(key(1), rendered(10), memory.epoch(&key(1)));
        assert!(memory.find(&key(1)).is_none());
        let memory = NarinfoMemoryCache::new(1 << 20);
        memory.keep(key(1), rendered(1 << 20), memory.epoch(&key(1)));
        assert!(memory.find(&key(1)).is_none());
    }

    #[test]
    fn the_store_is_touched_once_per_interval() {
        let rendered = rendered(1);
        assert!(rendered.try_claim_touch(10_000));
        assert!(!rendered.try_claim_touch(10_000));
        assert!(rendered.try_claim_touch(10_000 + TOUCH_INTERVAL_SECS));
    }
}
