//! Searches and describes the paths of a cache, both in this node's store and in the directory. All functions block on
//! the disk.
//!
//! This machine's Nix store may offer its builds to the cache's readers without a push. Only the admin finds them here:
//! other readers may fetch them by hash, but not list them.

use std::cmp::Reverse;
use std::time::Duration;

use attic_store::{PathInfo, StoreError, StorePath, StorePathHash};

use crate::api::ErrorKind;
use crate::api::failure::Failure;
use crate::api::inspect::{PathReport, PathStorageDetails, RecentPush, SearchResults, SizedPath};
use crate::api::pushers::SameNamePath;
use crate::auth::Caller;
use crate::caches::Cache;
use crate::caches::contents::{CachedPath, closure};
use crate::service::Services;
use crate::service::caches::lifetime;
use crate::service::caches::listing::PathLister;
use crate::service::caches::recent_pushes::LISTED_MAX;

/// Returns a page of the paths that match `query`: a store path, its hash, or words of its name and its short hash.
pub(crate) fn search(
    services: &Services,
    caller: &Caller,
    cache: &Cache,
    query: &str,
    after: Option<StorePathHash>,
) -> Result<SearchResults, StoreError> {
    let mut words = query.split(|c: char| !c.is_ascii_alphanumeric());
    let hash = words.find_map(|word| word.parse().ok());
    let words = query.to_lowercase();
    let contents = services.local.contents(cache);
    let is_match = |info: &PathInfo| has_words(&info.path, &words);
    let found = match hash {
        Some(hash) => Vec::from_iter(contents.info(&hash)?),
        // One more than a page shows that there is a next page.
        None => contents.search(after, LISTED_MAX + 1, Duration::MAX, is_match)?,
    };
    let mut paths: Vec<_> = found.iter().map(sized).collect();
    if *caller == Caller::Admin {
        let builds = match hash {
            Some(hash) => offered_paths(services, cache, &[hash]),
            None => search_local_builds(services, cache, &words, after),
        };
        paths.extend(builds.into_iter().map(|info| SizedPath {
            from_nix_store: true,
            ..sized(&info)
        }));
    }
    paths.sort_by_key(|entry| (*entry.path.hash(), entry.from_nix_store));
    paths.dedup_by_key(|entry| *entry.path.hash());
    let more = paths.len() > LISTED_MAX;
    paths.truncate(LISTED_MAX);
    // Pages are cut in hash order, and only then sorted by name for display.
    let next = if more {
        paths.last().map(|entry| *entry.path.hash())
    } else {
        None
    };
    paths.sort_by(|a, b| a.path.name().cmp(b.path.name()));
    Ok(SearchResults { paths, more, next })
}

fn search_local_builds(
    services: &Services,
    cache: &Cache,
    words: &str,
    start: Option<StorePathHash>,
) -> Vec<PathInfo> {
    let local = &services.local;
    let hashes = local.nix_store.find_builds(&local.caches, cache, |path| {
        start < Some(*path.hash()) && has_words(path, words)
    });
    // An error is ignored: a Nix store that cannot be read offers nothing, and the `status` command reports it.
    hashes
        .unwrap_or_default()
        .chunks(LISTED_MAX + 1)
        .flat_map(|hashes| offered_paths(services, cache, hashes))
        .take(LISTED_MAX + 1)
        .collect()
}

/// The given paths that members can fetch from this machine's Nix store.
fn offered_paths(services: &Services, cache: &Cache, hashes: &[StorePathHash]) -> Vec<PathInfo> {
    if cache.settings.shared_as.is_none() {
        return Vec::new();
    }
    let local = &services.local;
    let mut infos = local.nix_store.all_offered(&local.caches, cache, hashes);
    let contents = local.contents(cache);
    infos.retain(|info| !contents.is_barred_from_stores(info.path.hash()));
    infos
}

fn has_words(path: &StorePath, words: &str) -> bool {
    let name = path.name().to_ascii_lowercase();
    let is_short_hash =
        |word: &str| word.len() >= SHORT_HASH_LEN && path.hash().to_string().starts_with(word);
    let mut words = words.split_whitespace();
    words.all(|word| name.contains(word) || is_short_hash(word))
}

