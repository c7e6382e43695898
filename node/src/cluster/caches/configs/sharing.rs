//! Turns a local cache into a cache of the cluster, and revokes orphaned caches, which no member can change any more.
//!
//! A random `seed` yields the cache's owner key and its genesis, which determines its id. Its paths are announced a
//! page at a time, under the lock `lock_paging`. Its pins are announced with the first page.

use attic_p2p::identity::Identity;
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::membership::revocation::RevocationSubject;
use attic_p2p::record::{CacheConfig, CacheGenesis, Record};
use attic_p2p::signed::Signed;
use attic_store::CacheName;

use crate::caches::settings::CacheSettings;
use crate::caches::{Cache, CacheError, SharedCache};
use crate::cluster::caches::configs::CacheConfigWriter;
use crate::cluster::context::ClusterContext;
use crate::cluster::files::ClusterFileError;
use crate::cluster::log_writer::PendingCommit;
use crate::cluster::replica::change_error::LogChangeError;
use crate::sys::random::random;

impl CacheConfigWriter {
    /// Shares a local cache with the cluster (a private one only with its readers) and begins to
    /// announce its paths. After an error a second attempt finishes the work.
    pub(crate) fn share(&self, cache: &Cache) -> Result<CacheId, LogChangeError> {
        let seed = random();
        let genesis = derive_genesis(&cache.name, &seed);
        let id = genesis.cache_id();
        if self.initial_config(cache, genesis.clone()).is_too_long() {
            return Err(CacheError::TooLong(cache.name.clone()).into());
        }
        self.context.members.files.write_owner_seed(&id, &seed)?;
        // A private cache needs a key that encrypts its records.
        if !cache.settings.public {
            self.context.reader_keys.init(id, &seed)?;
        }
        let pages = self.announcer.lock_paging();
        // The paths are marked on disk as unannounced before the cache is shared, so that a crash cannot skip them.
        pages.mark_all_pending(id)?;
        let shared = self.context.local.caches.share_as(&cache.name, id)?;
        let commit = self.announce_cache(&shared, self.initial_config(&shared, genesis), &seed)?;
        pages.announce_page(&shared, None, &|cache| self.retention.announce_pins(cache))?;
        drop(pages);
        // Just after a restart, the log accepts no records, so this does not wait. `reannounce_caches` covers a crash.
        if self.context.view.is_writable() {
            commit.wait()?;
        }
        Ok(id)
    }

    /// Announces the next page of paths of each cache that is being announced. Returns whether pages remain.
    pub(crate) fn announce_next_pages(&self) -> Result<bool, LogChangeError> {
        self.announcer
            .lock_paging()
            .announce_next(&|cache| self.retention.announce_pins(cache))
    }

    /// Announces a new cache and its quarantines, and sends members its keys.
    fn announce_cache(
        &self,
        cache: &SharedCache,
        config: CacheConfig,
        seed: &[u8; 32],
    ) -> Result<PendingCommit, LogChangeError> {
        let signed = Signed::new(config.clone(), &Identity::from_seed(*seed));
        self.versions.lock().insert(cache.id, config.version);
        let mut commit = PendingCommit::default();
        // The mark goes first, so that no member has the cache without it. Only an administrator can sign it.
        if let Some(is_set) = cache.settings.team
            && let Ok(mark) = self.sign_team_mark(cache.id, is_set)
        {
            commit.add(self.context.log.append(vec![mark]));
        }
        commit.add(
            self.context
                .log
                .append_for(cache, vec![Record::Cache(signed)]),
        );
        self.grant_keys(cache, &config, seed)?;
        commit.add(self.announcer.announce_quarantines(cache)?);
        Ok(commit)
    }

