//! Computes a path's reference count and expiry time, from the store and the records that members announce. A path
//! expires a retention period after its last use. A pin keeps its closure from expiring, and with
//! `ExpiryProtectionScope::Closure`, using a path also counts as a use of all that it needs. All functions block on the
//! disk.
//!
//! For one path, the search follows references backwards, so it reads only the paths that need that one. For all
//! paths, the cache is read once.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::directory::PathRetentionInfo;
use attic_p2p::ids::RecordId;
use attic_store::liveness::{ExpiryProtectionScope, PathUseGraph};
use attic_store::record::Pin;
use attic_store::{PathInfo, StoreError, StorePath, StorePathHash};

use crate::api::failure::Failure;
use crate::api::inspect::{LifetimeSummary, LifetimesByPath, PathExpiry, PathLifetime};
use crate::auth::Caller;
use crate::caches::{Cache, SharedCache};
use crate::jobs::gc::retention::expires_at;
use crate::local_node::retention_period;
use crate::service::Services;
use crate::service::cluster::Cluster;

/// Describes one path: its direct referrers, the pins that protect it, and when it expires.
pub(super) fn path_lifetime(
    services: &Services,
    caller: &Caller,
    cache: &Cache,
    path: &StorePath,
) -> Result<PathLifetime, Failure> {
    let period = retention_period(&services.local, cache);
    let inherits_uses =
        period.is_some() && cache.settings.scope() == ExpiryProtectionScope::Closure;
    let mut pins = services.pins(cache, None)?;
    let mut search = ReferrerSearch::new(services, cache, path);
    let mut referrers = search.step()?;

    // The direct referrers were counted in full. The indirect ones get a deadline, as they may be nearly all paths.
    search.deadline = Some(Instant::now() + SEARCH_TIME_MAX);
    let last_used_at = search.last_use(path.hash())?;
    let mut used_at = last_used_at;
    let mut level = referrers.clone();
    while (inherits_uses || !pins.is_empty()) && !level.is_empty() {
        if inherits_uses {
            for referrer in level.iter().take_while(|_| !search.is_past_deadline()) {
                used_at = used_at.max(search.last_use(referrer.hash())?);
            }
        }
        level = search.step()?;
    }
    pins.retain(|pin| search.found.contains(pin.path.hash()));
    let expiry = match period {
        _ if !pins.is_empty() => PathExpiry::Pinned,
        None => PathExpiry::Never,
        Some(period) if search.is_past_deadline() => PathExpiry::NotBefore {
            at: expires_at(cache, period, used_at),
        },
        Some(period) => PathExpiry::After {
            at: expires_at(cache, period, used_at),
        },
    };

    // Every pin affects the expiry, but only the admin may see those that are not `published` to the cache's readers.
    pins.retain(|pin| pin.published || *caller == Caller::Admin);
    let (own_pins, referrer_pins) = pins.into_iter().partition(|pin| pin.path == *path);
    let pins = pin_names(own_pins);
    let reference_count = (referrers.len() + pins.len()) as u64;
    referrers.sort_unstable_by(|a, b| (a.name(), a).cmp(&(b.name(), b)));
    referrers.truncate(REFERRERS_LISTED_MAX);
    Ok(PathLifetime {
        reference_count,
        referrers,
        pins,
        referrer_pins: pin_names(referrer_pins),
        last_used_at: Some(last_used_at),
        expiry,
    })
}

/// Returns the reference count and the expiry of every path. Each pin of a path counts as one reference.
pub(crate) fn all_lifetimes(
    services: &Services,
    caller: &Caller,
    cache: &Cache,
) -> Result<LifetimesByPath, Failure> {
    let period = retention_period(&services.local, cache);
    let pins = services.pins(cache, None)?;
    let pinned = pins.iter().map(|pin| *pin.path.hash());
    let mut lifetimes = LifetimesByPath::new();
    for (hash, summary) in all_uses(services, cache)?.summaries(cache.settings.scope(), pinned) {
        let expiry = match (summary.protected_at, period) {
            (None, _) => PathExpiry::Pinned,
            (Some(_), None) => PathExpiry::Never,
            (Some(used_at), Some(period)) => PathExpiry::After {
                at: expires_at(cache, period, used_at),
            },
        };
        let lifetime = LifetimeSummary {
            reference_count: summary.referrers,
            last_used_at: Some(summary.used_at),
            expiry,
        };
        lifetimes.insert(hash, lifetime);
    }
    let visible = pins
        .iter()
        .filter(|pin| pin.published || *caller == Caller::Admin);
    // A pin may also keep the paths that it was set to earlier. If it lists one path several times, that counts once.
    let distinct: BTreeSet<_> = visible.map(|pin| (pin.path.hash(), &pin.name)).collect();
    for (hash, _) in distinct {
        if let Some(lifetime) = lifetimes.get_mut(hash) {
            lifetime.reference_count += 1;
        }
    }
    Ok(lifetimes)
}