/// Describes one path: its closure, who stores it, who pushed it, and when it expires.
pub(crate) fn describe_path(
    services: &Services,
    caller: &Caller,
    cache: &Cache,
    hash: StorePathHash,
) -> Result<PathReport, Failure> {
    let contents = services.local.contents(cache);
    let cached = contents.path(&hash)?;
    let here = matches!(cached, Some(CachedPath::Stored(_)));
    let from_nix_store = *caller == Caller::Admin && cached.is_none();
    let find = |hash: &StorePathHash| match contents.info(hash) {
        Ok(None) if from_nix_store => Ok(offered_paths(services, cache, &[*hash]).pop()),
        found => found,
    };
    let root = find(&hash)?
        .ok_or_else(|| Failure::new(ErrorKind::NotFound, "the cache has no such path"))?;
    let mut found = Vec::<SizedPath>::new();
    let reached = closure([hash], |hash| {
        let info = find(hash)?;
        found.extend(info.as_ref().map(sized));
        Ok::<_, StoreError>(info)
    })?;
    found.sort_by_key(|path| Reverse(path.nar_size));
    let details = PathStorageDetails {
        copies: PathLister::new(services, cache).copies(&root, here),
        has_bucket: services
            .as_shared(cache)
            .is_some_and(|(_, cluster)| cluster.context.view.has_bucket()),
        lifetime: lifetime::path_lifetime(services, caller, cache, &root.path)?,
    };
    let sizes = found.iter().map(|path| path.nar_size);
    Ok(PathReport {
        closure_paths: found.len(),
        closure_bytes: sizes.fold(0, u64::saturating_add),
        closure_missing: reached.len() - found.len(),
        closure: found.into_iter().take(LISTED_MAX).collect(),
        details,
        pushed_by: services.first_pusher(&services.pushers_of(cache, &root)?),
        path: SizedPath {
            from_nix_store,
            ..sized(&root)
        },
    })
}

/// The newest few paths that have the name of `path`, but another hash.
pub(crate) fn find_same_name(
    services: &Services,
    cache: &Cache,
    path: &StorePath,
) -> Result<Vec<SameNamePath>, StoreError> {
    let has_same_name = |info: &PathInfo| info.path.name() == path.name() && info.path != *path;
    let mut found = Vec::new();
    let contents = services.local.contents(cache);
    for info in contents.search(None, LISTED_MAX, SCAN_TIME_MAX, has_same_name)? {
        found.push(SameNamePath {
            pushed_by: services.first_pusher(&services.pushers_of(cache, &info)?),
            path: info.path,
            deriver: info.deriver,
        });
    }
    found.sort_by_key(|other| Reverse(other.pushed_by.as_ref().map(|pusher| pusher.at)));
    found.truncate(SAME_NAME_MAX);
    Ok(found)
}

/// Lists the latest pushes that the caller may see, without the paths that were refused or removed since.
pub(crate) fn recent_pushes(services: &Services, caller: &Caller) -> Vec<RecentPush> {
    let pushes = services.pushes.recent.0.lock().clone();
    let caches = services.local.caches.snapshot();
    let visible = pushes.into_iter().filter_map(|(id, hash, at)| {
        let cache = caches.values().find(|cache| {
            // The serial number distinguishes a cache from a destroyed one of the same name.
            cache.serial == id && services.rights(caller, cache.name.as_str()).pull
        })?;
        let info = services.local.contents(cache).info(&hash).ok()??;
        Some(RecentPush {
            pushed_by: services.first_pusher(&services.pushers_of(cache, &info).ok()?),
            path: sized(&info),
            cache: cache.name.clone(),
            at,
        })
    });
    visible.collect()
}

fn sized(info: &PathInfo) -> SizedPath {
    SizedPath {
        path: info.path.clone(),
        nar_size: info.nar_size,
        from_nix_store: false,
    }
}

/// The web page prints this many characters of a hash. A shorter word would match unrelated paths.
const SHORT_HASH_LEN: usize = 7;
const SAME_NAME_MAX: usize = 3;
/// Limits a search whose result is only a hint.
pub(super) const SCAN_TIME_MAX: Duration = Duration::from_secs(2);
