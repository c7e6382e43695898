//! `watch-store`

use std::future::pending;
use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::args::unattended::WatchArgs;
use crate::backlog::{Backlog, Batch, Entry};
use crate::commands::sending::{Courier, observer};
use crate::commands::signals::Signals;
use crate::commands::watch_store::pulse::{Pulse, Standing};
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::ui::unix_now;
use crate::watch::{Change, DirWatch, News, Sweep, unlocked_path};
use crate::words::count;

mod pulse;

/// Pushes new paths until a signal comes.
pub(super) async fn run(context: &Context, args: &WatchArgs) -> Result<()> {
    let signals = Signals::new();
    let observer = observer(&context.ui, args.json, false);
    let mut courier = Courier::new(context, &args.cache, &args.send, observer)?;
    // Start watching first, so paths added during startup are seen.
    let mut arrivals = Arrivals::new(courier.store.physical_dir.clone())?;
    let pulse = |file| Pulse::new(file, args.cache.clone(), context.ui.clone());
    arrivals.pulse = args.metrics_file.clone().map(pulse);
    let pushing = push_all(context, args, &mut courier, &mut arrivals);
    let ended = signals.stop(pushing).await;
    let left = arrivals.waiting();
    if left > 0 {
        let left = count(left as u64, "path");
        context.ui.warn(format_args!("{left} not pushed yet"));
    }
    ended
}

async fn push_all(
    context: &Context,
    args: &WatchArgs,
    courier: &mut Courier<'_>,
    arrivals: &mut Arrivals,
) -> Result<()> {
    courier.introduce_patiently().await?;
    let (ui, cache) = (&context.ui, &args.cache);
    ui.note(format_args!("👀 Pushing new store paths to \"{cache}\""));
    loop {
        let batch = arrivals.next_batch(courier).await?;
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
}

/// Tracks new paths of the local store until they are pushed.
struct Arrivals {
    dir: PathBuf,
    watch: DirWatch,
    backlog: Backlog,
    /// Arrival times of the paths in flight.
    under_way: Vec<u64>,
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
    fn new(dir: PathBuf) -> Result<Arrivals> {
        let watch = DirWatch::new(&dir, Change::Removed);
        Ok(Arrivals {
            watch: watch.map_err(CliError::file("watch", &dir))?,
            dir,
            backlog: Backlog::default(),
            under_way: Vec::new(),
            burst: None,
            missed_since: None,
            sweep: None,
            pulse: None,
        })
    }

    /// Waits until a batch is due.
    async fn next_batch(&mut self, courier: &Courier<'_>) -> Result<Batch> {
        let rest = Instant::now() + courier.pause();
        loop {
            self.sweep().await?;
            let now = Instant::now();
            let wait = self.wait(now, courier.batch_max);
            let wait = wait.map(|wait| wait.max(rest.saturating_duration_since(now)));
            if wait == Some(Duration::ZERO) {
                let batch = self.backlog.take(unix_now(), courier.batch_max);
                self.burst = None;
                if !batch.is_empty() {
                    self.under_way = batch.values().map(|entry| entry.since).collect();
                    return Ok(batch);
                }
                continue;
            }
            tokio::select! {
                news = self.watch.next() => self.note(news)?,
                () = due(&mut self.pulse) => self.beat(),
                () = sleep(wait.unwrap_or(Duration::MAX)) => {}
            }
        }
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

    /// How many paths are not pushed yet.
    fn waiting(&self) -> usize {
        self.backlog.len() + self.under_way.len()
    }

    fn beat(&mut self) {
        let now = unix_now();
        let backlog = self.backlog.entries().values().map(|entry| entry.since);
        let unpushed = backlog.chain(self.under_way.iter().copied());
        let standing = Standing {
            now,
            pushed_until: unpushed.chain(self.missed_since).fold(now, u64::min),
            waiting: self.waiting(),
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

/// Idle time that ends a burst, as in attic.
const IDLE_MAX: Duration = Duration::from_secs(2);
/// Maximum duration of a burst.
const BURST_MAX: Duration = Duration::from_secs(10);
/// Backlog limit, about 10 MiB. Further paths are found by scanning the store once there is room.
const WAITING_MAX: usize = 50_000;
