//! Finds the builds that need another copy. All of this blocks.

use std::collections::BTreeMap;

use attic_p2p::copies::{Shortfall, asks_for_copies};
use attic_p2p::directory::Directory;
use attic_p2p::ids::CacheId;
use attic_store::StorePathHash;

use crate::caches::SharedCache;
use crate::cluster::directory::provenance::is_upstream;
use crate::cluster::directory::view::Logs;
use crate::cluster::network::path_build::Build;
use crate::cluster::paths::promises::shortage::SolePushes;
use crate::cluster::paths::promises::{CopyCounter, Promises};
use crate::cluster::paths::sole::SoleCopies;

pub(super) type ByCache = BTreeMap<CacheId, Vec<StorePathHash>>;

#[derive(Default)]
pub(crate) struct Shortfalls {
    /// Stored paths that lack copies.
    pub(crate) lacking: u64,
    /// Paths that this node lacks although it keeps all.
    pub(crate) missed: u64,
    /// Paths for which this node would ask.
    pub(super) due: ByCache,
    /// For the caches whose paths should have a copy on another member.
    pub(super) sole: BTreeMap<CacheId, SolePushes>,
}

/// Scans the directory.
pub(crate) fn find_shortfalls(promises: &Promises) -> Shortfalls {
    let log_end = promises.context.view.log_end();
    let shared = promises.context.local.caches.shared();
    let caches: Vec<SoleCopies<'_>> = shared
        .into_iter()
        .map(|cache| SoleCopies::new(promises, cache))
        .filter(SoleCopies::wants_copies)
        .collect();
    let mut shortfalls = Shortfalls::default();
    let mut own = ByCache::new();
    for (id, found) in all(promises) {
        if found.is_pushed_here && !found.is_elsewhere {
            own.entry(id).or_default().push(found.build.hash);
        }
        shortfalls.lacking += u64::from(found.is_stored && found.shortfall.lacks_copies);
        shortfalls.missed += u64::from(found.shortfall.is_missed_here);
        if asks_for_copies(&found.shortfall, found.is_stored) {
            shortfalls.due.entry(id).or_default().push(found.build.hash);
        }
    }
    for copies in caches {
        let sample = copies.among(&own.remove(&copies.cache.id).unwrap_or_default());
        let sole = SolePushes {
            named: sample.paths.iter().map(|(hash, _)| *hash).collect(),
            unnamed: sample.more,
            log_end,
        };
        shortfalls.sole.insert(copies.cache.id, sole);
    }
    shortfalls
}

/// The paths that should have a copy, and have none on a peer or in the bucket. Of a long backlog,
/// only the beginning.
pub(super) fn sole_paths(promises: &Promises) -> ByCache {
    let view = &promises.context.view;
    let mut paths = ByCache::new();
    if view.is_only_member() {
        return paths;
    }
    let sole = all(promises)
        .filter(|(_, found)| found.is_stored && found.shortfall.lacks_copies && !found.is_elsewhere)
        .map(|(id, found)| (id, found.build.hash))
        .filter(|(id, hash)| !view.is_durable(*id, *hash));
    for (id, hash) in sole.take(SOLE_MAX) {
        paths.entry(id).or_default().push(hash);
    }
    paths
}

/// Whether a path is stored here, and neither in the bucket nor at an upstream.
pub(super) fn is_at_risk(promises: &Promises, id: CacheId, hash: &StorePathHash) -> bool {
    let context = &promises.context;
    let Some(cache) = context.local.caches.find_shared(&id) else {
        return false;
    };
    let row = context.local.store.path(&cache.name, hash);
    !context.view.is_durable(id, *hash)
        && matches!(row, Ok(Some(row)) if !is_upstream(&context.local, &cache, &row.info))
}

pub(super) fn is_from_upstream(promises: &Promises, id: CacheId, hash: &StorePathHash) -> bool {
    let context = &promises.context;
    let Some(cache) = context.local.caches.find_shared(&id) else {
        return false;
    };
    let record = context.view.unverified_path(id, hash);
    record.is_some_and(|record| is_upstream(&context.local, &cache, &record.info))
}

/// A build that needs another copy.
struct Found {
    build: Build,
    shortfall: Shortfall,
    is_stored: bool,
    is_elsewhere: bool,
    is_pushed_here: bool,
}

fn all(promises: &Promises) -> impl Iterator<Item = (CacheId, Found)> {
    let caches = promises.context.local.caches.shared();
    caches.into_iter().flat_map(move |cache| {
        let id = cache.id;
        let first = page(promises, &cache, None);
        let pages = std::iter::successors(Some(first), move |(_, next)| {
            Some(page(promises, &cache, Some((*next)?)))
        });
        pages
            .flat_map(|(found, _)| found)
            .map(move |found| (id, found))
    })
}

fn page(
    promises: &Promises,
    cache: &SharedCache,
    after: Option<StorePathHash>,
) -> (Vec<Found>, Option<StorePathHash>) {
    let counter = promises.copy_counter(cache.id);
    let mut found = Vec::new();
    let next = promises.context.view.read(|directory, log| {
        directory.scan(cache.id, after, SCAN_PAGE, |hash, nar| {
            found.extend(examine(
                promises,
                &counter,
                directory,
                log,
                Build { hash, nar },
            ));
        })
    });
    // Several members may have pushed a build.
    found.sort_by_key(|found| found.build);
    found.dedup_by_key(|found| found.build);
    look_up_stored(promises, cache, &mut found);
    (found, next)
}

/// The directory is locked, so a build counts as stored only if it is promised.
fn examine(
    promises: &Promises,
    counter: &CopyCounter<'_>,
    directory: &Directory,
    log: &Logs,
    build: Build,
) -> Option<Found> {
    let me = promises.context.me;
    let copies = counter.copies(directory, build);
    Some(Found {
        build,
        shortfall: counter.members.shortfall(directory, log, &copies)?,
        is_stored: copies.promised_by.contains(&me),
        is_pushed_here: directory
            .announced_at(me, counter.cache, build.hash)
            .is_some(),
        is_elsewhere: copies.promised_by.iter().any(|node| *node != me)
            || counter.members.older_holders(directory, build.nar) > 0,
    })
}

fn look_up_stored(promises: &Promises, cache: &SharedCache, found: &mut [Found]) {
    for found in found.iter_mut().filter(|found| !found.is_stored) {
        let row = promises
            .context
            .local
            .store
            .path(&cache.name, &found.build.hash);
        found.is_stored = matches!(row, Ok(Some(row)) if Build::of(&row.info) == found.build);
    }
}

/// Paths that a node that stops looks at.
pub(super) const SOLE_MAX: usize = 4096;
/// Short in tests, so that they take several.
const SCAN_PAGE: usize = if cfg!(test) { 16 } else { 512 };
