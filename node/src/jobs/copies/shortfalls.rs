//! Scans the cluster's directory for the path versions that need another copy. All functions here block.
//!
//! A *version* is a path with one particular NAR. It has a *shortfall* if too few members have promised
//! to keep it, or if this node has `copies = "all"` and has not. A *sole* copy is on no other member.

use std::collections::BTreeMap;

use attic_p2p::copies::{CopyShortfall, CopyStatus, should_request_copies};
use attic_p2p::ids::CacheId;
use attic_store::StorePathHash;

use crate::caches::SharedCache;
use crate::cluster::network::context::ClusterContext;
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::paths::promises::Promises;
use crate::cluster::paths::promises::shortage::UncopiedPushes;
use crate::cluster::paths::sole_copies::SoleCopyFinder;

pub(super) type ByCache = BTreeMap<CacheId, Vec<StorePathHash>>;

#[derive(Default)]
pub(crate) struct Shortfalls {
    /// The number of stored paths that have too few copies.
    pub(crate) lacking: u64,
    /// The number of paths that this node has not promised although it has `copies = "all"`.
    pub(crate) missed: u64,
    /// The paths for which this node should request a copy from members.
    pub(super) due: ByCache,
    /// This node's pushes that are not yet safe without it, for each cache that needs more than one copy.
    pub(super) sole: BTreeMap<CacheId, UncopiedPushes>,
}

/// Counts the shortfalls for `status`, and lists those to repair.
pub(crate) fn find_shortfalls(promises: &Promises) -> Shortfalls {
    // This is read before the scan, because `status` itself checks the pushes that are logged after this position.
    let log_end = promises.context.view.log_end();
    let shared = promises.context.local.caches.shared();
    let caches: Vec<SoleCopyFinder<'_>> = shared
        .into_iter()
        .map(|cache| SoleCopyFinder::new(promises, cache))
        .filter(SoleCopyFinder::is_replicated)
        .collect();
    let mut shortfalls = Shortfalls::default();
    let mut pushes = ByCache::new();
    for found in scan(promises) {
        let Found { cache, build, .. } = found;
        if found.spread == Spread::SolePush {
            pushes.entry(cache).or_default().push(build.hash);
        }
        shortfalls.lacking += u64::from(found.is_stored && found.shortfall.is_under_replicated);
        shortfalls.missed += u64::from(found.shortfall.is_missed_here);
        if should_request_copies(&found.shortfall, found.is_stored) {
            shortfalls.due.entry(cache).or_default().push(build.hash);
        }
    }
    for copies in caches {
        let only_here = pushes.remove(&copies.cache.id).unwrap_or_default();
        let sole = sole_pushes(&promises.context, &copies, &only_here, log_end);
        shortfalls.sole.insert(copies.cache.id, sole);
    }
    shortfalls
}

/// Samples the pushes that are only here or on no server, without those that the bucket or an upstream has.
fn sole_pushes(
    context: &ClusterContext,
    copies: &SoleCopyFinder<'_>,
    only_here: &[StorePathHash],
    log_end: u64,
) -> UncopiedPushes {
    let only_here = copies.sample_only_here(only_here);
    let servers = copies.members.servers().to_vec();
    // The scan skips a path that has enough copies, even if none is on a server (a member that keeps all paths).
    let mut pushes = Vec::new();
    if !servers.is_empty() {
        let directory = context.view.directory();
        pushes.extend(directory.published_since(copies.cache.id, context.me, 0));
    }
    pushes.dedup();
    // Copies are made in the order of this list, so a sample of all pushes would mislead.
    pushes.retain(|hash| copies.copy_status(*hash) == CopyStatus::NotOnServer);
    let not_on_server = copies.sample_not_on_server(&pushes);
    let sampled = only_here.paths.iter().chain(&not_on_server.paths);
    UncopiedPushes {
        listed: sampled.map(|(build, _)| build.hash).collect(),
        unlisted: only_here.omitted,
        unlisted_not_on_server: not_on_server.omitted,
        servers,
        log_end,
    }
}

/// Lists up to [`SOLE_MAX`] stored paths that have too few copies, and none on a peer or in the bucket.
pub(super) fn sole_paths(promises: &Promises) -> ByCache {
    let view = &promises.context.view;
    let mut paths = ByCache::new();
    if view.is_only_member() {
        return paths;
    }
    let sole = scan(promises)
        .filter(|found| found.is_stored && found.shortfall.is_under_replicated)
        .filter(|found| found.spread != Spread::OnAnotherMember)
        .filter(|found| !view.is_durable(found.cache, found.build.hash));
    for found in sole.take(SOLE_MAX) {
        paths.entry(found.cache).or_default().push(found.build.hash);
    }
    paths
}

/// A path version with a shortfall.
struct Found {
    cache: CacheId,
    build: PathVersion,
    shortfall: CopyShortfall,
    /// Whether this node stores the version.
    is_stored: bool,
    spread: Spread,
}

#[derive(PartialEq)]
enum Spread {
    /// Another member has promised it, or has it and runs a release that logs no promises.
    OnAnotherMember,
    /// No other member keeps it, and it was pushed to this node.
    SolePush,
    /// No other member keeps it, and it was pushed elsewhere.
    Orphaned,
}

/// Reads a page at a time, so that the directory is never locked for long.
fn scan(promises: &Promises) -> impl Iterator<Item = Found> {
    let caches = promises.context.local.caches.shared();
    caches.into_iter().flat_map(move |cache| {
        let first = page(promises, &cache, None);
        let pages = std::iter::successors(Some(first), move |(_, next)| {
            next.map(|after| page(promises, &cache, Some(after)))
        });
        pages.flat_map(|(found, _)| found)
    })
}

/// Returns the shortfalls in one page of a cache, and the `after` of the next page if there is one.
fn page(
    promises: &Promises,
    cache: &SharedCache,
    after: Option<StorePathHash>,
) -> (Vec<Found>, Option<StorePathHash>) {
    let ClusterContext { local, view, .. } = &promises.context;
    let me = promises.context.me;
    let counter = promises.copy_counter(cache.id);
    let mut page = Vec::new();
    let next = view.read(|directory, log| {
        directory.scan_paths(cache.id, after, SCAN_PAGE, |hash, nar| {
            let build = PathVersion { hash, nar };
            let copies = counter.copies(directory, build);
            let Some(shortfall) = counter.members.shortfall(directory, log, &copies) else {
                return;
            };
            let spread = if copies.promised_by.iter().any(|node| *node != me)
                || counter.members.count_legacy_holders(directory, nar) > 0
            {
                Spread::OnAnotherMember
            } else if directory.announced_at(me, cache.id, hash).is_some() {
                Spread::SolePush
            } else {
                Spread::Orphaned
            };
            page.push(Found {
                cache: cache.id,
                build,
                shortfall,
                is_stored: copies.promised_by.contains(&me),
                spread,
            });
        })
    });
    // A version appears once for each member that has pushed it.
    page.sort_by_key(|found| found.build);
    page.dedup_by_key(|found| found.build);
    // A version may be stored without a promise. The disk is read only once the directory is unlocked.
    for found in page.iter_mut().filter(|found| !found.is_stored) {
        let row = local.store.path(&cache.name, &found.build.hash);
        found.is_stored = matches!(row, Ok(Some(row)) if PathVersion::of(&row.info) == found.build);
    }
    (page, next)
}

/// A stopping node has other members fetch its sole copies, and has no time for more than this many.
pub(super) const SOLE_MAX: usize = 4096;
/// Pages are short in tests, so that the tests need several.
const SCAN_PAGE: usize = if cfg!(test) { 16 } else { 512 };
