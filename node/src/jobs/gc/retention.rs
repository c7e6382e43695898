//! Expires the paths that have not been used for their cache's retention period.
//!
//! A path expires when its last push and read are older than the period, and no pin needs it. A more recently used path
//! also retains its references, unless the cache disables that. These settings belong to the cache and not to a node,
//! since one node can neither expire paths that others retain nor retain paths that others expire.
//!
//! In a cache that is shared with a cluster, a read on any node counts. Nodes publish their reads about hourly, and one
//! connected writer publishes the removals. A removal names only the records that its author knows, so a concurrent
//! push survives. If a node knows of a read, pin or referrer that the author had not seen, it announces the path again
//! instead of deleting it (see `cluster/paths/retention/`).
//!
//! When a period is set or changed, nodes publish their reads at once. Nothing expires under the new period until those
//! records have had time to arrive (`announce_lag`).
//!
//! A lone node counts only time that has certainly passed ([`Store::time_before`](attic_store::Store::time_before)). In
//! a cluster, peers confirm its clock.
//!
//! Nothing here is needed for safety: expiry only applies the cache owner's policy.
//!
//! After a split of the network, a path stays expired if only members that may not write have read it. So it does if
//! the logs no longer mention it, no pin needs it, and nobody has pushed or promised it. A read that is dated by a fast
//! clock counts from that future time.

use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};

use attic_p2p::ids::CacheId;
use attic_p2p::placement::rank;
use attic_store::liveness::UnusedPaths;
use attic_store::{CacheName, StoreError, StorePath, StorePathHash};

use crate::api::{EXPIRED_LISTED_MAX, ExpiredPaths, ExpiringPaths, SuspendedExpiry};
use crate::caches::{Cache, SharedCache};
use crate::cluster::context::ClusterContext;
use crate::cluster::deletion::{DeletionBlocked, may_delete};
use crate::cluster::member::Member;
use crate::cluster::paths::retention::uses::{HOUR, touch_interval};
use crate::cluster::replica::change_error::LogChangeError;
use crate::jobs::context::JobContext;
use crate::local_node::{LocalNode, retention_period};
use crate::sys::clock::unix_now;

