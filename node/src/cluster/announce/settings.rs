//! Announces the caches that this node owns, and their settings.

use attic_p2p::identity::Identity;
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::membership::revocation::Subject;
use attic_p2p::record::{CacheConfig, CacheGenesis, Record};
use attic_p2p::signed::Signed;
use attic_store::CacheName;

use crate::caches::Cache;
use crate::cluster::announce::{Announcer, ShareError, WRITE_PATIENCE};
use crate::cluster::files::ClusterFileError;
use crate::sys::random::random;

impl Announcer {
    /// Shares a local cache with the cluster (a private one only with its readers) and announces
    /// all its paths.
    ///
    /// **Errors**: [`ShareError`]; a second attempt finishes the work.
    pub(crate) fn share(&self, cache: &Cache) -> Result<CacheId, ShareError> {
        let seed = random();
        let genesis = genesis_of(&cache.name, &seed);
        let id = genesis.cache_id();
        self.files.write_owner_seed(&id, &seed)?;
        if !cache.settings.public {
            self.keys.found(id, &seed)?;
        }
        self.outbox
            .lock()
            .note_all(id)
            .map_err(ShareError::Outbox)?;
        let shared = self.local.caches.share_as(&cache.name, id)?;
        self.announce_cache(&shared, id, genesis, &seed)?;
        self.announce_all(id, &shared)?;
        Ok(id)
    }

    /// Announces a cache created by this node and grants its key to the writers.
    fn announce_cache(
        &self,
        cache: &Cache,
        id: CacheId,
        genesis: CacheGenesis,
        seed: &[u8; 32],
    ) -> Result<(), ShareError> {
        let config = self.config_of(cache, genesis, 1);
        let owner = Identity::from_seed(*seed);
        let signed = Record::Cache(Signed::new(config.clone(), &owner));
        self.append_for(cache, id, vec![signed]);
        self.give_keys(cache, &config, seed)
    }

    /// Announces again, with all their paths, caches that this node created but that a crash kept
    /// out of the log.
    ///
    /// **Errors**: [`ShareError`]; the next start resumes the work.
    pub(crate) fn found_again(&self) -> Result<(), ShareError> {
        for cache in self.local.caches.snapshot().values() {
            let Some(id) = cache.settings.shared_as else {
                continue;
            };
            let Some(seed) = self.files.owner_seed(&id)? else {
                continue;
            };
            let founded = cache.settings.founded_as.as_ref().unwrap_or(&cache.name);
            let genesis = genesis_of(founded, &seed);
            if self.view.cache(id).is_some() || genesis.cache_id() != id {
                continue;
            }
            tracing::warn!(cache = %cache.name, "cache is missing from the log; announcing it again");
            self.outbox
                .lock()
                .note_all(id)
                .map_err(ShareError::Outbox)?;
            self.announce_cache(cache, id, genesis, &seed)?;
        }
        Ok(())
    }

    /// Whether this node created the cache and so may change it.
    ///
    /// **Errors**: a file is damaged.
    pub(crate) fn owns(&self, id: &CacheId) -> Result<bool, ClusterFileError> {
        Ok(self.files.owner_seed(id)?.is_some())
    }

    /// Announces the settings of an owned cache and grants its key to the writers. Waits briefly
    /// for the log, so that a node joining afterwards sees the change.
    ///
    /// **Errors**: [`ShareError::NotOwner`] if another node owns it.
    pub(crate) fn reconfigure(&self, cache: &Cache, destroyed: bool) -> Result<(), ShareError> {
        let Some(id) = cache.settings.shared_as else {
            return Ok(());
        };
        let version = self.announce_settings(id, cache, destroyed)?;
        let is_awaited = |_: &mut _| {
            let shown = self.view.cache(id);
            shown.is_some_and(|config| config.version < version)
        };

        self.version_shown
            .wait_while_for(&mut self.versions.lock(), is_awaited, WRITE_PATIENCE);
        Ok(())
    }

