//! Decides which members may learn of a path in a shared Nix store.
//!
//! Offering the paths in `/nix/store` must neither reveal a private path, nor bring back one that was removed or
//! quarantined.

use attic_p2p::ids::{CacheId, NodeId};
use attic_store::{PathInfo, StorePathHash};

use crate::cluster::context::ClusterContext;
use crate::directory::view::PathKey;

/// Returns the narinfos of those paths that this machine's Nix store offers to a member. This call blocks.
pub(crate) fn paths_offered_to(
    context: &ClusterContext,
    member: NodeId,
    id: CacheId,
    mut hashes: Vec<StorePathHash>,
) -> Vec<PathInfo> {
    let local = &context.local;
    let Some(cache) = local.caches.find_shared(&id) else {
        return Vec::new();
    };
    hashes.retain(|hash| !store_audience(context, (id, *hash), vec![member]).is_empty());
    local.nix_store.all_offered(&local.caches, &cache, &hashes)
}

/// Returns the `members` with which this node may talk about a path in a Nix store: those that may read both the cache
/// and the path, or none if the path is barred from Nix stores. This call blocks.
pub(crate) fn store_audience(
    context: &ClusterContext,
    path: PathKey,
    members: Vec<NodeId>,
) -> Vec<NodeId> {
    let (cache, hash) = path;
    if context.view.is_barred_from_stores(cache, &hash) {
        return Vec::new();
    }
    context.audience(path, members)
}
