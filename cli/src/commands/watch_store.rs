//! `watch-store`: watches the local Nix store's directory, and pushes new paths in batches as they become valid.
//!
//! A path is noticed when Nix removes its lock file, and then waits in a backlog, as do failed paths until their retry.
//! It is held back there if it is private or quarantined, or needs such a path.

use std::future::pending;
use std::mem::take;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{env, io};

use attic_node_core::auto_push::policy::attributes::PushTrigger;
use attic_node_core::auto_push::policy::fetched::FetchedPathRecords;
use attic_store::store_path::StorePath;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::args::unattended::WatchStoreArgs;
use crate::commands::watch_store::metrics::{MetricsFileWriter, WatcherStatus};
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::count;
use crate::queue::backlog::{Backlog, QueueBatch, QueueEntry};
use crate::sending::new_observer;
use crate::signals::StopSignals;
use crate::ui::{Ui, unix_now};
use crate::unattended::pusher::{BatchOutcome, BatchPusher};
use crate::unattended::watch::{
    DirWatch, StoreRescan, WatchEvents, WatchedChangeKind, unlocked_path,
};

mod metrics;

/// Pushes new paths until a signal arrives, and then those that still wait. A second signal ends it at once.
pub(super) async fn run(context: &Context, args: &WatchStoreArgs) -> Result<()> {
    let ui = &context.ui;
    let mut signals = StopSignals::new();
    let observer = new_observer(ui, args.json, false);
    let mut send = args.send.clone();
    send.filter.add_names(context.excluded_names()?);
    let trigger = PushTrigger::StoreWatcher;
    let mut pusher = BatchPusher::new(context, &args.cache, &send, trigger, observer)?;
    pusher.evaluator.packages_only = args.packages.packages_only.unwrap_or(true);
    // These are needed only as long as the backlog, which is in memory.
    let records =
        tempfile::tempdir().map_err(CliError::file("create a directory in", env::temp_dir()))?;
    pusher.evaluator.fetched_check.records = Some(FetchedPathRecords(records.path().to_owned()));
    if !pusher.evaluator.store.is_local {
        return Err(CliError::Usage(NOT_LOCAL.to_owned()));
    }
    let (stop, stopped) = watch::channel(false);
    // Start watching first, so paths added during startup are seen.
    let mut new_paths = NewPathTracker::new(pusher.evaluator.store.physical_dir.clone(), stopped)?;
    let new_writer = |file| MetricsFileWriter::new(file, args.cache.clone(), ui.clone());
    new_paths.metrics = args.metrics_file.clone().map(new_writer);
    let second_signal = async {
        signals.next().await;
        ui.note("Stopping when the waiting paths are pushed; another signal stops at once");
        stop.send_replace(true);
        signals.next().await;
    };
    let ended = tokio::select! {
        ended = push_all(ui, args, &mut pusher, &mut new_paths) => ended,
        () = second_signal => Err(CliError::Interrupted),
    };
    new_paths.write_metrics();
    if pusher.kept_builds > 0 {
        let builds = count(pusher.kept_builds, "build");
        ui.note(format_args!("Left out {builds} that may contain secrets"));
        if pusher.evaluator.packages_only {
            ui.hint("on a machine without secrets, --packages-only=false also sends builds that are no packages");
        }
    }
    for path in new_paths.unpushed().map(|(path, _)| path) {
        ui.note(format_args!("not pushed: {path}"));
    }
    if new_paths.missed_since.is_some() || new_paths.rescan.is_some() {
        ui.warn("more new paths may not be pushed: there were too many to keep track of");
    }
    ended?;
    let left = new_paths.unpushed().count() as u64;
    if left > 0 {
        let paths = count(left, "path");
        return Err(CliError::Incomplete(format!("{paths} not pushed")));
    }
    Ok(())
}

