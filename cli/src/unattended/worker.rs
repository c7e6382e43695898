//! The worker loops that push a queue's paths: continuously, or once for all that is queued at the start. A worker
//! locks the on-disk queue, pushes one batch of its backlog, and saves the rest.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use attic_node_core::auto_push::queue::dropped::BuildDropCause;
use attic_node_core::auto_push::queue::hold_back::HoldBackCause;
use attic_store::store_path::StorePath;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::exit::{CliError, Result};
use crate::queue::backlog::{Backlog, QueueBatch, QueueEntry};
use crate::queue::{LockedQueue, PushQueue};
use crate::ui::{Ui, unix_now};
use crate::unattended::burst::BuildDebouncer;
use crate::unattended::pusher::{BatchOutcome, BatchPusher, UnsentPaths};
use crate::unattended::watch::QueueWatch;

/// Pushes batches as paths are queued. Calls `before_push` while the paths of a batch still have their roots. Cancel
/// safe: paths in flight stay queued.
pub(crate) async fn push_forever(
    queue: &PushQueue,
    pusher: &mut BatchPusher,
    before_push: impl AsyncFn(),
) -> Result<()> {
    let watch_failed = |error| CliError::file("watch", queue.dir())(error);
    let mut watch = QueueWatch::new(queue.dir()).map_err(watch_failed)?;
    let _worker_lock = queue.register_worker();
    loop {
        let mut burst = BuildDebouncer::default();
        let pushed = tokio::select! {
            pushed = push_next(queue, pusher, &before_push) => pushed,
            error = burst.record_arrivals(&mut watch) => return Err(watch_failed(error)),
        };
        let wait = match pushed {
            // The queue cannot be read or saved, as on a full disk. It is left unchanged, and tried again later.
            Err(error @ CliError::Queue(_)) => {
                pusher.back_off(&error);
                None
            }
            wait => wait?,
        };
        let backoff = pusher.retry_pause();
        if !backoff.is_zero() {
            // New paths do not cut the backoff short. Without one, a burst of builds is gathered into the next batch.
            sleep(backoff).await;
        } else if !burst.gather(&mut watch).await.map_err(watch_failed)? {
            tokio::select! {
                queued = watch.next() => queued.map_err(watch_failed)?,
                () = sleep(wait.unwrap_or(Duration::MAX)) => {}
            }
        }
    }
}

/// Pushes one batch. Returns the delay until the next, or `None` if the queue is empty.
async fn push_next(
    queue: &PushQueue,
    pusher: &mut BatchPusher,
    before_push: impl AsyncFn(),
) -> Result<Option<Duration>> {
    let Some(mut locked) = try_lock_queue(queue).await? else {
        return Ok(Some(LOCK_POLL_INTERVAL));
    };
    let batch = locked.backlog.take(unix_now(), pusher.batch_max);
    if batch.is_empty() {
        // Nothing is saved: a polling watch would take the write for a change, and never rest.
        return Ok(until_due(&locked.backlog));
    }
    before_push().await;
    let outcome = pusher.push(&batch, &locked.backlog.held_back()).await;
    report_gone(&pusher.context.ui, &outcome);
    record_outcome(pusher, queue, &mut locked, batch, outcome);
    let wait = until_due(&locked.backlog);
    save(locked).await?;
    Ok(wait)
}

fn until_due(backlog: &Backlog) -> Option<Duration> {
    let now = unix_now();
    let due = backlog.next_due(now)?;
    Some(Duration::from_secs(due.saturating_sub(now)))
}

/// How long [`push_queued`] waits for the node, and which paths it retries.
#[derive(Clone, Copy)]
pub(crate) struct FlushRetryPolicy {
    pub(crate) waits_for_node: bool,
    /// How long the node may be down without a break.
    pub(crate) outage_max: Duration,
    /// Paths that were queued before this Unix time, by an earlier command, get a single attempt.
    pub(crate) retries_since: u64,
}

impl FlushRetryPolicy {
    /// For a worker that is stopping: each path gets one attempt, and a node that is down gets no time.
    pub(crate) const LAST_ATTEMPT: Self = Self {
        waits_for_node: false,
        outage_max: Duration::ZERO,
        retries_since: 0,
    };
}

/// The result of [`push_queued`]: how many paths it had, how many Nix had collected, and how many were left out.
#[derive(Default)]
pub(crate) struct FlushResult {
    pub(crate) total: u64,
    pub(crate) gone: u64,
    pub(crate) excluded: u64,
    /// The paths that stay queued, with reasons.
    pub(crate) failed: Vec<(StorePath, String)>,
}

