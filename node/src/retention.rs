//! Expiry of unused paths.
//!
//! A path expires when its last push and read are older than the cache's retention period and no
//! pin needs it. A more recently used path also retains its references, unless the cache disables
//! that. The cache's creator chooses, since a single node can neither expire paths that others
//! retain nor retain paths that others expire. In a shared cache, a read on any node counts: nodes
//! publish reads in their logs at most hourly ([`Announcer::say_touches`]), and one connected
//! writer publishes the removals ([`Announcer::expire`]). A removal names only the records its
//! author knows, so a concurrent push survives. A node that knows the path is still needed, through
//! a read, pin or referrer that the author had not seen, re-announces the path instead of deleting
//! it ([`Announcer::knows_better`]).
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
use attic_p2p::log::LogError;
use attic_p2p::placement::rank;
use attic_p2p::record::{DelReason, PathTag, Record, Touch};
use attic_store::liveness::Uses;
use attic_store::{CacheName, StoreError, StorePath, StorePathHash};
use thiserror::Error;

use crate::api::{EXPIRED_LISTED_MAX, ExpiredPaths, HeldBack};
use crate::app::App;
use crate::caches::Cache;
use crate::mesh::Mesh;
use crate::mesh::announce::{Announcer, ShareError, each_row};
use crate::sys::clock::unix_now;

/// The result of an expiry run or its dry run.
#[derive(Clone, Debug, Default)]
pub(crate) struct Expired {
    pub(crate) paths: Vec<ExpiredPaths>,
    pub(crate) held_back: Vec<HeldBack>,
    /// All expired paths.
    pub(crate) gone: HashSet<(CacheName, StorePathHash)>,
}

/// A cache's retention period; `None` for forever.
pub(crate) fn period(app: &App, cache: &Cache) -> Option<Duration> {
    cache
        .settings
        .retention(app.config.gc.default_retention_period)
}

/// Minimum gap between published uses of a path: an hour to a day, to limit log growth, but at most
/// half the period.
fn told_after(period: Duration) -> Duration {
    (period / 8).clamp(HOUR, 24 * HOUR).min(period / 2)
}

/// Interval between publishing reads: at most an hour.
fn told_every(period: Duration) -> Duration {
    (period / 4).clamp(SECOND, HOUR)
}

/// The longest time a use can go unpublished.
fn untold(period: Duration) -> Duration {
    told_after(period) + told_every(period)
}

/// Paths last used before this time have expired, allowing for unpublished uses.
fn expires_before(now: u64, period: Duration) -> u64 {
    now.saturating_sub((period + untold(period)).as_secs())
}

