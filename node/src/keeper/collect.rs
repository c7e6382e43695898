//! Background housekeeping: path expiry, garbage collection (periodic and near the size cap), and
//! store maintenance.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_store::{CollectOptions, CollectReport, Store, StoreError};
use parking_lot::Mutex;
use tokio::time::timeout_at;

use crate::api::GcReply;
use crate::api::bucket::CollectRequest;
use crate::api::report::gc_reply;
use crate::cluster::Mesh;
use crate::cluster::announce::uses::{ExpireError, HOUR};
use crate::keeper::Upkeep;
use crate::keeper::bucket_run::{collect_bucket, does_collect_bucket};
use crate::keeper::retention::{Expired, Order, Paths, TouchSchedule, expire, needs_witness};
use crate::keeper::witness::clock_ahead;
use crate::sys::task::blocking;
use crate::sys::worker::Worker;
use crate::transfer::offer::bytes_above;

/// Expires paths, then collects garbage. Also returns the paths that expired, or would.
///
/// **Errors**: store errors; work finished before the error stays consistent.
pub(crate) async fn run(
    upkeep: &Arc<Upkeep>,
    options: CollectOptions,
    by_turn: bool,
) -> Result<(GcReply, Paths), ExpireError> {
    let (started, dry_run) = (Instant::now(), options.dry_run);
    let outcome = run_steps(upkeep, options, Order { dry_run, by_turn }).await;
    let gc = &upkeep.local.metrics.gc;
    let outcome = outcome.map(|(expired, report)| {
        if !options.dry_run {
            gc.runs.inc();
            gc.dropped_nars.inc_by(report.dropped_nars);
            gc.expired_paths.inc_by(expired.gone.len() as u64);
        }
        let reply = GcReply {
            expired: expired.paths,
            held_back: expired.held_back,
            ..gc_reply(&report, options.dry_run, started.elapsed())
        };
        (reply, expired.gone)
    });
    if outcome.is_err() {
        gc.failures.inc();
    }
    if !options.dry_run {
        let reply = outcome.as_ref().map(|(reply, _)| reply);
        upkeep.collections.note(reply);
    }
    outcome
}

async fn run_steps(
    upkeep: &Arc<Upkeep>,
    options: CollectOptions,
    order: Order,
) -> Result<(Expired, CollectReport), ExpireError> {
    let witness = match upkeep.mesh.get().filter(|_| needs_witness(upkeep)) {
        Some(mesh) => clock_ahead(&mesh).await,
        None => None,
    };
    let expiring = Arc::clone(upkeep);
    let expired = blocking(move || {
        if let Some(mesh) = expiring.mesh.get().filter(|_| !order.dry_run) {
            mesh.announcer.announce_periods()?;
            mesh.announcer.announce_touches(|_, _| true)?;
        }
        expire(&expiring, order, witness)
    });
    let expired = expired.await;
    if let (Ok(expired), Some(mesh), false) = (&expired, upkeep.mesh.get(), order.dry_run) {
        until_gone(&mesh, expired.gone.clone()).await;
    }
    let upkeep = Arc::clone(upkeep);
    let done = blocking(move || {
        // Collect garbage even if expiry failed.
        let report = match &expired {
            Ok(expired) if order.dry_run => {
                upkeep.local.store.collect_dry_run(&options, &expired.gone)
            }
            Ok(_) | Err(_) => upkeep.local.store.collect(&options),
        };
        // Even a failed run may have evicted paths.
        upkeep.local.narinfos.clear();
        Ok((expired?, report?))
    });
    done.await
}

/// Waits until paths announced as expired are removed locally, so this run frees their space. The
/// wait is short, because a path that turns out to be needed stays.
async fn until_gone(mesh: &Mesh, mut paths: Paths) {
    let deadline = Instant::now() + GONE_WITHIN;
    loop {
        let changed = mesh.caches_changed.notified();
        let store = mesh.local.store.clone();
        let looked = blocking(move || {
            paths.retain(|(cache, path)| matches!(store.path(cache, path), Ok(Some(_))));
            paths
        });
        paths = looked.await;
        if paths.is_empty() || Instant::now() >= deadline {
            return;
        }
        let _ = timeout_at(deadline.into(), changed).await;
    }
}

/// Collects every `gc.interval`, and when the store comes near its size cap.
pub(crate) struct Collector {
    upkeep: Arc<Upkeep>,
    due: Instant,
    /// Bytes above the high-water mark after the last run. Another run only helps after growth.
    left: u64,
}

