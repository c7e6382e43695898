//! Changes the configuration of a cache, which takes its owner key.
//!
//! A change goes into this node's log first, and the local settings follow it as on any other member. So a crash loses
//! no key, and concurrent changes are merged by `Directory::merged_cache`. Unless an older release wrote it, a
//! configuration has a history of the keys that sign paths: when each came into use and when it ends. `settings.left`
//! is set from when this node leaves the cluster until it has rejoined and caught up.
//!
//! Of concurrent changes, all added keys count, and the earlier end of a retired key. A destroyed cache stays
//! destroyed. For the other settings, one change is lost.

use attic_p2p::identity::Identity;
use attic_p2p::ids::CacheId;
use attic_p2p::membership::admin_note::AdminFact;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{CacheConfig, Record};
use attic_p2p::signed::Signed;
use attic_store::SecretKey;

use crate::caches::settings::KEYS_MAX;
use crate::caches::{Cache, CacheError};
use crate::cluster::caches::configs::CacheConfigWriter;
use crate::cluster::caches::steps::CacheSelection;
use crate::cluster::context::ClusterContext;
use crate::cluster::files::ClusterFileError;
use crate::cluster::log_writer::PendingCommit;
use crate::cluster::membership::members::MemberAdminError;
use crate::cluster::replica::change_error::LogChangeError;

impl CacheConfigWriter {
    /// Republishes each configuration with unmerged concurrent changes, ended keys that an older release brought back,
    /// or (on its creator) no history. `announce_change` repairs all three by itself. This does not wait for the log.
    pub(in crate::cluster::caches) fn merge_configs(
        &self,
        selection: &CacheSelection,
    ) -> Result<(), LogChangeError> {
        for cache in selection.shared(&self.context.local.caches) {
            let Some(config) = self.context.view.cache(cache.id) else {
                continue;
            };
            if self.is_changing(cache.id) {
                continue;
            }
            let is_due = if config.has_history() {
                self.context
                    .view
                    .directory()
                    .merged_cache(cache.id)
                    .is_some()
                    || self.without_ended_keys(&cache, &config) != config
            } else {
                cache.settings.left.is_none() && self.leads(&config, false)?
            };
            if is_due
                && self.context.view.is_writable()
                && self.context.log.may_write(cache.id)
                && self.is_owner(&cache.id)?
            {
                self.announce_change(cache.id, None, |_| {})?.detach();
            }
        }
        Ok(())
    }

    /// Returns `config` without the keys that this node knows to have ended.
    pub(crate) fn without_ended_keys(&self, cache: &Cache, config: &CacheConfig) -> CacheConfig {
        let mut config = config.clone();
        let local = &self.context.local;
        config.drop_ended_keys(|key| local.caches.ended_keys.contains(&cache.name, key));
        config
    }

    /// Returns whether this node's last change, whose number is in `versions`, is still on its way to the log.
    pub(crate) fn is_changing(&self, id: CacheId) -> bool {
        let logged = self.context.view.cache(id).map(|config| config.version);
        self.versions.lock().get(&id).copied() > logged
    }

    /// Returns whether the local settings take precedence over `config`. They can only on the creator, which alone has
    /// the owner key in a file. There they do if an older release wrote `config`, as it derived that from the settings.
    /// They also do on rejoining, as they may have changed meanwhile, unless another member made the latest change.
    pub(crate) fn leads(
        &self,
        config: &CacheConfig,
        is_rejoining: bool,
    ) -> Result<bool, ClusterFileError> {
        let id = config.genesis.cache_id();
        let is_unchanged = || {
            let authors = self.context.view.directory().last_config_authors(id);
            authors
                .iter()
                .all(|node| *node == self.context.view.me || self.context.view.is_revoked(*node))
        };
        Ok((!config.has_history() || (is_rejoining && is_unchanged()))
            && self.context.members.files.owner_seed(&id)?.is_some())
    }

