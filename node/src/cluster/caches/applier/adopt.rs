//! Creates, updates and deletes local caches to match the directory. To *adopt* a cache is to create or update the
//! local cache that represents it on this node.
//!
//! A cache is *detached* (made local, with `settings.left` set) when this node leaves, and *reattached* when it
//! rejoins.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use attic_p2p::directory::fallback_names;
use attic_p2p::ids::CacheId;
use attic_p2p::record::CacheConfig;
use attic_store::{CacheName, SecretKey};

use crate::caches::settings::CacheSettings;
use crate::caches::{Cache, CacheError, SharedCache};
use crate::cluster::caches::applier::DirectoryApplier;
use crate::cluster::caches::steps::CacheSelection;
use crate::cluster::context::ClusterContext;
use crate::cluster::files::ClusterFileError;
use crate::cluster::replica::change_error::LogChangeError;

impl DirectoryApplier {
    /// Updates the local caches. One whose name is taken locally gets a permanent distinct name ([`fallback_names`]).
    ///
    /// **Errors**: returns the first error, after it has tried all caches. Changed settings take effect even if they
    /// cannot be saved.
    pub(super) fn adopt_caches(
        &self,
        selection: &mut CacheSelection,
    ) -> Result<(), LogChangeError> {
        let adopting = self.adopting.lock();
        let mut outcome = Ok(());
        for cache in selection.shared(&self.context.local.caches) {
            outcome = outcome.and(self.destroy_if_gone(&cache));
        }
        let shared = self.context.local.caches.shared();
        let adopted: BTreeSet<CacheId> = shared.iter().map(|cache| cache.id).collect();
        for (id, name) in self.readable_caches() {
            // A cache that is not adopted yet may have waited for the name of another. It needs the later steps too.
            if !adopted.contains(&id) {
                selection.insert(id);
            }
            if selection.contains(id) {
                outcome = outcome.and(self.apply_cache(id, &name));
            }
        }
        let saved = self.context.local.caches.save_adopted();
        // This strips the signatures of the keys that a cache has just lost. It reads all paths, so it runs unlocked.
        drop(adopting);
        let dropped = self.drop_retired_keys();
        outcome?;
        saved?;
        dropped
    }

    /// Runs a `change` of the local settings under the adoption lock, so that an update from an older state of the
    /// directory cannot undo it.
    pub(crate) fn with_adoption_paused<T>(&self, change: impl FnOnce() -> T) -> T {
        let _adopting = self.adopting.lock();
        change()
    }

