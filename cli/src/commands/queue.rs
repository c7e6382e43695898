//! `queue`

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use attic_store::CacheName;
use attic_store::store_path::StorePath;
use serde_json::json;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::args::Expiry;
use crate::args::flags::SendArgs;
use crate::args::unattended::{QueueDirArgs, QueueFlushArgs, QueueRunArgs, QueueVerb};
use crate::backlog::{Backlog, Entry};
use crate::commands::hook::queue_dir;
use crate::commands::sending::{BatchPusher, Outcome, observer};
use crate::commands::signals::{Signals, interruptible};
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::{count, date, span};
use crate::queue::{INCOMING, LockedQueue, Queue};
use crate::ui::{Ui, unix_now};
use crate::watch::{Change, DirWatch};

mod script;

pub(super) async fn run(context: &Context, verb: QueueVerb) -> Result<()> {
    match verb {
        QueueVerb::Run(args) => Signals::new().stop(work(context, &args)).await,
        QueueVerb::Flush(args) => interruptible(flush(context, &args)).await,
        QueueVerb::Hook(args) => script::write(context, &args),
        QueueVerb::List { queue, json } => list(context, &queue, json.json),
    }
}

async fn work(context: &Context, args: &QueueRunArgs) -> Result<()> {
    let queue = open(context, &args.queue)?;
    let observer = observer(&context.ui, args.json, false);
    let mut pusher = BatchPusher::new(context, &args.cache, &args.send, observer)?;
    pusher.check_cache_or_warn().await?;
    context.ui.note(format_args!(
        "👀 Pushing the paths queued in {} to \"{}\"",
        queue.dir().display(),
        args.cache
    ));
    push_forever(context, &queue, &mut pusher).await
}

/// Cancel safe: paths in flight stay queued.
pub(super) async fn push_forever(
    context: &Context,
    queue: &Queue,
    pusher: &mut BatchPusher<'_>,
) -> Result<()> {
    let watch = DirWatch::new(queue.dir(), Change::Written);
    let mut watch = watch.map_err(CliError::file("watch", queue.dir()))?;

    loop {
        let wait = match push_next(context, queue, pusher).await {
            // For example a full disk. The queue is left unchanged.
            Err(error @ CliError::Queue(_)) => {
                pusher.back_off(&error);
                None
            }
            wait => wait?,
        };
        let rest = pusher.pause();
        if !rest.is_zero() {
            // New paths do not cut the backoff short.
            sleep(rest).await;
            continue;
        }
        tokio::select! {
            events = incoming(&mut watch) => events.map_err(CliError::file("watch", queue.dir()))?,
            () = sleep(wait.unwrap_or(Duration::MAX)) => {}
        }
    }
}

/// Returns when a hook has queued paths. Cancel safe.
async fn incoming(watch: &mut DirWatch) -> io::Result<()> {
    loop {
        let events = watch.next().await?;
        if events.missed_since.is_some() || events.names.iter().any(|name| name == INCOMING) {
            return Ok(());
        }
    }
}

/// Pushes one batch. Returns the delay until the next, or `None` if the queue is empty.
async fn push_next(
    context: &Context,
    queue: &Queue,
    pusher: &mut BatchPusher<'_>,
) -> Result<Option<Duration>> {
    let Some(mut locked) = begin(queue).await? else {
        return Ok(Some(LOCK_POLL_INTERVAL));
    };
    let batch = locked.backlog.take(unix_now(), pusher.batch_max);
    if !batch.is_empty() {
        let outcome = pusher.push(&batch).await;
        report_gone(&context.ui, &outcome);
        pusher.settle(&mut locked.backlog, batch, outcome);
    }
    let now = unix_now();
    let due = locked.backlog.next_due(now);
    save(locked).await?;
    Ok(due.map(|due| Duration::from_secs(due.saturating_sub(now))))
}

/// Like `queue flush --wait`.
pub(super) async fn drain(
    context: &Context,
    cache: &CacheName,
    queue: &Queue,
    send: &SendArgs,
    wait_timeout: Expiry,
) -> Result<()> {
    let queue = QueueDirArgs {
        dir: Some(queue.dir().to_owned()),
    };
    let run = QueueRunArgs {
        cache: cache.clone(),
        queue,
        send: send.clone(),
        json: false,
    };
    flush(
        context,
        &QueueFlushArgs {
            run,
            wait: true,
            wait_timeout,
        },
    )
    .await
}

/// Pushes the currently queued paths.
async fn flush(context: &Context, args: &QueueFlushArgs) -> Result<()> {
    let queue = open(context, &args.run.queue)?;
    let observer = observer(&context.ui, args.run.json, true);
    let mut pusher = BatchPusher::new(context, &args.run.cache, &args.run.send, observer)?;
    if !args.wait {
        pusher.check_cache().await?;
        return push_queued(context, args, &queue, &mut pusher, 1).await;
    }
    let limit = args.wait_timeout.seconds();
    let pushed = async {
        pusher.check_cache_or_warn().await?;
        push_queued(context, args, &queue, &mut pusher, FAILURES_MAX).await
    };
    let pushed = timeout(Duration::from_secs(limit), pushed).await;
    let late = |limit| format!("not all pushed within {limit}; the rest stays queued");
    pushed.map_err(|_| CliError::Incomplete(late(span(limit))))?
}

