//! Queries about private caches. Their records are sealed, so a node without the key knows only the cache's id.

use std::collections::BTreeSet;

use attic_store::{CacheName, StorePathHash};

use crate::directory::{Directory, PathRow};
use crate::ids::{CacheId, NodeId};
use crate::membership::certificate::CertIssuer;
use crate::membership::scopes::{CachePattern, Scopes};
use crate::record::{CacheConfig, CacheRight};

impl Directory {
    /// The private caches whose records this node can read, destroyed ones included.
    pub fn private_caches(&self) -> impl Iterator<Item = (CacheId, &CacheConfig)> {
        self.caches
            .subjects()
            .filter_map(|id| Some((*id, self.cache(*id)?)))
            .filter(|(_, config)| !config.public)
    }

    /// The private caches whose records this node has no key for, except those that an administrator has revoked.
    pub fn undecrypted_caches(&self) -> BTreeSet<CacheId> {
        let authors = self.authors.values();
        let sealed = authors.flat_map(|author| &author.derived.sealed_caches);
        sealed
            .copied()
            .filter(|id| self.cache(*id).is_none() && !self.is_ended(*id))
            .collect()
    }

    /// Whether the logs still show that a writer has pushed the path to the cache, or left a tombstone for it.
    pub fn has_ever_had(&self, cache: CacheId, hash: StorePathHash) -> bool {
        let Some(number) = self.cache_numbers.number(&cache) else {
            return false;
        };
        self.path_rows(number, hash)
            .any(|row| self.is_by_writer(cache, row.author))
            || self.valid_tombstones(cache, hash).next().is_some()
    }

    /// The paths that a cache [has or had](Self::has_ever_had), some of them twice. Scans all paths.
    pub fn all_known_paths(&self, cache: CacheId) -> Vec<StorePathHash> {
        let Some(number) = self.cache_numbers.number(&cache) else {
            return Vec::new();
        };
        let pushed = self
            .rows_after(number, None)
            .filter(|row| self.is_by_writer(cache, row.author))
            .map(PathRow::store_path_hash);
        let removed = self
            .tombstones
            .iter()
            .filter(|row| row.cache == number && self.is_by_writer(cache, row.by))
            .map(|row| StorePathHash::from_bytes(row.hash));
        pushed.chain(removed).collect()
    }

    /// Whether the node with the number `author` has ever had the right to write `cache`.
    pub(super) fn is_by_writer(&self, cache: CacheId, author: u32) -> bool {
        self.cache(cache).is_some_and(|config| {
            self.was_ever_writer(self.nodes.name(author), &config.genesis.name)
        })
    }

    /// Whether `scopes` may cover an [undecrypted](Self::undecrypted_caches) cache, whose name is unknown here.
    pub fn may_cover_undecrypted(&self, scopes: &Scopes) -> bool {
        if self.undecrypted_caches().is_empty() {
            return false;
        }
        let known = self.caches();
        patterns(scopes).any(|pattern| match pattern.as_str().parse::<CacheName>() {
            Ok(name) => known.iter().all(|view| view.config.genesis.name != name),
            // A wildcard may match any name.
            Err(_) => true,
        })
    }

    /// Whether an administrator has certified `node` or granted it a key. An administrator grants
    /// all keys that are due as soon as it knows of a member, so no further ones will come.
    pub fn is_known_to_admin(&self, node: NodeId) -> bool {
        let is_certified = self
            .member(node)
            .is_some_and(|certificate| certificate.issuer == CertIssuer::Cluster);
        is_certified
            || self.caches.subjects().any(|cache| {
                let is_granted = |right| self.epoch_from_admin(*cache, node, right).is_some();
                is_granted(CacheRight::Sign) || is_granted(CacheRight::Read)
            })
    }

    /// Whether `other` may read every private cache that a member with `scopes` may read, undecrypted ones included.
    pub fn may_read_private_caches(&self, other: NodeId, scopes: &Scopes) -> bool {
        let Some(theirs) = self.scopes(other) else {
            return false;
        };
        if patterns(scopes).all(|own| patterns(theirs).any(|wide| own.is_within(wide))) {
            return true;
        }
        let reads_decrypted = self.private_caches().all(|(_, config)| {
            let name = &config.genesis.name;
            theirs.may_decrypt(name) || !scopes.may_decrypt(name)
        });
        // The name of an undecrypted cache is unknown here, so only a grant of its newest key shows the right to read.
        let has_newest_key = |cache: CacheId| {
            let granted = self.epoch_from_admin(cache, other, CacheRight::Read);
            let newest = self.grantees(cache, CacheRight::Read).first().copied();
            granted.is_some() && granted == newest.map(|(epoch, _)| epoch)
        };
        reads_decrypted && self.undecrypted_caches().into_iter().all(has_newest_key)
    }

    /// The highest epoch that an administrator has granted. The signature of a grant cannot be checked while its cache
    /// is undecrypted, so this trusts the author of the log that contains the grant.
    fn epoch_from_admin(&self, cache: CacheId, node: NodeId, right: CacheRight) -> Option<u32> {
        let (grant, _) = self
            .grants
            .of(&(cache, node, right))
            .map(|carried| &carried.value)
            .find(|(_, record_id)| self.may_be_admin(record_id.node))?;
        Some(grant.value().epoch)
    }

    /// Signed rights name the administrators. Logs of 0.1.0 have none, so while none are known, anyone may be.
    fn may_be_admin(&self, node: NodeId) -> bool {
        match self.rights(node) {
            Some(rights) => rights.value().admin,
            None => self.all_rights().next().is_none(),
        }
    }
}

/// The patterns that may match a private cache.
fn patterns(scopes: &Scopes) -> impl Iterator<Item = &CachePattern> {
    let all = scopes.read().iter().chain(scopes.write());
    all.filter(|pattern| !pattern.is_public())
}
