//! The background workers that look after the local store. They expire paths, collect garbage (periodically and near
//! the size cap), announce which paths were read, and run the store's maintenance.

use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_store::{Backoff, CapThreshold, CollectReport, CollectionOptions, Store, StoreError};
use parking_lot::Mutex;
use tokio::time::timeout_at;

use crate::api::GcReply;
use crate::api::report::gc_reply;
use crate::cluster::context::ClusterContext;
use crate::cluster::paths::retention::uses::HOUR;
use crate::cluster::replica::change_error::{LogChangeError, log_failure};
use crate::directory::events::ClusterEvent;
use crate::jobs::attach::detach_evicted;
use crate::jobs::context::JobContext;
use crate::jobs::gc::clock::clock_ahead;
use crate::jobs::gc::ended_ci_jobs::forget_ended_ci_jobs;
use crate::jobs::gc::retention::{
    ExpireOptions, ExpiredPathSet, ExpiryReport, UseAnnounceSchedule, expire, needs_clock_check,
};
use crate::local_node::LocalNode;
use crate::sys::task::blocking;
use crate::sys::worker::{CpuShare, Worker};

/// Expires the paths unused for their retention period, then collects garbage. Also returns the paths that expire. With
/// `by_turn`, it skips work that one member does for the whole cluster, unless that member is currently this node.
///
/// **Errors**: the store or the log has failed. The work that was finished before the error stays consistent.
pub(crate) async fn run_collection(
    jobs: &Arc<JobContext>,
    options: CollectionOptions,
    by_turn: bool,
) -> Result<(GcReply, ExpiredPathSet), LogChangeError> {
    let started = Instant::now();
    let dry_run = options.dry_run;
    let outcome = run_steps(jobs, options, ExpireOptions { dry_run, by_turn }).await;
    if !dry_run && let Some(member) = jobs.cluster.get() {
        log_failure(forget_ended_ci_jobs(member, by_turn).await);
    }
    let gc = &jobs.local.metrics.gc;
    let outcome = outcome.map(|(expired, report)| {
        if !options.dry_run {
            gc.runs.inc();
            gc.dropped_nars.inc_by(report.dropped_nars);
            gc.expired_paths.inc_by(expired.gone.len() as u64);
        }
        let reply = GcReply {
            expired: expired.paths,
            expiring: expired.expiring,
            held_back: expired.blocked,
            ..gc_reply(&report, options.dry_run, started.elapsed())
        };
        (reply, expired.gone)
    });
    if outcome.is_err() {
        gc.failures.inc();
    }
    if !options.dry_run {
        let reply = outcome.as_ref().map(|(reply, _)| reply);
        jobs.history.record_store_run(reply);
    }
    outcome
}

/// Runs both steps. Expiry depends on the time, so it first measures how far this clock is `ahead` of the cluster's.
async fn run_steps(
    jobs: &Arc<JobContext>,
    options: CollectionOptions,
    expiry: ExpireOptions,
) -> Result<(ExpiryReport, CollectReport), LogChangeError> {
    let ahead = if let Some(member) = jobs.cluster.get()
        && needs_clock_check(&jobs.local)
    {
        clock_ahead(&member.context).await
    } else {
        None
    };
    let jobs_for_expiry = Arc::clone(jobs);
    let expired = blocking(move || {
        // Members first learn of this node's retention periods, and of its reads in all caches.
        if !expiry.dry_run
            && let Some(member) = jobs_for_expiry.cluster.get()
        {
            member.applier.announce_periods()?;
            member.retention.announce_touches(|_, _| true)?;
        }
        expire(&jobs_for_expiry, expiry, ahead)
    });
    let expired = expired.await;
    if let (Ok(expired), Some(member), false) = (&expired, jobs.cluster.get(), expiry.dry_run) {
        wait_until_removed(&jobs.local.store, &member.context, expired.gone.clone()).await;
    }
    let jobs = Arc::clone(jobs);
    let done = blocking(move || {
        // The build logs and realisations of evicted paths are dropped first, so that this run can free them.
        if !expiry.dry_run {
            log_failure(detach_evicted(&jobs));
        }
        // Garbage is collected even if expiry has failed.
        let report = match &expired {
            Ok(expired) if expiry.dry_run => {
                jobs.local.store.collect_dry_run(&options, &expired.gone)
            }
            Ok(_) | Err(_) => jobs.local.store.collect(&options),
        };
        Ok((expired?, report?))
    });
    done.await
}