/// Expires the unused paths of all caches, and blocks. `ahead` is how far this machine's clock is ahead, if known.
///
/// **Errors**: the store or the log has failed. Earlier removals stay in effect.
pub(crate) fn expire(
    jobs: &JobContext,
    options: ExpireOptions,
    ahead: Option<Duration>,
) -> Result<ExpiryReport, LogChangeError> {
    let store = &jobs.local.store;
    let mut expired = ExpiryReport::default();
    for cache in jobs.local.caches.snapshot().values() {
        let Some(period) = retention_period(&jobs.local, cache) else {
            continue;
        };
        let outcome = match (SharedCache::from_cache(cache), jobs.cluster.get()) {
            (Some(shared), Some(member)) => {
                expire_shared(&member, &shared, period, options, ahead)?
            }
            (Some(_), None) => CacheExpiryOutcome::blocked(NO_CLUSTER),
            (None, _) => {
                let before = store.time_before(period);
                let protection = cache.settings.scope();
                let unused = if options.dry_run {
                    store.unused_since(&cache.name, before, protection)?
                } else {
                    store.expire(&cache.name, before, protection)?
                };
                CacheExpiryOutcome {
                    unused,
                    blocked: None,
                }
            }
        };
        let UnusedPaths { paths, later } = outcome.unused;
        let expiring = summarize_expiring(cache, period, &later);
        expired.expiring.extend(expiring);
        if let Some(why) = outcome.blocked {
            let cache = cache.name.clone();
            expired.blocked.push(SuspendedExpiry { cache, why });
        }
        if paths.is_empty() {
            continue;
        }
        let named = if options.dry_run {
            full_names(jobs, cache, &paths)?
        } else {
            Vec::new()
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
    Ok(expired)
}

/// Returns the time after which a collection may expire a path that was last used at `used_at`.
pub(crate) fn expires_at(cache: &Cache, period: Duration, used_at: u64) -> u64 {
    let end = used_at.saturating_add(period.as_secs());
    if cache.settings.shared_as.is_none() {
        return end;
    }
    end.saturating_add(announce_lag(period).as_secs())
}

/// Summarizes when the remaining paths will expire, given the last use of each.
fn summarize_expiring(cache: &Cache, period: Duration, last_uses: &[u64]) -> Option<ExpiringPaths> {
    Some(ExpiringPaths {
        cache: cache.name.clone(),
        paths: last_uses.len() as u64,
        first_at: expires_at(cache, period, *last_uses.iter().min()?),
        last_at: expires_at(cache, period, *last_uses.iter().max()?),
    })
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ExpireOptions {
    /// Whether the run only counts, and changes nothing.
    pub(crate) dry_run: bool,
    /// Whether a shared cache is skipped unless it is this node's turn to expire it.
    pub(crate) by_turn: bool,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ExpiryReport {
    pub(crate) paths: Vec<ExpiredPaths>,
    pub(crate) expiring: Vec<ExpiringPaths>,
    pub(crate) blocked: Vec<SuspendedExpiry>,
    /// All expired paths, whereas `paths` has a summary for each cache.
    pub(crate) gone: ExpiredPathSet,
}

/// Returns the interval at which reads are published, which is at most an hour.
fn announce_every(period: Duration) -> Duration {
    (period / 4).clamp(SECOND, HOUR)
}

/// Returns how long a use can stay unpublished: the minimum gap between two touches of a path, plus one interval.
fn announce_lag(period: Duration) -> Duration {
    touch_interval(period) + announce_every(period)
}

/// Returns the time before which a path's last use makes it expire. It allows for unpublished uses.
fn expires_before(now: u64, period: Duration) -> u64 {
    now.saturating_sub((period + announce_lag(period)).as_secs())
}

/// Returns the full names of the first [`EXPIRED_LISTED_MAX`] paths, as far as they are known.
fn full_names(
    jobs: &JobContext,
    cache: &Cache,
    paths: &[StorePathHash],
) -> Result<Vec<StorePath>, StoreError> {
    let contents = jobs.local.contents(cache);
    let mut names = Vec::new();
    for hash in paths.iter().take(EXPIRED_LISTED_MAX) {
        names.extend(contents.info(hash)?.map(|info| info.path));
    }
    Ok(names)
}

/// Returns whether any shared cache has a retention period, so that peers must confirm the clock.
pub(crate) fn needs_clock_check(local: &LocalNode) -> bool {
    let snapshot = local.caches.snapshot();
    snapshot
        .values()
        .any(|cache| cache.settings.shared_as.is_some() && retention_period(local, cache).is_some())
}

/// The result of expiry for one cache: its unused paths, and the reason if none may expire now.
#[derive(Default)]
struct CacheExpiryOutcome {
    unused: UnusedPaths,
    blocked: Option<String>,
}

impl CacheExpiryOutcome {
    fn blocked(why: impl ToString) -> Self {
        Self {
            unused: UnusedPaths::default(),
            blocked: Some(why.to_string()),
        }
    }
}

/// Records for each cache when its uses were last published, and the retention period at that time.
#[derive(Default)]
pub(crate) struct UseAnnounceSchedule(BTreeMap<CacheName, (Duration, Instant)>);

impl UseAnnounceSchedule {
    /// Publishes the periods and uses that are due, and returns how long to sleep. Blocks.
    pub(crate) fn announce_uses(&mut self, member: &Member) -> Result<Duration, LogChangeError> {
        let local = &member.context.local;
        member.applier.announce_periods()?;
        let announced_at = |cache: &Cache, period: Duration| {
            let (announced_period, at) = *self.0.get(&cache.name)?;
            (announced_period == period && at.elapsed() < announce_every(period)).then_some(at)
        };
        let retention = &member.retention;
        retention.announce_touches(|cache, period| announced_at(cache, period).is_none())?;
        let mut pause = HOUR;
        let mut next = BTreeMap::new();
        for cache in local.caches.shared() {
            if let Some(period) = retention_period(local, &cache) {
                let at = announced_at(&cache, period).unwrap_or_else(Instant::now);
                pause = pause.min(announce_every(period).saturating_sub(at.elapsed()));
                next.insert(cache.name.clone(), (period, at));
            }
        }
        self.0 = next;
        Ok(pause)
    }
}

/// Expires the unused paths of one shared cache, unless it is another node's turn or expiry is blocked.
fn expire_shared(
    member: &Member,
    cache: &SharedCache,
    period: Duration,
    options: ExpireOptions,
    ahead: Option<Duration>,
) -> Result<CacheExpiryOutcome, LogChangeError> {
    let Member {
        context, retention, ..
    } = member;
    // Nothing expires until the cache is known from the logs and, after a rejoin (`left`), compared with the store.
    if cache.settings.left.is_some() || context.view.cache(cache.id).is_none() {
        return Ok(CacheExpiryOutcome::blocked(
            DeletionBlocked::LogsNotCompared,
        ));
    }
    let now = unix_now();
    if options.by_turn && !is_own_turn(context, cache.id, now) {
        return Ok(CacheExpiryOutcome::default());
    }
    let (unused, blocked) = match expiry_cutoff(context, cache, period, now, ahead) {
        Ok(before) => (retention.expire(cache, before, options.dry_run), None),
        // A dry run with the cutoff 0 expires nothing, but still tells when the paths are due.
        Err(why) => (retention.expire(cache, 0, true), Some(why)),
    };
    match unused {
        Ok(unused) => Ok(CacheExpiryOutcome { unused, blocked }),
        Err(LogChangeError::Log(error)) => {
            tracing::warn!(%error, "nothing expires while a log cannot be read");
            Ok(CacheExpiryOutcome::blocked(UNREADABLE_LOG))
        }
        Err(error) => Err(error),
    }
}

/// Returns the time since which a path must have been used to stay, or the reason why this node may expire none now.
fn expiry_cutoff(
    context: &ClusterContext,
    cache: &SharedCache,
    period: Duration,
    now: u64,
    ahead: Option<Duration>,
) -> Result<u64, String> {
    if !context.view.may_write(context.me, cache.id) {
        return Err(READ_ONLY.to_owned());
    }
    may_delete(context, ahead).map_err(|why| why.to_string())?;
    let mut before = expires_before(now, period);
    if context.view.is_only_member() {
        // No peer can confirm this machine's clock.
        let store = &context.local.store;
        before = before.min(store.time_before(period + announce_lag(period)));
    } else {
        let known_for = match cache.settings.period_seen {
            Some(seen) if seen.seconds == period.as_secs() => now.saturating_sub(seen.at),
            Some(_) | None => 0,
        };
        if known_for < announce_lag(period).as_secs() {
            return Err(NEW_PERIOD.to_owned());
        }
    }
    Ok(before)
}

/// Returns whether it is this node's turn, among the connected writers, to expire a cache's paths. The turn rotates
/// daily, so a stuck node does not block expiry for long.
fn is_own_turn(context: &ClusterContext, id: CacheId, now: u64) -> bool {
    let day = (now / DAY.as_secs()).to_le_bytes();
    let turn = [id.as_bytes().as_slice(), &day].concat();
    let writers = context
        .connected()
        .into_iter()
        .chain([context.me])
        .filter(|node| context.view.may_write(*node, id));
    rank(&turn, writers).first() == Some(&context.me)
}

pub(crate) type ExpiredPathSet = HashSet<(CacheName, StorePathHash)>;

const NO_CLUSTER: &str = "it is a cluster's, and this node is not connected to it";
const READ_ONLY: &str = "this node may not write it";
const NEW_PERIOD: &str =
    "its retention period is new, and other nodes may not have announced their reads yet";
const UNREADABLE_LOG: &str = "a log cannot be read, so the references between paths are unknown";

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_hours(24);

#[cfg(test)]
mod tests;