/// The references and last uses of the paths that this node stores, and of those that members announce.
fn all_uses(services: &Services, cache: &Cache) -> Result<PathUseGraph, Failure> {
    let store = &services.local.store;
    let mut uses = PathUseGraph::default();
    let mut after = None;
    loop {
        let rows = store.paths(&cache.name, after, PAGE)?;
        let Some(last) = rows.last() else { break };
        after = Some(*last.info.path.hash());
        for row in &rows {
            let references = row.info.references.iter().map(|path| *path.hash());
            uses.insert(*row.info.path.hash(), store.accessed_at(row)?, references);
        }
    }
    if let Some((shared, cluster)) = services.as_shared(cache) {
        let insert =
            |path: PathRetentionInfo| uses.insert(path.hash, path.used_at.0, path.references);
        let inserted = cluster.context.view.for_each_use(shared.id, insert);
        inserted.map_err(Failure::internal)?;
    }
    Ok(uses)
}

fn pin_names(pins: Vec<Pin>) -> BTreeSet<String> {
    pins.into_iter().map(|pin| pin.name).collect()
}

/// A breadth-first search from a path to all paths of its cache that need it.
struct ReferrerSearch<'a> {
    services: &'a Services,
    cache: &'a Cache,
    shared: Option<(SharedCache, Arc<Cluster>)>,
    deadline: Option<Instant>,
    /// The paths that the last step has found.
    frontier: BTreeSet<StorePathHash>,
    found: HashSet<StorePathHash>,
    /// The records of the paths found so far, which need not be read again.
    read: HashSet<RecordId>,
}

impl<'a> ReferrerSearch<'a> {
    fn new(services: &'a Services, cache: &'a Cache, start: &StorePath) -> ReferrerSearch<'a> {
        ReferrerSearch {
            services,
            cache,
            shared: services.as_shared(cache),
            deadline: None,
            frontier: BTreeSet::from([*start.hash()]),
            found: HashSet::from([*start.hash()]),
            read: HashSet::new(),
        }
    }

    /// Advances by one level: returns the new referrers of the frontier, which become the next frontier.
    fn step(&mut self) -> Result<Vec<StorePath>, StoreError> {
        let mut referrers = self.announced_referrers();
        let store = &self.services.local.store;
        for hash in store.referrer_candidates(&self.cache.name, &self.frontier)? {
            if self.is_past_deadline() {
                break;
            }
            if !self.found.contains(&hash)
                && let Some(row) = store.path(&self.cache.name, &hash)?
                && self.refers_to_frontier(&row.info)
            {
                self.found.insert(hash);
                referrers.push(row.info.path);
            }
        }
        self.frontier = referrers.iter().map(|path| *path.hash()).collect();
        Ok(referrers)
    }

    /// Returns the new referrers that members have announced. A candidate may be a false positive, or a superseded
    /// record, which `view.dots` no longer lists.
    fn announced_referrers(&mut self) -> Vec<StorePath> {
        let Some((shared, cluster)) = &self.shared else {
            return Vec::new();
        };
        let view = &cluster.context.view;
        let frontier = &self.frontier;
        let candidates = view.directory().referrer_candidates(shared.id, frontier);
        let mut referrers = Vec::new();
        for dot in candidates {
            if self.is_past_deadline() {
                break;
            }
            if !self.read.contains(&dot)
                && let Some(record) = view.path_at(dot)
                && self.refers_to_frontier(&record.info)
            {
                self.read.insert(dot);
                let path = record.info.path;
                if view.dots(shared.id, path.hash()).contains(&dot)
                    && self.found.insert(*path.hash())
                {
                    referrers.push(path);
                }
            }
        }
        referrers
    }

    fn refers_to_frontier(&self, info: &PathInfo) -> bool {
        let mut references = info.references.iter();
        references.any(|path| self.frontier.contains(path.hash()))
    }

    /// The last push or read that any member has announced, or this node has seen.
    fn last_use(&self, hash: &StorePathHash) -> Result<u64, Failure> {
        let store = &self.services.local.store;
        let here = match store.path(&self.cache.name, hash)? {
            Some(row) => store.accessed_at(&row)?,
            None => 0,
        };
        let Some((shared, cluster)) = &self.shared else {
            return Ok(here);
        };
        let announced = cluster.context.view.path_use(shared.id, hash);
        let announced = announced.map_err(Failure::internal)?;
        Ok(announced.map_or(here, |path| here.max(path.used_at.0)))
    }

    fn is_past_deadline(&self) -> bool {
        self.deadline
            .is_some_and(|deadline| Instant::now() >= deadline)
    }
}

const PAGE: usize = 1024;
const SEARCH_TIME_MAX: Duration = Duration::from_secs(1);
const REFERRERS_LISTED_MAX: usize = 10;