/// Pushes the paths that are queued at the start. Cancel safe.
pub(crate) async fn push_queued(
    ui: &Ui,
    queue: &PushQueue,
    pusher: &mut BatchPusher,
    retry: FlushRetryPolicy,
) -> Result<FlushResult> {
    let mut locked = wait_for_lock(ui, queue).await?;
    // Every path gets fresh attempts now, however long its backoff has grown.
    locked.backlog.reset_failures();
    let mut targets: BTreeSet<StorePath> = locked.backlog.entries().keys().cloned().collect();
    let mut result = FlushResult::default();
    let mut down_since = None;
    let mut waiting = None;
    loop {
        let (has_attempts_left, failed) = remaining(&locked.backlog, &targets, retry);
        if !has_attempts_left {
            save(locked).await?;
            result.total = targets.len() as u64;
            result.failed = failed;
            return Ok(result);
        }
        let batch = locked.backlog.take(unix_now(), pusher.batch_max);
        if batch.is_empty() {
            save(locked).await?;
            sleep(LOCK_POLL_INTERVAL).await;
        } else {
            let outcome = pusher.push(&batch, &locked.backlog.held_back()).await;
            result.gone += report_gone(ui, &outcome);
            if let BatchOutcome::Pushed(unsent) = &outcome {
                result.excluded += unsent.excluded;
                // References that failed are now queued too.
                targets.extend(unsent.failed.iter().map(|(path, _)| path.clone()));
            }
            down_since = match &outcome {
                // A node that postpones a push has responded, and so is not down.
                BatchOutcome::Unavailable(CliError::Postponed(_))
                | BatchOutcome::Pushed(_)
                | BatchOutcome::Retry => None,
                BatchOutcome::Unavailable(_) => down_since.or(Some(Instant::now())),
            };
            if matches!(outcome, BatchOutcome::Unavailable(_)) {
                waiting.get_or_insert_with(|| ui.wait("Retrying the push"));
            } else {
                waiting = None;
            }
            // The node is checked once more, since a long upload may break twice although the node was up in between.
            let is_dead = down_since
                .is_some_and(|since: Instant| since.elapsed() >= retry.outage_max)
                && pusher.empty_plan().await.is_err();
            match outcome {
                BatchOutcome::Unavailable(error) if !retry.waits_for_node || is_dead => {
                    locked.backlog.put_back(batch);
                    save(locked).await?;
                    return Err(error);
                }
                outcome => record_outcome(pusher, queue, &mut locked, batch, outcome),
            }
            save(locked).await?;
            sleep(pusher.retry_pause()).await;
        }
        locked = wait_for_lock(ui, queue).await?;
    }
}

/// Returns whether any of the `targets` has attempts left, and the paths that ran out, with reasons.
fn remaining(
    backlog: &Backlog,
    targets: &BTreeSet<StorePath>,
    retry: FlushRetryPolicy,
) -> (bool, Vec<(StorePath, String)>) {
    let mut has_attempts_left = false;
    let mut failed = Vec::new();
    for (path, entry) in backlog.entries() {
        if !targets.contains(path) {
            continue;
        }
        // Only a user can release a working tree.
        let is_final = entry
            .hold
            .is_some_and(|hold| hold.cause == HoldBackCause::WorkingTree);
        let is_retried = retry.waits_for_node && entry.since >= retry.retries_since && !is_final;
        if entry.failures >= if is_retried { FAILURES_MAX } else { 1 } {
            failed.push((path.clone(), entry.reason.clone().unwrap_or_default()));
        } else {
            has_attempts_left = true;
        }
    }
    (has_attempts_left, failed)
}

/// Updates the backlog after a batch, removes the roots that are no longer needed, and counts for `status` the builds
/// that will not be pushed: Nix has collected them, they are too old, an `exec` has `reserved` them, or they `stayed`
/// on this machine because they may contain secrets.
fn record_outcome(
    pusher: &mut BatchPusher,
    queue: &PushQueue,
    locked: &mut LockedQueue,
    batch: QueueBatch,
    outcome: BatchOutcome,
) {
    let tried = batch.clone();
    let builds: BTreeSet<StorePath> = batch
        .iter()
        .filter(|(_, entry)| entry.is_build())
        .map(|(path, _)| path.clone())
        .collect();
    if let BatchOutcome::Pushed(unsent) = &outcome {
        let is_build = |path: &&StorePath| builds.contains(*path);
        let stayed = unsent.stayed.iter();
        queue.record_kept_local(stayed.filter(|build| builds.contains(&build.path)));
        let collected = unsent.gone.intersection(&builds).count();
        queue.count_dropped(BuildDropCause::Collected, collected);
        for build in unsent.reserved.iter().filter(is_build) {
            queue.count_reserved(build);
        }
    }
    let mut too_old = pusher.record_outcome(&mut locked.backlog, batch, outcome);
    too_old.retain(|path| builds.contains(path));
    queue.count_dropped(BuildDropCause::TooOld, too_old.len());
    for (path, QueueEntry { derivation, .. }) in &tried {
        let entry = locked.backlog.entries().get(path);
        for rooted in derivation.iter().chain([path]) {
            queue.review_root(rooted, entry);
        }
    }
    queue.prune_roots();
}

/// Prints the paths that were dropped because the store no longer has them, and returns their count.
fn report_gone(ui: &Ui, outcome: &BatchOutcome) -> u64 {
    let BatchOutcome::Pushed(UnsentPaths { gone, .. }) = outcome else {
        return 0;
    };
    for path in gone {
        ui.note(format_args!(
            "dropped, no longer in the local store: {path}"
        ));
    }
    gone.len() as u64
}

async fn wait_for_lock(ui: &Ui, queue: &PushQueue) -> Result<LockedQueue> {
    let mut waiting = None;
    loop {
        if let Some(locked) = try_lock_queue(queue).await? {
            return Ok(locked);
        }
        waiting.get_or_insert_with(|| ui.wait("Another worker is pushing the queue"));
        sleep(LOCK_POLL_INTERVAL).await;
    }
}

async fn try_lock_queue(queue: &PushQueue) -> Result<Option<LockedQueue>> {
    let queue = queue.clone();
    Ok(spawn_blocking(move || queue.try_lock()).await??)
}

async fn save(locked: LockedQueue) -> Result<()> {
    Ok(spawn_blocking(move || locked.save()).await??)
}

const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Consecutive failures, spanning several seconds, after which a path is no longer retried.
const FAILURES_MAX: u32 = 5;
