//! Removes or quarantines paths of a cache, on all members if it is shared. The closure of a pin stays unless the
//! removal is forced.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::quarantine::tags_to_list;
use attic_p2p::record::{NarTag, RemovalMarks};
use attic_store::record::PathRow;
use attic_store::topological::references_first;
use attic_store::{PathInfo, StoreError, StorePath, StorePathHash};

use crate::api::failure::Failure;
use crate::api::{PinnedPath, RemoveReply, RemoveRequest};
use crate::auth::Caller;
use crate::caches::Cache;
use crate::caches::contents::{CacheContents, CachedPath, closure};
use crate::cluster::paths::flush::await_acknowledged;
use crate::cluster::paths::sole_copies::SoleCopyFinder;
use crate::local_node::LocalNode;
use crate::service::Services;
use crate::service::caches::browse::SCAN_TIME_MAX;
use crate::service::caches::manage::require_write_access;
use crate::sys::clock::unix_now;
use crate::sys::log::chain;

/// Carries out a removal or its dry run, and reports what happened to each path.
pub(crate) async fn remove(
    services: &Arc<Services>,
    caller: Caller,
    cache: Arc<Cache>,
    request: RemoveRequest,
) -> Result<RemoveReply, Failure> {
    let shared = require_write_access(services, &cache)?;
    services.store_downloads().await;
    let is_dry_run = request.dry_run;
    // A push that has finished elsewhere would survive a removal that does not name its records.
    if let Some((shared, cluster)) = &shared
        && !is_dry_run
    {
        await_acknowledged(&cluster.context, shared.id).await;
    }
    let removal =
        services.blocking(move |services| remove_paths(services, &caller, &cache, &request));
    let mut reply = removal.await?;
    // If paths were removed, or absent ones barred from automatic pushes, `unheard` says that no peer knows of it yet.
    if let Some((_, cluster)) = shared
        && !is_dry_run
        && (!reply.removed.is_empty() || (reply.absent_quarantined && !reply.absent.is_empty()))
    {
        reply.unheard = cluster.is_log_undelivered().await;
    }
    Ok(reply)
}

