//! One binary cache: an immutable snapshot of its settings and keys, and the locks that all its snapshots share.

use std::ops::Deref;
use std::sync::Arc;

use attic_p2p::ids::CacheId;
use attic_store::{CacheName, NixCacheInfo, PublicKey, SecretKey, TrustedKeys};
use bytes::Bytes;
use parking_lot::RwLock;

use crate::api::FIRST_CACHE;
use crate::caches::audience::PrivateCacheId;
use crate::caches::path_locks::PathLocks;
use crate::caches::quota::QuotaReservations;
use crate::caches::settings::CacheSettings;

/// One cache as of one moment. A change makes a new value.
pub(crate) struct Cache {
    /// Distinguishes a recreated cache from a destroyed one of the same name.
    pub(crate) serial: u32,
    pub(crate) name: CacheName,
    pub(crate) settings: CacheSettings,
    /// Absent if this node never received the key, or deleted it on leaving the cluster. The node
    /// then serves the cache but signs nothing.
    pub(crate) secret: Option<SecretKey>,
    /// The secrets of old keys that are not retired yet. New paths are signed with them too.
    pub(super) old_secrets: Vec<SecretKey>,
    /// The body of `nix-cache-info`.
    pub(crate) info_text: Bytes,
    /// The cache's own keys, plus those of `skip_signed_by` and `require_signed_by`. A signature under one of these
    /// names must verify, or the path is refused.
    pub(crate) known_keys: TrustedKeys,
    /// The cache's current and old keys.
    pub(crate) own_keys: TrustedKeys,
    /// When not empty, a pushed path needs a signature by one of these keys.
    pub(crate) required_keys: TrustedKeys,
    pub(crate) lifecycle: Arc<CachePublishLocks>,
}

/// A cache of the cluster, with its id there.
#[derive(Clone)]
pub(crate) struct SharedCache {
    pub(crate) id: CacheId,
    cache: Arc<Cache>,
}

impl SharedCache {
    /// Returns `None` for a local cache.
    pub(crate) fn from_cache(cache: &Arc<Cache>) -> Option<Self> {
        Some(Self {
            id: cache.settings.shared_as?,
            cache: Arc::clone(cache),
        })
    }
}

impl Deref for SharedCache {
    type Target = Arc<Cache>;

    fn deref(&self) -> &Arc<Cache> {
        &self.cache
    }
}

/// The current secret key and the old ones.
pub(super) type SigningSecrets = (Option<SecretKey>, Vec<SecretKey>);

impl Cache {
    pub(super) fn new(
        serial: u32,
        name: CacheName,
        settings: CacheSettings,
        keys: SigningSecrets,
        lifecycle: Arc<CachePublishLocks>,
    ) -> Self {
        let (secret, old_secrets) = keys;
        let info = NixCacheInfo {
            store_dir: settings.store_dir.clone(),
            want_mass_query: true,
            priority: settings.priority,
        };
        let public_key = secret.as_ref().map(SecretKey::public);
        let current = public_key.iter().chain(&settings.public_key);
        let own = current.chain(&settings.old_public_keys);
        let known = own.clone().chain(&settings.skip_signed_by);
        Self {
            serial,
            name,
            info_text: info.to_string().into(),
            known_keys: known.chain(&settings.require_signed_by).cloned().collect(),
            own_keys: own.cloned().collect(),
            required_keys: TrustedKeys::new(settings.require_signed_by.clone()),
            old_secrets: valid_old_secrets(old_secrets, &settings, secret.as_ref()),
            settings,
            secret,
            lifecycle,
        }
    }

    /// Returns the key with which new paths are signed. The settings name it if another node manages it. It may then
    /// differ from the local secret, because the new secret may still be in transit.
    pub(crate) fn public_key(&self) -> Option<PublicKey> {
        let named = self.settings.public_key.clone();
        named.or_else(|| self.secret.as_ref().map(SecretKey::public))
    }

    /// Returns the current key, and the old ones that have not expired at `now`, in seconds since 1970.
    pub(crate) fn valid_keys(&self, now: u64) -> Vec<PublicKey> {
        let ended = self.settings.expired_keys(now);
        let old = &self.settings.old_public_keys;
        let valid = old.iter().filter(|key| !ended.contains(key)).cloned();
        self.public_key().into_iter().chain(valid).collect()
    }

