//! Decides which paths this node may evict. [`may_evict`] is the rule, and the other functions gather its inputs.
//!
//! The store itself picks the least recently used unpinned paths, and checks each through `jobs/eviction_guard.rs`. A
//! promised path is kept until another member or the bucket has a copy. A path that an upstream has signed can always
//! be fetched again.

use attic_p2p::ids::CacheId;
use attic_store::record::PathRow;
use attic_store::{CacheName, EvictDecision, PathInfo, StorePathHash};

use crate::caches::SharedCache;
use crate::cluster::member::Member;
use crate::cluster::provenance::is_upstream;
use crate::local_node::LocalNode;

/// The role that this node's copy of a path has in the cluster.
#[derive(Clone, Copy, Debug)]
enum CopyRole {
    /// The cluster is starting, or this node has rejoined it and not yet compared its paths with the cluster's records.
    Unknown,
    /// The path's record and promise are not in the log yet.
    Unannounced,
    /// This node has promised the path, or nobody has, so this may be the last copy. The value says whether a copy in
    /// the bucket allows the eviction. After `Unconfirmed`, the store has the bucket checked, and asks again.
    Needed(EvictDecision),
    /// Only other members have promised the path, or the cluster no longer lists it, or this node is standalone.
    Spare,
}

/// Allows evicting a copy that is spare or exists elsewhere. `is_upstream` verifies a signature, so it is called last.
fn may_evict(copy: CopyRole, is_upstream: impl FnOnce() -> bool) -> EvictDecision {
    match copy {
        CopyRole::Spare | CopyRole::Needed(EvictDecision::Granted) => EvictDecision::Granted,
        _ if is_upstream() => EvictDecision::Granted,
        CopyRole::Needed(by_bucket) => by_bucket,
        CopyRole::Unknown | CopyRole::Unannounced => EvictDecision::Refused,
    }
}

/// Returns whether the store may evict a path now. `member` is `None` while the cluster is not running.
pub(crate) fn eviction_clearance(
    local: &LocalNode,
    member: Option<&Member>,
    cache: &CacheName,
    hash: &StorePathHash,
) -> EvictDecision {
    let cache = local.caches.find(cache.as_str());
    // A cache that is not shared with the cluster has no copies to protect.
    let Some(cache) = cache.and_then(|cache| SharedCache::from_cache(&cache)) else {
        return EvictDecision::Granted;
    };
    let row = match local.store.path(&cache.name, hash) {
        Ok(Some(row)) => row,
        // A damaged path does not count as a copy.
        Ok(None) => return EvictDecision::Granted,
        Err(_) => return EvictDecision::Refused,
    };
    // `left` is set when the node leaves a cluster, and cleared once it has rejoined and compared the cache's paths.
    let copy = match member {
        Some(member) if cache.settings.left.is_none() => copy_role(member, cache.id, &row),
        Some(_) | None => CopyRole::Unknown,
    };
    may_evict(copy, || is_upstream(local, &cache, &row.info))
}

fn copy_role(member: &Member, id: CacheId, row: &PathRow) -> CopyRole {
    let hash = *row.info.path.hash();
    if member.context.is_standalone() {
        CopyRole::Spare
    } else if member.announcer.is_pending(id, &hash) {
        // This is checked before the promises, because a path stops being pending once its promise is logged.
        CopyRole::Unannounced
    } else if member.promises.must_keep(id, row) {
        CopyRole::Needed(member.bucket_copies.clearance((id, hash)))
    } else {
        CopyRole::Spare
    }
}

/// Returns whether this node could evict a stored path only after another member has promised it.
pub(crate) fn needs_handover(member: &Member, cache: &SharedCache, row: &PathRow) -> bool {
    member.promises.must_keep(cache.id, row) && !is_safe_elsewhere(member, cache, &row.info)
}

/// Returns whether an upstream or the bucket (even if `Unconfirmed`) has a path, so it can be evicted though promised.
pub(crate) fn is_safe_elsewhere(member: &Member, cache: &SharedCache, info: &PathInfo) -> bool {
    let path = (cache.id, *info.path.hash());
    let copy = CopyRole::Needed(member.bucket_copies.clearance(path));
    may_evict(copy, || is_upstream(&member.context.local, cache, info)) != EvictDecision::Refused
}

#[cfg(test)]
mod tests {
    use attic_store::EvictDecision::{Granted, Refused, Unconfirmed};

    use super::*;

    #[test]
    fn a_copy_goes_only_if_it_is_spare_or_the_bucket_or_an_upstream_has_it() {
        let rows = [
            (CopyRole::Spare, Granted),
            (CopyRole::Needed(Granted), Granted),
            (CopyRole::Needed(Unconfirmed), Unconfirmed),
            (CopyRole::Needed(Refused), Refused),
            (CopyRole::Unannounced, Refused),
            (CopyRole::Unknown, Refused),
        ];
        for (copy, without_upstream) in rows {
            assert_eq!(may_evict(copy, || false), without_upstream, "{copy:?}");
            assert_eq!(may_evict(copy, || true), Granted, "{copy:?}");
        }
    }

    #[test]
    fn no_signature_is_checked_for_a_copy_that_may_go_anyway() {
        for copy in [CopyRole::Spare, CopyRole::Needed(Granted)] {
            may_evict(copy, || panic!("checked for {copy:?}"));
        }
    }
}