/// The part of [`remove`] that blocks on the disk.
pub(crate) fn remove_paths(
    services: &Services,
    caller: &Caller,
    cache: &Cache,
    request: &RemoveRequest,
) -> Result<RemoveReply, Failure> {
    let contents = services.local.contents(cache);
    let sharing = services.as_shared(cache);
    let _references = (!request.dry_run).then(|| cache.lifecycle.references.write());
    let pinned = match pinned_paths(services, caller, cache, &contents) {
        // A forced removal must work on a damaged store too.
        Err(_) if request.force => BTreeMap::new(),
        pinned => pinned?,
    };
    let mut reply = RemoveReply::default();
    let mut infos = BTreeMap::new();
    let mut rows = Vec::new();
    let mut requested: BTreeSet<_> = request.paths.iter().copied().collect();
    if request.closure {
        requested.extend(removable_closure(&contents, &requested)?);
    }
    for hash in &requested {
        let found = await_record(services, cache, hash, || contents.listed_path(hash))?;
        let (info, row) = match found {
            Some(CachedPath::Stored(row)) => (row.info.clone(), Some(row)),
            Some(CachedPath::Announced(record)) => (record.info, None),
            None => {
                reply.absent.push(*hash);
                continue;
            }
        };
        let path = info.path.clone();
        if !request.force
            && let Some(pin) = pinned.get(hash).cloned()
        {
            reply.pinned.push(PinnedPath { path, pin });
        } else {
            reply.removed.push(path);
            infos.insert(*hash, info);
            rows.extend(row);
        }
    }
    let mut to_remove = referrers_first(&infos);
    if request.quarantine {
        // Absent paths are quarantined too, because Nix stores may still have them.
        to_remove.extend(&reply.absent);
        reply.absent_quarantined = true;
    }
    reply.shared = sharing.is_some();
    // Errors are ignored, because removing must work on a damaged store too.
    let removed = to_remove.iter().copied().collect();
    let needed = contents.needed_by_others(&removed);
    if services.may_read(caller, cache)
        && let Ok(needed) = &needed
    {
        // Only readers learn of referrers.
        reply.needed_by = referrers(&contents, &removed, needed).unwrap_or_default();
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
        if let Some((shared, cluster)) = sharing {
            // The paths are hidden until the removal is applied. This node's promises to keep copies of them end too.
            cluster.member.finder.hide(shared.id, &to_remove);
            let member = &cluster.member;
            let quarantine = request.quarantine_kind();
            let mut final_paths = needed.unwrap_or(removed);
            final_paths.extend(pinned.into_keys());
            if request.force {
                final_paths.extend(&request.paths);
            }
            let upstreams = SoleCopyFinder::new(&cluster.context, shared.clone());
            let marks_of = |hash: &StorePathHash| match infos.get(hash) {
                Some(info) if quarantine.is_none() => RemovalMarks {
                    is_unneeded: !final_paths.contains(hash),
                    is_sole_source: !upstreams.is_upstream(info),
                },
                Some(_) | None => RemovalMarks::default(),
            };
            let paths: Vec<_> = to_remove
                .iter()
                .map(|hash| (*hash, marks_of(hash)))
                .collect();
            member
                .announcer
                .remove(&shared, &paths, &rows, quarantine)?;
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

/// Returns the closure of `roots`, without what other paths of the cache need, on any node.
fn removable_closure(
    contents: &CacheContents<'_>,
    roots: &BTreeSet<StorePathHash>,
) -> Result<Vec<StorePathHash>, Failure> {
    let mut removable = BTreeMap::new();
    closure(roots.iter().copied(), |hash| {
        let info = contents.listed_path(hash)?.map(CachedPath::into_info);
        removable.extend(info.clone().map(|info| (*hash, info)));
        Ok::<_, Failure>(info)
    })?;
    let needed = contents.needed_by_others(&removable.keys().copied().collect())?;
    closure(needed, |hash| Ok::<_, Failure>(removable.remove(hash)))?;
    Ok(removable.into_keys().collect())
}

fn referrers_first(paths: &BTreeMap<StorePathHash, PathInfo>) -> Vec<StorePathHash> {
    let mut order = references_first(paths.keys().copied(), |hash| {
        let references = paths[&hash].references.iter().map(|path| *path.hash());
        references.filter(|reference| paths.contains_key(reference))
    });
    order.reverse();
    order
}

/// A few paths outside of `paths` that refer to one of `needed`. If there are any, this scans the cache.
fn referrers(
    contents: &CacheContents<'_>,
    paths: &BTreeSet<StorePathHash>,
    needed: &BTreeSet<StorePathHash>,
) -> Result<Vec<StorePath>, Failure> {
    if needed.is_empty() {
        return Ok(Vec::new());
    }
    let refers = |info: &PathInfo| {
        let mut references = info.references.iter();
        !paths.contains(info.path.hash()) && references.any(|path| needed.contains(path.hash()))
    };
    let found = contents.search(None, REFERRERS_MAX, SCAN_TIME_MAX, refers)?;
    Ok(found.into_iter().map(|info| info.path).collect())
}

/// Looks a path up with `find`. If a peer has just reported it, waits briefly for its record, without which it can be
/// neither removed nor pinned.
pub(super) fn await_record(
    services: &Services,
    cache: &Cache,
    hash: &StorePathHash,
    find: impl Fn() -> Result<Option<CachedPath>, StoreError>,
) -> Result<Option<CachedPath>, StoreError> {
    let started = Instant::now();
    loop {
        let is_reported = services.reported_path(cache, hash).is_some();
        let found = find()?;
        if found.is_some() || !is_reported || started.elapsed() > GOSSIP_WAIT_MAX {
            return Ok(found);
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
    contents: &CacheContents<'_>,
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
        closure([*pin.path.hash()], |hash| {
            if pinned.contains_key(hash) {
                return Ok(None);
            }
            pinned.insert(*hash, pin.name.clone());
            Ok::<_, StoreError>(contents.listed_path(hash)?.map(CachedPath::into_info))
        })?;
    }
    Ok(pinned)
}

const REFERRERS_MAX: usize = 10;
/// How long a removal waits for a peer-reported path to reach the directory.
const GOSSIP_WAIT_MAX: Duration = Duration::from_secs(2);
const GOSSIP_PAUSE: Duration = Duration::from_millis(50);
