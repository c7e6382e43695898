//! Applies a request's changes to the settings of a cache.

use attic_store::PublicKey;

use crate::api::{CachePatch, RetentionPeriod};
use crate::caches::error::CacheError;
use crate::caches::settings::{KEYS_MAX, Settings};

impl Settings {
    pub(super) fn patched(mut self, patch: &CachePatch) -> Result<Settings, CacheError> {
        self.public = patch.public.unwrap_or(self.public);
        self.priority = patch.priority.unwrap_or(self.priority);
        if let Some(store_dir) = &patch.store_dir {
            self.store_dir = store_dir.parse()?;
        }
        if let Some(keys) = &patch.skip_signed_by {
            self.skip_signed_by = parse_keys(keys)?;
        }
        if let Some(names) = &patch.upstream_key_names {
            self.upstream_key_names = bounded(names)?.to_vec();
        }
        self.cache_everything = patch.cache_everything.unwrap_or(self.cache_everything);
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
        if let Some(quota) = patch.quota {
            self.quota = (quota > 0).then_some(quota);
        }
        Ok(self)
    }
}

fn parse_keys(texts: &[String]) -> Result<Vec<PublicKey>, CacheError> {
    let parse = |text: &String| Ok(text.trim().parse()?);
    bounded(texts)?.iter().map(parse).collect()
}

fn bounded(keys: &[String]) -> Result<&[String], CacheError> {
    let fits = (keys.len() <= KEYS_MAX).then_some(keys);
    fits.ok_or(CacheError::TooManyKeys(keys.len()))
}
