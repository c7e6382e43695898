//! Decides which paths of the cluster this node may evict.

use attic_p2p::ids::CacheId;
use attic_store::record::PathRow;
use attic_store::{Clearance, PathInfo};

use crate::caches::SharedCache;
use crate::cluster::directory::provenance::is_upstream;
use crate::cluster::network::context::ClusterContext;
use crate::cluster::paths::announce::PathAnnouncer;
use crate::cluster::paths::promises::Promises;

/// Whether a stored path of a shared cache may be evicted even if no upstream has it.
pub(crate) fn clearance(announcer: &PathAnnouncer, id: CacheId, row: &PathRow) -> Clearance {
    let promises = &announcer.promises;
    let hash = *row.info.path.hash();
    if is_alone(&promises.context) {
        Clearance::Granted
    } else if announcer.is_noted(id, &hash) {
        // The outbox first: a path leaves it once the directory has its promise.
        Clearance::Refused
    } else if promises.binds(id, row) {
        promises.bucket_copies.clearance((id, hash))
    } else {
        Clearance::Granted
    }
}

/// Whether this node could evict a path without a handover, since its bucket or an upstream has it.
pub(crate) fn is_safe_elsewhere(promises: &Promises, cache: &SharedCache, info: &PathInfo) -> bool {
    let path = (cache.id, *info.path.hash());
    promises.bucket_copies.clearance(path) != Clearance::Refused
        || is_upstream(&promises.context.local, cache, info)
}

/// With no bucket and no other member, the node evicts like a standalone one.
pub(crate) fn is_alone(context: &ClusterContext) -> bool {
    context.local.bucket.get().is_none() && context.view.is_only_member()
}
