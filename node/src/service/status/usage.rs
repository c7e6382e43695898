//! Reports the disk usage of each cache, and why its paths are stored on this node. Blocks on the disk.

use attic_p2p::record::OriginalPush;
use attic_store::StoreError;
use attic_store::record::PathRow;

use crate::api::inspect::UsageByReason;
use crate::api::path_filter::UpstreamKeys;
use crate::api::{CacheUsage, UsageReply};
use crate::caches::Cache;
use crate::service::Services;

/// Reports the usage of the store and of each cache. `with_reasons` is slower, because it scans the paths.
pub(crate) fn node_usage(
    services: &Services,
    with_reasons: bool,
) -> Result<UsageReply, StoreError> {
    let local = &services.local;
    let mut caches = Vec::new();
    for cache in local.caches.snapshot().values() {
        let totals = local.store.totals(&cache.name)?;
        let reasons = with_reasons.then(|| sum_usage(services, cache, totals.paths));
        caches.push(CacheUsage {
            name: cache.name.clone(),
            paths: totals.paths,
            nar_bytes: totals.nar_bytes,
            file_bytes: totals.file_bytes,
            quota: cache.settings.quota,
            reasons: reasons.transpose()?,
        });
    }
    Ok(UsageReply {
        caches,
        store: local.usage(),
    })
}

/// Why this node stores a path: it was pushed here, fetched for Nix, or copied to keep it for the cluster.
enum StorageReason {
    Pushed,
    Fetched,
    Copy,
}

/// Sums up a cache's paths by why they are stored. A large cache is sampled, and scaled up to its total of `paths`.
fn sum_usage(services: &Services, cache: &Cache, paths: u64) -> Result<UsageByReason, StoreError> {
    let store = &services.local.store;
    let upstream = UpstreamKeys::all_for_cache(&cache.view());
    let mut reasons = UsageByReason::default();
    let mut seen = 0;
    let mut after = None;
    // The order is that of the hashes, so the first paths are a fair sample.
    while seen < SAMPLE_LEN {
        let rows = store.paths(&cache.name, after, PAGE_LEN)?;
        let Some(last) = rows.last() else {
            return Ok(reasons);
        };
        after = Some(*last.info.path.hash());
        seen += rows.len() as u64;
        for row in &rows {
            let totals = match storage_reason(services, cache, &upstream, row) {
                StorageReason::Pushed => &mut reasons.pushed,
                StorageReason::Fetched => &mut reasons.fetched,
                StorageReason::Copy => &mut reasons.copies,
            };
            totals.paths += 1;
            let nar = store.nar(&row.info.nar_hash)?;
            totals.file_bytes += nar.map_or(0, |nar| nar.file_size);
        }
    }
    reasons.is_estimate = paths > seen;
    for totals in [
        &mut reasons.pushed,
        &mut reasons.fetched,
        &mut reasons.copies,
    ] {
        totals.paths = totals.paths * paths / seen;
        totals.file_bytes =
            (u128::from(totals.file_bytes) * u128::from(paths) / u128::from(seen)) as u64;
    }
    Ok(reasons)
}

/// Infers the reason from the nodes to which the path was pushed (`pushers`), and from what this node has announced.
fn storage_reason(
    services: &Services,
    cache: &Cache,
    upstream: &UpstreamKeys,
    row: &PathRow,
) -> StorageReason {
    let me = services.local.identity().node_id();
    if row.pushers.contains(me.as_bytes()) {
        return StorageReason::Pushed;
    }
    // A path without pushers was stored by an older version, or fetched from an upstream, whose signature shows that.
    let by_signature = || match upstream.key_name(&row.info, &cache.settings.store_dir) {
        Some(_) => StorageReason::Fetched,
        None => StorageReason::Pushed,
    };
    let Some((shared, cluster)) = services.as_shared(cache) else {
        // No cluster shares this cache, so the path cannot be a copy that is kept for one.
        return if row.pushers.is_empty() {
            by_signature()
        } else {
            StorageReason::Fetched
        };
    };
    if row.pushers.is_empty()
        && let Some(record) = cluster
            .context
            .view
            .own_record(shared.id, row.info.path.hash())
    {
        // This node has announced the path. `Repeat(0)` means that it was never pushed, but taken from a Nix store.
        let is_from_nix_store = matches!(record.origin, OriginalPush::Repeat(at) if at.0 == 0);
        return if is_from_nix_store {
            StorageReason::Fetched
        } else {
            by_signature()
        };
    }
    if cluster.member.promises.is_promised(shared.id, row) {
        StorageReason::Copy
    } else {
        StorageReason::Fetched
    }
}

const SAMPLE_LEN: u64 = 50 * PAGE_LEN as u64;
const PAGE_LEN: usize = 1024;
