//! Copies a cache's settings between their three forms: this node's file ([`CacheSettings`]), the HTTP API
//! ([`CachePatch`], [`CacheView`]), and the configuration that all members of a cluster share ([`CacheConfig`]).

use std::time::Duration;

use attic_p2p::directory::TeamMark;
use attic_p2p::record::CacheConfig;
use attic_store::PublicKey;

use crate::api::{CachePatch, CacheView, RetentionPeriod, RetiringKey};
use crate::caches::cache::Cache;
use crate::caches::error::CacheError;
use crate::caches::settings::{CacheSettings, KEYS_MAX, KeyRetirement};

impl CacheSettings {
    pub(crate) fn patched(mut self, patch: &CachePatch) -> Result<Self, CacheError> {
        self.public = patch.public.unwrap_or(self.public);
        self.priority = patch.priority.unwrap_or(self.priority);
        if let Some(store_dir) = &patch.store_dir {
            self.store_dir = store_dir.parse()?;
        }
        if let Some(keys) = &patch.skip_signed_by {
            self.skip_signed_by = parse_keys(keys)?;
        }
        if let Some(names) = &patch.upstream_key_names {
            self.upstream_key_names = check_key_count(names)?.to_vec();
        }
        self.cache_everything = patch.cache_everything.unwrap_or(self.cache_everything);
        if patch.has_skip_list() {
            self.follows_skip_list = Some(false);
        }
        if patch.cache_everything.is_some() {
            self.follows_cache_everything = Some(false);
        }
        if let Some(keys) = &patch.require_signed_by {
            self.require_signed_by = parse_keys(keys)?;
        }
        match patch.retention_period {
            Some(RetentionPeriod::Global) => self.retention_period = None,
            Some(RetentionPeriod::Period(seconds)) => self.retention_period = Some(seconds),
            None => {}
        }
        self.keep_references = patch.keep_references.unwrap_or(self.keep_references);
        self.tenant = patch.tenant.unwrap_or(self.tenant);
        self.team = patch.team.or(self.team);
        if let Some(quota) = patch.quota {
            self.quota = (quota > 0).then_some(quota);
        }
        Ok(self)
    }

    /// Copies cluster-wide settings into `config`, but not the keys or `tenant`.
    pub(crate) fn copy_to(&self, config: &mut CacheConfig, default_retention: Duration) {
        let retention = self.retention(default_retention);
        config.priority = self.priority.cast_unsigned();
        config.store_dir = self.store_dir.clone();
        config.retention = retention.map(|period| period.as_secs());
        config.keep_references = self.keep_references;
    }

    /// Copies the cluster's configuration, whose first key is the current one. A retention period of 0 means for ever.
    pub(crate) fn copy_from(&mut self, config: &CacheConfig) {
        self.public = config.public;
        self.priority = config.priority.cast_signed();
        self.store_dir = config.store_dir.clone();
        self.retention_period = Some(config.retention.unwrap_or(0));
        self.keep_references = config.keep_references;
        // A configuration may omit the next four fields. The local values then stay.
        if let Some(skipped) = &config.skipped
            && !self.has_own_skip_list()
        {
            self.skip_signed_by = skipped.keys.clone();
            self.upstream_key_names = skipped.names.clone();
            self.follows_skip_list = Some(true);
        }
        if let Some(flag) = config.cache_everything
            && !self.has_own_cache_everything()
        {
            self.cache_everything = flag.is_set;
            self.follows_cache_everything = Some(true);
        }
        if let Some(required) = &config.required {
            self.require_signed_by = required.keys.clone();
        }
        if let Some(mark) = config.tenant {
            self.tenant = mark.is_set;
        }
        let mut keys = config.public_keys.iter().cloned();
        self.public_key = keys.next();
        self.old_public_keys = keys.collect();
        let retiring = |key: &PublicKey| {
            Some(KeyRetirement {
                key: key.clone(),
                until: config.key_end(key)?.0,
            })
        };
        self.retiring = self.old_public_keys.iter().filter_map(retiring).collect();
    }

    /// Only the cluster's mark makes a shared cache a team cache. One that was marked here stays closed to visitors.
    pub(crate) fn copy_team_mark(&mut self, mark: Option<TeamMark>) {
        let was_marked = self.team.map(|_| false);
        self.team = mark.map(|mark| mark.is_set).or(was_marked);
    }