impl Collector {
    pub(crate) fn new(upkeep: Arc<Upkeep>) -> Collector {
        let (due, left) = (Instant::now() + upkeep.local.config.gc.interval, 0);
        Collector { upkeep, due, left }
    }
}

impl Worker for Collector {
    const NAME: &'static str = "collector";
    type Error = ExpireError;

    async fn step(&mut self) -> Result<Duration, ExpireError> {
        let excess = || bytes_above(&self.upkeep.local.store, HIGH_WATER_PERCENT);
        if Instant::now() >= self.due || excess() > self.left {
            let (reply, _) = run(&self.upkeep, CollectOptions::default(), true).await?;
            tracing::info!(
                expired_paths = reply.expired.iter().map(|cache| cache.paths).sum::<u64>(),
                evicted_paths = reply.evicted_paths,
                dropped_nars = reply.dropped_nars,
                freed_bytes = reply.freed_bytes,
                "collected garbage"
            );
            self.left = excess();
            self.due = Instant::now() + self.upkeep.local.config.gc.interval;
        }
        let rest = self.due.saturating_duration_since(Instant::now());
        self.upkeep.collections.set_next(rest);
        Ok(rest.min(LOOK_INTERVAL))
    }
}

/// Publishes local reads of caches with a retention period: at most hourly, or immediately when the
/// period is new.
pub(super) struct Toucher {
    pub(super) upkeep: Arc<Upkeep>,
    pub(super) schedule: Arc<Mutex<TouchSchedule>>,
}

impl Worker for Toucher {
    const NAME: &'static str = "toucher";
    type Error = ExpireError;

    async fn step(&mut self) -> Result<Duration, ExpireError> {
        let (mesh, schedule) = (self.upkeep.mesh.get(), Arc::clone(&self.schedule));
        blocking(move || mesh.map_or(Ok(HOUR), |mesh| schedule.lock().announce_uses(&mesh))).await
    }

    async fn woken(&self) {
        self.upkeep.local.period_changed.notified().await;
    }
}

/// On a keeper, collects the bucket every `gc.interval`.
pub(crate) struct BucketCollector {
    upkeep: Arc<Upkeep>,
    due: Instant,
}

impl BucketCollector {
    pub(crate) fn new(upkeep: Arc<Upkeep>) -> BucketCollector {
        let due = Instant::now() + upkeep.local.config.gc.interval;
        BucketCollector { upkeep, due }
    }
}

impl Worker for BucketCollector {
    const NAME: &'static str = "bucket collector";
    type Error = Infallible;

    async fn step(&mut self) -> Result<Duration, Infallible> {
        if !does_collect_bucket(&self.upkeep) {
            self.upkeep.collections.set_next_of_bucket(None);
            return Ok(LOOK_INTERVAL);
        }
        if Instant::now() >= self.due {
            match collect_bucket(&self.upkeep, CollectRequest::default()).await {
                Ok(reply) if !reply.stops.is_empty() => tracing::warn!(
                    stops = ?reply.stops,
                    "garbage stays in the bucket"
                ),
                Ok(reply) => tracing::info!(
                    packs = reply.packs.count,
                    deleted = reply.deleted.count,
                    freed_bytes = reply.deleted.bytes,
                    "collected the bucket"
                ),
                Err(failure) => tracing::warn!(%failure, "the bucket was not collected"),
            }
            self.due = Instant::now() + self.upkeep.local.config.gc.interval;
        }
        let rest = self.due.saturating_duration_since(Instant::now());
        self.upkeep.collections.set_next_of_bucket(Some(rest));
        Ok(rest.min(LOOK_INTERVAL))
    }
}

/// Runs the store's pending merges, flushes and measurements.
pub(super) struct Maintainer(pub(super) Store);

impl Worker for Maintainer {
    const NAME: &'static str = "maintainer";
    type Error = StoreError;

    async fn step(&mut self) -> Result<Duration, StoreError> {
        let store = self.0.clone();
        let more = blocking(move || store.maintain()).await?;
        Ok(if more { Duration::ZERO } else { LOOK_INTERVAL })
    }
}

pub(crate) const LOOK_INTERVAL: Duration = Duration::from_secs(30);
const GONE_WITHIN: Duration = Duration::from_secs(5);
const HIGH_WATER_PERCENT: u64 = 95;
