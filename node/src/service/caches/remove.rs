//! Removes or quarantines paths of a cache, on all members if it is shared. The closure of a pin stays unless the
//! removal is forced.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::{Duration, Instant};

use attic_p2p::quarantine::tags_to_list;
use attic_p2p::record::NarTag;
use attic_store::record::PathRow;
use attic_store::references::ReferenceGraph;
use attic_store::{PathInfo, StoreError, StorePath, StorePathHash};

use crate::api::failure::Failure;
use crate::api::{PinnedPath, RemoveReply, RemoveRequest};
use crate::auth::Caller;
use crate::caches::Cache;
use crate::local_node::LocalNode;
use crate::service::Services;
use crate::service::caches::browse::scan;
use crate::sys::clock::unix_now;
use crate::sys::log::chain;

/// Carries out a removal or its dry run, and reports what happened to each path. Blocks on the disk.
pub(crate) fn remove_paths(
    services: &Services,
    caller: &Caller,
    cache: &Cache,
    request: &RemoveRequest,
) -> Result<RemoveReply, Failure> {
    let pinned = if request.force {
        BTreeMap::new()
    } else {
        pinned_paths(services, caller, cache)?
    };
    let mut reply = RemoveReply::default();
    let mut to_remove = Vec::new();
    let mut rows = Vec::new();
    let mut requested: BTreeSet<_> = request.paths.iter().copied().collect();
    if request.closure {
        requested.extend(removable_closure(services, cache, &requested)?);
    }
    for hash in &requested {
        let row = services.local.store.listed_path(&cache.name, hash)?;
        let path = row.as_ref().map(|row| row.info.path.clone());
        let path = path.or_else(|| find_remote_path(services, cache, hash));
        match (path, pinned.get(hash).cloned()) {
            (None, _) => reply.absent.push(*hash),
            (Some(path), Some(pin)) => reply.pinned.push(PinnedPath { path, pin }),
            (Some(path), None) => {
                reply.removed.push(path);
                to_remove.push(*hash);
                rows.extend(row);
            }
        }
    }
    if request.quarantine {
        // Absent paths are quarantined too, because Nix stores may still have them.
        to_remove.extend(&reply.absent);
        reply.absent_quarantined = true;
    }
    reply.shared = services.as_shared(cache).is_some();
    if services.may_read(caller, cache) {
        // Only readers learn of referrers. Errors are ignored, because removing must work on a damaged store too.
        reply.needed_by =
            referrers(services, cache, &to_remove.iter().copied().collect()).unwrap_or_default();
    }
    if !request.dry_run {
        // The locks keep a concurrent re-signing from writing a removed row back.
        let locks = cache.lifecycle.paths.lock(&to_remove);
        // The rows are deleted first, so that a full disk gets space for announcing the removal in this node's log.
        services.local.store.remove(&cache.name, &to_remove)?;
        drop(locks);
        for hash in &to_remove {
            services.local.narinfos.invalidate(&(cache.serial, *hash));
        }
        if let Some((shared, cluster)) = services.as_shared(cache) {
            // The paths are hidden until the removal is applied. This node's promises to keep copies of them end too.
            cluster.member.finder.hide(shared.id, &to_remove);
            let member = &cluster.member;
            let quarantine = request.quarantine_kind();
            member
                .announcer
                .remove(&shared, &to_remove, &rows, quarantine)?;
            member.promises.withdraw_deleted(&shared, &rows)?;
        } else if let Err(error) = remember(&services.local, cache, &to_remove, &rows, request) {
            // Removing must work on a full disk.
            tracing::warn!(
                cause = chain(&error),
                "an import or an unattended push may bring removed paths back"
            );
        }
    }
    Ok(reply)
}

/// Records a removal from an unshared cache in a file, so that imports and automatic pushes do not undo it.
fn remember(
    local: &LocalNode,
    cache: &Cache,
    hashes: &[StorePathHash],
    rows: &[PathRow],
    request: &RemoveRequest,
) -> io::Result<()> {
    local.write_with_reserve(|| {
        if let Some(kind) = request.quarantine_kind() {
            let now = unix_now();
            let quarantines = hashes.iter().map(|hash| (*hash, now)).collect();
            let version = |PathRow { info, .. }: &PathRow| {
                let tags = tags_to_list::<u64>(kind, [NarTag::of(&info.nar_hash)], &[]);
                (
                    *info.path.hash(),
                    tags.into_iter().map(|tag| (now, tag)).collect(),
                )
            };
            let versions = rows.iter().map(version).collect();
            local
                .removals
                .add_quarantines(&cache.name, &quarantines, &versions)?;
        }
        local.removals.add(&cache.name, hashes)
    })
}

