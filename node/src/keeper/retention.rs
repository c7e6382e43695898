//! Expiry of unused paths.
//!
//! A path expires when its last push and read are older than the cache's retention period and no
//! pin needs it. A more recently used path also retains its references, unless the cache disables
//! that. The cache's creator chooses, since a single node can neither expire paths that others
//! retain nor retain paths that others expire. In a shared cache, a read on any node counts: nodes
//! publish reads in their logs at most hourly (`Announcer::announce_touches`), and one connected
//! writer publishes the removals (`Announcer::expire`). A removal names only the records its
//! author knows, so a concurrent push survives. A node that knows the path is still needed, through
//! a read, pin or referrer that the author had not seen, re-announces the path instead of deleting
//! it (`Announcer::is_needed_here`).
//!
//! When a period is set or changed, nodes publish their reads at once. Nothing expires under the
//! new period until those records have had time to arrive (`untold`).
//!
//! A lone node counts only time that has certainly passed
//! ([`Store::time_before`](attic_store::Store::time_before)); in a cluster, peers confirm its
//! clock.
//!
//! Nothing here is needed for safety: expiry only applies the cache owner's policy.

use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};

use attic_p2p::ids::CacheId;
use attic_p2p::placement::rank;
use attic_store::{CacheName, StoreError, StorePath, StorePathHash};

use crate::api::{EXPIRED_LISTED_MAX, ExpiredPaths, HeldBack};
use crate::caches::Cache;
use crate::caches::local::period;
use crate::cluster::Mesh;
use crate::cluster::announce::uses::{ExpireError, HOUR, announce_after};
use crate::keeper::Upkeep;
use crate::sys::clock::unix_now;

/// Expires unused paths. With `by_turn`, skips shared caches unless it is this node's turn. Blocks.
///
/// **Errors**: store errors; earlier removals stay in effect.
pub(crate) fn expire(
    upkeep: &Upkeep,
    order: Order,
    witness: Option<Duration>,
) -> Result<Expired, ExpireError> {
    let mut expired = Expired::default();
    for cache in upkeep.local.caches.snapshot().values() {
        let Some(period) = period(&upkeep.local, cache) else {
            continue;
        };
        let outcome = match (cache.settings.shared_as, upkeep.mesh.get()) {
            (Some(id), Some(mesh)) => expire_shared(&mesh, (id, cache), period, order, witness)?,
            (Some(_), None) => Outcome::HeldBack(NO_CLUSTER),
            (None, _) => {
                let before = upkeep.local.store.time_before(period);
                let reach = cache.settings.reach();
                let paths = match order.dry_run {
                    true => upkeep
                        .local
                        .store
                        .unused_since(&cache.name, before, reach)?,
                    false => upkeep.local.store.expire(&cache.name, before, reach)?,
                };
                Outcome::Expired(paths)
            }
        };
        match outcome {
            Outcome::NotItsTurn => {}
            Outcome::Expired(paths) if paths.is_empty() => {}
            Outcome::Expired(paths) => {
                let named = match order.dry_run {
                    true => names(upkeep, cache, &paths)?,
                    false => Vec::new(),
                };
                expired.paths.push(ExpiredPaths {
                    cache: cache.name.clone(),
                    paths: paths.len() as u64,
                    named,
                    retention_seconds: period.as_secs(),
                });
                let paths = paths.into_iter().map(|path| (cache.name.clone(), path));
                expired.gone.extend(paths);
            }
            Outcome::HeldBack(why) => expired.held_back.push(HeldBack {
                cache: cache.name.clone(),
                why: why.to_owned(),
            }),
        }
    }
    Ok(expired)
}

/// Options for an expiry run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Order {
    /// Count, and change nothing.
    pub(crate) dry_run: bool,
    /// Leave a cache to the connected node whose turn it is.
    pub(crate) by_turn: bool,
}

/// The result of an expiry run or its dry run.
#[derive(Clone, Debug, Default)]
pub(crate) struct Expired {
    pub(crate) paths: Vec<ExpiredPaths>,
    pub(crate) held_back: Vec<HeldBack>,
    /// All expired paths.
    pub(crate) gone: HashSet<(CacheName, StorePathHash)>,
}

