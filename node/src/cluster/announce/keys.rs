//! Grants the keys of caches to members, and installs the keys granted to this node.

use attic_p2p::identity::Identity;
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::membership::sealing::{OpeningKey, SealingKey, SecretContext};
use attic_p2p::record::{CacheConfig, Grant, PathRecord, Record, Right};
use attic_p2p::signed::{Signed, Signer};
use attic_store::{PublicKey, SecretKey, StorePathHash, TrustedKeys};

use crate::caches::Cache;
use crate::caches::publish::SIGN_PAGE;
use crate::caches::signatures::sign;
use crate::cluster::announce::{Announcer, ShareError};
use crate::sys::random::random;

impl Announcer {
    /// Issues missing grants for owned caches: signing keys to writers, private cache keys to
    /// readers, and both to the holder of the cluster key (see [`escrow`](crate::cluster::escrow)).
    pub(crate) fn grant_to_all(&self) -> Result<(), ShareError> {
        for (id, cache) in self.shared() {
            // A cache that is not in the log yet got its grants when it was shared.
            if let Some((seed, config)) = self.owner_seed(&id)?.zip(self.view.cache(id))
                && self.is_accepted(id)
            {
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
        // Grows with every key change. Other changes bump it too and grant the same key again.
        let epoch = u32::try_from(config.version).unwrap_or(u32::MAX);
        let lacks_it = |node| !self.view.has_grant(id, node, Right::Sign, epoch);
        if let Some(secret) = &cache.secret {
            self.append(self.signing_grants(config, secret, seed, lacks_it));
        }
        Ok(())
    }

    /// Seals `secret`, if it is the signing key of `config`, to the writers that are due and to the
    /// cluster key.
    pub(super) fn signing_grants(
        &self,
        config: &CacheConfig,
        secret: &SecretKey,
        seed: &[u8; 32],
        is_due: impl Fn(NodeId) -> bool,
    ) -> Vec<Record> {
        let (id, mut grants) = (config.genesis.cache_id(), Vec::new());
        if config.public_keys.first() != Some(&secret.public()) {
            return grants;
        }
        let owner = Identity::from_seed(*seed);
        let epoch = u32::try_from(config.version).unwrap_or(u32::MAX);
        let name = &config.genesis.name;
        let writers = self.view.members().into_iter().filter(|member| {
            member.scopes.may_write(name) && !self.keys.is_excluded(member.node, name)
        });
        let writers = writers.map(|member| (member.node, Ok(member.sealing_key)));
        let heir = self.members.view().genesis.cluster_key;
        for (node, sealing_key) in writers.chain([(heir, SealingKey::of_cluster(&heir))]) {
            if !is_due(node) {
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
            if node != self.me {
                tracing::info!(%node, cache = %name, is_cluster_key = node == heir, "granted a cache's signing key");
            }
            grants.push(Record::Grant(Signed::new(grant, &owner)));
        }
        grants
    }

    /// Installs the private cache keys granted to this node. Returns whether they unsealed any
    /// records. After an error the next attempt installs the remaining keys.
    pub(crate) fn take_reader_keys(&self) -> Result<bool, ShareError> {
        Ok(self.keys.take_granted()?)
    }

    /// Installs the signing keys granted to this node, and deletes those that it may no longer use.
    /// Returns whether one is new. Existing paths are signed soon after: see
    /// [`resign`](crate::jobs::resign).
    pub(crate) fn take_keys(&self) -> Result<bool, ShareError> {
        let (_adopting, mut has_new) = (self.adopting.lock(), false);
        for (id, cache) in self.shared() {
            let Some(CacheConfig { genesis, .. }) = self.view.cache(id) else {
                continue;
            };
            let known = self.members.view();
            let is_withdrawn = known
                .rights_of(&self.me)
                .is_some_and(|it| !it.scopes.may_write(&genesis.name));
            if is_withdrawn && cache.secret.is_some() && cache.settings.public_key.is_some() {
                self.local.caches.delete_keys(&cache.name)?;
                tracing::info!(cache = %cache.name, "this node may no longer write a cache");
            }
            // Clients trust only the key named in the cache's configuration.
            let fits = |secret: &SecretKey| Some(secret.public()) == cache.public_key();
            // The grant may date from an earlier membership with other rights.
            if self.may_found(&genesis.name)
                && !cache.secret.as_ref().is_some_and(fits)
                && let Some(secret) = self.keys_given(id).find(fits)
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
        let own = (self.me, self.keys.opening_key.clone());
        let of_cluster = self
            .members
            .admin_key()
            .map(|key| (key.public(), OpeningKey::of_cluster(&key)));
        std::iter::once(own)
            .chain(of_cluster)
            .flat_map(move |(recipient, opening_key)| {
                let open = move |sealed: Vec<u8>| {
                    let text = opening_key.open(&self.context(cache, recipient), &sealed);
                    std::str::from_utf8(&text.ok()?).ok()?.parse().ok()
                };
                self.view
                    .keys_for(cache, recipient)
                    .into_iter()
                    .filter_map(open)
            })
    }

    fn context(&self, cache: CacheId, recipient: NodeId) -> SecretContext {
        SecretContext {
            cluster: self.members.cluster(),
            cache,
            recipient,
        }
    }

    /// The announced paths that no key but the `ending` ones has signed.
    pub(crate) fn signed_only_by(
        &self,
        id: CacheId,
        cache: &Cache,
        ending: &[PublicKey],
    ) -> Vec<StorePathHash> {
        let lasting = cache
            .own_keys
            .keys()
            .iter()
            .filter(|key| !ending.contains(key));
        let lasting: TrustedKeys = lasting.cloned().collect();
        let lasts = |path: PathRecord| {
            let fingerprint = path.info.fingerprint(&cache.settings.store_dir);
            lasting
                .verify(&fingerprint, &path.info.signatures)
                .is_some()
        };
        let will_vanish = |hash: &StorePathHash| {
            let dots = self.view.dots(id, hash).into_iter();
            !dots.filter_map(|dot| self.view.path_of(dot)).any(lasts)
                && self.view.path(id, hash).is_some()
        };
        self.view.hashes(id).filter(will_vanish).collect()
    }

    /// Signs stored paths with the present keys, and announces them.
    pub(crate) fn sign_again(
        &self,
        id: CacheId,
        cache: &Cache,
        hashes: &[StorePathHash],
    ) -> Result<(), ShareError> {
        for page in hashes.chunks(SIGN_PAGE) {
            self.local.publisher.change_page(cache, page, sign)?;
            self.renew(cache, id, page)?;
        }
        Ok(())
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
