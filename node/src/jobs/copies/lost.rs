//! Finds the paths that have no copy left anywhere, for `status`. An offline member still counts as having its copies.
//! The *directory* (`view`) is what the members' logs say about all paths. All functions here block.

use attic_p2p::copies::LogSyncState;
use attic_p2p::record::VersionTag;
use attic_store::{StorePath, StorePathHash};

use crate::api::cluster::{LostPath, LostPaths};
use crate::caches::SharedCache;
use crate::cluster::directory::provenance::is_upstream;
use crate::cluster::membership::members::now;
use crate::cluster::network::context::ClusterContext;
use crate::cluster::paths::eviction::is_standalone;
use crate::cluster::paths::promises::PromiseLedger;
use crate::cluster::paths::promises::shortage::LostPathList;

/// Scans the directory, and stores the result for [`lost_paths`].
pub(crate) fn count_lost(promises: &PromiseLedger) {
    let context = &promises.context;
    let mut lost = LostPathList::default();
    for cache in context.local.caches.shared() {
        for hash in context.view.hashes(cache.id) {
            if path_if_lost(context, &cache, hash).is_none() {
                continue;
            }
            if lost.listed.len() < LISTED_MAX {
                lost.listed.push((cache.id, hash));
            } else {
                lost.unlisted += 1;
            }
        }
    }
    promises.shortage.set_lost(lost);
}

/// Returns the lost paths of the last count, without those that were pushed or removed since.
pub(crate) fn lost_paths(promises: &PromiseLedger) -> LostPaths {
    let context = &promises.context;
    let LostPathList { listed, unlisted } = promises.shortage.lost();
    // While this node is still fetching the logs, a record yet to come may show that a member keeps the path.
    if listed.is_empty() || context.view.sync_state() == LogSyncState::CatchingUp {
        return LostPaths::default();
    }
    let mut paths = Vec::new();
    for (id, hash) in listed {
        if let Some(cache) = context.local.caches.find_shared(&id)
            && let Some(path) = path_if_lost(context, &cache, hash)
        {
            let cache = cache.name.clone();
            paths.push(LostPath { cache, path });
        }
    }
    LostPaths {
        count: paths.len() as u64 + unlisted,
        paths,
    }
}

/// Returns the path if no member, no bucket (`may_be_durable`) and no upstream cache has it. Its signature is verified
/// last, so that the paths that are not lost cost no such check.
fn path_if_lost(
    context: &ClusterContext,
    cache: &SharedCache,
    hash: StorePathHash,
) -> Option<StorePath> {
    let ClusterContext { local, view, .. } = context;
    if is_on_a_member(context, cache, hash)
        || view.may_be_durable(cache.id, hash)
        || !matches!(local.store.path(&cache.name, &hash), Ok(None))
    {
        return None;
    }
    // The only member of a cluster may evict its own pushes. That is not a loss, unless it relied on a bucket for them.
    if is_standalone(context)
        && view.own_record(cache.id, &hash).is_some()
        && !view.was_made_durable(cache.id, hash)
    {
        return None;
    }
    let info = view.unverified_path(cache.id, &hash)?.info;
    if is_upstream(local, cache, &info) {
        return None;
    }
    Some(view.path(cache.id, &hash)?.info.path)
}

/// Returns whether a member has promised to keep a version of the path, or has announced its NAR.
fn is_on_a_member(context: &ClusterContext, cache: &SharedCache, hash: StorePathHash) -> bool {
    let directory = context.view.directory();
    let is_member =
        |node| directory.is_current(node) && directory.gone_since(node, now()).is_none();
    directory.versions(cache.id, hash).into_iter().any(|nar| {
        let mut promisers = directory.promisers(cache.id, VersionTag::new(&hash, nar));
        promisers.any(is_member) || directory.holders(nar).into_iter().any(is_member)
    })
}

/// This many lost paths are listed by name. Any others are only counted.
const LISTED_MAX: usize = 1000;
