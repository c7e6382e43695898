//! Tells which paths of a Nix store belong to private caches. Blocking.
//!
//! A store mixes the paths of all caches, and a push leaves no mark in it. A path that a private
//! cache has or had is private, unless it [is public](Privacy::is_public) anyway.

use attic_store::{PathInfo, StoreDir, StorePathHash, TrustedKeys};

use crate::caches::Cache;
use crate::caches::publish::Publisher;
use crate::config::NixStoreConfig;
use crate::config::keys::NIXOS_KEY;

pub(crate) struct Privacy {
    publisher: Publisher,
    public_keys: TrustedKeys,
}

impl Privacy {
    pub(super) fn new(config: &NixStoreConfig, publisher: Publisher) -> Privacy {
        let configured = config.public_keys.iter().cloned();
        Privacy {
            publisher,
            public_keys: configured.chain(NIXOS_KEY.parse().ok()).collect(),
        }
    }

    /// Whether `cache` must not serve a path, because it is private to other caches. The rights of
    /// the member that fetches it do not matter: it passes the path on to all readers of `cache`.
    pub(crate) fn hides_from(&self, cache: &Cache, info: &PathInfo) -> bool {
        let hash = info.path.hash();
        let caches = self.publisher.caches.snapshot();
        let mut others = caches.values().filter(|other| other.serial != cache.serial);
        others.any(|other| self.is_private_to(other, hash))
            && !self.is_private_to(cache, hash)
            && !self.is_public(info)
    }

    /// Whether `cache` is private, and has or had the path. A read error counts as having it.
    pub(crate) fn is_private_to(&self, cache: &Cache, hash: &StorePathHash) -> bool {
        if cache.settings.public {
            return false;
        }
        let row = self.publisher.store.listed_path(&cache.name, hash);
        let cluster = self.publisher.cluster.of(cache);
        !matches!(row, Ok(None))
            || cluster.is_some_and(|(id, cluster)| {
                cluster.is_announced(id, hash) || cluster.is_gone(id, hash)
            })
    }

    /// Whether a key like that of cache.nixos.org has signed the path, or a public cache has it.
    /// The signature of a public cache is not enough, since every shared build gets one.
    pub(crate) fn is_public(&self, info: &PathInfo) -> bool {
        let fingerprint = info.fingerprint(&StoreDir::default());
        let signer = self.public_keys.verify(&fingerprint, &info.signatures);
        let caches = self.publisher.caches.snapshot();
        let mut public = caches.values().filter(|cache| cache.settings.public);
        signer.is_some() || public.any(|cache| self.has(cache, info.path.hash()))
    }

    fn has(&self, cache: &Cache, hash: &StorePathHash) -> bool {
        let row = self.publisher.store.listed_path(&cache.name, hash);
        let cluster = self.publisher.cluster.of(cache);
        matches!(row, Ok(Some(_)))
            || cluster.is_some_and(|(id, cluster)| cluster.is_announced(id, hash))
    }
}
