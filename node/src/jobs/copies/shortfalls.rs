//! Scans the directory for versions that need another copy. All functions here block.
//!
//! A version has a *shortfall* if too few members have promised it, or if this node is a server and has not. A *sole*
//! copy is on no other member.

use std::collections::BTreeMap;

use attic_p2p::copies::{RemoteCopyStatus, ShortfallReasons, should_request_copies};
use attic_p2p::ids::CacheId;
use attic_store::StorePathHash;

use crate::caches::SharedCache;
use crate::cluster::context::ClusterContext;
use crate::cluster::member::Member;
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::paths::promises::shortage::UncopiedPushes;
use crate::cluster::paths::sole_copies::SoleCopyFinder;

pub(super) type PathsByCache = BTreeMap<CacheId, Vec<StorePathHash>>;

#[derive(Default)]
pub(crate) struct ShortfallSummary {
    /// The number of stored paths that have too few copies.
    pub(crate) missing: u64,
    /// The number of paths that this node has not promised although it has `copies = "all"`.
    pub(crate) missed: u64,
    /// The paths for which this node should request a copy from members.
    pub(super) due: PathsByCache,
    /// This node's pushes that no other member or no server has yet, for each cache that needs more than one copy.
    pub(super) uncopied: BTreeMap<CacheId, UncopiedPushes>,
}

/// Counts the shortfalls for `status`, and lists those to repair.
pub(crate) fn find_shortfalls(member: &Member) -> ShortfallSummary {
    // The `status` command combines this scan's result with the pushes that this node has logged after `log_end`. The
    // position is read before the scan, so that a push during the scan is not missed by both.
    let log_end = member.context.view.log_end();
    let shared = member.context.local.caches.shared();
    let caches: Vec<SoleCopyFinder<'_>> = shared
        .into_iter()
        .map(|cache| SoleCopyFinder::for_own_builds(&member.context, cache))
        .filter(SoleCopyFinder::is_replicated)
        .collect();
    let mut shortfalls = ShortfallSummary::default();
    let mut pushes = PathsByCache::new();
    for found in scan_shortfalls(&member.context) {
        let FoundShortfall { cache, version, .. } = found;
        if found.location == CopyLocation::SolePush {
            pushes.entry(cache).or_default().push(version.hash);
        }
        shortfalls.missing += u64::from(found.is_stored && found.shortfall.is_under_replicated);
        shortfalls.missed += u64::from(found.shortfall.is_missed_here);
        if should_request_copies(&found.shortfall, found.is_stored) {
            shortfalls.due.entry(cache).or_default().push(version.hash);
        }
    }
    for copies in caches {
        let only_here = pushes.remove(&copies.cache.id).unwrap_or_default();
        let sole = sample_unreplicated_pushes(&member.context, &copies, &only_here, log_end);
        shortfalls.uncopied.insert(copies.cache.id, sole);
    }
    shortfalls
}

/// Finds this node's pushes that are only here or on no server, except those in the bucket or an upstream cache. Each
/// costs a disk read, so only the first are `listed`. The `unlisted` rest is estimated from the share that has matched.
fn sample_unreplicated_pushes(
    context: &ClusterContext,
    copies: &SoleCopyFinder<'_>,
    only_here: &[StorePathHash],
    log_end: u64,
) -> UncopiedPushes {
    let only_here = copies.sample_only_here(only_here);
    let servers = copies.members.servers().to_vec();
    // The scan skips a path with enough copies, even if none is on a server, so all of this node's pushes (those after
    // position 0 of its log) are examined here.
    let mut pushes = Vec::new();
    if !servers.is_empty() {
        let directory = context.view.directory();
        pushes.extend(directory.published_since(copies.cache.id, context.me, 0));
    }
    pushes.dedup();
    // Copied paths are filtered out first. They gather at the start of the list, and would make the estimate too low.
    pushes.retain(|hash| copies.copy_status(*hash) == RemoteCopyStatus::NotOnServer);
    let not_on_server = copies.sample_not_on_server(&pushes);
    let sampled = only_here.paths.iter().chain(&not_on_server.paths);
    UncopiedPushes {
        listed: sampled.map(|(version, _)| version.hash).collect(),
        unlisted: only_here.omitted,
        unlisted_not_on_server: not_on_server.omitted,
        servers,
        log_end,
    }
}