    /// Revokes a cache with the cluster key. Meant for a cache whose creators are all revoked: no
    /// member can change it, yet they may still sign for it. Waits briefly for the log.
    ///
    /// **Errors**: [`ShareError::NotOwner`] if the cache is not orphaned, [`ShareError::Orphaned`]
    /// if this node lacks the cluster key.
    pub(crate) fn end_cache(&self, id: CacheId) -> Result<(), ShareError> {
        if !self.is_orphaned(id) {
            return Err(ShareError::NotOwner);
        }
        let revocation = self.members.sign_revocation(Subject::Cache(id));
        let revocation = revocation.map_err(|_| ShareError::Orphaned)?;
        self.append(vec![Record::Revoke(revocation)]);

        let is_awaited = |_: &mut _| !self.view.is_gone(id);
        self.version_shown
            .wait_while_for(&mut self.versions.lock(), is_awaited, WRITE_PATIENCE);
        Ok(())
    }

    /// Whether all creators of the cache are revoked, so that no member can change it.
    fn is_orphaned(&self, id: CacheId) -> bool {
        let makers = self.view.makers(id);
        // Local revocations may not be in the log yet.
        let revocations = &self.members.view().revocations;
        let is_out = |node: &NodeId| {
            revocations.of(Subject::Node(*node)).is_some() || self.view.is_revoked(*node)
        };
        !makers.is_empty() && makers.iter().all(is_out)
    }

    /// The error for changing a cache that this node does not own.
    pub(crate) fn why_not(&self, id: CacheId) -> ShareError {
        match self.is_orphaned(id) {
            true => ShareError::Orphaned,
            false => ShareError::NotOwner,
        }
    }

    /// Announces the settings of an owned cache and returns their version.
    pub(super) fn announce_settings(
        &self,
        id: CacheId,
        cache: &Cache,
        destroyed: bool,
    ) -> Result<u64, ShareError> {
        let seed = self.files.owner_seed(&id)?.ok_or(ShareError::NotOwner)?;
        let current = self.shown(id).ok_or(ShareError::Unshown)?;
        let (version, newest) = {
            let mut versions = self.versions.lock();
            let said = versions.get(&id).copied().unwrap_or(0);
            let version = said.max(current.version).saturating_add(1);
            versions.insert(id, version);
            // Read under the lock, so that the higher version has the newer settings.
            (version, self.local.caches.find_shared(&id))
        };
        let cache = newest.as_deref().unwrap_or(cache);
        let next = CacheConfig {
            destroyed,
            ..self.config_of(cache, current.genesis, version)
        };
        let owner = Identity::from_seed(seed);
        let signed = Record::Cache(Signed::new(next.clone(), &owner));
        self.append_for(cache, id, vec![signed]);
        self.give_keys(cache, &next, &seed)?;
        Ok(version)
    }

    /// The cache's configuration in the directory. Waits briefly in case it was just announced.
    fn shown(&self, id: CacheId) -> Option<CacheConfig> {
        let is_awaited = |_: &mut _| self.view.cache(id).is_none();
        self.version_shown
            .wait_while_for(&mut self.versions.lock(), is_awaited, WRITE_PATIENCE);
        self.view.cache(id)
    }

    /// A cache's settings in their announced form.
    pub(super) fn config_of(
        &self,
        cache: &Cache,
        genesis: CacheGenesis,
        version: u64,
    ) -> CacheConfig {
        let current = cache.public_key().into_iter();
        let old = cache.settings.old_public_keys.iter().cloned();
        let retention = cache.settings.retention(self.default_retention);
        CacheConfig {
            genesis,
            version,
            public_keys: current.chain(old).collect(),
            priority: cache.settings.priority.cast_unsigned(),
            public: cache.settings.public,
            store_dir: cache.settings.store_dir.clone(),
            retention: retention.map(|period| period.as_secs()),
            destroyed: false,
            keep_references: cache.settings.keep_references,
        }
    }
}

/// Derives a cache's genesis deterministically from its name and seed.
fn genesis_of(name: &CacheName, seed: &[u8; 32]) -> CacheGenesis {
    let nonce = blake3::derive_key("attic-node nonce of a cache 1", seed);
    CacheGenesis {
        name: name.clone(),
        owner: Identity::from_seed(*seed).node_id(),
        nonce: *nonce.first_chunk().expect("16 of 32 bytes"),
    }
}