    /// Appends the cache's next configuration to the log: the current one, merged and then modified by `change`. If
    /// `change` rotates the signing key, `secret` is the new key. The record is signed with the cache's owner key.
    pub(crate) fn announce_change(
        &self,
        id: CacheId,
        secret: Option<&SecretKey>,
        change: impl FnOnce(&mut CacheConfig),
    ) -> Result<PendingCommit, LogChangeError> {
        let seed = self.owner_seed(&id)?.ok_or(LogChangeError::NotOwner)?;
        let ClusterContext { view, log, .. } = &self.context;
        if !log.may_write(id) {
            return Err(LogChangeError::NotOwner);
        }
        let caches = &self.context.local.caches;
        let cache = caches.find_shared(&id).ok_or(LogChangeError::NotInLog)?;
        let logged = view.cache(id).ok_or(LogChangeError::NotInLog)?;
        let prefers_local = self.leads(&logged, cache.settings.left.is_some())?;
        let merged = view.directory().merged_cache(id);
        let version = logged.version;
        let mut next = merged.unwrap_or(logged);
        let mut versions = self.versions.lock();
        next.version = version
            .max(versions.get(&id).copied().unwrap_or(0))
            .saturating_add(1);
        if prefers_local {
            self.copy_local_settings(&cache, &mut next);
        }
        next.begin_history();
        next = self.without_ended_keys(&cache, &next);
        change(&mut next);
        // The limit is on the old keys, and the list also has the current one.
        if next.public_keys.len() > KEYS_MAX + 1 {
            return Err(CacheError::TooManyKeys(next.public_keys.len() - 1).into());
        }
        if next.is_too_long() {
            return Err(CacheError::TooLong(cache.name.clone()).into());
        }
        versions.insert(id, next.version);
        drop(versions);
        // Grants send the secret key to the members that may sign. They come first, so that a crash cannot lose it.
        if let Some(secret) = secret.or(cache.secret.as_ref()) {
            let grants = self.signing_grants(&next, secret, &seed, |_| true);
            log.append(grants).detach();
        }
        let signed = Signed::new(next, &Identity::from_seed(seed));
        Ok(log.append_for(&cache, vec![Record::Cache(signed)]))
    }

    /// Returns the record that makes a cache a team cache, or ends that.
    pub(crate) fn sign_team_mark(
        &self,
        cache: CacheId,
        is_set: bool,
    ) -> Result<Record, MemberAdminError> {
        let earlier = self.context.view.directory().team_mark(cache);
        self.context.members.sign_note(AdminFact::TeamCache {
            cache,
            version: earlier.map_or(1, |mark| mark.version.saturating_add(1)),
            is_set,
        })
    }

    /// Updates `config` to match the local settings of `cache`. The first of `config.public_keys` is the current key.
    pub(crate) fn copy_local_settings(&self, cache: &Cache, config: &mut CacheConfig) {
        let settings = &cache.settings;
        let local = &self.context.local;
        settings.copy_to(config, local.config.gc.default_retention_period);
        if let Some(required) = &config.required
            && required.keys != settings.require_signed_by
        {
            config.require_signed_by(settings.require_signed_by.clone());
        }
        if config.tenant.is_some_and(|mark| mark.is_set) != settings.tenant {
            config.set_tenant_mark(settings.tenant);
        }
        let current = cache.public_key();
        let old = &settings.old_public_keys;
        if !config.has_history() {
            config.public_keys = current.iter().chain(old).cloned().collect();
            config.begin_history();
        }
        // Replays local rotations, oldest first: to each key that is new to `config`, and back to an old key that
        // `config` still lists. Each gets its own version, because the history orders keys by version.
        for key in old.iter().chain(&current) {
            let is_current_only_here =
                Some(key) == current.as_ref() && config.public_keys.first() != Some(key);
            if !config.has_had_key(key) || (is_current_only_here && !config.has_dropped_key(key)) {
                config.version = config.version.saturating_add(1);
                config.rotate_key(key.clone(), None);
            }
        }
        for retiring in &settings.retiring {
            config.end_key(&retiring.key, UnixTime(retiring.until));
        }
        // This drops the keys that were retired locally. `drop_key` never removes the current key.
        for key in config.public_keys.clone() {
            if !old.contains(&key) {
                config.drop_key(&key);
            }
        }
    }
}
