//! Decides which members may learn of a path in a Nix store.

use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::record::DelReason;
use attic_store::{PathInfo, StorePathHash};

use crate::cluster::directory::view::{DirectoryView, PathKey};
use crate::cluster::network::context::ClusterContext;

/// The narinfos of those paths that this machine's Nix store offers to a member. Blocks.
pub(crate) fn offered_to(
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

/// The `members` with which this node may talk about a path in a Nix store: its
/// [audience](ClusterContext::audience), unless it is [barred](is_barred_from_stores). Blocks.
pub(crate) fn store_audience(
    context: &ClusterContext,
    path: PathKey,
    members: Vec<NodeId>,
) -> Vec<NodeId> {
    let (cache, hash) = path;
    if is_barred_from_stores(&context.view, cache, &hash) {
        return Vec::new();
    }
    context.audience(path, members)
}

/// Whether a path is neither offered from a Nix store nor fetched from one. After a quarantine that
/// lasts even if a clean build is pushed, since a store may still have the bad one. Blocks.
pub(crate) fn is_barred_from_stores(
    view: &DirectoryView,
    cache: CacheId,
    hash: &StorePathHash,
) -> bool {
    let was_quarantined = view.directory().quarantined_at(cache, *hash).is_some();
    was_quarantined || is_removed(view, cache, hash)
}

/// Whether somebody has taken the path out of the cache on purpose. Blocks.
pub(crate) fn is_removed(view: &DirectoryView, cache: CacheId, hash: &StorePathHash) -> bool {
    match view.removal_reason(cache, hash) {
        Some(DelReason::Removed | DelReason::Quarantine) => true,
        Some(DelReason::Expired) | None => false,
    }
}
