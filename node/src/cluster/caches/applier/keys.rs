//! Installs the caches' signing keys that were granted to this node, and removes the signatures of retired keys.

use attic_p2p::ids::CacheId;
use attic_p2p::membership::sealing::OpeningKey;
use attic_p2p::record::CacheConfig;
use attic_p2p::signed::StatementSigner;
use attic_store::SecretKey;

use crate::caches::{Cache, CacheError, SharedCache};
use crate::cluster::caches::applier::DirectoryApplier;
use crate::cluster::caches::configs::grants::secret_context;
use crate::cluster::caches::steps::CacheSelection;
use crate::cluster::context::ClusterContext;
use crate::cluster::replica::change_error::LogChangeError;

impl DirectoryApplier {
    /// Installs the signing keys granted to this node, and deletes those that it may no longer use.
    /// The [`resign`](crate::jobs::keys::resign) job signs the existing paths soon after.
    ///
    /// **Errors**: returns the first error, after it has tried all caches.
    pub(super) fn install_signing_keys(
        &self,
        selection: &CacheSelection,
    ) -> Result<(), LogChangeError> {
        let _adopting = self.adopting.lock();
        let mut outcome = Ok(());
        for cache in selection.shared(&self.context.local.caches) {
            outcome = outcome.and(self.install_signing_key(&cache));
        }
        Ok(outcome?)
    }

    fn install_signing_key(&self, cache: &SharedCache) -> Result<(), CacheError> {
        let Some(CacheConfig { genesis, .. }) = self.context.view.cache(cache.id) else {
            return Ok(());
        };
        let me = self.context.view.me;
        let members = self.context.members.view();
        let rights = members.rights_of(&me);
        let is_withdrawn = rights.is_some_and(|rights| !rights.scopes.may_sign(&genesis.name));
        // Without its secret, a cache can be loaded only if its settings name the public key.
        if is_withdrawn && cache.secret.is_some() && cache.settings.public_key.is_some() {
            self.context.local.caches.delete_keys(&cache.name)?;
            tracing::info!(cache = %cache.name, "this node may no longer sign for a cache");
        }
        // Clients trust only the key named in the cache's configuration.
        let is_current_key = |secret: &SecretKey| Some(secret.public()) == cache.public_key();
        // A grant may date from an earlier membership, so this node's present rights are checked.
        if self.context.members.may_write(&genesis.name)
            && !self.context.is_keyless(me)
            && !cache.secret.as_ref().is_some_and(is_current_key)
            && let Some(secret) = self.granted_keys(cache.id).find(is_current_key)
        {
            self.context.local.caches.install_key(&cache.name, secret)?;
            tracing::debug!(cache = %cache.name, "received a cache's signing key");
        }
        Ok(())
    }

    /// Returns the cache's signing keys that were sealed to this node or, on an administrator, to the cluster key.
    fn granted_keys(&self, cache: CacheId) -> impl Iterator<Item = SecretKey> {
        let ClusterContext { view, members, .. } = &self.context;
        let own_recipient = (view.me, self.context.reader_keys.opening_key.clone());
        let cluster_recipient = members
            .admin_key()
            .map(|key| (key.public(), OpeningKey::of_cluster(&key)));
        std::iter::once(own_recipient)
            .chain(cluster_recipient)
            .flat_map(move |(recipient, opening_key)| {
                let sealed_keys = view.sealed_keys_for(cache, recipient);
                sealed_keys.into_iter().filter_map(move |sealed: Vec<u8>| {
                    let context = secret_context(members, cache, recipient);
                    let text = opening_key.open(&context, &sealed);
                    std::str::from_utf8(&text.ok()?).ok()?.parse().ok()
                })
            })
    }

    /// Remembers the keys that `before` has and `after` does not, for [`Self::drop_retired_keys`].
    pub(super) fn record_retired_keys(&self, id: CacheId, before: &Cache, after: &Cache) {
        for key in before.own_keys.keys() {
            if !after.own_keys.keys().contains(key) {
                self.retired.lock().entry(id).or_default().push(key.clone());
            }
        }
    }

    /// Removes the signatures of keys that a cache no longer has from its stored paths.
    pub(super) fn drop_retired_keys(&self) -> Result<(), LogChangeError> {
        let retired = std::mem::take(&mut *self.retired.lock());
        let mut outcome = Ok(());
        for (id, keys) in retired {
            if let Some(cache) = self.context.local.caches.find_shared(&id)
                && let Err(error) = self.context.local.publisher.drop_signatures(&cache, &keys)
            {
                self.retired.lock().entry(id).or_default().extend(keys);
                outcome = Err(error.into());
            }
        }
        outcome
    }
}
