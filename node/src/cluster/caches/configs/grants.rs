//! Distributes a cache's signing key and, for a private cache, the read key that decrypts its records.
//!
//! A *grant* is a log record with one such key, sealed to one recipient: a member, or the cluster key. It must be
//! signed with the cache's owner key, which is derived from `seed`. The methods queue the grants, and do not wait until
//! they are written.

use attic_p2p::identity::Identity;
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::membership::sealing::{SealingKey, SecretContext};
use attic_p2p::record::{CacheConfig, CacheGenesis, CacheRight, KeyGrant, Record};
use attic_p2p::signed::Signed;
use attic_store::SecretKey;

use crate::caches::Cache;
use crate::cluster::caches::configs::CacheConfigWriter;
use crate::cluster::caches::steps::CacheSelection;
use crate::cluster::context::ClusterContext;
use crate::cluster::membership::members::MembershipState;
use crate::cluster::replica::change_error::LogChangeError;
use crate::sys::random::random;

impl CacheConfigWriter {
    /// Issues the missing grants for owned caches: signing keys to writers, read keys of private caches to readers, and
    /// both to the cluster key, so that administrators can recover them ([`escrow`](super::escrow)).
    pub(in crate::cluster::caches) fn grant_missing_keys(
        &self,
        selection: &CacheSelection,
    ) -> Result<(), LogChangeError> {
        for cache in selection.shared(&self.context.local.caches) {
            // A cache that is not in the log yet got its grants when it was shared.
            if let Some(seed) = self.owner_seed(&cache.id)?
                && let Some(config) = self.context.view.cache(cache.id)
                && self.context.log.may_write(cache.id)
            {
                self.grant_keys(&cache, &config, &seed)?;
            }
        }
        self.grant_destroyed_caches(selection)?;
        Ok(self.context.reader_keys.save()?)
    }

    /// Grants the read keys of destroyed private caches. Without them, a new member would mistake their paths for
    /// public ones, and wait for keys that never come.
    fn grant_destroyed_caches(&self, selection: &CacheSelection) -> Result<(), LogChangeError> {
        let ClusterContext { view, log, .. } = &self.context;
        let destroyed: Vec<CacheGenesis> = view
            .directory()
            .private_caches()
            .filter(|(id, config)| config.destroyed && selection.contains(*id))
            .map(|(_, config)| config.genesis.clone())
            .collect();
        for genesis in destroyed {
            let id = genesis.cache_id();
            if let Some(seed) = self.owner_seed(&id)?
                && log.may_write(id)
            {
                let grants = self.context.reader_keys.create_grants(&genesis, &seed)?;
                log.append(grants).detach();
            }
        }
        Ok(())
    }

    pub(super) fn grant_keys(
        &self,
        cache: &Cache,
        config: &CacheConfig,
        seed: &[u8; 32],
    ) -> Result<(), LogChangeError> {
        let id = config.genesis.cache_id();
        let read_grants = if cache.settings.public {
            Vec::new()
        } else {
            self.context
                .reader_keys
                .create_grants(&config.genesis, seed)?
        };
        // A private cache cannot be rebuilt from the S3 bucket without its escrow. That is logged first, so that a
        // keeper has it by the time it gets the read key.
        self.put_into_escrow(&config.genesis, seed);
        self.context.log.append(read_grants).detach();
        // The configuration's version is the epoch, as each new key raises it. Other changes just cause a second grant.
        let epoch = u32::try_from(config.version).unwrap_or(u32::MAX);
        let needs_grant = |node| {
            !self
                .context
                .view
                .has_grant(id, node, CacheRight::Sign, epoch)
        };
        if let Some(secret) = &cache.secret {
            let grants = self.signing_grants(config, secret, seed, needs_grant);
            self.context.log.append(grants).detach();
        }
        Ok(())
    }

    /// Seals `secret` to the cluster key and to each member that may sign, if `needs_grant` is true for that recipient.
    /// Returns no grants unless `secret` is the current signing key of `config`.
    pub(super) fn signing_grants(
        &self,
        config: &CacheConfig,
        secret: &SecretKey,
        seed: &[u8; 32],
        needs_grant: impl Fn(NodeId) -> bool,
    ) -> Vec<Record> {
        let id = config.genesis.cache_id();
        let mut grants = Vec::new();
        if config.public_keys.first() != Some(&secret.public()) {
            return grants;
        }
        let owner = Identity::from_seed(*seed);
        let epoch = u32::try_from(config.version).unwrap_or(u32::MAX);
        let name = &config.genesis.name;
        // A keyless member has others sign its pushes, and an excluded one has lost its access to the cache.
        let writers = self
            .context
            .view
            .key_recipients()
            .into_iter()
            .filter(|member| {
                member.scopes.may_sign(name)
                    && !self.context.is_keyless(member.node)
                    && !self.context.reader_keys.is_excluded(member.node, name)
            });
        let writers = writers.map(|member| (member.node, Ok(member.sealing_key)));
        let cluster = self.context.members.view().genesis.cluster_key;
        for (node, sealing_key) in writers.chain([(cluster, SealingKey::of_cluster(&cluster))]) {
            if !needs_grant(node) {
                continue;
            }
            let context = secret_context(&self.context.members, id, node);
            let text = secret.to_text();
            let sealed = sealing_key.and_then(|key| key.seal(&context, text.as_bytes(), random()));
            let Ok(sealed) = sealed else {
                tracing::warn!(%node, "a member's sealing key is invalid");
                continue;
            };
            let grant = KeyGrant {
                cache: id,
                node,
                right: CacheRight::Sign,
                epoch,
                sealed,
            };
            if node != self.context.view.me {
                tracing::info!(%node, cache = %name, is_cluster_key = node == cluster, "granted a cache's signing key");
            }
            grants.push(Record::Grant(Signed::new(grant, &owner)));
        }
        grants
    }
}

/// Returns the data that a sealed key is bound to, so that it cannot be reused for another cache or recipient.
pub(crate) fn secret_context(
    members: &MembershipState,
    cache: CacheId,
    recipient: NodeId,
) -> SecretContext {
    SecretContext {
        cluster: members.cluster(),
        cache,
        recipient,
    }
}