/// Pushes batches until the first signal, and keeps recording events and writing metrics during each push.
async fn push_all(
    ui: &Ui,
    args: &WatchStoreArgs,
    pusher: &mut BatchPusher<'_>,
    new_paths: &mut NewPathTracker,
) -> Result<()> {
    pusher.check_cache_or_warn().await?;
    let cache = &args.cache;
    ui.note(format_args!("👀 Pushing new store paths to \"{cache}\""));
    while let Some(batch) = new_paths.next_batch(pusher).await? {
        new_paths.in_flight.clone_from(&batch);
        let outcome = {
            let held_back = new_paths.backlog.held_back();
            let push = pusher.push(&batch, &held_back);
            tokio::pin!(push);
            loop {
                tokio::select! {
                    outcome = &mut push => break outcome,
                    events = new_paths.watch.next() => new_paths.record_events(events)?,
                    () = metrics_due(&mut new_paths.metrics) => new_paths.write_metrics(),
                }
            }
        };
        pusher.record_outcome(&mut new_paths.backlog, batch, outcome);
        new_paths.in_flight.clear();
    }
    flush(pusher, new_paths).await
}

/// Makes one last attempt at each path. Paths that a finished push has left out go to `given_up`, so the loop ends.
async fn flush(pusher: &mut BatchPusher<'_>, new_paths: &mut NewPathTracker) -> Result<()> {
    while let Some(events) = new_paths.watch.try_next().transpose() {
        new_paths.record_events(events)?;
    }
    new_paths.backlog.reset_failures();
    loop {
        new_paths.rescan().await?;
        new_paths.in_flight = new_paths.backlog.take(unix_now(), pusher.batch_max);
        if new_paths.in_flight.is_empty() {
            return Ok(());
        }
        let mut held_back = new_paths.backlog.held_back();
        held_back.extend(new_paths.given_up.held_back());
        let outcome = pusher.push(&new_paths.in_flight, &held_back).await;
        let backlog = match outcome {
            BatchOutcome::Unavailable(error) => return Err(error),
            BatchOutcome::Retry => &mut new_paths.backlog,
            BatchOutcome::Pushed(_) => &mut new_paths.given_up,
        };
        pusher.record_outcome(backlog, take(&mut new_paths.in_flight), outcome);
    }
}

struct NewPathTracker {
    dir: PathBuf,
    watch: DirWatch,
    /// When the watch began, in Unix seconds. A scan for missed paths ignores older ones.
    watched_since: u64,
    backlog: Backlog,
    stopped: watch::Receiver<bool>,
    in_flight: QueueBatch,
    /// Paths whose last attempt, after the signal, has failed.
    given_up: Backlog,
    /// New paths since the last batch.
    burst: Option<PathBurst>,
    /// Paths added since this Unix time may be missing, because events were lost or the backlog was full.
    missed_since: Option<u64>,
    /// The running scan for missed paths.
    rescan: Option<StoreRescan>,
    metrics: Option<MetricsFileWriter>,
}

/// Paths arriving in quick succession, pushed as one batch.
struct PathBurst {
    first: Instant,
    last: Instant,
    paths: usize,
}

impl NewPathTracker {
    fn new(dir: PathBuf, stopped: watch::Receiver<bool>) -> Result<Self> {
        let watch = DirWatch::new(&dir, WatchedChangeKind::Unlocked);
        Ok(Self {
            watch: watch.map_err(CliError::file("watch", &dir))?,
            watched_since: unix_now(),
            dir,
            backlog: Backlog::default(),
            stopped,
            in_flight: QueueBatch::new(),
            given_up: Backlog::default(),
            burst: None,
            missed_since: None,
            rescan: None,
            metrics: None,
        })
    }

    /// Waits until a batch is due; `None` after a signal.
    async fn next_batch(&mut self, pusher: &BatchPusher<'_>) -> Result<Option<QueueBatch>> {
        // After a failed push, the next batch is delayed even if paths are due.
        let resume_at = Instant::now() + pusher.retry_pause();
        while !*self.stopped.borrow() {
            self.rescan().await?;
            let now = Instant::now();
            let wait = self
                .time_to_next_batch(now, pusher.batch_max)
                .map(|wait| wait.max(resume_at.saturating_duration_since(now)));
            if wait == Some(Duration::ZERO) {
                let batch = self.backlog.take(unix_now(), pusher.batch_max);
                self.burst = None;
                if !batch.is_empty() {
                    return Ok(Some(batch));
                }
                continue;
            }
            tokio::select! {
                events = self.watch.next() => self.record_events(events)?,
                () = metrics_due(&mut self.metrics) => self.write_metrics(),
                () = sleep(wait.unwrap_or(Duration::MAX)) => {}
                _ = self.stopped.changed() => {}
            }
        }
        Ok(None)
    }

