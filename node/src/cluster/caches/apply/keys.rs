//! Installs the keys that were granted to this node, and drops the signatures of ended ones.

use attic_p2p::ids::CacheId;
use attic_p2p::membership::sealing::OpeningKey;
use attic_p2p::record::CacheConfig;
use attic_p2p::signed::Signer;
use attic_store::{PublicKey, SecretKey};

use crate::caches::Cache;
use crate::cluster::caches::apply::Applier;
use crate::cluster::caches::configs::grants::secret_context;
use crate::cluster::replica::share_error::ShareError;

impl Applier {
    /// Installs the private cache keys granted to this node. Returns whether they unsealed any
    /// records. After an error the next attempt installs the remaining keys.
    pub(crate) fn take_reader_keys(&self) -> Result<bool, ShareError> {
        Ok(self.writer.keys.take_granted()?)
    }

    /// Installs the signing keys granted to this node, and deletes those that it may no longer use.
    /// Returns whether one is new. Existing paths are signed soon after: see
    /// [`resign`](crate::jobs::keys::resign).
    pub(crate) fn take_keys(&self) -> Result<bool, ShareError> {
        let _adopting = self.adopting.lock();
        let mut has_new = false;
        for cache in self.local.caches.shared() {
            let Some(CacheConfig { genesis, .. }) = self.view.cache(cache.id) else {
                continue;
            };
            let known = self.members.view();
            let is_withdrawn = known
                .rights_of(&self.view.me)
                .is_some_and(|rights| !rights.scopes.may_write(&genesis.name));
            if is_withdrawn && cache.secret.is_some() && cache.settings.public_key.is_some() {
                self.local.caches.delete_keys(&cache.name)?;
                tracing::info!(cache = %cache.name, "this node may no longer write a cache");
            }
            // Clients trust only the key named in the cache's configuration.
            let fits = |secret: &SecretKey| Some(secret.public()) == cache.public_key();
            // The grant may date from an earlier membership with other rights.
            if self.members.may_write(&genesis.name)
                && !cache.secret.as_ref().is_some_and(fits)
                && let Some(secret) = self.keys_given(cache.id).find(fits)
            {
                self.local.caches.give_key(&cache.name, secret)?;
                tracing::debug!(cache = %cache.name, "received a cache's signing key");
                has_new = true;
            }
        }
        Ok(has_new)
    }

    /// The cache's signing keys that were sealed to this node or, for an administrator, to the
    /// cluster key.
    fn keys_given(&self, cache: CacheId) -> impl Iterator<Item = SecretKey> {
        let own = (self.view.me, self.writer.keys.opening_key.clone());
        let of_cluster = self
            .members
            .admin_key()
            .map(|key| (key.public(), OpeningKey::of_cluster(&key)));
        std::iter::once(own)
            .chain(of_cluster)
            .flat_map(move |(recipient, opening_key)| {
                let open = move |sealed: Vec<u8>| {
                    let text =
                        opening_key.open(&secret_context(&self.members, cache, recipient), &sealed);
                    std::str::from_utf8(&text.ok()?).ok()?.parse().ok()
                };
                self.view
                    .keys_for(cache, recipient)
                    .into_iter()
                    .filter_map(open)
            })
    }

    /// Removes the signatures of keys that the cache no longer has from its stored paths.
    pub(super) fn drop_retired_keys(
        &self,
        before: &Cache,
        cache: &Cache,
    ) -> Result<(), ShareError> {
        let mut gone: Vec<PublicKey> = before.own_keys.keys().to_vec();
        gone.retain(|key| !cache.own_keys.keys().contains(key));
        if !gone.is_empty() {
            self.local.publisher.drop_signatures(cache, &gone)?;
        }
        Ok(())
    }
}
