//! Selects the peers that may be queried for a path.
//!
//! A query reveals the path to its recipient. Nix asks all its caches for every path, so public
//! caches get requests for private paths, and forwarding them to all peers would leak the private
//! cache's contents. A path known to be in a private cache is therefore looked up only among that
//! cache's readers, whichever cache the client asked. If the private cache is not shared, no peer
//! is queried.
//!
//! This cannot hide a path requested before it is known to be private, because its announcement is
//! in flight or it has not been pushed yet.

use std::sync::Arc;

use attic_p2p::ids::NodeId;
use attic_store::StorePathHash;

use crate::bucket::backlog::Key;
use crate::caches::Cache;
use crate::cluster::view::DirectoryView;
use crate::local::Local;

#[derive(Clone)]
pub(crate) struct Audience {
    pub(super) local: Arc<Local>,
    pub(super) view: DirectoryView,
}

impl Audience {
    /// Filters `peers` to the nodes that may be queried for the path, preserving order. Blocks.
    pub(crate) fn of(&self, (cache, hash): Key, mut peers: Vec<NodeId>) -> Vec<NodeId> {
        let snapshot = self.local.caches.snapshot();
        let private = snapshot.values().filter(|local| !local.settings.public);
        let secret = private.filter(|local| self.has(local, &hash));
        let shared_as = secret.map(|local| local.settings.shared_as);
        for cache in shared_as.chain([Some(cache)]) {
            peers.retain(|node| cache.is_some_and(|cache| self.view.may_read(*node, cache)));
        }
        peers
    }

    /// Whether the cache has the path on any node. True on error.
    fn has(&self, local: &Cache, hash: &StorePathHash) -> bool {
        let here = self.local.store.path(&local.name, hash);
        let elsewhere = |cache| self.view.is_announced(cache, hash);
        !matches!(here, Ok(None)) || local.settings.shared_as.is_some_and(elsewhere)
    }
}
