//! Changes a node's caches on behalf of its cluster: shares a local cache with it, adopts one of its caches, makes
//! shared caches local again on leaving, and installs the signing keys that a cache's owner has sent.

use std::sync::Arc;

use attic_p2p::ids::{CacheId, ClusterId};
use attic_p2p::record::CacheConfig;
use attic_store::{CacheName, PublicKey, SecretKey};

use crate::api::CachePatch;
use crate::caches::cache::successor;
use crate::caches::settings::{CacheSettings, KEYS_MAX, SeenRetentionPeriod};
use crate::caches::{CacheError, CacheRegistry, ChangeResult, SharedCache};
use crate::sys::file::remove_file;

impl CacheRegistry {
    pub(crate) fn shared(&self) -> Vec<SharedCache> {
        self.snapshot()
            .values()
            .filter_map(SharedCache::from_cache)
            .collect()
    }

    /// Creates or updates the local side of a shared cache, leaving its key unchanged. A new cache
    /// takes `name`, or the first free name in `others`. Other caches are untouched.
    ///
    /// An update applies at once in memory, because retiring a key must work on a full disk too.
    /// [`CacheRegistry::save_adopted`] writes it.
    ///
    /// **Errors**: [`CacheError::Exists`] when all names belong to other caches; file errors.
    pub(crate) fn adopt(
        &self,
        id: CacheId,
        (name, others): (&CacheName, impl IntoIterator<Item = CacheName>),
        change: impl FnOnce(&CacheName, &mut CacheSettings),
    ) -> ChangeResult {
        let _writer = self.writer.lock();
        let old = self.find_shared(&id);
        let (name, mut settings) = match &old {
            Some(old) => (old.name.clone(), old.settings.clone()),
            None => {
                let mut names = std::iter::once(name.clone()).chain(others);
                let free = names
                    .find(|name| self.is_free(name))
                    .ok_or_else(|| CacheError::Exists(name.clone()))?;
                (free, CacheSettings::default())
            }
        };
        settings.shared_as = Some(id);
        change(&name, &mut settings);
        let cache = match &old {
            Some(old) if old.settings == settings => return Ok(Arc::clone(old)),
            Some(old) => {
                self.unsaved.lock().insert(id);
                successor(old, settings, old.secret.clone())
            }
            None => {
                self.write_settings(&name, &settings)?;
                self.new_cache(&name, settings, (None, Vec::new()))
            }
        };
        Ok(self.insert(cache))
    }

    /// Writes the settings that [`CacheRegistry::adopt`] has changed in memory, and the list of retired keys.
    ///
    /// **Errors**: file errors; the next call writes the rest.
    pub(crate) fn save_adopted(&self) -> Result<(), CacheError> {
        let _writer = self.writer.lock();
        self.ended_keys.save()?;
        let mut unsaved = self.unsaved.lock();
        while let Some(id) = unsaved.first() {
            if let Some(cache) = self.find_shared(id) {
                self.write_settings(&cache.name, &cache.settings)?;
                self.write_old_secrets(&self.read_old_secrets(&cache.name), &cache)?;
            }
            unsaved.pop_first();
        }
        Ok(())
    }

    /// Whether neither a cache nor a key file has this name. After a restart, a leftover key would
    /// be mistaken for the new cache's.
    fn is_free(&self, name: &CacheName) -> bool {
        !self.is_taken(name) && !self.dir.cache_key(name).exists()
    }

    /// Shares a cache again with the cluster that this node had left, under its local name. `settings.left`, which has
    /// its former id, stays set until its paths are reconciled and [`CacheRegistry::finish_resharing`] is called.
    ///
    /// **Errors**: file errors; the cache then stays local.
    pub(crate) fn reshare(
        &self,
        name: &CacheName,
        change: impl FnOnce(&CacheName, &mut CacheSettings),
    ) -> ChangeResult {
        let (_writer, old, mut settings) = self.begin_edit(name)?;
        settings.shared_as = settings.left.map(|left| left.cache);
        change(name, &mut settings);
        self.save(&old, settings)
    }

    /// Clears a re-shared cache's `left` marker, unless the node has left again.
    ///
    /// **Errors**: file errors; the marker then stays.
    pub(crate) fn finish_resharing(&self, name: &CacheName) -> Result<(), CacheError> {
        let (_writer, old, mut settings) = self.begin_edit(name)?;
        if old.settings.shared_as.is_none() {
            return Ok(());
        }
        settings.left = None;
        self.save(&old, settings).map(drop)
    }

