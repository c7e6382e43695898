//! Background housekeeping: path expiry, garbage collection (periodic and near the size cap), and
//! store maintenance.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_store::{CollectOptions, CollectReport, StoreError};
use parking_lot::Mutex;
use tokio::time::timeout_at;

use crate::api::GcReply;
use crate::api::bucket::CollectRequest;
use crate::api::report::gc_reply;
use crate::cluster::announce::uses::ExpireError;
use crate::keeper::Upkeep;
use crate::keeper::bucket_run::{collect_bucket, does_collect_bucket};
use crate::keeper::retention::{Expired, Order, Paths, TouchSchedule, expire, needs_witness};
use crate::keeper::witness::clock_ahead;
use crate::sys::task::blocking;
use crate::sys::worker::Worker;

/// Expires paths, then collects garbage. Also returns the paths that expired, or would.
///
/// **Errors**: store errors; work finished before the error stays consistent.
pub(crate) async fn run(
    upkeep: &Arc<Upkeep>,
    options: CollectOptions,
    by_turn: bool,
) -> Result<(GcReply, Paths), ExpireError> {
    let started = Instant::now();
    let order = Order {
        dry_run: options.dry_run,
        by_turn,
    };
    let outcome = run_steps(upkeep, options, order).await;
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
        upkeep
            .collections
            .note(outcome.as_ref().map(|(reply, _)| reply));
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
        if !order.dry_run {
            announce_uses(&expiring)?;
        }
        expire(&expiring, order, witness)
    });
    let expired = expired.await;
    if let (Ok(expired), false) = (&expired, order.dry_run) {
        until_gone(upkeep, expired.gone.clone()).await;
    }
    let upkeep = Arc::clone(upkeep);
    let done = blocking(move || {
        // Collect garbage even if expiry failed.
        let report = match &expired {
            Ok(expired) if order.dry_run => upkeep.local.store.foresee(&options, &expired.gone),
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
async fn until_gone(upkeep: &Arc<Upkeep>, mut paths: Paths) {
    let Some(mesh) = upkeep.mesh.get() else {
        return;
    };
    let deadline = Instant::now() + GONE_WITHIN;
    loop {
        let changed = mesh.caches_changed.notified();
        let looking = Arc::clone(upkeep);
        let looked = blocking(move || {
            let store = &looking.local.store;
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

/// Publishes retention periods and path accesses to the cluster.
fn announce_uses(upkeep: &Upkeep) -> Result<(), ExpireError> {
    let Some(mesh) = upkeep.mesh.get() else {
        return Ok(());
    };
    mesh.announcer.announce_periods()?;
    mesh.announcer.announce_touches(|_, _| true)
}

/// Collects every `gc.interval`, and when the store comes near its size cap.
pub(crate) struct Collector {
    upkeep: Arc<Upkeep>,
    due: Instant,
    /// Bytes on disk after the last run. Near the cap, another run only helps after growth.
    bytes_after: u64,
}

impl Collector {
    pub(crate) fn new(upkeep: Arc<Upkeep>) -> Collector {
        let due = Instant::now() + upkeep.local.config.gc.interval;
        Collector {
            upkeep,
            due,
            bytes_after: 0,
        }
    }

    fn is_pressed(&self) -> bool {
        let usage = self.upkeep.local.store.usage();
        let bytes = usage.pack_bytes + usage.derived_bytes;
        usage
            .size_cap
            .is_some_and(|cap| bytes > cap / 100 * HIGH_WATER_PERCENT)
            && bytes > self.bytes_after
    }
}

impl Worker for Collector {
    const NAME: &'static str = "collector";
    type Error = ExpireError;

    async fn step(&mut self) -> Result<Duration, ExpireError> {
        if Instant::now() >= self.due || self.is_pressed() {
            let (reply, _) = run(&self.upkeep, CollectOptions::default(), true).await?;
            tracing::info!(
                expired_paths = reply
                    .expired
                    .iter()
                    .map(|expired| expired.paths)
                    .sum::<u64>(),
                evicted_paths = reply.evicted_paths,
                dropped_nars = reply.dropped_nars,
                freed_bytes = reply.freed_bytes,
                "collected garbage"
            );
            let usage = self.upkeep.local.store.usage();
            self.bytes_after = usage.pack_bytes + usage.derived_bytes;
            self.due = Instant::now() + self.upkeep.local.config.gc.interval;
        }
        let rest = self.due.saturating_duration_since(Instant::now());
        self.upkeep.collections.set_next(rest);
        Ok(rest.min(LOOK_INTERVAL))
    }
}

/// Publishes local reads of caches with a retention period: at most hourly, or immediately when the
/// period is new.
pub(crate) struct Toucher {
    upkeep: Arc<Upkeep>,
    telling: Arc<Mutex<TouchSchedule>>,
}

impl Toucher {
    pub(crate) fn new(upkeep: Arc<Upkeep>) -> Toucher {
        let telling = Arc::new(Mutex::new(TouchSchedule::new()));
        Toucher { upkeep, telling }
    }
}

impl Worker for Toucher {
    const NAME: &'static str = "toucher";
    type Error = ExpireError;

    async fn step(&mut self) -> Result<Duration, ExpireError> {
        let (upkeep, telling) = (Arc::clone(&self.upkeep), Arc::clone(&self.telling));
        let told = blocking(move || {
            let mut telling = telling.lock();
            telling.announce_uses(&upkeep)
        });
        told.await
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
pub(crate) struct Maintainer {
    upkeep: Arc<Upkeep>,
}

impl Maintainer {
    pub(crate) fn new(upkeep: Arc<Upkeep>) -> Maintainer {
        Maintainer { upkeep }
    }
}

impl Worker for Maintainer {
    const NAME: &'static str = "maintainer";
    type Error = StoreError;

    async fn step(&mut self) -> Result<Duration, StoreError> {
        let store = self.upkeep.local.store.clone();
        let more = blocking(move || store.maintain()).await?;
        Ok(if more { Duration::ZERO } else { LOOK_INTERVAL })
    }
}

pub(crate) const LOOK_INTERVAL: Duration = Duration::from_secs(30);
const GONE_WITHIN: Duration = Duration::from_secs(5);
const HIGH_WATER_PERCENT: u64 = 95;
