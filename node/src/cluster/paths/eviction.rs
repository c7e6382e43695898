//! Decides which paths of the cluster this node may evict.

use attic_p2p::ids::CacheId;
use attic_store::record::PathRow;
use attic_store::{PathInfo, Store, TrustedKeys};

use crate::caches::{Cache, SharedCache};
use crate::cluster::network::context::ClusterContext;
use crate::cluster::paths::announce::PathAnnouncer;
use crate::cluster::paths::promises::Promises;
use crate::local::Local;

/// Whether a stored path of a shared cache must stay, unless an upstream has it.
pub(crate) fn must_keep(
    announcer: &PathAnnouncer,
    promises: &Promises,
    id: CacheId,
    row: &PathRow,
) -> bool {
    let context = &promises.context;
    let hash = row.info.path.hash();
    // The outbox first: a path leaves it once the directory has its promise.
    !is_alone(context)
        && (announcer.is_noted(id, hash) || promises.binds(id, row))
        && !context.view.is_durable(id, *hash)
}

/// Whether the bucket or an upstream has a path, so that no copy has to stay.
pub(crate) fn is_safe_elsewhere(
    context: &ClusterContext,
    cache: &SharedCache,
    info: &PathInfo,
) -> bool {
    context.view.is_durable(cache.id, *info.path.hash()) || is_upstream(&context.local, cache, info)
}

/// Whether the path could be fetched again: one of the cache's upstreams signed it.
pub(crate) fn is_upstream(local: &Local, cache: &Cache, info: &PathInfo) -> bool {
    let all = local.config.upstreams.iter();
    let upstreams = all.filter(|upstream| upstream.serves(&cache.name, cache.settings.public));
    let keys = TrustedKeys::new(upstreams.flat_map(|upstream| upstream.public_keys.clone()));
    let fingerprint = info.fingerprint(&cache.settings.store_dir);
    keys.verify(&fingerprint, &info.signatures).is_some()
}

/// With no bucket and no other member, the node evicts like a standalone one.
pub(crate) fn is_alone(context: &ClusterContext) -> bool {
    context.local.bucket.get().is_none() && context.view.is_only_member()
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

const SHORT_OF_SPACE_PERCENT: u64 = 75;
