//! Records that a client has used paths as inputs of a build. That counts like a download, and delays their expiry.

use attic_store::{StoreError, StorePathHash};

use crate::auth::Caller;
use crate::service::Services;
use crate::sys::clock::unix_now;

/// Updates the paths' time of last use in each cache that has them, and that the caller may use. Blocks on the disk.
pub(crate) fn record_uses(
    services: &Services,
    caller: &Caller,
    paths: &[StorePathHash],
) -> Result<(), StoreError> {
    let local = &services.local;
    for cache in local.caches.snapshot().values() {
        if !services.may_read(caller, cache) && !services.rights(caller, cache.name.as_str()).push {
            continue;
        }
        let shared = services.as_shared(cache);
        for hash in paths {
            if local.store.listed_path(&cache.name, hash)?.is_some() {
                local.store.touch(&cache.name, hash, unix_now());
            }
            // Another member may store the path. The use is then recorded for the cluster, where it expires too.
            if let Some((shared, cluster)) = &shared
                && cluster.context.view.is_announced(shared.id, hash)
            {
                cluster.member.retention.record_read(cache, *hash);
            }
        }
    }
    Ok(())
}