/// Interval between publishing reads: at most an hour.
fn announce_every(period: Duration) -> Duration {
    (period / 4).clamp(SECOND, HOUR)
}

/// The longest time a use can go unpublished.
fn untold(period: Duration) -> Duration {
    announce_after(period) + announce_every(period)
}

/// Paths last used before this time have expired, allowing for unpublished uses.
fn expires_before(now: u64, period: Duration) -> u64 {
    now.saturating_sub((period + untold(period)).as_secs())
}

/// Full names of the first [`EXPIRED_LISTED_MAX`] paths, if known.
fn names(
    upkeep: &Upkeep,
    cache: &Cache,
    paths: &[StorePathHash],
) -> Result<Vec<StorePath>, StoreError> {
    let shared = cache.settings.shared_as.zip(upkeep.mesh.get());
    let name = |hash: &StorePathHash| {
        if let Some(row) = upkeep.local.store.path(&cache.name, hash)? {
            return Ok(Some(row.info.path));
        }
        let elsewhere = shared.as_ref();
        let record = elsewhere.and_then(|(id, mesh)| mesh.view.path(*id, hash));
        Ok(record.map(|record| record.info.path))
    };
    let listed = paths.iter().take(EXPIRED_LISTED_MAX).map(name);
    listed.filter_map(Result::transpose).collect()
}

/// Whether a shared cache has a retention period, so peers must confirm the clock.
pub(crate) fn needs_witness(upkeep: &Upkeep) -> bool {
    let snapshot = upkeep.local.caches.snapshot();
    let mut shared = { snapshot.values() }.filter(|cache| cache.settings.shared_as.is_some());
    shared.any(|cache| period(&upkeep.local, cache).is_some())
}

enum Outcome {
    Expired(Vec<StorePathHash>),
    HeldBack(&'static str),
    NotItsTurn,
}

/// Records the last local use of a path about to be evicted. Peers would otherwise expire it early.
pub(crate) fn note_use(upkeep: &Upkeep, cache: &CacheName, hash: &StorePathHash) {
    let Some((cache, mesh)) = upkeep
        .local
        .caches
        .find(cache.as_str())
        .zip(upkeep.mesh.get())
    else {
        return;
    };
    let Some((id, period)) = cache.settings.shared_as.zip(period(&upkeep.local, &cache)) else {
        return;
    };
    let Ok(Some(row)) = upkeep.local.store.path(&cache.name, hash) else {
        return;
    };
    let Ok(used_at) = upkeep.local.store.accessed_at(&row) else {
        return;
    };
    let known = mesh.view.touched_at(id, hash).0;
    if used_at < known.saturating_add(announce_after(period).as_secs()) {
        return;
    }
    let evicted = &mesh.announcer.evicted;
    let mut evicted = evicted.lock();
    if evicted.len() < EVICTED_MAX {
        evicted.insert((id, *hash), used_at);
    }
}

/// Publishes retention periods and path uses to the cluster.
pub(crate) struct TouchSchedule {
    /// Each cache's period at the last publication, and its time.
    told: BTreeMap<CacheName, (Duration, Instant)>,
}

impl TouchSchedule {
    pub(crate) fn new() -> TouchSchedule {
        let told = BTreeMap::new();
        TouchSchedule { told }
    }

