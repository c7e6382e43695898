//! Scans the directory for versions that need another copy. All functions here block.
//!
//! A version has a *shortfall* if too few members have promised it, or if this node is a server and has not.

use std::collections::BTreeMap;

use attic_p2p::copies::{ShortfallReasons, should_request_copies};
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
    pub(crate) under_replicated: u64,
    /// The number of paths that this node has not promised although it has `copies = "all"`.
    pub(crate) not_kept: u64,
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
    let finders: Vec<SoleCopyFinder<'_>> = shared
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
        shortfalls.under_replicated += u64::from(found.is_under_replicated_here());
        shortfalls.not_kept += u64::from(found.shortfall.is_missed_here);
        if should_request_copies(&found.shortfall, found.is_stored) {
            shortfalls.due.entry(cache).or_default().push(version.hash);
        }
    }
    for finder in finders {
        let only_here = pushes.remove(&finder.cache.id).unwrap_or_default();
        let uncopied = finder.sample_uncopied_pushes(&only_here, log_end);
        shortfalls.uncopied.insert(finder.cache.id, uncopied);
    }
    shortfalls
}

pub(super) struct FoundShortfall {
    pub(super) cache: CacheId,
    pub(super) version: PathVersion,
    shortfall: ShortfallReasons,
    is_stored: bool,
    location: CopyLocation,
}

impl FoundShortfall {
    /// Whether this node stores the version, and it has too few copies.
    fn is_under_replicated_here(&self) -> bool {
        self.is_stored && self.shortfall.is_under_replicated
    }

    /// Whether it has too few copies, and no member but this node keeps one.
    pub(super) fn is_sole_copy(&self) -> bool {
        self.is_under_replicated_here() && self.location != CopyLocation::OnAnotherMember
    }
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
pub(super) fn scan_shortfalls(context: &ClusterContext) -> impl Iterator<Item = FoundShortfall> {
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

/// Pages are short in tests, so that the tests need several.
const SCAN_PAGE_LEN: usize = if cfg!(test) { 16 } else { 512 };