/// Waits until paths announced as expired are removed locally, so this run frees their space. The
/// wait is short, because a path that turns out to be needed stays.
async fn wait_until_removed(store: &Store, context: &ClusterContext, mut paths: ExpiredPathSet) {
    let deadline = Instant::now() + REMOVAL_WAIT_MAX;
    let mut changes = context.events.subscribe(ClusterEvent::DirectoryApplied);
    loop {
        let store = store.clone();
        let checked = blocking(move || {
            paths.retain(|(cache, path)| matches!(store.path(cache, path), Ok(Some(_))));
            paths
        });
        paths = checked.await;
        if paths.is_empty() || Instant::now() >= deadline {
            return;
        }
        let _ = timeout_at(deadline.into(), changes.next()).await;
    }
}

/// The worker that collects the local store every `gc.interval`, and when the store comes near its size cap.
pub(crate) struct StoreCollector {
    jobs: Arc<JobContext>,
    due: Instant,
    /// The bytes above 95 % of the size cap after the last run. An early run helps only if the store has grown since.
    excess_after_run: u64,
    /// The number of consecutive runs that have left the store above its cap.
    runs_above_cap: u32,
}

impl StoreCollector {
    pub(crate) fn new(jobs: Arc<JobContext>) -> Self {
        let due = Instant::now() + jobs.local.config.gc.interval;
        Self {
            jobs,
            due,
            excess_after_run: 0,
            runs_above_cap: 0,
        }
    }
}

impl Worker for StoreCollector {
    type Error = LogChangeError;

    fn name(&self) -> &'static str {
        "collector"
    }

    async fn step(&mut self) -> Result<Duration, LogChangeError> {
        let excess = || self.jobs.local.store.bytes_above(CapThreshold::Collection);
        if Instant::now() >= self.due || excess() > self.excess_after_run {
            let begun = Instant::now();
            let (reply, _) = run_collection(&self.jobs, CollectionOptions::default(), true).await?;
            tracing::info!(
                expired_paths = reply.expired.iter().map(|cache| cache.paths).sum::<u64>(),
                evicted_paths = reply.evicted_paths,
                dropped_nars = reply.dropped_nars,
                freed_bytes = reply.freed_bytes,
                "collected garbage"
            );
            self.excess_after_run = excess();
            let mut pause = self.jobs.local.config.gc.interval;
            // After a cap was lowered, paths become evictable only as members and the bucket confirm their copies.
            if self.jobs.local.store.bytes_above(CapThreshold::Full) > 0 {
                let cpu_pause = CpuShare::Unhurried.pause_after(begun.elapsed());
                pause = pause.min(ABOVE_CAP_BACKOFF.pause(self.runs_above_cap).max(cpu_pause));
                self.runs_above_cap = self.runs_above_cap.saturating_add(1);
            } else {
                self.runs_above_cap = 0;
            }
            self.due = Instant::now() + pause;
        }
        let until_due = self.due.saturating_duration_since(Instant::now());
        self.jobs.history.set_next_store_run(until_due);
        Ok(until_due.min(POLL_INTERVAL))
    }
}

/// The worker that announces which paths were read here, so that they do not expire on other members. It does so at
/// least hourly for each cache with a retention period, and at once when the period changes.
pub(crate) struct PathUseAnnouncer {
    pub(crate) jobs: Arc<JobContext>,
    pub(crate) schedule: Arc<Mutex<UseAnnounceSchedule>>,
}

impl Worker for PathUseAnnouncer {
    type Error = LogChangeError;

    fn name(&self) -> &'static str {
        "announcer of uses"
    }

    async fn step(&mut self) -> Result<Duration, LogChangeError> {
        let Some(member) = self.jobs.cluster.get() else {
            return Ok(HOUR);
        };
        let schedule = Arc::clone(&self.schedule);
        blocking(move || schedule.lock().announce_uses(&member)).await
    }

    async fn woken(&mut self) {
        self.jobs.local.period_changed.notified().await;
    }
}

/// The worker that runs the store's pending merges, flushes and measurements.
pub(crate) struct StoreMaintainer(pub(crate) Arc<LocalNode>);

impl Worker for StoreMaintainer {
    type Error = StoreError;

    fn name(&self) -> &'static str {
        "maintainer"
    }

    async fn step(&mut self) -> Result<Duration, StoreError> {
        let local = Arc::clone(&self.0);
        let more = blocking(move || {
            // After a crash, this call recounts the cache's size. A request would otherwise have to wait for that.
            for cache in local.caches.snapshot().values() {
                local.store.nar_bytes(&cache.name)?;
            }
            local.store.maintain()
        })
        .await?;
        Ok(if more { Duration::ZERO } else { POLL_INTERVAL })
    }
}

/// The store sends no events, so its size and pending maintenance are checked this often.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(30);
const REMOVAL_WAIT_MAX: Duration = Duration::from_secs(5);
const ABOVE_CAP_BACKOFF: Backoff = Backoff {
    first: Duration::from_secs(2),
    max: Duration::from_mins(10),
};
