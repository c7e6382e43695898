//! Keeps the store from evicting a path whose copy the cluster still relies on.
//!
//! The store evicts paths to stay below its size cap. It knows nothing of the cluster, so the node installs two
//! callbacks in it at startup. They hold weak references, because the context that they use owns the store.

use std::collections::BTreeMap;
use std::sync::Arc;

use attic_p2p::ids::CacheId;
use attic_store::{CacheName, EvictDecision, StorePathHash};

use crate::jobs::context::JobContext;
use crate::jobs::copies::eviction::eviction_clearance;

/// Installs the callbacks. The first decides whether a path may be evicted, and if so remembers its last use for
/// expiry. The second looks in the bucket for the paths that may be evicted only if they are there.
pub(crate) fn install_eviction_guard(jobs: &Arc<JobContext>) {
    let jobs_for_clearance = Arc::downgrade(jobs);
    let jobs_for_confirm = Arc::downgrade(jobs);
    jobs.local.store.set_eviction_guard(
        move |cache, hash| {
            let Some(jobs) = jobs_for_clearance.upgrade() else {
                return EvictDecision::Refused;
            };
            let member = jobs.cluster.get();
            let clearance = eviction_clearance(&jobs.local, member.as_deref(), cache, hash);
            if clearance == EvictDecision::Granted
                && let Some(member) = member
            {
                member.retention.save_use(cache, hash);
            }
            clearance
        },
        move |paths| {
            if let Some(jobs) = jobs_for_confirm.upgrade() {
                confirm_in_bucket(&jobs, paths);
            }
        },
    );
}

/// Looks for paths in the cluster's S3 bucket. Those found turn from [`EvictDecision::Unconfirmed`] to granted. Blocks.
fn confirm_in_bucket(jobs: &JobContext, paths: Vec<(CacheName, StorePathHash)>) {
    let Some(member) = jobs.cluster.get() else {
        return;
    };
    let mut by_cache: BTreeMap<CacheId, Vec<StorePathHash>> = BTreeMap::new();
    for (name, hash) in paths {
        if let Some(cache) = jobs.local.caches.find(name.as_str())
            && let Some(id) = cache.settings.shared_as
        {
            by_cache.entry(id).or_default().push(hash);
        }
    }
    for (id, hashes) in by_cache {
        let copies = &member.bucket_copies;
        copies.confirm_blocking(id, hashes);
    }
}
