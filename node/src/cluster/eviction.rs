//! Decides which paths of the cluster this node may evict, and gives promises to keep them.

use attic_p2p::ids::{CacheId, NodeId};
use attic_store::{NarHash, Store, StoreError, StorePathHash};

use crate::cluster::announce::Announcer;
use crate::cluster::view::PathKey;
use crate::local::Local;
use crate::sys::log::chain;

pub(crate) fn must_keep(announcer: &Announcer, key @ (cache, hash): PathKey) -> bool {
    if is_alone(announcer) {
        return false;
    }
    let is_own = announcer.is_noted(cache, &hash) || announcer.is_announced_here(cache, &hash);
    let handover = announcer.last_copies.handover(&key);
    handover.must_keep(is_own, |holder| promise_counts(announcer, holder, key))
        && !announcer.view.is_durable(cache, hash)
}

/// Whether the promise of a node to keep a path still counts.
fn promise_counts(announcer: &Announcer, holder: NodeId, (cache, hash): PathKey) -> bool {
    let record = announcer.view.path(cache, &hash);
    let holds = |nar: &NarHash| announcer.view.holders(nar).contains(&holder);
    record.is_some_and(|record| holds(&record.info.nar_hash))
        && may_promise(announcer, holder, cache)
}

/// Whether the promise of a node to keep paths of a cache would count.
pub(crate) fn may_promise(announcer: &Announcer, node: NodeId, cache: CacheId) -> bool {
    let is_in = announcer.view.left_at(node).is_none() && !announcer.view.is_excluded(node);
    is_in && announcer.view.may_write(node, cache) && announcer.view.may_read(node, cache)
}

/// With no bucket and no other member, the node evicts like a standalone one.
pub(crate) fn is_alone(announcer: &Announcer) -> bool {
    announcer.local.bucket.get().is_none() && announcer.view.is_only_member()
}

/// Promises to keep paths for a peer. Returns one result per hash.
pub(crate) fn promise(
    announcer: &Announcer,
    from: NodeId,
    id: CacheId,
    hashes: &[StorePathHash],
) -> Vec<bool> {
    let may = announcer.view.may_write(from, id)
        && may_promise(announcer, announcer.me, id)
        && fill_percent(&announcer.local) < PROMISE_PERCENT;
    let Some(cache) = announcer.local.caches.find_shared(&id).filter(|_| may) else {
        return vec![false; hashes.len()];
    };
    // No path may be evicted between the check and the promise.
    let promised = announcer.local.store.while_nothing_is_evicted(|| {
        let mut whole = Vec::new();
        for hash in hashes {
            if let Some(row) = announcer.local.store.path(&cache.name, hash)?
                && let Some(record) = announcer.view.path(id, hash)
                && record.info.nar_hash == row.info.nar_hash
                && announcer.local.store.nar(&row.info.nar_hash)?.is_some()
            {
                whole.push(*hash);
            }
        }
        Ok::<_, StoreError>(announcer.last_copies.promise(id, &whole))
    });
    match promised {
        Ok(Ok(promised)) => return hashes.iter().map(|hash| promised.contains(hash)).collect(),
        Ok(Err(error)) => tracing::warn!(%error, "promises cannot be written"),
        Err(error) => tracing::error!(cause = chain(&error), "paths cannot be promised"),
    }
    vec![false; hashes.len()]
}

/// How full the store is, in percent of its cap.
pub(crate) fn fill_percent(local: &Local) -> u64 {
    let usage = local.store.usage();
    let bytes = usage.pack_bytes + usage.derived_bytes;
    usage.size_cap.map_or(0, |cap| bytes / (cap / 100).max(1))
}

/// Whether space is short enough to drop idle uploads before evicting paths.
pub(crate) fn is_near_cap(store: &Store) -> bool {
    bytes_above(store, SHORT_OF_SPACE_PERCENT) > 0
}

/// The bytes by which the store exceeds a share of its size cap.
pub(crate) fn bytes_above(store: &Store, percent: u64) -> u64 {
    let usage = store.usage();
    let mark = usage.size_cap.map_or(u64::MAX, |cap| cap / 100 * percent);
    (usage.pack_bytes + usage.derived_bytes).saturating_sub(mark)
}

/// Store usage, in percent, at which a node stops giving promises.
const PROMISE_PERCENT: u64 = 90;
const SHORT_OF_SPACE_PERCENT: u64 = 75;
