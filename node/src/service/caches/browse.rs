//! Searches and describes the paths of a cache, both in this node's store and in the directory. All functions block on
//! the disk.
//!
//! This machine's Nix store may offer its builds to the cache's readers without a push. Only the admin finds them here:
//! other readers may fetch them by hash, but not list them.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::time::{Duration, Instant};

use attic_store::{PathInfo, StoreError, StorePath, StorePathHash};

use crate::api::ErrorKind;
use crate::api::failure::Failure;
use crate::api::inspect::{PathReport, PathStorageDetails, RecentPush, SearchResults, SizedPath};
use crate::api::pushers::SameNamePath;
use crate::auth::Caller;
use crate::caches::Cache;
use crate::cluster::requests::nix_store_access::is_removed;
use crate::service::Services;
use crate::service::caches::lifetime;
use crate::service::caches::listing::PathLister;
use crate::service::state::recent_pushes::LISTED_MAX;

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
    let mut paths = match hash {
        Some(hash) => Vec::from_iter(services.info(cache, &hash)?.map(sized)),
        None => search_cache(services, cache, &words, after)?,
    };
    if *caller == Caller::Admin {
        let builds = match hash {
            Some(hash) => offered_paths(services, cache, &[hash]),
            None => search_local_builds(services, cache, &words, after),
        };
        paths.extend(builds.into_iter().map(|info| SizedPath {
            from_nix_store: true,
            ..sized(info)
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

/// Returns the first matches after `start` in hash order. It returns more than a page if there is a next page.
fn search_cache(
    services: &Services,
    cache: &Cache,
    words: &str,
    start: Option<StorePathHash>,
) -> Result<Vec<SizedPath>, StoreError> {
    let matches = |info: &PathInfo| has_words(&info.path, words);
    let mut found = Vec::new();
    let mut local_hashes = Vec::new();
    let mut after = start;
    while found.len() <= LISTED_MAX {
        let rows = services.local.store.paths(&cache.name, after, PAGE)?;
        let Some(last) = rows.last() else { break };
        after = Some(*last.info.path.hash());
        local_hashes.extend(rows.iter().map(|row| *row.info.path.hash()));
        let infos = rows.into_iter().map(|row| row.info);
        found.extend(infos.filter(matches).map(sized));
    }
    let Some((shared, cluster)) = services.as_shared(cache) else {
        return Ok(found);
    };
    // If the local rows fill the page, the directory is searched only up to the last row that was read.
    let end = if found.len() > LISTED_MAX {
        after
    } else {
        None
    };
    let mut after = start;
    let local_len = found.len();
    while found.len() - local_len <= LISTED_MAX && end.is_none_or(|end| after < Some(end)) {
        let hashes = cluster
            .context
            .view
            .directory()
            .paths(shared.id, after, PAGE);
        let Some(last) = hashes.last() else { break };
        after = Some(*last);
        // A hidden path was just removed. Only records whose name matches get the costly signature check (`view.path`).
        let records = hashes
            .iter()
            .filter(|hash| end.is_none_or(|end| **hash <= end))
            .filter(|hash| local_hashes.binary_search(hash).is_err())
            .filter(|hash| !cluster.member.finder.is_hidden(shared.id, hash))
            .filter(|hash| {
                let record = cluster.context.view.unverified_path(shared.id, hash);
                record.is_some_and(|record| matches(&record.info))
            })
            .filter_map(|hash| cluster.context.view.path(shared.id, hash));
        found.extend(records.map(|record| record.info).filter(matches).map(sized));
    }
    Ok(found)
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
    let Some((shared, cluster)) = services.as_shared(cache) else {
        return Vec::new();
    };
    let local = &services.local;
    let mut infos = local.nix_store.all_offered(&local.caches, cache, hashes);
    infos.retain(|info| !is_removed(&cluster.context.view, shared.id, info.path.hash()));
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
    let from_nix_store = *caller == Caller::Admin && services.info(cache, &hash)?.is_none();
    let find = |hash: StorePathHash| match services.info(cache, &hash) {
        Ok(None) if from_nix_store => Ok(offered_paths(services, cache, &[hash]).pop()),
        found => found,
    };
    let root = find(hash)?
        .ok_or_else(|| Failure::new(ErrorKind::NotFound, "the cache has no such path"))?;
    let mut closure = Vec::new();
    let mut seen = HashSet::from([hash]);
    let mut todo = vec![hash];
    while let Some(next) = todo.pop() {
        if let Some(info) = find(next)? {
            let references = info.references.iter().map(|path| *path.hash());
            todo.extend(references.filter(|hash| seen.insert(*hash)));
            closure.push(sized(info));
        }
    }
    closure.sort_by_key(|path| Reverse(path.nar_size));
    let here = services.local.store.path(&cache.name, &hash)?.is_some();
    let details = PathStorageDetails {
        copies: PathLister::new(services, cache).copies(&root, here),
        has_bucket: services
            .as_shared(cache)
            .is_some_and(|(_, cluster)| cluster.context.view.has_bucket()),
        lifetime: lifetime::path_lifetime(services, caller, cache, &root.path)?,
    };
    let sizes = closure.iter().map(|path| path.nar_size);
    Ok(PathReport {
        closure_paths: closure.len(),
        closure_bytes: sizes.fold(0, u64::saturating_add),
        closure_missing: seen.len() - closure.len(),
        closure: closure.into_iter().take(LISTED_MAX).collect(),
        details,
        pushed_by: services.first_pusher(&services.pushers_of(cache, &root)?),
        path: SizedPath {
            from_nix_store,
            ..sized(root)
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
    for info in scan(services, cache, has_same_name, LISTED_MAX)? {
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

/// Returns up to `limit` matching paths of a cache, on any node. It gives up after [`SCAN_TIME_MAX`].
pub(super) fn scan(
    services: &Services,
    cache: &Cache,
    is_match: impl Fn(&PathInfo) -> bool,
    limit: usize,
) -> Result<Vec<PathInfo>, StoreError> {
    let deadline = Instant::now() + SCAN_TIME_MAX;
    if let Some((shared, cluster)) = services.as_shared(cache) {
        let view = &cluster.context.view;
        let records = view
            .hashes(shared.id)
            .take_while(|_| Instant::now() < deadline)
            .filter_map(|hash| view.unverified_path(shared.id, &hash));
        let infos = records.map(|record| record.info);
        return Ok(infos.filter(is_match).take(limit).collect());
    }
    let mut found = Vec::new();
    let mut after = None;
    while found.len() < limit && Instant::now() < deadline {
        let rows = services.local.store.paths(&cache.name, after, PAGE)?;
        let Some(last) = rows.last() else { break };
        after = Some(*last.info.path.hash());
        found.extend(rows.into_iter().map(|row| row.info).filter(&is_match));
    }
    found.truncate(limit);
    Ok(found)
}

/// Lists the latest pushes that the caller may see, without the paths that were refused or removed since.
pub(crate) fn recent_pushes(services: &Services, caller: &Caller) -> Vec<RecentPush> {
    let pushes = services.recent_pushes.0.lock().clone();
    let caches = services.local.caches.snapshot();
    let visible = pushes.into_iter().filter_map(|(id, hash, at)| {
        let cache = caches.values().find(|cache| {
            // The serial number distinguishes a cache from a destroyed one of the same name.
            cache.serial == id && services.rights(caller, cache.name.as_str()).pull
        })?;
        let info = services.info(cache, &hash).ok()??;
        Some(RecentPush {
            pushed_by: services.first_pusher(&services.pushers_of(cache, &info).ok()?),
            path: sized(info),
            cache: cache.name.clone(),
            at,
        })
    });
    visible.collect()
}

fn sized(info: PathInfo) -> SizedPath {
    SizedPath {
        path: info.path,
        nar_size: info.nar_size,
        from_nix_store: false,
    }
}

/// The web page prints this many characters of a hash. A shorter word would match unrelated paths.
const SHORT_HASH_LEN: usize = 7;
const PAGE: usize = 1024;
const SAME_NAME_MAX: usize = 3;
const SCAN_TIME_MAX: Duration = Duration::from_secs(2);
