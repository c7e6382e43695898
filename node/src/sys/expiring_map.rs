//! A map with limits on its length, its total weight and the age of its entries, and a set that is built on it.

use std::hash::{Hash, RandomState};
use std::time::{Duration, Instant};

use hashlink::LinkedHashMap;
use parking_lot::Mutex;

/// A map whose entries expire. When full, it evicts the oldest. The caller passes in the time.
pub(crate) struct ExpiringMap<K, V> {
    /// Oldest first. Clients choose the keys, so this needs the standard hasher, which resists collisions.
    entries: LinkedHashMap<K, ExpiringEntry<V>, RandomState>,
    limits: MapLimits,
    weight: usize,
}

/// An expiring map whose entries all weigh 1.
pub(crate) fn expiring_map<K: Eq + Hash, V>(ttl: Duration, len_max: usize) -> ExpiringMap<K, V> {
    ExpiringMap::new(MapLimits {
        ttl,
        len_max,
        weight_max: len_max,
    })
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct MapLimits {
    pub(crate) ttl: Duration,
    pub(crate) len_max: usize,
    /// Limits the sum of the weights that the caller gives its entries, usually their bytes.
    pub(crate) weight_max: usize,
}

struct ExpiringEntry<V> {
    value: V,
    weight: usize,
    inserted_at: Instant,
}

impl<K: Eq + Hash, V> ExpiringMap<K, V> {
    pub(crate) fn new(limits: MapLimits) -> ExpiringMap<K, V> {
        ExpiringMap {
            entries: LinkedHashMap::with_hasher(RandomState::new()),
            limits,
            weight: 0,
        }
    }

    pub(crate) fn find(&self, key: &K, now: Instant) -> Option<&V> {
        let entry = self.entries.get(key)?;
        let age = now.saturating_duration_since(entry.inserted_at);
        (age < self.limits.ttl).then_some(&entry.value)
    }

    /// Inserts or replaces a value. A value heavier than the whole map is not stored.
    pub(crate) fn insert(&mut self, key: K, value: V, weight: usize, now: Instant) {
        self.remove(&key);
        if weight > self.limits.weight_max || self.limits.len_max == 0 {
            return;
        }
        while self.entries.len() >= self.limits.len_max
            || self.weight + weight > self.limits.weight_max
        {
            self.drop_oldest();
        }
        self.weight += weight;
        let entry = ExpiringEntry {
            value,
            weight,
            inserted_at: now,
        };
        self.entries.insert(key, entry);
    }

    pub(crate) fn remove(&mut self, key: &K) {
        if let Some(entry) = self.entries.remove(key) {
            self.weight -= entry.weight;
        }
    }

    /// Drops the values that have expired, rather than waiting until their space is needed.
    pub(crate) fn drop_expired(&mut self, now: Instant) {
        while let Some((key, _)) = self.entries.front()
            && self.find(key, now).is_none()
        {
            self.drop_oldest();
        }
    }

    fn drop_oldest(&mut self) {
        if let Some((_, entry)) = self.entries.pop_front() {
            self.weight -= entry.weight;
        }
    }
}

/// A set whose keys expire, which threads can share. When full, it evicts the oldest. It reads the clock itself.
pub(crate) struct ExpiringSet<K>(Mutex<ExpiringMap<K, ()>>);

impl<K: Eq + Hash> ExpiringSet<K> {
    pub(crate) fn new(ttl: Duration, len_max: usize) -> Self {
        Self(Mutex::new(expiring_map(ttl, len_max)))
    }

    /// Adds a key, or restarts its time.
    pub(crate) fn insert(&self, key: K) {
        self.0.lock().insert(key, (), 1, Instant::now());
    }

    pub(crate) fn contains(&self, key: &K) -> bool {
        self.0.lock().find(key, Instant::now()).is_some()
    }

    pub(crate) fn remove(&self, key: &K) {
        self.0.lock().remove(key);
    }

    pub(crate) fn clear(&self) {
        let mut map = self.0.lock();
        *map = ExpiringMap::new(map.limits);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(60);

    fn recent(len_max: usize, weight_max: usize) -> ExpiringMap<u32, u32> {
        ExpiringMap::new(MapLimits {
            ttl: TTL,
            len_max,
            weight_max,
        })
    }

    #[test]
    fn an_entry_expires_and_can_be_renewed_and_forgotten() {
        let mut recent = recent(10, 10);
        let start = Instant::now();
        recent.insert(1, 10, 1, start);
        assert_eq!(recent.find(&1, start + TTL / 2), Some(&10));
        assert_eq!(recent.find(&1, start + TTL), None);
        recent.insert(1, 11, 1, start + TTL);
        assert_eq!(recent.find(&1, start + TTL), Some(&11));
        recent.remove(&1);
        assert_eq!(recent.find(&1, start + TTL), None);
    }

    #[test]
    fn length_and_weight_limits_evict_the_oldest() {
        let mut recent = recent(10, 100);
        let now = Instant::now();
        for key in 0..1000 {
            recent.insert(key, key, 5, now);
        }
        assert_eq!(recent.find(&989, now), None);
        assert!((990..1000).all(|key| recent.find(&key, now) == Some(&key)));
        recent.insert(1, 1, 90, now);
        assert_eq!((recent.entries.len(), recent.weight), (3, 100));
        recent.insert(2, 2, 101, now);
        assert_eq!(recent.find(&2, now), None);
    }

    #[test]
    fn renewing_and_forgetting_leaves_nothing_behind() {
        let mut recent = recent(10, 100);
        let now = Instant::now();
        for round in 0..1000 {
            recent.insert(1, round, 1, now);
            recent.insert(2, round, 1, now);
            recent.remove(&2);
        }
        assert_eq!(recent.entries.len(), 1);
        assert_eq!(recent.find(&1, now), Some(&999));
        assert_eq!(recent.weight, 1);
    }

    #[test]
    fn zero_ttl_or_capacity_caches_nothing() {
        let now = Instant::now();
        let mut none = recent(0, 100);
        none.insert(1, 1, 1, now);
        assert_eq!(none.find(&1, now), None);
        let limits = MapLimits {
            ttl: Duration::ZERO,
            len_max: 10,
            weight_max: 10,
        };
        let mut none = ExpiringMap::new(limits);
        none.insert(1, 1, 1, now);
        assert_eq!(none.find(&1, now), None);
    }
}