    /// How long to wait for more before the next batch; `None` when there is nothing to push.
    fn time_to_next_batch(&self, now: Instant, batch_max: usize) -> Option<Duration> {
        match &self.burst {
            Some(burst) if burst.paths >= batch_max => Some(Duration::ZERO),
            Some(burst) => {
                let end = (burst.last + IDLE_MAX).min(burst.first + BURST_MAX);
                Some(end.saturating_duration_since(now))
            }
            None => {
                let now = unix_now();
                let due = self.backlog.next_due(now)?;
                Some(Duration::from_secs(due.saturating_sub(now)))
            }
        }
    }

    /// Adds the newly unlocked paths to the backlog and to the current burst. A full backlog leaves them to a rescan.
    fn record_events(&mut self, events: io::Result<WatchEvents>) -> Result<()> {
        let events = events.map_err(CliError::file("watch", &self.dir))?;
        self.mark_missed(events.missed_since);
        let now = Instant::now();
        let unix_now = unix_now();
        for path in events.names.iter().filter_map(|name| unlocked_path(name)) {
            if self.backlog.len() >= WAITING_MAX {
                self.mark_missed(Some(unix_now));
                break;
            }
            self.backlog.add(path, QueueEntry::new(unix_now));
            let burst = self.burst.get_or_insert(PathBurst {
                first: now,
                last: now,
                paths: 0,
            });
            burst.last = now;
            burst.paths += 1;
        }
        Ok(())
    }

    fn unpushed(&self) -> impl Iterator<Item = (&StorePath, &QueueEntry)> {
        let waiting = self.backlog.entries();
        let given_up = self.given_up.entries();
        [waiting, &self.in_flight, given_up].into_iter().flatten()
    }

    fn write_metrics(&mut self) {
        let now = unix_now();
        let unpushed = self.unpushed().map(|(_, entry)| entry.since);
        let status = WatcherStatus {
            now,
            pushed_until: unpushed.chain(self.missed_since).fold(now, u64::min),
            waiting: self.unpushed().count(),
        };
        if let Some(writer) = &mut self.metrics {
            writer.write(&status);
        }
    }

    fn mark_missed(&mut self, since: Option<u64>) {
        self.missed_since = self.missed_since.into_iter().chain(since).min();
    }

    /// Scans the store for missed paths while the backlog is less than half full.
    async fn rescan(&mut self) -> Result<()> {
        while self.backlog.len() < WAITING_MAX / 2 {
            let rescan = match (self.rescan.take(), self.missed_since) {
                (Some(rescan), _) => Ok(rescan),
                (None, Some(since)) => {
                    self.missed_since = None;
                    StoreRescan::new(&self.dir, since, self.watched_since)
                }
                (None, None) => return Ok(()),
            };
            let page = spawn_blocking(move || {
                let mut rescan = rescan?;
                let page = rescan.next_page(WAITING_MAX / 4)?;
                Ok((rescan, page))
            });
            let (rescan, paths) = page.await?.map_err(CliError::file("watch", &self.dir))?;
            if paths.is_empty() {
                continue;
            }
            self.rescan = Some(rescan);
            let now = unix_now();
            for path in paths {
                self.backlog.add(path, QueueEntry::new(now));
            }
        }
        Ok(())
    }
}

/// Returns when the metrics are due, or never if they are disabled. Cancel safe.
async fn metrics_due(metrics: &mut Option<MetricsFileWriter>) {
    match metrics {
        Some(writer) => writer.due().await,
        None => pending().await,
    }
}

const NOT_LOCAL: &str =
    "Nix's store has no directory on this machine to watch: name a local one with --store";
/// Idle time that ends a burst, as in attic's `watch-store`.
const IDLE_MAX: Duration = Duration::from_secs(2);
const BURST_MAX: Duration = Duration::from_secs(10);
/// Backlog limit, about 10 MiB. Further paths are found by scanning the store once the backlog has shrunk.
const WAITING_MAX: usize = 50_000;