    /// Returns when this node first saw a retention period of `seconds`, and records `at` (Unix seconds) if it is new.
    /// Paths expire under a new period only after the members have had time to report their reads.
    pub(crate) fn record_period(
        &self,
        name: &CacheName,
        seconds: u64,
        at: u64,
    ) -> Result<u64, CacheError> {
        let (_writer, old, mut settings) = self.begin_edit(name)?;
        let seen = old.settings.period_seen;
        // A timestamp in the future came from a wrong clock.
        if let Some(seen) = seen.filter(|seen| seen.seconds == seconds && seen.at <= at) {
            return Ok(seen.at);
        }
        settings.period_seen = Some(SeenRetentionPeriod { seconds, at });
        self.save(&old, settings)?;
        Ok(at)
    }

    /// Marks a local cache as the cluster's cache `id`, and forgets its name and id in any earlier cluster.
    pub(crate) fn share_as(
        &self,
        name: &CacheName,
        id: CacheId,
    ) -> Result<SharedCache, CacheError> {
        let (_writer, old, mut settings) = self.begin_edit(name)?;
        settings.shared_as = Some(id);
        settings.founded_as = None;
        settings.left = None;
        // The cluster gets these settings with the cache.
        settings.follows_skip_list = Some(true);
        settings.follows_cache_everything = Some(true);
        Ok(SharedCache::from_cache(&self.save(&old, settings)?).expect("the id was just set"))
    }

    /// After `patch` was applied, lets its settings follow the cluster where they equal those of `config`.
    pub(crate) fn follow_where_equal(
        &self,
        name: &CacheName,
        config: &CacheConfig,
        patch: &CachePatch,
    ) -> ChangeResult {
        let (_writer, old, mut settings) = self.begin_edit(name)?;
        settings.follow_where_equal(config, patch);
        self.save(&old, settings)
    }

    /// Makes a cache that this node owns in `cluster` local, retaining the key.
    pub(crate) fn unshare(&self, name: &CacheName, cluster: ClusterId) -> ChangeResult {
        let (_writer, old, mut settings) = self.begin_edit(name)?;
        settings.leave(cluster);
        self.save(&old, settings)
    }

    /// Makes a cache that another node owns in `cluster` local, deleting the secret key.
    ///
    /// **Errors**: file errors; the cache is the cluster's after a restart, and a second attempt finishes the work.
    pub(crate) fn unshare_without_key(&self, name: &CacheName, cluster: ClusterId) -> ChangeResult {
        let (_writer, old, mut settings) = self.begin_edit(name)?;
        // Without a secret key the settings must name the public one, or the cache cannot be read.
        if settings.public_key.is_none() {
            settings.public_key = old.public_key();
            self.write_settings(name, &settings)?;
        }
        // Delete the keys first, so a crash cannot leave an unshared cache that still has them.
        remove_file(&self.dir.cache_old_keys(name))?;
        remove_file(&self.dir.cache_key(name))?;
        settings.leave(cluster);
        self.write_settings(name, &settings)?;
        Ok(self.insert(successor(&old, settings, None)))
    }

    /// Deletes a cache's secret keys when this node may no longer sign. The settings must name the public key.
    pub(crate) fn delete_keys(&self, name: &CacheName) -> ChangeResult {
        let (_writer, old, settings) = self.begin_edit(name)?;
        remove_file(&self.dir.cache_old_keys(name))?;
        remove_file(&self.dir.cache_key(name))?;
        Ok(self.insert(successor(&old, settings, None)))
    }

    /// Installs `secret`, whose public half the settings name, and records that existing paths may need re-signing.
    ///
    /// **Errors**: file errors; the old key stays in use then.
    pub(crate) fn install_key(&self, name: &CacheName, secret: SecretKey) -> ChangeResult {
        let (_writer, old, mut settings) = self.begin_edit(name)?;
        let previous_keys = &mut settings.signing.get_or_insert_default().held_keys;
        if let Some(before) = old.secret.as_ref().map(SecretKey::public) {
            previous_keys.retain(|key| *key != before);
            previous_keys.push(before);
            let surplus = previous_keys.len().saturating_sub(KEYS_MAX);
            previous_keys.drain(..surplus);
        }
        self.switch_key(&old, settings, &secret)
    }

    /// Records that existing paths may need a signature by the present key.
    pub(crate) fn request_resigning(&self, name: &CacheName) -> Result<(), CacheError> {
        let (_writer, old, mut settings) = self.begin_edit(name)?;
        settings.signing.get_or_insert_default();
        self.save(&old, settings).map(drop)
    }

    /// Records that re-signing with `key` has finished. Does nothing if the key has changed since.
    ///
    /// **Errors**: file errors; the paths are then scanned again.
    pub(crate) fn finish_resigning(
        &self,
        name: &CacheName,
        key: &PublicKey,
    ) -> Result<(), CacheError> {
        let (_writer, old, mut settings) = self.begin_edit(name)?;
        if old.secret.as_ref().map(SecretKey::public).as_ref() != Some(key) {
            return Ok(());
        }
        settings.signing = None;
        self.save(&old, settings).map(drop)
    }
}