/// Returns the closure of `roots`, without the paths that other paths of the cache need, on any node.
fn removable_closure(
    services: &Services,
    cache: &Cache,
    roots: &BTreeSet<StorePathHash>,
) -> Result<BTreeSet<StorePathHash>, Failure> {
    let mut graph = ReferenceGraph::default();
    let mut seen = roots.clone();
    let mut todo: Vec<_> = roots.iter().copied().collect();
    while let Some(hash) = todo.pop() {
        if let Some(info) = find_listed(services, cache, &hash)? {
            let references = info.references.iter().map(|path| *path.hash());
            todo.extend(references.filter(|hash| seen.insert(*hash)));
            graph.insert(&info);
        }
    }
    let closure = graph.closure(roots);
    Ok(graph.removable(roots, &needed_by_others(services, cache, &closure)?))
}

/// Those of `paths` to which another path of the cache refers.
fn needed_by_others(
    services: &Services,
    cache: &Cache,
    paths: &BTreeSet<StorePathHash>,
) -> Result<BTreeSet<StorePathHash>, Failure> {
    let mut unreferenced = paths.clone();
    let store = &services.local.store;
    store.retain_unreferenced(&cache.name, &mut unreferenced, paths)?;
    if let Some((shared, cluster)) = services.as_shared(cache) {
        let view = &cluster.context.view;
        let searched = view.retain_unreferenced(shared.id, &mut unreferenced, paths);
        searched.map_err(Failure::internal)?;
    }
    Ok(paths - &unreferenced)
}

/// A few other paths that refer to one of `paths`. If there are any, this scans the cache.
fn referrers(
    services: &Services,
    cache: &Cache,
    paths: &BTreeSet<StorePathHash>,
) -> Result<Vec<StorePath>, Failure> {
    let needed = needed_by_others(services, cache, paths)?;
    if needed.is_empty() {
        return Ok(Vec::new());
    }
    let refers = |info: &PathInfo| {
        let mut references = info.references.iter();
        !paths.contains(info.path.hash()) && references.any(|path| needed.contains(path.hash()))
    };
    let found = scan(services, cache, refers, REFERRERS_MAX)?;
    Ok(found.into_iter().map(|info| info.path).collect())
}

/// Looks a path up in the store, even if it is damaged, and then in the directory.
fn find_listed(
    services: &Services,
    cache: &Cache,
    hash: &StorePathHash,
) -> Result<Option<PathInfo>, StoreError> {
    let row = services.local.store.listed_path(&cache.name, hash)?;
    Ok(row
        .map(|row| row.info)
        .or_else(|| services.announced_path(cache, hash)))
}

/// Looks up a path that only other members store. If a peer has just reported it, waits briefly for its record.
pub(crate) fn find_remote_path(
    services: &Services,
    cache: &Cache,
    hash: &StorePathHash,
) -> Option<StorePath> {
    let (shared, cluster) = services.as_shared(cache)?;
    let started = Instant::now();
    loop {
        if let Some(record) = cluster.context.view.path(shared.id, hash) {
            return Some(record.info.path);
        }
        // Only paths in the directory can be removed. A path that a peer reported will be there soon.
        cluster.member.finder.found_by_query(shared.id, hash)?;
        if started.elapsed() > GOSSIP_WAIT_MAX {
            return None;
        }
        std::thread::sleep(GOSSIP_PAUSE);
    }
}

/// Every path in a pin's closure, with the name of one pin that covers it. The name is empty if
/// the caller may not see that pin.
fn pinned_paths(
    services: &Services,
    caller: &Caller,
    cache: &Cache,
) -> Result<BTreeMap<StorePathHash, String>, StoreError> {
    let mut pinned = BTreeMap::new();
    let may_read = services.may_read(caller, cache);
    let mut pins = services.pins(cache, None)?;
    // Published pins come first, so that a path with several pins gets one whose name may be shown.
    pins.sort_by_key(|pin| !pin.published);
    for mut pin in pins {
        let may_see = *caller == Caller::Admin || (pin.published && may_read);
        if !may_see {
            pin.name.clear();
        }
        let mut todo = vec![*pin.path.hash()];
        while let Some(hash) = todo.pop() {
            if pinned.contains_key(&hash) {
                continue;
            }
            pinned.insert(hash, pin.name.clone());
            let info = find_listed(services, cache, &hash)?;
            let references = info.iter().flat_map(|info| &info.references);
            todo.extend(references.map(|path| *path.hash()));
        }
    }
    Ok(pinned)
}

const REFERRERS_MAX: usize = 10;
/// How long a removal waits for a peer-reported path to reach the directory.
const GOSSIP_WAIT_MAX: Duration = Duration::from_secs(2);
const GOSSIP_PAUSE: Duration = Duration::from_millis(50);