/// Expires unused paths. With `by_turn`, skips shared caches unless it is this node's turn. Blocks.
///
/// **Errors**: store errors; earlier removals stay in effect.
pub(crate) fn expire(
    app: &App,
    order: Order,
    witness: Option<Duration>,
) -> Result<Expired, ExpireError> {
    let mut expired = Expired::default();
    for cache in app.caches.snapshot().values() {
        let Some(period) = period(app, cache) else {
            continue;
        };
        let outcome = match (cache.settings.shared_as, app.mesh.get()) {
            (Some(id), Some(mesh)) => mesh.expire(app, (id, cache), period, order, witness)?,
            (Some(_), None) => Outcome::HeldBack(NO_CLUSTER),
            (None, _) => {
                let before = app.store.time_before(period);
                let reach = cache.settings.reach();
                let paths = match order.dry_run {
                    true => app.store.unused_since(&cache.name, before, reach)?,
                    false => app.store.expire(&cache.name, before, reach)?,
                };
                Outcome::Expired(paths)
            }
        };
        match outcome {
            Outcome::NotItsTurn => {}
            Outcome::Expired(paths) if paths.is_empty() => {}
            Outcome::Expired(paths) => {
                let named = match order.dry_run {
                    true => names(app, cache, &paths)?,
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

/// Full names of the first [`EXPIRED_LISTED_MAX`] paths, if known.
fn names(app: &App, cache: &Cache, paths: &[StorePathHash]) -> Result<Vec<StorePath>, StoreError> {
    let shared = cache.settings.shared_as.zip(app.mesh.get());
    let name = |hash: &StorePathHash| {
        if let Some(row) = app.store.path(&cache.name, hash)? {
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
pub(crate) fn needs_witness(app: &App) -> bool {
    let snapshot = app.caches.snapshot();
    let mut shared = { snapshot.values() }.filter(|cache| cache.settings.shared_as.is_some());
    shared.any(|cache| period(app, cache).is_some())
}

/// Options for an expiry run.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Order {
    /// Count, and change nothing.
    pub(crate) dry_run: bool,
    /// Leave a cache to the connected node whose turn it is.
    pub(crate) by_turn: bool,
}

enum Outcome {
    Expired(Vec<StorePathHash>),
    HeldBack(&'static str),
    NotItsTurn,
}

impl Mesh {
    /// `witness` is how far this machine's clock is ahead of others, if any other was asked.
    fn expire(
        &self,
        app: &App,
        (id, cache): (CacheId, &Cache),
        period: Duration,
        order: Order,
        witness: Option<Duration>,
    ) -> Result<Outcome, ExpireError> {
        if cache.settings.left.is_some() || self.view.cache(id).is_none() {
            return Ok(Outcome::HeldBack(NOT_COMPARED));
        }
        let now = unix_now();
        if order.by_turn && !self.is_turn(id, now) {
            return Ok(Outcome::NotItsTurn);
        }
        if !self.view.may_write(self.me, id) {
            return Ok(Outcome::HeldBack(READ_ONLY));
        }
        let mut before = expires_before(now, period);
        if self.view.is_only_member(self.me) {
            // No peer can confirm this machine's clock.
            before = before.min(app.store.time_before(period + untold(period)));
        } else {
            let seen = cache.settings.period_seen;
            let seen = seen.filter(|seen| seen.seconds == period.as_secs());
            let known_for = seen.map_or(0, |seen| now.saturating_sub(seen.at));
            let why = if self.network.peers().is_empty() {
                Some(ALONE)
            } else if !self.view.has_all_of_a_peer() {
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
        let announcer = &self.announcer;
        match announcer.expire(app, (id, cache), before, order.dry_run) {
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
    fn is_turn(&self, id: CacheId, now: u64) -> bool {
        let day = (now / DAY.as_secs()).to_le_bytes();
        let turn = [id.as_bytes().as_slice(), &day].concat();
        let peers = self.network.peers().into_iter().map(|peer| peer.node);
        let writers = peers.chain([self.me]);
        let writers = writers.filter(|node| self.view.may_write(*node, id));
        rank(&turn, writers).first() == Some(&self.me)
    }
}

impl Announcer {
    /// Removes and returns the paths of a shared cache unused since `before`.
    fn expire(
        &self,
        app: &App,
        (id, cache): (CacheId, &Cache),
        before: u64,
        dry_run: bool,
    ) -> Result<Vec<StorePathHash>, ExpireError> {
        // Blocks local pinning. A node that pins concurrently re-announces the removed paths.
        let _alone = self.lifetimes();
        let mut uses = Uses::default();
        self.view.each_use(id, |path| {
            uses.insert(path.hash, path.used_at.0, path.references);
        })?;
        each_row(app, cache, |row| {
            let used_at = app.store.accessed_at(row)?;
            if used_at >= before {
                let references = row.info.references.iter().map(|path| *path.hash());
                uses.insert(*row.info.path.hash(), used_at, references);
            }
            Ok(())
        })?;
        let pins = self.view.pins(id);
        let pins = pins.iter().map(|(_, pin)| *pin.path.hash());
        let unused = uses.unused_since(before, cache.settings.reach(), pins);
        if dry_run {
            return Ok(unused);
        }
        let mut expired = Vec::new();
        for hashes in unused.chunks(EXPIRED_AT_ONCE) {
            let mut dots = Vec::new();
            for hash in hashes {
                // Spare paths pushed since the scan.
                let path = self.view.path_use(id, hash)?;
                let path = path.filter(|path| path.used_at.0 < before);
                let path = path.filter(|_| !self.is_noted(id, hash));
                expired.extend(path.is_some().then_some(*hash));
                dots.extend(path.into_iter().flat_map(|path| path.dots));
            }
            self.say_gone(&dots, DelReason::Expired);
        }
        Ok(expired)
    }

    /// For shared caches that are due, publishes local reads that extend a path's known lifetime.
    ///
    /// **Errors**: store or log errors; earlier records stay published.
    pub(crate) fn say_touches(
        &self,
        app: &App,
        is_due: impl Fn(&Cache, Duration) -> bool,
    ) -> Result<(), ExpireError> {
        for cache in app.caches.snapshot().values() {
            let Some((id, period)) = cache.settings.shared_as.zip(period(app, cache)) else {
                continue;
            };
            if is_due(cache, period) {
                app.caches
                    .see_period(&cache.name, period.as_secs(), unix_now())
                    .map_err(ShareError::Cache)?;
                self.say_touches_of(app, (id, cache), told_after(period).as_secs())?;
            }
        }
        Ok(())
    }

    fn say_touches_of(
        &self,
        app: &App,
        (id, cache): (CacheId, &Cache),
        news: u64,
    ) -> Result<(), ExpireError> {
        let (mut hours, now) = (BTreeMap::<u32, Vec<PathTag>>::new(), unix_now());
        let mut look = |hash: &StorePathHash, used_at: u64| -> Result<(), LogError> {
            let used_at = used_at.min(now);
            let is_news = |known: u64| used_at >= known.saturating_add(news);
            if !is_news(self.view.touched_at(id, hash).0) {
                return Ok(());
            }
            let known = self.view.path_use(id, hash)?;
            if known.is_some_and(|path| is_news(path.used_at.0)) {
                let hour = u32::try_from(used_at / HOUR.as_secs()).unwrap_or(u32::MAX);
                hours.entry(hour).or_default().push(PathTag::of(hash));
            }
            Ok(())
        };
        let mut outcome = Ok(());
        each_row(app, cache, |row| {
            if outcome.is_ok() {
                outcome = look(row.info.path.hash(), app.store.accessed_at(row)?);
            }
            Ok(())
        })?;
        outcome?;
        for (hash, used_at) in self.take_evicted(id) {
            look(&hash, used_at)?;
        }
        for (hour, paths) in hours {
            for paths in paths.chunks(TOUCHED_AT_ONCE) {
                let touch = Touch {
                    cache: id,
                    hour,
                    paths: paths.to_vec(),
                };
                self.say_of(cache, id, vec![Record::Touch(touch)]);
            }
        }
        Ok(())
    }

    /// Takes the uses that [`note_use`] recorded for a cache.
    fn take_evicted(&self, id: CacheId) -> Vec<(StorePathHash, u64)> {
        let mut evicted = self.evicted.lock();
        let (own, others) = std::mem::take(&mut *evicted)
            .into_iter()
            .partition::<BTreeMap<_, _>, _>(|((cache, _), _)| *cache == id);
        *evicted = others;
        let own = own.into_iter();
        own.map(|((_, hash), used_at)| (hash, used_at)).collect()
    }

    /// Publishes the retention period of each owned cache if the cluster has another value, because
    /// the default changed.
    ///
    /// **Errors**: those of [`Announcer::reconfigure`].
    pub(crate) fn say_periods(&self, app: &App) -> Result<(), ShareError> {
        for cache in app.caches.snapshot().values() {
            let Some(id) = cache.settings.shared_as else {
                continue;
            };
            let known = self.view.cache(id).map(|config| config.retention);
            let period = period(app, cache).map(|period| period.as_secs());
            let is_news = known.is_some_and(|known| known != period);
            if is_news && cache.settings.left.is_none() && self.owns(&id)? {
                self.reconfigure(app, cache, false)?;
            }
        }
        Ok(())
    }

    /// Whether local state shows that a path removed from the cluster is still needed.
    ///
    /// **Errors**: store errors.
    pub(crate) fn knows_better(
        &self,
        app: &App,
        (id, cache): (CacheId, &Cache),
        hash: &StorePathHash,
        needed: Needed,
    ) -> Result<bool, StoreError> {
        if !self.is_heeded(id) {
            return Ok(false);
        }
        let mut looked = self.unused.lock();
        looked.retain(|_, looked| looked.at.elapsed() < UNUSED_FRESH);
        if let Some(looked) = looked.get(&(id, needed)) {
            return Ok(looked.is_needed(hash));
        }
        let before = match (needed, period(app, cache)) {
            // No margin for unpublished uses: re-announcing publishes the use.
            (Needed::ByUse, Some(period)) => unix_now().saturating_sub(period.as_secs()),
            (Needed::ByUse, None) => 0,
            (Needed::ByPins, _) => u64::MAX,
        };
        let reach = cache.settings.reach();
        let unused = app.store.unused_since(&cache.name, before, reach)?;
        let unused: HashSet<StorePathHash> = unused.into_iter().collect();
        let paths = match needed {
            Needed::ByUse => unused,
            Needed::ByPins => {
                let mut pinned = HashSet::new();
                each_row(app, cache, |row| {
                    let hash = row.info.path.hash();
                    pinned.extend((!unused.contains(hash)).then_some(*hash));
                    Ok(())
                })?;
                pinned
            }
        };
        let at = Instant::now();
        let new = Unused { at, needed, paths };
        let is_needed = new.is_needed(hash);
        looked.insert((id, needed), new);
        Ok(is_needed)
    }

    /// Invalidates the cached sets of needed paths after pins or periods change.
    pub(crate) fn forget_unused(&self) {
        self.unused.lock().clear();
    }
}

/// Records the last local use of a path about to be evicted. Peers would otherwise expire it early.
pub(crate) fn note_use(app: &App, cache: &CacheName, hash: &StorePathHash) {
    let Some((cache, mesh)) = app.caches.find(cache.as_str()).zip(app.mesh.get()) else {
        return;
    };
    let Some((id, period)) = cache.settings.shared_as.zip(period(app, &cache)) else {
        return;
    };
    let Ok(Some(row)) = app.store.path(&cache.name, hash) else {
        return;
    };
    let Ok(used_at) = app.store.accessed_at(&row) else {
        return;
    };
    let known = mesh.view.touched_at(id, hash).0;
    if used_at < known.saturating_add(told_after(period).as_secs()) {
        return;
    }
    let evicted = &mesh.announcer.evicted;
    let mut evicted = evicted.lock();
    if evicted.len() < EVICTED_MAX {
        evicted.insert((id, *hash), used_at);
    }
}

/// Why a path is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Needed {
    /// Recently used, referenced by a recently used path, or pinned.
    ByUse,
    /// In the closure of a pin.
    ByPins,
}

/// A short-lived snapshot of a cache's needed paths, since many paths expire at once.
pub(crate) struct Unused {
    at: Instant,
    needed: Needed,
    /// The unused paths; for [`Needed::ByPins`], the pinned paths.
    paths: HashSet<StorePathHash>,
}

impl Unused {
    /// A path newer than the snapshot counts as used but not pinned.
    fn is_needed(&self, hash: &StorePathHash) -> bool {
        let is_listed = self.paths.contains(hash);
        match self.needed {
            Needed::ByUse => !is_listed,
            Needed::ByPins => is_listed,
        }
    }
}

/// Publishes retention periods and path uses to the cluster.
pub(crate) struct Telling {
    /// Each cache's period at the last publication, and its time.
    told: BTreeMap<CacheName, (Duration, Instant)>,
}

impl Telling {
    pub(crate) fn new() -> Telling {
        let told = BTreeMap::new();
        Telling { told }
    }

    /// Publishes the records that are due, and returns how long to sleep. Blocks.
    ///
    /// **Errors**: store or log errors.
    pub(crate) fn tell(&mut self, app: &App) -> Result<Duration, ExpireError> {
        let Some(mesh) = app.mesh.get() else {
            return Ok(HOUR);
        };
        mesh.announcer.say_periods(app)?;
        let told = &self.told;
        let is_due = |cache: &Cache, period: Duration| match told.get(&cache.name) {
            Some((by, at)) => *by != period || at.elapsed() >= told_every(period),
            None => true,
        };
        mesh.announcer.say_touches(app, is_due)?;
        let now = Instant::now();
        let mut rest = HOUR;
        let mut next = BTreeMap::new();
        for cache in app.caches.snapshot().values() {
            let Some(period) = period(app, cache).filter(|_| cache.settings.shared_as.is_some())
            else {
                continue;
            };
            let at = match told.get(&cache.name) {
                Some((_, at)) if !is_due(cache, period) => *at,
                Some(_) | None => now,
            };
            rest = rest.min(told_every(period).saturating_sub(at.elapsed()));
            next.insert(cache.name.clone(), (period, at));
        }
        self.told = next;
        Ok(rest)
    }
}

/// Why an expiry run failed.
#[derive(Debug, Error)]
pub(crate) enum ExpireError {
    /// The store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// A log cannot be read.
    #[error(transparent)]
    Log(#[from] LogError),
    /// A cache could not be reconfigured.
    #[error(transparent)]
    Share(#[from] ShareError),
}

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
const HOUR: Duration = Duration::from_secs(60 * 60);
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const UNUSED_FRESH: Duration = Duration::from_secs(5);
/// Paths checked per published removal.
const EXPIRED_AT_ONCE: usize = 64;
/// Most unpublished uses of evicted paths held in memory.
const EVICTED_MAX: usize = 1 << 18;
/// Paths named in one record.
const TOUCHED_AT_ONCE: usize = 512;

#[cfg(test)]
mod tests;