    /// Publishes the records that are due, and returns how long to sleep. Blocks.
    ///
    /// **Errors**: store or log errors.
    pub(crate) fn announce_uses(&mut self, upkeep: &Upkeep) -> Result<Duration, ExpireError> {
        let Some(mesh) = upkeep.mesh.get() else {
            return Ok(HOUR);
        };
        mesh.announcer.announce_periods()?;
        let told = &self.told;
        let is_due = |cache: &Cache, period: Duration| match told.get(&cache.name) {
            Some((by, at)) => *by != period || at.elapsed() >= announce_every(period),
            None => true,
        };
        mesh.announcer.announce_touches(is_due)?;
        let now = Instant::now();
        let mut rest = HOUR;
        let mut next = BTreeMap::new();
        for cache in upkeep.local.caches.snapshot().values() {
            let Some(period) =
                period(&upkeep.local, cache).filter(|_| cache.settings.shared_as.is_some())
            else {
                continue;
            };
            let at = match told.get(&cache.name) {
                Some((_, at)) if !is_due(cache, period) => *at,
                Some(_) | None => now,
            };
            rest = rest.min(announce_every(period).saturating_sub(at.elapsed()));
            next.insert(cache.name.clone(), (period, at));
        }
        self.told = next;
        Ok(rest)
    }
}

/// `witness` is how far this machine's clock is ahead of others, if any other was asked.
fn expire_shared(
    mesh: &Mesh,
    (id, cache): (CacheId, &Cache),
    period: Duration,
    order: Order,
    witness: Option<Duration>,
) -> Result<Outcome, ExpireError> {
    if cache.settings.left.is_some() || mesh.view.cache(id).is_none() {
        return Ok(Outcome::HeldBack(NOT_COMPARED));
    }
    let now = unix_now();
    if order.by_turn && !is_turn(mesh, id, now) {
        return Ok(Outcome::NotItsTurn);
    }
    if !mesh.view.may_write(mesh.me, id) {
        return Ok(Outcome::HeldBack(READ_ONLY));
    }
    let mut before = expires_before(now, period);
    if mesh.view.is_only_member(mesh.me) {
        // No peer can confirm this machine's clock.
        before = before.min(mesh.local.store.time_before(period + untold(period)));
    } else {
        let seen = cache.settings.period_seen;
        let seen = seen.filter(|seen| seen.seconds == period.as_secs());
        let known_for = seen.map_or(0, |seen| now.saturating_sub(seen.at));
        let why = if mesh.network.peers().is_empty() {
            Some(ALONE)
        } else if !mesh.view.has_all_of_a_peer() {
            Some(NOT_COMPARED)
        } else if known_for < untold(period).as_secs() {
            Some(NEW_PERIOD)
        } else {
            match witness {
                Some(ahead) if ahead > HOUR => Some(CLOCK),
                Some(_) => None,
                None => Some(NO_WITNESS),
            }
        };
        if let Some(why) = why {
            return Ok(Outcome::HeldBack(why));
        }
    }
    let announcer = &mesh.announcer;
    match announcer.expire((id, cache), before, order.dry_run) {
        Ok(paths) => Ok(Outcome::Expired(paths)),
        Err(ExpireError::Log(error)) => {
            tracing::warn!(%error, "nothing expires while a log cannot be read");
            Ok(Outcome::HeldBack(LOG))
        }
        Err(error) => Err(error),
    }
}

/// Whether it is this node's turn, among connected writers, to expire a cache's paths. The turn
/// rotates daily, so a stuck node does not block expiry for long.
fn is_turn(mesh: &Mesh, id: CacheId, now: u64) -> bool {
    let day = (now / DAY.as_secs()).to_le_bytes();
    let turn = [id.as_bytes().as_slice(), &day].concat();
    let peers = mesh.network.peers().into_iter().map(|peer| peer.node);
    let writers = peers.chain([mesh.me]);
    let writers = writers.filter(|node| mesh.view.may_write(*node, id));
    rank(&turn, writers).first() == Some(&mesh.me)
}

/// Paths, each with its cache.
pub(crate) type Paths = HashSet<(CacheName, StorePathHash)>;

const NO_CLUSTER: &str = "it is a cluster's, and this node is not connected to it";
const NOT_COMPARED: &str = "this node has not compared yet what it knows with another";
const ALONE: &str = "no other node is connected";
const READ_ONLY: &str = "this node may not write it";
const NEW_PERIOD: &str =
    "its retention period is new, and other nodes may not have told yet what was read there";
const CLOCK: &str = "this machine's clock is more than an hour ahead of the others'";
const NO_WITNESS: &str =
    "no other node is connected that could say whether this machine's clock is right";
const LOG: &str = "a log cannot be read, so it is not known what refers to what";

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Most unpublished uses of evicted paths held in memory.
const EVICTED_MAX: usize = 1 << 18;

#[cfg(test)]
mod tests;
