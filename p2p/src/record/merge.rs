//! Changes the keys of a cache, and merges configurations that administrators wrote concurrently.
//!
//! `public_keys` has the current signing key first, then the old ones, oldest first. `history` has a [`KeyPeriod`] for
//! each key. A dropped key keeps its period, so that a merge with an older configuration does not bring the key back.

use std::collections::BTreeMap;

use attic_store::PublicKey;

use super::cache::{CacheConfig, RequiredSigners, SkippedSigners};
use super::key_history::{KeyPeriod, KeyTag, key_tag};
use crate::membership::time::UnixTime;

impl CacheConfig {
    /// Whether the keys have their periods. Older releases write none, and ignore other nodes' changes to their caches.
    pub fn has_history(&self) -> bool {
        !self.history.is_empty()
    }

    /// Creates a period for each key, unless the history exists already. The keys count as one version apart.
    pub fn begin_history(&mut self) {
        if let Some((current, old)) = self.public_keys.split_first()
            && !self.has_history()
        {
            let first = self.version.saturating_sub(self.public_keys.len() as u64);
            let period = |(since, key)| KeyPeriod {
                tag: key_tag(key),
                since,
                until: None,
            };
            let oldest_first = old.iter().chain([current]);
            self.history = (first..).zip(oldest_first).map(period).collect();
            self.version = self.version.max(self.public_keys.len() as u64);
        }
    }

    pub fn has_had_key(&self, key: &PublicKey) -> bool {
        self.public_keys.contains(key) || self.period(key_tag(key)).is_some()
    }

    /// Whether `key` was a key of the cache, and has been taken out.
    pub fn has_dropped_key(&self, key: &PublicKey) -> bool {
        !self.public_keys.contains(key) && self.has_had_key(key)
    }

    /// When an old key expires; `None` is never.
    pub fn key_end(&self, key: &PublicKey) -> Option<UnixTime> {
        self.period(key_tag(key))?.until
    }

    /// Makes `key` the signing key from this version on. The one before ends at `old_until`.
    pub fn rotate_key(&mut self, key: PublicKey, old_until: Option<UnixTime>) {
        let old = self.public_keys.first().cloned();
        if old.as_ref() == Some(&key) {
            return;
        }
        let mut keys = self.keys_with_periods();
        let period = KeyPeriod {
            tag: key_tag(&key),
            since: self.version,
            until: None,
        };
        keys.insert(period.tag, (period, Some(key)));
        self.set_keys(keys);
        if let Some(old) = old
            && let Some(until) = old_until
        {
            self.end_key(&old, until);
        }
    }

    /// Lets an old key end at `until`, unless it ends earlier.
    pub fn end_key(&mut self, key: &PublicKey, until: UnixTime) {
        let tag = key_tag(key);
        let is_old = self.public_keys.first() != Some(key);
        if is_old && let Some(period) = self.history.iter_mut().find(|period| period.tag == tag) {
            period.until = earliest(period.until, Some(until));
        }
    }

    /// Removes an old key permanently. The current signing key cannot be removed.
    pub fn drop_key(&mut self, key: &PublicKey) {
        if self.public_keys.first() != Some(key) {
            self.public_keys.retain(|other| other != key);
        }
    }

    /// Removes the expired keys that an older release has restored. If one of them is the signing key, the newest other
    /// key replaces it; without another key nothing changes.
    pub fn drop_ended_keys(&mut self, has_ended: impl Fn(&PublicKey) -> bool) {
        let Some((current, old)) = self.public_keys.split_first() else {
            return;
        };
        if has_ended(current) {
            let Some(valid) = old.iter().rfind(|key| !has_ended(key)).cloned() else {
                return;
            };
            self.begin_history();
            self.version = self.version.saturating_add(1);
            self.rotate_key(valid, None);
        }
        self.public_keys.retain(|key| !has_ended(key));
    }

    /// Takes from `other` the later change of each setting that records when it was set. Older releases drop these.
    pub(crate) fn merge_dated_settings(&mut self, other: &Self) {
        let required = self.required.iter().chain(&other.required).cloned();
        self.required = required.max_by_key(RequiredSigners::rank);
        let skipped = self.skipped.iter().chain(&other.skipped).cloned();
        self.skipped = skipped.max_by_key(SkippedSigners::rank);
        self.tenant = self.tenant.max(other.tenant);
        self.cache_everything = self.cache_everything.max(other.cache_everything);
    }

    /// Merges `other`, whose version is not higher: its dated settings, its keys, earlier key expiries, and the cache's
    /// destruction. The newest key becomes the signing key.
    pub fn merge(&mut self, other: &Self) {
        self.merge_dated_settings(other);
        // A configuration from an older program has no history, so its keys cannot be merged.
        if !self.has_history() || !other.has_history() {
            return;
        }
        self.destroyed |= other.destroyed;
        let mut keys = self.keys_with_periods();
        // A full history has forgotten the oldest of its dropped keys, so an unknown key from before then is not added.
        let dropped = keys.values().filter(|(_, key)| key.is_none());
        let oldest = dropped.map(|(period, _)| period.since).min();
        let remembered_from = if self.history.len() >= HISTORY_MAX {
            oldest
        } else {
            None
        };
        // Each value is `(period, key)`, where the key is `None` once it is dropped. Of two periods of one key, the
        // later wins. If they began together, the earlier end and a drop win.
        for (tag, theirs) in other.keys_with_periods() {
            match keys.get_mut(&tag) {
                None if Some(theirs.0.since) < remembered_from => {}
                None => drop(keys.insert(tag, theirs)),
                Some(ours) if ours.0.since < theirs.0.since => *ours = theirs,
                Some(ours) if ours.0.since == theirs.0.since => {
                    ours.0.until = earliest(ours.0.until, theirs.0.until);
                    ours.1 = ours.1.take().and(theirs.1);
                }
                Some(_) => {}
            }
        }
        self.set_keys(keys);
    }

    fn period(&self, tag: KeyTag) -> Option<&KeyPeriod> {
        self.history.iter().find(|period| period.tag == tag)
    }

    fn keys_with_periods(&self) -> KeyPeriodMap {
        let keys = self.public_keys.iter();
        let mut listed: BTreeMap<_, _> = keys.map(|key| (key_tag(key), key)).collect();
        let entry =
            |period: &KeyPeriod| (period.tag, (*period, listed.remove(&period.tag).cloned()));
        self.history.iter().map(entry).collect()
    }

    /// Rebuilds `history`, forgetting the oldest dropped keys if it is full, and `public_keys` with the newest first.
    fn set_keys(&mut self, keys: KeyPeriodMap) {
        let mut keys: Vec<_> = keys.into_values().collect();
        keys.sort_by_key(|(period, _)| (period.since, period.tag));
        while keys.len() > HISTORY_MAX
            && let Some(oldest) = keys.iter().position(|(_, key)| key.is_none())
        {
            keys.remove(oldest);
        }
        self.history = keys.iter().map(|(period, _)| *period).collect();
        self.public_keys = keys.into_iter().filter_map(|(_, key)| key).collect();
        let newest = self.public_keys.len().min(1);
        self.public_keys.rotate_right(newest);
    }
}

/// Each period with its key, unless that was dropped.
type KeyPeriodMap = BTreeMap<KeyTag, (KeyPeriod, Option<PublicKey>)>;

fn earliest(one: Option<UnixTime>, other: Option<UnixTime>) -> Option<UnixTime> {
    one.into_iter().chain(other).min()
}

/// The most key periods that are kept. This leaves space for 64 valid keys in a configuration.
const HISTORY_MAX: usize = 128;