    /// Announces again, with all their paths, caches that this node created but that a crash kept
    /// out of the log. After an error the next attempt resumes the work.
    pub(in crate::cluster::caches) fn reannounce_caches(&self) -> Result<(), LogChangeError> {
        for cache in self.context.local.caches.shared() {
            let Some(seed) = self.context.members.files.owner_seed(&cache.id)? else {
                continue;
            };
            let original_name = cache.settings.founded_as.as_ref().unwrap_or(&cache.name);
            let genesis = derive_genesis(original_name, &seed);
            // The lock waits for a running `share`. A cache is skipped if its record is on its way to the log or
            // already there, or if the seed does not reproduce its id.
            let pages = self.announcer.lock_paging();
            if self.is_changing(cache.id)
                || self.context.view.cache(cache.id).is_some()
                || genesis.cache_id() != cache.id
            {
                continue;
            }
            tracing::warn!(cache = %cache.name, "cache is missing from the log; announcing it again");
            pages.mark_all_pending(cache.id)?;
            self.announce_cache(&cache, self.initial_config(&cache, genesis), &seed)?
                .detach();
        }
        Ok(())
    }

    /// Returns whether this node may change the cache, because it has created it or is an administrator.
    pub(crate) fn is_owner(&self, id: &CacheId) -> Result<bool, ClusterFileError> {
        Ok(self.owner_seed(id)?.is_some())
    }

    /// Revokes an orphaned cache with the cluster key: all nodes that published its configuration are revoked, and its
    /// owner key is not in escrow. No member can change it, yet those nodes keep its keys.
    ///
    /// **Errors**: [`LogChangeError::NotOwner`] if the cache is not orphaned, and [`LogChangeError::Orphaned`] if
    /// this node does not have the cluster key.
    pub(crate) fn revoke_orphaned_cache(&self, id: CacheId) -> Result<(), LogChangeError> {
        if !self.is_orphaned(id) {
            return Err(LogChangeError::NotOwner);
        }
        let members = &self.context.members;
        let signed = members.sign_revocation(RevocationSubject::Cache(id));
        let revocation = signed.map_err(|_| LogChangeError::Orphaned)?;
        let commit = self.context.log.append(vec![Record::Revoke(revocation)]);
        Ok(commit.wait()?)
    }

    fn is_orphaned(&self, id: CacheId) -> bool {
        let ClusterContext { view, members, .. } = &self.context;
        let creators = view.directory().config_authors(id);
        // Local revocations may not be in the log yet.
        let is_excluded = |node: &NodeId| members.is_revoked(*node) || view.is_revoked(*node);
        !creators.is_empty()
            && creators.iter().all(is_excluded)
            && view.directory().escrows(id).is_empty()
    }

    pub(crate) fn not_owner_error(&self, id: CacheId) -> LogChangeError {
        if self.is_orphaned(id) {
            LogChangeError::Orphaned
        } else {
            LogChangeError::NotOwner
        }
    }

    fn initial_config(&self, cache: &Cache, genesis: CacheGenesis) -> CacheConfig {
        let mut config = CacheConfig::new(genesis);
        config.public = cache.settings.public;
        if !cache.settings.require_signed_by.is_empty() {
            config.require_signed_by(cache.settings.require_signed_by.clone());
        }
        let (settings, default) = (&cache.settings, CacheSettings::default());
        if settings.skip_signed_by != default.skip_signed_by
            || !settings.upstream_key_names.is_empty()
        {
            config.skip_signed_by(
                settings.skip_signed_by.clone(),
                settings.upstream_key_names.clone(),
            );
        }
        if settings.cache_everything {
            config.set_cache_everything(true);
        }
        self.copy_local_settings(cache, &mut config);
        config
    }
}

/// Derives a cache's genesis from its name and seed alone, so that `reannounce_caches` arrives at the same id.
fn derive_genesis(name: &CacheName, seed: &[u8; 32]) -> CacheGenesis {
    let nonce = blake3::derive_key("attic-node nonce of a cache 1", seed);
    CacheGenesis {
        name: name.clone(),
        owner: Identity::from_seed(*seed).node_id(),
        nonce: *nonce.first_chunk().expect("16 of 32 bytes"),
    }
}
