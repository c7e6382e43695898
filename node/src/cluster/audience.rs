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

use attic_p2p::ids::{CacheId, NodeId};
use attic_store::StorePathHash;

use crate::caches::Cache;
use crate::caches::local::Local;
use crate::cluster::view::DirectoryView;

#[derive(Clone)]
pub(crate) struct Audience {
    local: Arc<Local>,
    view: DirectoryView,
}

impl Audience {
    pub(crate) fn new(local: Arc<Local>, view: DirectoryView) -> Audience {
        Audience { local, view }
    }

    /// Filters `peers` to the nodes that may be queried for the path, preserving order. Blocks.
    pub(crate) fn of(
        &self,
        (cache, hash): (CacheId, StorePathHash),
        peers: Vec<NodeId>,
    ) -> Vec<NodeId> {
        let snapshot = self.local.caches.snapshot();
        let private = snapshot.values().filter(|local| !local.settings.public);
        let secret = private.filter(|local| self.has(local, &hash));
        let mut circles: Vec<Option<CacheId>> =
            secret.map(|local| local.settings.shared_as).collect();
        circles.push(Some(cache));
        let is_in = |node: NodeId| {
            let mut circles = circles.iter();
            circles.all(|circle| circle.is_some_and(|cache| self.view.may_read(node, cache)))
        };
        peers.into_iter().filter(|node| is_in(*node)).collect()
    }

    /// Whether the cache has the path on any node. True on error.
    fn has(&self, local: &Cache, hash: &StorePathHash) -> bool {
        let here = self.local.store.path(&local.name, hash);
        let elsewhere = |cache| self.view.is_announced(cache, hash);
        !matches!(here, Ok(None)) || local.settings.shared_as.is_some_and(elsewhere)
    }
}
