//! `watch-store`: finds new paths in Nix's database, and pushes them through a temporary queue.

use std::env;
use std::fs;
use std::time::Duration;

use attic_node_core::auto_push::policy::attributes::PushTrigger;
use attic_node_core::auto_push::policy::fetched::FetchedPathRecords;
use attic_store::StorePath;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::args::unattended::WatchStoreArgs;
use crate::commands::watch_store::metrics::{MetricsFileWriter, WatcherStatus};
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::files::private_temp_dir;
use crate::format::{chain, count};
use crate::nix::LocalStore;
use crate::nix::built::{SEARCH_INTERVAL, StoreMark};
use crate::queue::PushQueue;
use crate::queue::backlog::{QueueBatch, QueueEntry};
use crate::sending::new_observer;
use crate::signals::StopSignals;
use crate::ui::{Ui, unix_now};
use crate::unattended::pusher::BatchPusher;
use crate::unattended::worker::{FlushRetryPolicy, push_forever, push_queued};

mod metrics;

/// Pushes new paths until a signal arrives, and then those that still wait. A second signal ends it at once.
pub(super) async fn run(context: &Context, args: &WatchStoreArgs) -> Result<()> {
    let ui = &context.ui;
    let signals = StopSignals::new();
    let dir = private_temp_dir(&env::temp_dir(), ".tmp")
        .map_err(CliError::file("create a directory in", env::temp_dir()))?;
    let queue = PushQueue::new(dir.path());
    let observer = new_observer(ui, args.json, false);
    let mut send = args.send.clone();
    send.filter.add_names(context.excluded_names()?);
    let trigger = PushTrigger::StoreWatcher;
    let mut pusher = BatchPusher::new(context, &args.cache, send, trigger, observer)?;
    pusher.evaluator.packages_only = args.packages.packages_only.unwrap_or(true);
    pusher.evaluator.fetched_check.records = Some(FetchedPathRecords::of_queue(queue.dir()));
    let mut finder = NewPathFinder::new(pusher.evaluator.store.clone(), queue.clone())?;
    let new_writer = |file| MetricsFileWriter::new(file, args.cache.clone(), ui.clone());
    finder.metrics = args.metrics_file.clone().map(new_writer);

    let ended = push_until_stopped(context, args, signals, &mut pusher, &mut finder).await;
    finder.write_metrics();
    if pusher.kept_builds > 0 {
        let builds = count(pusher.kept_builds, "build");
        ui.note(format_args!("Left out {builds} that may contain secrets"));
        if pusher.evaluator.packages_only {
            ui.hint("on a machine without secrets, --packages-only=false also sends builds that are no packages");
        }
    }
    let left = queue.read()?;
    for path in left.entries().keys() {
        ui.note(format_args!("not pushed: {path}"));
    }
    ended?;
    if left.len() > 0 {
        let paths = count(left.len() as u64, "path");
        return Err(CliError::Incomplete(format!("{paths} not pushed")));
    }
    Ok(())
}

/// Runs the worker until the first signal, and then makes one last attempt at each path.
async fn push_until_stopped(
    context: &Context,
    args: &WatchStoreArgs,
    mut signals: StopSignals,
    pusher: &mut BatchPusher,
    finder: &mut NewPathFinder,
) -> Result<()> {
    let ui = &context.ui;
    let queue = finder.queue.clone();
    let pushing = async {
        pusher.check_cache_or_warn().await?;
        let cache = &args.cache;
        ui.note(format_args!("👀 Pushing new store paths to \"{cache}\""));
        push_forever(&queue, pusher, async || {}).await
    };
    tokio::select! {
        ended = pushing => return ended,
        never = finder.search_forever(ui) => match never {},
        _ = signals.next() => {}
    }
    let searched = finder.queue_new().await;
    ui.note("Stopping when the waiting paths are pushed; another signal stops at once");
    tokio::select! {
        pushed = push_queued(ui, &queue, pusher, FlushRetryPolicy::LAST_ATTEMPT) => pushed.and(searched).map(drop),
        _ = signals.next() => Err(CliError::Interrupted),
    }
}