    /// Destroys the local cache if the cluster has deleted it, which frees its name.
    fn destroy_if_gone(&self, cache: &SharedCache) -> Result<(), LogChangeError> {
        if !self.context.view.is_gone(cache.id) {
            return Ok(());
        }
        let local = &self.context.local;
        match local.caches.destroy(&cache.name, &local.store) {
            // `Absent` means that the command that requested the deletion has destroyed the cache already.
            Ok(_) | Err(CacheError::Absent(_)) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Applies the directory's settings to one local cache, unless a local change has yet to reach the log, or the
    /// local settings take precedence. They do so only on the cache's creator, in two cases. An older release wrote the
    /// configuration, and merely derived it from these settings. Or this node is rejoining, may have changed the
    /// settings while away, and no other member has made the latest change.
    fn apply_cache(&self, id: CacheId, name: &CacheName) -> Result<(), LogChangeError> {
        let is_changing = self.configs.is_changing(id);
        // The configuration is read after `is_changing`, so that it includes this node's last change.
        let Some(config) = self.context.view.directory().complete_config(id) else {
            return Ok(());
        };
        let known = self.context.local.caches.find_shared(&id);
        let is_skipped = match &known {
            Some(cache) => is_changing || self.configs.leads(&config, is_rejoining(cache))?,
            None => !self.may_adopt.load(Ordering::Relaxed),
        };
        if is_skipped {
            return Ok(());
        }
        match (known, self.find_detached(id, &config)?) {
            (None, Some(detached)) => {
                let config = self.ban_removed_keys(&detached, &config);
                let ended_keys = &self.context.local.caches.ended_keys;
                ended_keys.save().map_err(CacheError::from)?;
                let updated = self.reattach(&detached, &config)?;
                self.record_retired_keys(id, &detached, &updated);
            }
            (Some(known), _) => {
                let config = self.ban_removed_keys(&known, &config);
                if let Some(updated) = self.adopt(id, name, &config)? {
                    self.record_retired_keys(id, &known, &updated);
                }
            }
            (None, None) => drop(self.adopt(id, name, &config)?),
        }
        Ok(())
    }

    /// Adds the signing keys that the cluster has removed from a cache to `ended_keys`, the keys that may never be used
    /// again, and returns `config` without any such key. Older releases write no history of a cache's keys. Any key
    /// that `config` lacks then counts as removed, unless this node has left the cluster and may have a newer key.
    fn ban_removed_keys(&self, cache: &Cache, config: &CacheConfig) -> CacheConfig {
        let mut ended = cache.own_keys.keys().to_vec();
        if config.has_history() {
            // A key may be missing only until concurrent rotations are merged, so the history must show its removal.
            ended.retain(|key| config.has_dropped_key(key));
        } else if cache.settings.left.is_none() {
            ended.retain(|key| !config.public_keys.contains(key));
        } else {
            ended.clear();
        }
        let local = &self.context.local;
        local.caches.ended_keys.add(&cache.name, &ended);
        self.configs.without_ended_keys(cache, config)
    }

    /// Returns the live caches that this node's scopes allow it to read, with their cluster-wide names.
    pub(crate) fn readable_caches(&self) -> Vec<(CacheId, CacheName)> {
        let Some(me) = self.context.members.effective_certificate() else {
            return Vec::new();
        };
        let directory = self.context.view.directory();
        directory
            .caches()
            .into_iter()
            .filter(|cache| {
                me.scopes
                    .may_read(&cache.config.genesis.name, cache.config.public)
            })
            .map(|cache| (cache.id, cache.name))
            .collect()
    }

    /// Allows local caches to be created. Their names are permanent, so a new member must first resolve name clashes.
    pub(crate) fn start_adopting(&self) {
        self.may_adopt.store(true, Ordering::Relaxed);
    }

    /// Creates or updates the local cache for `id`. Returns `None` if every candidate name is taken locally.
    fn adopt(
        &self,
        id: CacheId,
        name: &CacheName,
        config: &CacheConfig,
    ) -> Result<Option<Arc<Cache>>, LogChangeError> {
        let ClusterContext { local, view, .. } = &self.context;
        let is_new = local.caches.find_shared(&id).is_none();
        let founded = &config.genesis.name;
        let fallbacks = fallback_names(founded, id);
        let is_own_change = !is_new && view.directory().last_config_authors(id).contains(&view.me);
        let team_mark = view.directory().team_mark(id);
        let update = |here: &CacheName, settings: &mut CacheSettings| {
            // This node logs an unset retention period as its default value. Reading that back must leave it unset.
            let has_default_period = is_own_change && settings.retention_period.is_none();
            settings.copy_from(config);
            settings.copy_team_mark(team_mark);
            settings.retention_period.take_if(|_| has_default_period);
            settings.founded_as = (here != founded).then(|| founded.clone());
        };
        match local.caches.adopt(id, (name, fallbacks), update) {
            Ok(cache) => {
                if is_new && let Some(founded) = &cache.settings.founded_as {
                    let here = &cache.name;
                    tracing::warn!(cache = %founded, %here, "a cache of the cluster has another name here: its own is taken");
                }
                Ok(Some(cache))
            }
            Err(CacheError::Exists(name)) => {
                tracing::debug!(%name, "the name of a cache of the cluster is taken here");
                Ok(None)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Finds the local cache that was detached from `id` when this node left, if it can be reattached. Visibility,
    /// store directory and key must be unchanged, except for a key change that this node can announce as the owner.
    pub(crate) fn find_detached(
        &self,
        id: CacheId,
        config: &CacheConfig,
    ) -> Result<Option<Arc<Cache>>, ClusterFileError> {
        let ClusterContext { local, members, .. } = &self.context;
        let detached = local.caches.find_detached_caches(members.cluster(), id);
        if detached.is_empty() {
            return Ok(None);
        }
        let leads = self.configs.leads(config, /* is_rejoining */ true)?;
        let current = config.public_keys.first();
        let can_reattach = |cache: &Arc<Cache>| {
            let settings = &cache.settings;
            let key_fits = if leads {
                // The owner may have rotated the key while away, so the cluster's current key may be an old one here.
                // Only public keys are compared, because the secret may be in another local cache.
                current.is_some_and(|key| {
                    cache.public_key().as_ref() == Some(key)
                        || settings.old_public_keys.contains(key)
                })
            } else {
                let own = cache.secret.as_ref().map(SecretKey::public);
                own.is_none_or(|own| config.has_had_key(&own))
            };
            key_fits && settings.public == config.public && settings.store_dir == config.store_dir
        };
        Ok(detached.into_iter().find(can_reattach))
    }

    /// Reattaches a detached cache. [`DirectoryApplier::finish_rejoining`] reconciles its paths later.
    fn reattach(&self, left: &Cache, config: &CacheConfig) -> Result<Arc<Cache>, LogChangeError> {
        let leads = self.configs.leads(config, /* is_rejoining */ true)?;
        let founded = &config.genesis.name;
        let team_mark = self
            .context
            .view
            .directory()
            .team_mark(config.genesis.cache_id());
        let local = &self.context.local;
        let cache = local.caches.reshare(&left.name, |here, settings| {
            if !leads {
                settings.copy_from(config);
            }
            settings.copy_team_mark(team_mark);
            settings.founded_as = (here != founded).then(|| founded.clone());
        })?;
        tracing::info!(cache = %cache.name, "reattached a cache to the cluster");
        Ok(cache)
    }
}

/// Returns whether the cache is reattached but its paths are not reconciled yet.
pub(super) fn is_rejoining(cache: &Cache) -> bool {
    cache.settings.shared_as.is_some() && cache.settings.left.is_some()
}
