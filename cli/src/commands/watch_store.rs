//! `watch-store`

use std::future::pending;
use std::io;
use std::mem::take;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use attic_store::store_path::StorePath;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::args::unattended::WatchArgs;
use crate::backlog::{Backlog, Batch, Entry};
use crate::commands::sending::{Courier, Outcome, observer};
use crate::commands::signals::Signals;
use crate::commands::watch_store::pulse::{Pulse, Standing};
use crate::context::Context;
use crate::exit::{CliError, Result, fail_with};
use crate::ui::{Ui, unix_now};
use crate::watch::{Change, DirWatch, News, Sweep, unlocked_path};
use crate::words::count;

mod pulse;

/// Pushes new paths until a signal comes, and then those that still wait. A second signal ends it
/// at once.
pub(super) async fn run(context: &Context, args: &WatchArgs) -> Result<()> {
    let (ui, mut signals) = (&context.ui, Signals::new());
    let observer = observer(ui, args.json, false);
    let mut courier = Courier::new(context, &args.cache, &args.send, observer)?;
    if !courier.store.is_local {
        return Err(CliError::Usage(NOT_LOCAL.to_owned()));
    }
    let (stop, stopped) = watch::channel(false);
    // Start watching first, so paths added during startup are seen.
    let mut arrivals = Arrivals::new(courier.store.physical_dir.clone(), stopped)?;
    let pulse = |file| Pulse::new(file, args.cache.clone(), ui.clone());
    arrivals.pulse = args.metrics_file.clone().map(pulse);
    let second_signal = async {
        signals.next().await;
        ui.note("Stopping when the waiting paths are pushed; another signal stops at once");
        stop.send_replace(true);
        signals.next().await;
    };
    let ended = tokio::select! {
        ended = push_all(ui, args, &mut courier, &mut arrivals) => ended,
        () = second_signal => Err(CliError::Interrupted),
    };
    arrivals.beat();
    for path in arrivals.unpushed().map(|(path, _)| path) {
        ui.note(format_args!("not pushed: {path}"));
    }
    if arrivals.missed_since.is_some() || arrivals.sweep.is_some() {
        ui.warn("more new paths may not be pushed: there were too many to keep track of");
    }
    ended?;
    let left = arrivals.unpushed().count() as u64;
    fail_with((left > 0).then(|| format!("{} not pushed", count(left, "path"))))
}

async fn push_all(
    ui: &Ui,
    args: &WatchArgs,
    courier: &mut Courier<'_>,
    arrivals: &mut Arrivals,
) -> Result<()> {
    courier.introduce_patiently().await?;
    let cache = &args.cache;
    ui.note(format_args!("👀 Pushing new store paths to \"{cache}\""));
    while let Some(batch) = arrivals.next_batch(courier).await? {
        arrivals.under_way.clone_from(&batch);
        let outcome = {
            let push = courier.push(&batch);
            tokio::pin!(push);
            loop {
                tokio::select! {
                    outcome = &mut push => break outcome,
                    news = arrivals.watch.next() => arrivals.note(news)?,
                    () = due(&mut arrivals.pulse) => arrivals.beat(),
                }
            }
        };
        courier.settle(&mut arrivals.backlog, batch, outcome);
        arrivals.under_way.clear();
    }
    flush(courier, arrivals).await
}

/// Tries each path that has become valid until now once more.
async fn flush(courier: &mut Courier<'_>, arrivals: &mut Arrivals) -> Result<()> {
    while let Some(news) = arrivals.watch.try_next().transpose() {
        arrivals.note(news)?;
    }
    arrivals.backlog.reset_failures();
    loop {
        arrivals.sweep().await?;
        arrivals.under_way = arrivals.backlog.take(unix_now(), courier.batch_max);
        if arrivals.under_way.is_empty() {
            return Ok(());
        }
        let outcome = courier.push(&arrivals.under_way).await;
        let settled = match outcome {
            Outcome::Away(error) => return Err(error),
            Outcome::TooMuch => &mut arrivals.backlog,
            Outcome::Delivered { .. } => &mut arrivals.given_up,
        };
        courier.settle(settled, take(&mut arrivals.under_way), outcome);
    }
}

/// Tracks new paths of the local store until they are pushed.
struct Arrivals {
    dir: PathBuf,
    watch: DirWatch,
    backlog: Backlog,
    /// Whether a signal has come.
    stopped: watch::Receiver<bool>,
    /// The paths in flight.
    under_way: Batch,
    /// Paths whose last attempt, after the signal, has failed.
    given_up: Backlog,
    /// Arrivals since the last batch.
    burst: Option<Burst>,
    /// Paths added since this time may be missing from the backlog.
    missed_since: Option<u64>,
    /// The running scan for missed paths.
    sweep: Option<Sweep>,
    /// The metrics writer, if enabled.
    pulse: Option<Pulse>,
}

