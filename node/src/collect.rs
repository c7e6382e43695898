//! Background housekeeping: path expiry, garbage collection (periodic and near the size cap), store
//! maintenance, and reaping idle push sessions.

use std::collections::HashSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_store::{CacheName, CollectOptions, CollectReport, Store, StoreError, StorePathHash};
use parking_lot::Mutex;
use tokio::time::timeout_at;

use crate::api::bucket::{CollectReply, CollectRequest};
use crate::api::{BucketGcStatus, GcFailure, GcReply, GcRun, GcStatus};
use crate::app::App;
use crate::http::bucket::{collect_bucket, does_collect_bucket};
use crate::http::error::Failure;
use crate::report::gc_reply;
use crate::retention::{ExpireError, Expired, Order, Telling, expire, needs_witness};
use crate::sys::clock::unix_now;
use crate::sys::log::chain;
use crate::sys::task::blocking;
use crate::sys::worker::Worker;

/// Expires paths, then collects garbage. Also returns the paths that expired, or would.
///
/// **Errors**: store errors; work finished before the error stays consistent.
pub(crate) async fn run(
    app: &Arc<App>,
    options: CollectOptions,
    by_turn: bool,
) -> Result<(GcReply, Paths), ExpireError> {
    let started = Instant::now();
    let order = Order {
        dry_run: options.dry_run,
        by_turn,
    };
    let outcome = run_steps(app, options, order).await;
    let gc = &app.metrics.gc;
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
        app.collections
            .note(outcome.as_ref().map(|(reply, _)| reply));
    }
    outcome
}

/// Paths, each with its cache.
pub(crate) type Paths = HashSet<(CacheName, StorePathHash)>;

async fn run_steps(
    app: &Arc<App>,
    options: CollectOptions,
    order: Order,
) -> Result<(Expired, CollectReport), ExpireError> {
    let witness = match app.mesh.get().filter(|_| needs_witness(app)) {
        Some(mesh) => mesh.clock_ahead().await,
        None => None,
    };
    let expiring = Arc::clone(app);
    let expired = blocking(move || {
        if !order.dry_run {
            tell(&expiring)?;
        }
        expire(&expiring, order, witness)
    });
    let expired = expired.await;
    if let (Ok(expired), false) = (&expired, order.dry_run) {
        until_gone(app, expired.gone.clone()).await;
    }
    let app = Arc::clone(app);
    let done = blocking(move || {
        // Collect garbage even if expiry failed.
        let report = match &expired {
            Ok(expired) if order.dry_run => app.store.foresee(&options, &expired.gone),
            Ok(_) | Err(_) => app.store.collect(&options),
        };
        // Even a failed run may have evicted paths.
        app.narinfos.clear();
        Ok((expired?, report?))
    });
    done.await
}

