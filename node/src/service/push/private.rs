//! Finds the private paths that a push would make public.
//!
//! The answer must not tell what a private cache has. So a caller that may not read the cache
//! learns only of paths for which it shows the cache's signature.

use attic_store::{PathInfo, StorePathHash, TrustedKeys};

use crate::auth::Caller;
use crate::caches::Cache;
use crate::service::Services;

/// Whether a push to `cache` may have private paths. Only the admin may know that there are none.
pub(super) fn needs_check(services: &Services, caller: &Caller, cache: &Cache) -> bool {
    let caches = services.local.caches.snapshot();
    let has_private = caches.values().any(|cache| !cache.settings.public);
    cache.settings.public && (has_private || *caller != Caller::Admin)
}

/// The `paths` that come from a private cache and are not public yet, in order. Blocks.
pub(crate) fn private_paths(
    services: &Services,
    caller: &Caller,
    paths: &[PathInfo],
) -> Vec<StorePathHash> {
    let privacy = &services.local.nix_store.privacy;
    let caches = services.local.caches.snapshot();
    let private: Vec<PrivateCache> = caches
        .values()
        .filter(|cache| !cache.settings.public)
        .map(|cache| PrivateCache::new(services, caller, cache))
        .collect();
    let mut found = Vec::new();
    for info in paths {
        let hash = info.path.hash();
        let is_private = private.iter().any(|private| {
            private.has_signed(info)
                || (private.may_ask && privacy.is_private_to(private.cache, hash))
        });
        if is_private && !privacy.is_public(info) {
            found.push(*hash);
        }
    }
    found
}

struct PrivateCache<'a> {
    cache: &'a Cache,
    /// With those that have ended, whose signatures stay in Nix stores.
    keys: TrustedKeys,
    /// Whether the caller may find out what the cache has. The plan of a push tells that too.
    may_ask: bool,
}

impl<'a> PrivateCache<'a> {
    fn new(services: &Services, caller: &Caller, cache: &'a Cache) -> PrivateCache<'a> {
        let view = services.local.caches.listed(cache);
        let ended = view.ended_keys.iter().filter_map(|key| key.parse().ok());
        let rights = services.rights(caller, cache.name.as_str());
        PrivateCache {
            cache,
            keys: cache.own_keys.keys().iter().cloned().chain(ended).collect(),
            may_ask: rights.pull || rights.push,
        }
    }

    fn has_signed(&self, info: &PathInfo) -> bool {
        let fingerprint = info.fingerprint(&self.cache.settings.store_dir);
        self.keys.verify(&fingerprint, &info.signatures).is_some()
    }
}
