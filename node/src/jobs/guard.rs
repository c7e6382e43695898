//! Keeps the store from evicting last copies, and remembers the use of the paths that it evicts.

use std::collections::BTreeMap;
use std::sync::Arc;

use attic_p2p::ids::CacheId;
use attic_store::{CacheName, Clearance, StorePathHash};

use crate::cluster::directory::provenance::is_upstream;
use crate::cluster::paths::eviction::clearance;
use crate::jobs::state::{Jobs, JobsCluster};
use crate::local::Local;

pub(crate) fn guard_eviction(jobs: &Arc<Jobs>) {
    let asked = Arc::downgrade(jobs);
    let confirming = Arc::downgrade(jobs);
    jobs.local.store.guard_eviction(
        move |cache, hash| {
            let Some(jobs) = asked.upgrade() else {
                return Clearance::Refused;
            };
            let cluster = jobs.cluster.get();
            let clearance = clearance_of(&jobs.local, cluster.as_deref(), cache, hash);
            if clearance == Clearance::Granted
                && let Some(cluster) = cluster
            {
                cluster.owners.retention.note_use(cache, hash);
            }
            clearance
        },
        move |paths| {
            if let Some(jobs) = confirming.upgrade() {
                confirm(&jobs, paths);
            }
        },
    );
}

/// In doubt, the path stays.
fn clearance_of(
    local: &Local,
    cluster: Option<&JobsCluster>,
    cache: &CacheName,
    hash: &StorePathHash,
) -> Clearance {
    let Some(cache) = local.caches.find(cache.as_str()) else {
        return Clearance::Granted;
    };
    let Some(id) = cache.settings.shared_as else {
        return Clearance::Granted;
    };
    let row = match local.store.path(&cache.name, hash) {
        Ok(Some(row)) => row,
        // A damaged path is no copy.
        Ok(None) => return Clearance::Granted,
        Err(_) => return Clearance::Refused,
    };
    // The cluster may be starting, or the cache not be reconciled since this node rejoined.
    let clearance = match cluster {
        Some(cluster) if cache.settings.left.is_none() => {
            clearance(&cluster.owners.announcer, id, &row)
        }
        Some(_) | None => Clearance::Refused,
    };
    if clearance != Clearance::Granted && is_upstream(local, &cache, &row.info) {
        return Clearance::Granted;
    }
    clearance
}

fn confirm(jobs: &Jobs, paths: Vec<(CacheName, StorePathHash)>) {
    let Some(cluster) = jobs.cluster.get() else {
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
        let copies = &cluster.owners.promises.bucket_copies;
        copies.confirm_blocking(id, hashes);
    }
}