/// Waits until paths announced as expired are removed locally, so this run frees their space. The
/// wait is short, because a path that turns out to be needed stays.
async fn until_gone(app: &Arc<App>, mut paths: Paths) {
    let Some(mesh) = app.mesh.get() else {
        return;
    };
    let deadline = Instant::now() + GONE_WITHIN;
    loop {
        let changed = mesh.caches_changed.notified();
        let looking = Arc::clone(app);
        let looked = blocking(move || {
            let store = &looking.store;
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
fn tell(app: &App) -> Result<(), ExpireError> {
    let Some(mesh) = app.mesh.get() else {
        return Ok(());
    };
    mesh.announcer.say_periods(app)?;
    mesh.announcer.say_touches(app, |_, _| true)
}

/// Results of the last collections.
#[derive(Default)]
pub(crate) struct Collections(Mutex<GcStatus>);

impl Collections {
    fn note(&self, outcome: Result<&GcReply, &ExpireError>) {
        let at = unix_now();
        let mut status = self.0.lock();
        match outcome {
            Ok(reply) => {
                let reply = reply.clone();
                status.last = Some(GcRun { at, reply });
                status.failed = None;
            }
            Err(error) => status.failed = Some(failure(at, chain(error))),
        }
    }

    /// Records the result of a bucket collection.
    pub(crate) fn note_bucket(&self, outcome: Result<&CollectReply, &Failure>) {
        let at = unix_now();
        let mut status = self.0.lock();
        let bucket = status.bucket.get_or_insert_default();
        match outcome {
            Ok(reply) => {
                let reply = reply.clone();
                bucket.last = Some(GcRun { at, reply });
                bucket.failed = None;
            }
            Err(failed) => bucket.failed = Some(failure(at, failed)),
        }
    }

    fn set_next(&self, due: Duration) {
        let next = unix_now() + due.as_secs();
        self.0.lock().next_at = next;
    }

    fn set_next_of_bucket(&self, due: Option<Duration>) {
        let mut status = self.0.lock();
        match due {
            Some(due) => {
                let bucket = status.bucket.get_or_insert_default();
                bucket.next_at = unix_now() + due.as_secs();
            }
            None => status.bucket = None::<BucketGcStatus>,
        }
    }

    /// Why the last collection of the bucket left garbage there, if it did.
    pub(crate) fn why_uncollected(&self) -> Option<String> {
        let bucket = self.status().bucket?;
        let stops = bucket.last.map(|last| last.reply.stops.join("; "));
        let failed = bucket.failed.map(|failed| failed.why);
        failed.or(stops).filter(|why| !why.is_empty())
    }

    /// The last results and next scheduled runs.
    pub(crate) fn status(&self) -> GcStatus {
        self.0.lock().clone()
    }
}

fn failure(at: u64, why: impl ToString) -> GcFailure {
    let why = why.to_string();
    GcFailure { at, why }
}

/// Collects every `gc.interval`, and when the store comes near its size cap.
pub(crate) struct Collector {
    app: Arc<App>,
    due: Instant,
    /// Bytes on disk after the last run. Near the cap, another run only helps after growth.
    bytes_after: u64,
}

impl Collector {
    pub(crate) fn new(app: Arc<App>) -> Collector {
        let due = Instant::now() + app.config.gc.interval;
        Collector {
            app,
            due,
            bytes_after: 0,
        }
    }

    fn is_pressed(&self) -> bool {
        let usage = self.app.store.usage();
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
            let (reply, _) = run(&self.app, CollectOptions::default(), true).await?;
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
            let usage = self.app.store.usage();
            self.bytes_after = usage.pack_bytes + usage.derived_bytes;
            self.due = Instant::now() + self.app.config.gc.interval;
        }
        let rest = self.due.saturating_duration_since(Instant::now());
        self.app.collections.set_next(rest);
        Ok(rest.min(LOOK_INTERVAL))
    }
}

/// Publishes local reads of caches with a retention period: at most hourly, or immediately when the
/// period is new.
pub(crate) struct Toucher {
    app: Arc<App>,
    telling: Arc<Mutex<Telling>>,
}

impl Toucher {
    pub(crate) fn new(app: Arc<App>) -> Toucher {
        let telling = Arc::new(Mutex::new(Telling::new()));
        Toucher { app, telling }
    }
}

impl Worker for Toucher {
    const NAME: &'static str = "toucher";
    type Error = ExpireError;

    async fn step(&mut self) -> Result<Duration, ExpireError> {
        let (app, telling) = (Arc::clone(&self.app), Arc::clone(&self.telling));
        let told = blocking(move || {
            let mut telling = telling.lock();
            telling.tell(&app)
        });
        told.await
    }

    async fn woken(&self) {
        self.app.period_changed.notified().await;
    }
}

/// On a keeper, collects the bucket every `gc.interval`.
pub(crate) struct BucketCollector {
    app: Arc<App>,
    due: Instant,
}

impl BucketCollector {
    pub(crate) fn new(app: Arc<App>) -> BucketCollector {
        let due = Instant::now() + app.config.gc.interval;
        BucketCollector { app, due }
    }
}

impl Worker for BucketCollector {
    const NAME: &'static str = "bucket collector";
    type Error = Infallible;

    async fn step(&mut self) -> Result<Duration, Infallible> {
        if !does_collect_bucket(&self.app) {
            self.app.collections.set_next_of_bucket(None);
            return Ok(LOOK_INTERVAL);
        }
        if Instant::now() >= self.due {
            match collect_bucket(&self.app, CollectRequest::default()).await {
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
            self.due = Instant::now() + self.app.config.gc.interval;
        }
        let rest = self.due.saturating_duration_since(Instant::now());
        self.app.collections.set_next_of_bucket(Some(rest));
        Ok(rest.min(LOOK_INTERVAL))
    }
}

/// Runs the store's pending merges, flushes and measurements.
pub(crate) struct Maintainer {
    app: Arc<App>,
}

impl Maintainer {
    pub(crate) fn new(app: Arc<App>) -> Maintainer {
        Maintainer { app }
    }
}

impl Worker for Maintainer {
    const NAME: &'static str = "maintainer";
    type Error = StoreError;

    async fn step(&mut self) -> Result<Duration, StoreError> {
        let store = self.app.store.clone();
        let more = blocking(move || store.maintain()).await?;
        Ok(if more { Duration::ZERO } else { LOOK_INTERVAL })
    }
}

/// Ends idle push sessions.
pub(crate) struct SessionReaper {
    app: Arc<App>,
}

impl SessionReaper {
    pub(crate) fn new(app: Arc<App>) -> SessionReaper {
        SessionReaper { app }
    }
}

impl Worker for SessionReaper {
    const NAME: &'static str = "session reaper";
    type Error = Infallible;

    async fn step(&mut self) -> Result<Duration, Infallible> {
        let (now, sessions) = (Instant::now(), &self.app.sessions);
        let expired = match is_near_cap(&self.app.store) {
            true => sessions.expire_abandoned(now),
            false => sessions.expire(now),
        };
        self.app
            .metrics
            .push
            .sessions_expired
            .inc_by(expired as u64);
        let often = self.app.config.push.session_idle / 4;
        Ok(often.clamp(Duration::from_millis(10), LOOK_INTERVAL))
    }
}

/// Whether space is short enough to drop idle uploads before evicting paths.
pub(crate) fn is_near_cap(store: &Store) -> bool {
    let usage = store.usage();
    let bytes = usage.pack_bytes + usage.derived_bytes;
    usage
        .size_cap
        .is_some_and(|cap| bytes > cap / 100 * SHORT_OF_SPACE_PERCENT)
}

const LOOK_INTERVAL: Duration = Duration::from_secs(30);
const GONE_WITHIN: Duration = Duration::from_secs(5);
const HIGH_WATER_PERCENT: u64 = 95;
const SHORT_OF_SPACE_PERCENT: u64 = 75;