    /// Copies into `config` what a push skips, as far as `patch` has changed it.
    pub(crate) fn copy_skipping_to(&self, config: &mut CacheConfig, patch: &CachePatch) {
        if patch.has_skip_list() {
            config.skip_signed_by(self.skip_signed_by.clone(), self.upstream_key_names.clone());
        }
        if patch.cache_everything.is_some() {
            config.set_cache_everything(self.cache_everything);
        }
    }

    /// Lets each setting of `patch` follow the cluster again, if it now has the value that an owner has set in `config`.
    pub(super) fn follow_where_equal(&mut self, config: &CacheConfig, patch: &CachePatch) {
        let has_same_list = config.skipped.as_ref().is_some_and(|skipped| {
            skipped.keys == self.skip_signed_by && skipped.names == self.upstream_key_names
        });
        if patch.has_skip_list() && has_same_list {
            self.follows_skip_list = Some(true);
        }
        if let Some(flag) = config.cache_everything
            && patch.cache_everything == Some(flag.is_set)
        {
            self.follows_cache_everything = Some(true);
        }
    }
}

impl CachePatch {
    fn has_skip_list(&self) -> bool {
        self.skip_signed_by.is_some() || self.upstream_key_names.is_some()
    }

    /// Whether it changes what a push skips. An owner does that for the cluster, and any other member for itself.
    pub(crate) fn changes_skipping(&self) -> bool {
        self.has_skip_list() || self.cache_everything.is_some()
    }

    /// Whether the patch changes a setting that all members share, and not only settings of this node.
    pub(crate) fn is_for_all_members(&self) -> bool {
        self.priority.is_some()
            || self.store_dir.is_some()
            || self.retention_period.is_some()
            || self.keep_references.is_some()
            || self.require_signed_by.is_some()
            || self.tenant.is_some()
    }
}

impl Cache {
    /// Returns the API view. Callers fill in `ended_keys` and `unshared_because` where they apply.
    pub(crate) fn view(&self) -> CacheView {
        let texts = |keys: &[PublicKey]| keys.iter().map(PublicKey::to_string).collect();
        let settings = &self.settings;
        let old_keys = settings.old_public_keys.iter().rev();
        let retiring = settings
            .retiring
            .iter()
            .filter(|old| settings.old_public_keys.contains(&old.key))
            .map(|old| RetiringKey {
                key: old.key.to_string(),
                until: old.until,
            });
        CacheView {
            name: self.name.clone(),
            public: settings.public,
            needs_token: false,
            priority: settings.priority,
            store_dir: settings.store_dir.to_string(),
            public_key: self
                .public_key()
                .map_or_else(String::new, |key| key.to_string()),
            old_public_keys: old_keys.map(PublicKey::to_string).collect(),
            ended_keys: Vec::new(),
            skip_signed_by: texts(&settings.skip_signed_by),
            upstream_key_names: settings.upstream_key_names.clone(),
            cache_everything: settings.cache_everything,
            require_signed_by: texts(&settings.require_signed_by),
            shared: settings.shared_as.is_some(),
            founded_as: settings.founded_as.clone(),
            unshared_because: None,
            retention_period: settings
                .retention_period
                .map_or(RetentionPeriod::Global, RetentionPeriod::Period),
            retiring_keys: retiring.collect(),
            keep_references: settings.keep_references,
            tenant: settings.tenant,
            team: self.is_team_cache(),
            was_team: settings.team.is_some() && !self.is_team_cache(),
            own_skip_list: settings.shared_as.is_some() && settings.has_own_skip_list(),
            own_cache_everything: settings.shared_as.is_some()
                && settings.has_own_cache_everything(),
            quota: settings.quota,
        }
    }
}

fn parse_keys(texts: &[String]) -> Result<Vec<PublicKey>, CacheError> {
    let parse = |text: &String| Ok(text.trim().parse()?);
    check_key_count(texts)?.iter().map(parse).collect()
}

fn check_key_count(keys: &[String]) -> Result<&[String], CacheError> {
    let within_limit = (keys.len() <= KEYS_MAX).then_some(keys);
    within_limit.ok_or(CacheError::TooManyKeys(keys.len()))
}