/// Pushes the paths queued at the start, trying each up to `failures_max` times.
async fn push_queued(
    context: &Context,
    args: &QueueFlushArgs,
    queue: &Queue,
    pusher: &mut BatchPusher<'_>,
    failures_max: u32,
) -> Result<()> {
    let ui = &context.ui;
    let mut locked = wait_for_lock(ui, queue).await?;
    locked.backlog.reset_failures();
    let mut wanted: BTreeSet<StorePath> = locked.backlog.entries().keys().cloned().collect();
    let mut gone = 0;
    loop {
        let (open, failed) = remaining(&locked.backlog, &wanted, failures_max);
        if !open {
            save(locked).await?;
            return conclude(ui, args, wanted.len() as u64, gone, &failed);
        }
        let batch = locked.backlog.take(unix_now(), pusher.batch_max);
        if batch.is_empty() {
            save(locked).await?;
            sleep(LOCK_POLL_INTERVAL).await;
        } else {
            let outcome = pusher.push(&batch).await;
            gone += report_gone(ui, &outcome);
            if let Outcome::Pushed { failed, .. } = &outcome {
                // References that failed are now queued too.
                wanted.extend(failed.iter().map(|(path, _)| path.clone()));
            }
            match outcome {
                Outcome::Unavailable(error) if !args.wait => {
                    locked.backlog.put_back(batch);
                    save(locked).await?;
                    return Err(error);
                }
                outcome => pusher.settle(&mut locked.backlog, batch, outcome),
            }
            save(locked).await?;
            sleep(pusher.pause()).await;
        }
        locked = wait_for_lock(ui, queue).await?;
    }
}

/// Returns whether any `wanted` path has attempts left, and the paths that ran out, with reasons.
fn remaining(
    backlog: &Backlog,
    wanted: &BTreeSet<StorePath>,
    failures_max: u32,
) -> (bool, Vec<(StorePath, String)>) {
    let queued = backlog.entries().iter();
    let queued = queued.filter(|(path, _)| wanted.contains(path));
    let (failed, open): (Vec<_>, Vec<_>) =
        queued.partition(|(_, entry)| entry.failures >= failures_max);
    let reason = |entry: &Entry| entry.reason.clone().unwrap_or_default();
    let failed = failed.into_iter();
    let failed = failed.map(|(path, entry)| (path.clone(), reason(entry)));
    (!open.is_empty(), failed.collect())
}

fn conclude(
    ui: &Ui,
    args: &QueueFlushArgs,
    wanted: u64,
    gone: u64,
    failed: &[(StorePath, String)],
) -> Result<()> {
    let missed = failed.len() as u64;
    let pushed = wanted.saturating_sub(missed + gone);
    if args.run.json {
        ui.json(&json!({ "event": "done", "pushed": pushed, "failed": missed, "gone": gone }))?;
    }
    for (path, reason) in failed {
        ui.note(format_args!("not pushed, still queued: {path}: {reason}"));
    }
    match (wanted, missed) {
        (0, _) => ui.note("🤷 Nothing is queued."),
        (_, 0) => ui.note(format!("✅ All done! ({} queued)", count(wanted, "path"))),
        (_, failed) => {
            return Err(CliError::NotPushed {
                failed,
                wanted,
                invalid: false,
            });
        }
    }
    Ok(())
}

/// Prints the dropped paths and returns their count.
fn report_gone(ui: &Ui, outcome: &Outcome) -> u64 {
    let Outcome::Pushed { gone, .. } = outcome else {
        return 0;
    };
    for path in gone {
        ui.note(format_args!(
            "dropped, no longer in the local store: {path}"
        ));
    }
    gone.len() as u64
}

/// Lists queued paths, oldest first.
fn list(context: &Context, args: &QueueDirArgs, json: bool) -> Result<()> {
    let ui = &context.ui;
    let backlog = Queue::new(queue_dir(context, args)?).read()?;
    let mut entries: Vec<_> = backlog.entries().iter().collect();
    entries.sort_by_key(|(_, entry)| entry.since);
    if json {
        let object = |(path, entry): (&StorePath, &Entry)| {
            json!({
                "path": path, "derivation": entry.derivation, "queued_at": entry.since,
                "failures": entry.failures, "next_at": entry.due, "reason": entry.reason,
            })
        };
        return ui.json(&entries.into_iter().map(object).collect::<Vec<_>>());
    }
    if entries.is_empty() {
        ui.note("🤷 Nothing is queued.");
        return Ok(());
    }
    let row = |(path, entry): (&StorePath, &Entry)| {
        let reason = entry.reason.clone().unwrap_or_default();
        let failures = entry.failures.to_string();
        [date(entry.since), failures, path.to_string(), reason]
    };
    let head = ["QUEUED", "FAILED", "PATH", "REASON"];
    ui.table(head, 1..2, entries.into_iter().map(row))
}

fn open(context: &Context, args: &QueueDirArgs) -> Result<Queue> {
    let queue = Queue::new(queue_dir(context, args)?);
    queue.create()?;
    Ok(queue)
}

/// Waits until no other worker has its turn.
async fn wait_for_lock(ui: &Ui, queue: &Queue) -> Result<LockedQueue> {
    let mut waiting = None;
    loop {
        if let Some(locked) = begin(queue).await? {
            return Ok(locked);
        }
        waiting.get_or_insert_with(|| ui.wait("Another worker is pushing the queue"));
        sleep(LOCK_POLL_INTERVAL).await;
    }
}

async fn begin(queue: &Queue) -> Result<Option<LockedQueue>> {
    let queue = queue.clone();
    Ok(spawn_blocking(move || queue.begin()).await??)
}

async fn save(locked: LockedQueue) -> Result<()> {
    Ok(spawn_blocking(move || locked.save()).await??)
}

/// Polling interval while another worker holds the queue.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Consecutive failures, spanning several seconds, after which `flush --wait` stops retrying a
/// path.
const FAILURES_MAX: u32 = 5;
