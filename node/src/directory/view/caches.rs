//! Queries the directory about caches and their grants.

use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::record::{CacheConfig, CacheRight};
use attic_store::CacheName;

use crate::directory::view::DirectoryView;

impl DirectoryView {
    pub(crate) fn caches(&self) -> Vec<(CacheId, CacheName, CacheConfig)> {
        let directory = self.directory();
        let caches = directory.caches().into_iter();
        caches
            .map(|view| (view.id, view.name, view.config.clone()))
            .collect()
    }

    pub(crate) fn cache(&self, cache: CacheId) -> Option<CacheConfig> {
        self.directory().cache(cache).cloned()
    }

    /// Returns whether a cache is gone for good: its owner destroyed it, or an administrator revoked it.
    pub(crate) fn is_gone(&self, cache: CacheId) -> bool {
        let directory = self.directory();
        directory.cache(cache).is_some_and(|cache| cache.destroyed) || directory.is_ended(cache)
    }

    pub(crate) fn caches_created_by(&self, node: NodeId) -> Vec<(CacheId, CacheName)> {
        let directory = self.directory();
        let caches = directory.caches().into_iter();
        let created = caches.filter(|view| directory.config_authors(view.id).contains(&node));
        created.map(|view| (view.id, view.name)).collect()
    }

    /// Counts the private caches whose read key this node does not have, or not yet.
    pub(crate) fn count_unopened_caches(&self) -> u64 {
        self.directory().undecrypted_caches().len() as u64
    }

    /// Returns whether a node was granted a right to a cache, for this key epoch or a later one.
    pub(crate) fn has_grant(
        &self,
        cache: CacheId,
        node: NodeId,
        right: CacheRight,
        epoch: u32,
    ) -> bool {
        let directory = self.directory();
        let mut grants = directory.grants(cache, node, right).into_iter();
        grants.any(|grant| grant.value().epoch >= epoch)
    }

    /// Returns the signing keys of a cache that were sealed to `node`, the latest first.
    pub(crate) fn sealed_keys_for(&self, cache: CacheId, node: NodeId) -> Vec<Vec<u8>> {
        let directory = self.directory();
        let grants = directory.grants(cache, node, CacheRight::Sign).into_iter();
        grants.map(|grant| grant.value().sealed.clone()).collect()
    }
}
