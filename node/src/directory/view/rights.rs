//! Queries the directory about rights: who may read, write or sign for a cache, and who revoked a token. A member's
//! scopes are matched against a cache's original name (`genesis.name`).

use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::membership::scopes::{CachePattern, Scopes};
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::CacheConfig;
use attic_store::CacheName;

use crate::api::token::TokenId;
use crate::directory::view::DirectoryView;

impl DirectoryView {
    pub(crate) fn may_read(&self, node: NodeId, cache: CacheId) -> bool {
        self.has_right(node, cache, |scopes, config| {
            scopes.may_read(&config.genesis.name, config.public)
        })
    }

    /// Keeps only the nodes that may read the cache. It locks the directory once for all of them.
    pub(crate) fn retain_readers(&self, nodes: &mut Vec<NodeId>, cache: CacheId) {
        let directory = self.directory();
        let config = directory.cache(cache);
        nodes.retain(|node| match (directory.scopes(*node), &config) {
            (Some(scopes), Some(config)) => scopes.may_read(&config.genesis.name, config.public),
            _ => false,
        });
    }

    pub(crate) fn count_readers(&self, cache: CacheId) -> u64 {
        self.members()
            .iter()
            .filter(|member| self.may_read(member.node, cache))
            .count() as u64
    }

    pub(crate) fn may_read_every_cache(&self, node: NodeId) -> bool {
        self.member(node).is_some_and(|member| {
            let scopes = &member.scopes;
            let mut patterns = scopes.read().iter().chain(scopes.write());
            patterns.any(|pattern| *pattern == CachePattern::any())
        })
    }

    pub(crate) fn may_write(&self, node: NodeId, cache: CacheId) -> bool {
        self.has_right(node, cache, |scopes, config| {
            scopes.may_write(&config.genesis.name)
        })
    }

    /// Returns whether a member may write a cache with this name, existing or not.
    pub(crate) fn may_write_cache_named(&self, node: NodeId, name: &CacheName) -> bool {
        let directory = self.directory();
        directory
            .scopes(node)
            .is_some_and(|scopes| scopes.may_write(name))
    }

    /// Returns whether a member is entitled to a cache's signing key.
    pub(crate) fn may_sign(&self, node: NodeId, cache: CacheId) -> bool {
        self.may_write(node, cache) && !self.is_keyless_in_logs(node)
    }

    /// Returns whether a member may sign for every cache, present or future.
    pub(crate) fn may_sign_any(&self, node: NodeId) -> bool {
        let directory = self.directory();
        !directory.is_keyless_member(node)
            && directory
                .scopes(node)
                .is_some_and(|scopes| scopes.write().contains(&CachePattern::any()))
    }

    /// Returns whether a member was given `--no-key`: it gets no signing keys, and other members sign its pushes.
    pub(crate) fn is_keyless_in_logs(&self, node: NodeId) -> bool {
        self.directory().is_keyless_member(node)
    }

    /// Returns whether a member has been granted rights that its current certificate does not include yet.
    pub(crate) fn has_pending_rights(&self, node: NodeId) -> bool {
        let directory = self.directory();
        let Some(rights) = directory.rights(node) else {
            return false;
        };
        directory
            .member(node)
            .is_some_and(|certificate| rights.value().exceeds(certificate))
    }

    /// Returns who revoked `mark`, and when. A mark identifies a token or a token's subject without revealing it.
    pub(crate) fn token_revokers(&self, mark: &TokenId) -> Vec<(NodeId, UnixTime)> {
        self.directory().token_revokers(mark.as_bytes())
    }

    fn has_right(
        &self,
        node: NodeId,
        cache: CacheId,
        is_allowed: fn(&Scopes, &CacheConfig) -> bool,
    ) -> bool {
        let directory = self.directory();
        let (Some(scopes), Some(config)) = (directory.scopes(node), directory.cache(cache)) else {
            return false;
        };
        is_allowed(scopes, config)
    }
}