    /// Returns the name that the cache has in its cluster, by which members' rights refer to it.
    pub(crate) fn original_name(&self) -> &CacheName {
        self.settings.founded_as.as_ref().unwrap_or(&self.name)
    }

    /// Whether installed machines use the cache without being told to. That ends when this node leaves the cache's
    /// cluster, except for the cache that is called `main` here.
    pub(crate) fn is_team_cache(&self) -> bool {
        let settings = &self.settings;
        let is_main = self.name.as_str() == FIRST_CACHE;
        let is_detached = settings.shared_as.is_none() && settings.left.is_some();
        let is_marked = settings.team.unwrap_or(is_main) && (is_main || !is_detached);
        is_marked && settings.public && !settings.tenant
    }

    /// Returns the cache's identity for privacy decisions, under its cluster-wide name, or `None` if it is public.
    pub(crate) fn as_private(&self) -> Option<PrivateCacheId> {
        if self.settings.public {
            return None;
        }
        Some(PrivateCacheId {
            name: self.original_name().clone(),
            id: self.settings.shared_as,
        })
    }

    /// Whether `private` is this cache, also from before it was shared or made public.
    pub(crate) fn is_or_was(&self, private: &PrivateCacheId) -> bool {
        match private.id {
            Some(id) => self.settings.shared_as == Some(id),
            None => self.name == private.name,
        }
    }

    /// Returns the secret keys with which this node signs new paths: the current one and the old ones.
    pub(crate) fn secrets(&self) -> impl Iterator<Item = &SecretKey> {
        self.secret.iter().chain(&self.old_secrets)
    }
}

/// State shared by all versions of a cache, from creation to destruction.
#[derive(Default)]
pub(crate) struct CachePublishLocks {
    /// Whether the cache is destroyed. Publishing holds the read lock, so no path can appear after this is set.
    ended: RwLock<bool>,
    /// These locks serialise reading, merging and writing one path.
    pub(crate) paths: PathLocks,
    /// A push or a pin holds the read lock from finding the paths that it needs until it is stored. A removal holds the
    /// write lock from counting references until it has deleted. Take it before `paths`.
    pub(crate) references: RwLock<()>,
    /// In-flight publications counted against the quota.
    pub(crate) reservations: QuotaReservations,
}

impl CachePublishLocks {
    /// Runs `publish` unless the cache was destroyed. A destruction waits until `publish` returns.
    pub(crate) fn while_alive<T>(&self, publish: impl FnOnce() -> T) -> Option<T> {
        let ended = self.ended.read();
        (!*ended).then(publish)
    }

    pub(super) fn end(&self) {
        *self.ended.write() = true;
    }
}

/// Builds the version of a cache that replaces `old` after a change.
pub(super) fn successor(old: &Cache, settings: CacheSettings, secret: Option<SecretKey>) -> Cache {
    let old_secrets = old_secrets_after(old, secret.as_ref());
    let name = old.name.clone();
    let lifecycle = Arc::clone(&old.lifecycle);
    Cache::new(old.serial, name, settings, (secret, old_secrets), lifecycle)
}

/// Keeps the newest of the old secrets that are not retired, or none if this node does not have the current secret.
fn valid_old_secrets(
    mut old: Vec<SecretKey>,
    settings: &CacheSettings,
    secret: Option<&SecretKey>,
) -> Vec<SecretKey> {
    let is_in_force = |old: &SecretKey| settings.old_public_keys.contains(&old.public());
    old.retain(|old| secret.is_some() && is_in_force(old));
    let surplus = old.len().saturating_sub(OLD_SECRETS_MAX);
    old.drain(..surplus);
    old
}

/// Returns the old secrets after a switch to `next`. The current secret joins them, unless it is `next` itself.
fn old_secrets_after(cache: &Cache, next: Option<&SecretKey>) -> Vec<SecretKey> {
    let mut old = cache.old_secrets.clone();
    if let Some(replaced) = &cache.secret
        && next.map(SecretKey::public) != Some(replaced.public())
    {
        old.retain(|old| old.public() != replaced.public());
        old.push(replaced.clone());
    }
    old
}

/// The most old keys that sign new paths. Each one adds a signature to every narinfo.
const OLD_SECRETS_MAX: usize = 7;
