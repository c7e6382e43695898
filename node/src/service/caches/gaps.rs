//! Finds the *gaps* of a cache: removed paths that a remaining path or a pin needs. Blocks on the disk.

use std::collections::{BTreeMap, BTreeSet};

use attic_p2p::record::RemovalReason;
use attic_store::record::Pin;
use attic_store::{StorePath, StorePathHash};

use crate::api::failure::Failure;
use crate::caches::Cache;
use crate::caches::contents::CacheContents;
use crate::caches::contents::referrers::ReferrerSearch;
use crate::service::Services;

#[derive(Default)]
pub(crate) struct CacheGaps {
    pub(crate) paths: BTreeMap<StorePath, GapCause>,
    /// For each pinned path that cannot be fetched, one gap in its closure. That may be the path itself.
    pub(crate) of_pinned: BTreeMap<StorePath, StorePath>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum GapCause {
    /// Its remover has taken it for unneeded.
    Mistake,
    Intent,
    Quarantine,
}

/// `pins` are those of the cache.
pub(crate) fn find_gaps(
    services: &Services,
    cache: &Cache,
    pins: &[Pin],
) -> Result<CacheGaps, Failure> {
    let contents = services.local.contents(cache);
    let mut gaps = CacheGaps::default();
    let removed = removed_paths(services, cache, &contents)?;
    if !removed.is_empty() {
        let needed = contents.needed_by_others(&removed.keys().copied().collect())?;
        let mut search = ReferrerSearch::from_hashes(&contents, needed.clone());
        let mut referrers = search.step()?;
        // A tombstone has only the hash of its path, so the names come from the referrers.
        let mut gap_below = BTreeMap::new();
        while !referrers.is_empty() {
            for referrer in referrers {
                let Some(path) = contents.unverified_path(referrer.hash())? else {
                    continue;
                };
                for reference in path.into_info().references {
                    if needed.contains(reference.hash()) {
                        gaps.paths
                            .insert(reference.clone(), removed[reference.hash()]);
                        gap_below.insert(referrer.clone(), reference);
                    } else if let Some(gap) = gap_below.get(&reference).cloned() {
                        gap_below.entry(referrer.clone()).or_insert(gap);
                    }
                }
            }
            referrers = if pins.is_empty() {
                Vec::new()
            } else {
                search.step()?
            };
        }
        let pinned: BTreeSet<_> = pins.iter().map(|pin| &pin.path).collect();
        gap_below.retain(|path, _| pinned.contains(path));
        gaps.of_pinned = gap_below;
    }
    for Pin { path, .. } in pins {
        if !contents.has(path.hash())?
            && let Some(reason) = contents.removal(path.hash())?
        {
            gaps.paths
                .entry(path.clone())
                .or_insert(GapCause::of(reason));
            gaps.of_pinned.insert(path.clone(), path.clone());
        }
    }
    Ok(gaps)
}

impl GapCause {
    fn of(reason: RemovalReason) -> Self {
        if reason == RemovalReason::Quarantine {
            Self::Quarantine
        } else {
            Self::Intent
        }
    }
}

/// The quarantined paths, and the removed ones that Nix cannot get elsewhere.
fn removed_paths(
    services: &Services,
    cache: &Cache,
    contents: &CacheContents<'_>,
) -> Result<BTreeMap<StorePathHash, GapCause>, Failure> {
    let mut paths = BTreeMap::new();
    if let Some((shared, cluster)) = services.as_shared(cache) {
        let removed = cluster.context.view.directory().removed_paths(shared.id);
        for (hash, marks) in removed {
            if marks.is_sole_source && !cluster.member.planner.is_awaiting_record((shared.id, hash))
            {
                let cause = if marks.is_unneeded {
                    GapCause::Mistake
                } else {
                    GapCause::Intent
                };
                paths.insert(hash, cause);
            }
        }
        let view = &cluster.context.view;
        let quarantined: Vec<_> = view.directory().quarantines(shared.id).collect();
        for (hash, _) in quarantined {
            if contents.removal(&hash)? == Some(RemovalReason::Quarantine)
                && !contents.has(&hash)?
            {
                paths.insert(hash, GapCause::Quarantine);
            }
        }
        return Ok(paths);
    }
    // A local cache does not remember whether an upstream had signed a path.
    let mut upstreams = services.local.config.upstreams.iter();
    let has_upstream =
        upstreams.any(|upstream| upstream.serves(&cache.name, cache.settings.public));
    let reasons = services.local.removals.reasons(&cache.name);
    for (hash, reason) in reasons.map_err(Failure::internal)? {
        let is_lost = reason == RemovalReason::Quarantine
            || (reason == RemovalReason::Removed && !has_upstream);
        if is_lost && !contents.has(&hash)? {
            paths.insert(hash, GapCause::of(reason));
        }
    }
    Ok(paths)
}