/// Queues the paths that have become valid since it was created.
struct NewPathFinder {
    store: LocalStore,
    queue: PushQueue,
    /// All paths up to this mark have been queued.
    mark: StoreMark,
    metrics: Option<MetricsFileWriter>,
}

impl NewPathFinder {
    fn new(store: LocalStore, queue: PushQueue) -> Result<Self> {
        if !store.is_local {
            return Err(CliError::Usage(NOT_LOCAL.to_owned()));
        }
        let dir = &store.physical_dir;
        fs::metadata(dir).map_err(CliError::file("watch", dir))?;
        Ok(Self {
            mark: store.mark()?,
            store,
            queue,
            metrics: None,
        })
    }

    /// Searches, and writes the metrics when they are due. Cancel safe.
    async fn search_forever(&mut self, ui: &Ui) -> ! {
        let mut was_failing = false;
        let mut pause = SEARCH_INTERVAL;
        loop {
            let searched = self.queue_new().await;
            if let Err(error) = &searched
                && !was_failing
            {
                ui.warn(format_args!("{}; trying again", chain(error)));
            }
            was_failing = searched.is_err();
            if self.metrics.as_ref().is_some_and(MetricsFileWriter::is_due) {
                self.write_metrics();
            }
            // New paths come in bursts, whose last path should not wait for a whole interval.
            pause = match searched {
                Ok(1..) => BUSY_SEARCH_INTERVAL,
                Ok(0) | Err(_) => SEARCH_INTERVAL.min(pause * 2),
            };
            sleep(pause).await;
        }
    }

    /// Queues the paths since the mark, and returns how many it has found, queued or not. After a failure, as with a
    /// full queue, the next call finds them. Cancel safe.
    async fn queue_new(&mut self) -> Result<usize> {
        let mut found = 0;
        loop {
            let store = self.store.clone();
            let mark = self.mark;
            let page = spawn_blocking(move || store.valid_since(mark)).await??;
            found += page.paths.len();
            let batch: QueueBatch = page
                .paths
                .into_iter()
                .filter(is_worth_caching)
                .map(|path| (path, QueueEntry::new(mark.time)))
                .collect();
            if !batch.is_empty() {
                self.queue.add(&batch)?;
            }
            self.mark = page.end;
            if !page.has_more {
                return Ok(found);
            }
        }
    }

    /// If the queue cannot be read, the file keeps its old times, which raise the alert.
    fn write_metrics(&mut self) {
        if let Some(writer) = &mut self.metrics
            && let Ok(waiting) = self.queue.read()
        {
            let times = waiting.entries().values().map(|entry| entry.since);
            writer.write(&WatcherStatus {
                now: unix_now(),
                pushed_until: times.fold(self.mark.time, u64::min),
                waiting: waiting.len(),
            });
        }
    }
}

/// Derivations and sources are skipped, as by attic's `watch-store`.
fn is_worth_caching(path: &StorePath) -> bool {
    let name = path.to_string();
    !name.ends_with(".drv") && !name.ends_with("-source")
}

/// The pause after a search that has found paths. It is below the gap that ends a burst, so a burst shares one push.
const BUSY_SEARCH_INTERVAL: Duration = Duration::from_millis(100);
const NOT_LOCAL: &str =
    "Nix's store has no directory on this machine to watch: name a local one with --store";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derivations_and_sources_are_left_out() {
        for (name, expected) in [
            ("hello", true),
            ("Cargo.lock", true),
            ("resource", true),
            ("hello.drv", false),
            ("source", false),
            ("hello-source", false),
        ] {
            let path = format!("psz32zc269jz40cx0spbf4rz4k0q39dj-{name}");
            assert_eq!(is_worth_caching(&path.parse().unwrap()), expected, "{name}");
        }
    }
}