/// Paths arriving in quick succession, pushed as one batch.
struct Burst {
    first: Instant,
    last: Instant,
    paths: usize,
}

impl Arrivals {
    fn new(dir: PathBuf, stopped: watch::Receiver<bool>) -> Result<Arrivals> {
        let watch = DirWatch::new(&dir, Change::Removed);
        Ok(Arrivals {
            watch: watch.map_err(CliError::file("watch", &dir))?,
            dir,
            backlog: Backlog::default(),
            stopped,
            under_way: Batch::new(),
            given_up: Backlog::default(),
            burst: None,
            missed_since: None,
            sweep: None,
            pulse: None,
        })
    }

    /// Waits until a batch is due; `None` after a signal.
    async fn next_batch(&mut self, courier: &Courier<'_>) -> Result<Option<Batch>> {
        let rest = Instant::now() + courier.pause();
        while !*self.stopped.borrow() {
            self.sweep().await?;
            let now = Instant::now();
            let wait = self.wait(now, courier.batch_max);
            let wait = wait.map(|wait| wait.max(rest.saturating_duration_since(now)));
            if wait == Some(Duration::ZERO) {
                let batch = self.backlog.take(unix_now(), courier.batch_max);
                self.burst = None;
                if !batch.is_empty() {
                    return Ok(Some(batch));
                }
                continue;
            }
            tokio::select! {
                news = self.watch.next() => self.note(news)?,
                () = due(&mut self.pulse) => self.beat(),
                () = sleep(wait.unwrap_or(Duration::MAX)) => {}
                _ = self.stopped.changed() => {}
            }
        }
        Ok(None)
    }

    /// How long to wait for more before the next batch; `None` when there is nothing to push.
    fn wait(&self, now: Instant, batch_max: usize) -> Option<Duration> {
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

    /// Records events from the store directory.
    fn note(&mut self, news: io::Result<News>) -> Result<()> {
        let news = news.map_err(CliError::file("watch", &self.dir))?;
        self.miss(news.missed_since);
        let (now, unix_now) = (Instant::now(), unix_now());
        for path in news.names.iter().filter_map(|name| unlocked_path(name)) {
            if self.backlog.len() >= WAITING_MAX {
                self.miss(Some(unix_now));
                break;
            }
            self.backlog.add(path, Entry::new(unix_now));
            let burst = self.burst.get_or_insert(Burst {
                first: now,
                last: now,
                paths: 0,
            });
            burst.last = now;
            burst.paths += 1;
        }
        Ok(())
    }

    fn unpushed(&self) -> impl Iterator<Item = (&StorePath, &Entry)> {
        let (waiting, given_up) = (self.backlog.entries(), self.given_up.entries());
        [waiting, &self.under_way, given_up].into_iter().flatten()
    }

    fn beat(&mut self) {
        let now = unix_now();
        let unpushed = self.unpushed().map(|(_, entry)| entry.since);
        let standing = Standing {
            now,
            pushed_until: unpushed.chain(self.missed_since).fold(now, u64::min),
            waiting: self.unpushed().count(),
        };
        if let Some(pulse) = &mut self.pulse {
            pulse.beat(&standing);
        }
    }

    fn miss(&mut self, since: Option<u64>) {
        self.missed_since = self.missed_since.into_iter().chain(since).min();
    }

    /// Scans for missed paths while the backlog has room.
    async fn sweep(&mut self) -> Result<()> {
        while self.backlog.len() < WAITING_MAX / 2 {
            let sweep = match (self.sweep.take(), self.missed_since) {
                (Some(sweep), _) => Ok(sweep),
                (None, Some(since)) => {
                    self.missed_since = None;
                    Sweep::new(&self.dir, since)
                }
                (None, None) => return Ok(()),
            };
            let page = spawn_blocking(move || {
                let mut sweep = sweep?;
                let page = sweep.next_page(WAITING_MAX / 4)?;
                Ok((sweep, page))
            });
            let (sweep, paths) = page.await?.map_err(CliError::file("watch", &self.dir))?;
            if paths.is_empty() {
                continue;
            }
            self.sweep = Some(sweep);
            let now = unix_now();
            for path in paths {
                self.backlog.add(path, Entry::new(now));
            }
        }
        Ok(())
    }
}

/// Returns when the metrics are due, or never if they are disabled. Cancel safe.
async fn due(pulse: &mut Option<Pulse>) {
    match pulse {
        Some(pulse) => pulse.due().await,
        None => pending().await,
    }
}

const NOT_LOCAL: &str =
    "Nix's store has no directory on this machine to watch: name a local one with --store";
/// Idle time that ends a burst, as in attic.
const IDLE_MAX: Duration = Duration::from_secs(2);
/// Maximum duration of a burst.
const BURST_MAX: Duration = Duration::from_secs(10);
/// Backlog limit, about 10 MiB. Further paths are found by scanning the store once there is room.
const WAITING_MAX: usize = 50_000;
