//! Grants the keys of caches to members, and installs the keys granted to this node.

use attic_p2p::identity::Identity;
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::membership::sealing::{SealingKey, SecretContext};
use attic_p2p::record::{CacheConfig, Grant, Record, Right};
use attic_p2p::signed::Signed;
use attic_store::{PublicKey, SecretKey};

use crate::caches::Cache;
use crate::cluster::announce::{Announcer, ShareError};
use crate::sys::random::random;

impl Announcer {
    /// Issues missing grants for owned caches: signing keys to writers, private cache keys to
    /// readers, and both to the holder of the cluster key (see [`escrow`](crate::cluster::escrow)).
    pub(crate) fn grant_to_all(&self) -> Result<(), ShareError> {
        for (id, cache) in self.shared() {
            // A cache that is not in the log yet got its grants when it was shared.
            if let Some((seed, config)) = self.files.owner_seed(&id)?.zip(self.view.cache(id)) {
                self.give_keys(&cache, &config, &seed)?;
            }
        }
        Ok(())
    }

    /// Grants the keys of an owned cache to the nodes entitled to them.
    pub(super) fn give_keys(
        &self,
        cache: &Cache,
        config: &CacheConfig,
        seed: &[u8; 32],
    ) -> Result<(), ShareError> {
        let id = config.genesis.cache_id();
        let grants = if cache.settings.public {
            Vec::new()
        } else {
            self.keys.grants(&config.genesis, seed)?
        };
        // Escrow comes first, so that a keeper with an epoch's key has also seen its escrow record.
        self.put_into_escrow(&config.genesis, seed);
        self.append(grants);
        let Some(secret) = &cache.secret else {
            return Ok(());
        };
        let owner = Identity::from_seed(*seed);
        // Grows with every key change. Other changes bump it too and grant the same key again.
        let epoch = u32::try_from(config.version).unwrap_or(u32::MAX);
        let name = &config.genesis.name;
        let writers = self.view.members().into_iter().filter(|member| {
            let may = member.scopes.may_write(name) && member.node != self.me;
            may && !self.keys.is_excluded(member.node, name)
        });
        let writers = writers.map(|member| (member.node, Ok(member.sealing_key)));
        let heir = self.members.view().genesis.cluster_key;
        for (node, sealing_key) in writers.chain([(heir, SealingKey::of_cluster(&heir))]) {
            if self.view.has_grant(id, node, Right::Sign, epoch) {
                continue;
            }
            let (context, text) = (self.context(id, node), secret.to_text());
            let sealed = sealing_key.and_then(|key| key.seal(&context, text.as_bytes(), random()));
            let Ok(sealed) = sealed else {
                tracing::warn!(%node, "a member's sealing key is invalid");
                continue;
            };
            let grant = Grant {
                cache: id,
                node,
                right: Right::Sign,
                epoch,
                sealed,
            };
            tracing::info!(%node, cache = %cache.name, is_cluster_key = node == heir, "granted a cache's signing key");
            self.append(vec![Record::Grant(Signed::new(grant, &owner))]);
        }
        Ok(())
    }

    /// Installs the private cache keys granted to this node. Returns whether they unsealed any
    /// records. After an error the next attempt installs the remaining keys.
    pub(crate) fn take_reader_keys(&self) -> Result<bool, ShareError> {
        Ok(self.keys.take_granted()?)
    }

    /// Installs the signing keys granted to this node. Existing paths are signed soon after: see
    /// [`resign`](crate::jobs::resign).
    pub(crate) fn take_keys(&self) -> Result<(), ShareError> {
        for (id, cache) in self.shared() {
            // The grant may date from an earlier membership with other rights.
            let config = self.view.cache(id);
            if !config.is_some_and(|config| self.may_found(&config.genesis.name)) {
                continue;
            }
            // Clients trust only the key named in the cache's configuration.
            let fits = |secret: &SecretKey| Some(secret.public()) == cache.settings.public_key;
            if let Some(secret) = self.keys_given(id).find(fits)
                && !cache.secret.as_ref().is_some_and(fits)
            {
                self.local.caches.give_key(&cache.name, secret)?;
                tracing::debug!(cache = %cache.name, "received a cache's signing key");
            }
        }
        Ok(())
    }

    /// The cache's latest signing keys sealed to this node and, if available, to the cluster key.
    fn keys_given(&self, cache: CacheId) -> impl Iterator<Item = SecretKey> {
        let own = (self.me, self.keys.opening_key.clone());
        let recipients = std::iter::once(own).chain(self.members.cluster_opening_key());
        recipients.filter_map(move |(recipient, opening_key)| {
            let sealed = self.view.key_for(cache, recipient)?;
            let text = opening_key.open(&self.context(cache, recipient), &sealed);
            std::str::from_utf8(&text.ok()?).ok()?.parse().ok()
        })
    }

    fn context(&self, cache: CacheId, recipient: NodeId) -> SecretContext {
        SecretContext {
            cluster: self.members.cluster(),
            cache,
            recipient,
        }
    }

    /// Removes signatures by keys that the cache no longer has, and renews this node's records. A
    /// restart resumes the work.
    pub(super) fn drop_retired_keys(
        &self,
        id: CacheId,
        before: &Cache,
        cache: &Cache,
    ) -> Result<(), ShareError> {
        let (before, now) = (before.own_keys.keys(), cache.own_keys.keys());
        let gone = before.iter().filter(|key| !now.contains(key));
        let gone: Vec<PublicKey> = gone.cloned().collect();
        if gone.is_empty() {
            return Ok(());
        }
        let paging = self.paging.lock();
        let was_noted = self.outbox.lock().caches().contains_key(&id);
        self.outbox.lock().note_all(id)?;
        if self.local.publisher.drop_signatures(cache, &gone)? == 0 && !was_noted {
            return Ok(self.outbox.lock().clear_cache(id)?);
        }
        self.announce_first_page(&paging, id, cache)
    }
}