/// Lists up to [`SOLE_MAX`] stored paths that have too few copies, and none on a peer or in the bucket.
pub(super) fn sole_paths(member: &Member) -> PathsByCache {
    let view = &member.context.view;
    let mut paths = PathsByCache::new();
    if view.is_only_member() {
        return paths;
    }
    let sole = scan_shortfalls(&member.context)
        .filter(|found| found.is_stored && found.shortfall.is_under_replicated)
        .filter(|found| found.location != CopyLocation::OnAnotherMember)
        .filter(|found| !view.is_durable(found.cache, found.version.hash));
    for found in sole.take(SOLE_MAX) {
        let hashes = paths.entry(found.cache).or_default();
        hashes.push(found.version.hash);
    }
    paths
}

struct FoundShortfall {
    cache: CacheId,
    version: PathVersion,
    shortfall: ShortfallReasons,
    is_stored: bool,
    location: CopyLocation,
}

#[derive(PartialEq)]
enum CopyLocation {
    /// Another member has promised it.
    OnAnotherMember,
    /// No other member keeps it, and it was pushed to this node.
    SolePush,
    /// No other member keeps it, and it was pushed elsewhere.
    Orphaned,
}

/// Reads a page at a time, so that the directory is never locked for long.
fn scan_shortfalls(context: &ClusterContext) -> impl Iterator<Item = FoundShortfall> {
    let caches = context.local.caches.shared();
    caches.into_iter().flat_map(move |cache| {
        let first = scan_page(context, &cache, None);
        let pages = std::iter::successors(Some(first), move |(_, next)| {
            next.map(|after| scan_page(context, &cache, Some(after)))
        });
        pages.flat_map(|(found, _)| found)
    })
}

/// Returns the shortfalls in one page of a cache, and the `after` of the next page if there is one.
fn scan_page(
    context: &ClusterContext,
    cache: &SharedCache,
    after: Option<StorePathHash>,
) -> (Vec<FoundShortfall>, Option<StorePathHash>) {
    let ClusterContext { local, view, .. } = context;
    let me = context.me;
    let members = context.cache_members(cache.id);
    let mut page = Vec::new();
    let next = view.read(|directory, log| {
        directory.scan_paths(cache.id, after, SCAN_PAGE_LEN, |hash, nar| {
            let version = PathVersion { hash, nar };
            let copies = members.copies(directory, hash, nar);
            let Some(shortfall) = members.shortfall(directory, log, &copies) else {
                return;
            };
            let location = if copies.promised_by.iter().any(|node| *node != me) {
                CopyLocation::OnAnotherMember
            } else if directory.announced_at(me, cache.id, hash).is_some() {
                CopyLocation::SolePush
            } else {
                CopyLocation::Orphaned
            };
            page.push(FoundShortfall {
                cache: cache.id,
                version,
                shortfall,
                is_stored: copies.promised_by.contains(&me),
                location,
            });
        })
    });
    // A version appears once for each member that has pushed it.
    page.sort_by_key(|found| found.version);
    page.dedup_by_key(|found| found.version);
    // A promise by this node implies that it stores the version, but it may also store one without a promise. The disk
    // is read for those only now that the directory is unlocked.
    for found in page.iter_mut().filter(|found| !found.is_stored) {
        let row = local.store.path(&cache.name, &found.version.hash);
        found.is_stored =
            matches!(row, Ok(Some(row)) if PathVersion::of(&row.info) == found.version);
    }
    (page, next)
}

/// A stopping node has other members fetch its sole copies, and has no time for more than this many.
pub(super) const SOLE_MAX: usize = 4096;
/// Pages are short in tests, so that the tests need several.
const SCAN_PAGE_LEN: usize = if cfg!(test) { 16 } else { 512 };
