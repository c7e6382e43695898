//! Runs the node's background jobs, all in the same way.
//!
//! Implement [`Worker`], and pass it to [`WorkerSet::spawn`], or to `ClusterTasks::start_worker` if it needs a cluster.
//! A worker runs one step at a time, and returns the time until the next. A step that fails or panics is logged, shown
//! by `status`, and repeated after a pause. Keep pending work in a [`WorkQueue`](super::work_queue::WorkQueue), and
//! compute the pause after long work with a [`CpuShare`].

use std::any::Any;
use std::collections::BTreeMap;
use std::error::Error;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use attic_store::Backoff;
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::sys::log::chain;
use crate::sys::task::TaskSet;

/// A recurring background task.
pub(crate) trait Worker: Send + 'static {
    type Error: Error + Send + Sync + 'static;

    /// The worker's name in the log and in `status`.
    fn name(&self) -> &'static str;

    /// Runs one step, and returns how long to sleep. [`UNTIL_WOKEN`] waits only for `woken`.
    ///
    /// An error must mean a fault of this node. An unreachable peer or server is not one: laptops go offline.
    fn step(&mut self) -> impl Future<Output = Result<Duration, Self::Error>> + Send;

    /// Resolves to end a sleep early. Dropped when the sleep ends.
    fn woken(&mut self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }
}

pub(crate) const UNTIL_WOKEN: Duration = Duration::MAX;

/// The share of a processor that a job may take, as a divisor: 10 is a tenth. The job pauses in between.
#[derive(Clone, Copy)]
pub(crate) enum CpuShare {
    /// Somebody may be waiting for the result.
    Awaited = 10,
    Unhurried = 20,
}

impl CpuShare {
    /// The pause that keeps to this share after work that `took` this long.
    pub(crate) fn pause_after(self, took: Duration) -> Duration {
        took * (self as u32 - 1)
    }
}

/// The workers that are currently failing, each with its last cause. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct WorkerFailures(Arc<Mutex<BTreeMap<&'static str, String>>>);

impl WorkerFailures {
    pub(crate) fn list(&self) -> BTreeMap<&'static str, String> {
        self.0.lock().clone()
    }

    /// Runs work that cannot be restarted. If it panics, the failure is shown until the node restarts.
    pub(crate) async fn run_once(self, name: &'static str, work: impl Future<Output = ()>) {
        if let Err(panic) = AssertUnwindSafe(work).catch_unwind().await {
            let cause = format!("{}; restart the node", panic_message(&*panic));
            tracing::error!(worker = name, cause, "worker ended");
            self.0.lock().insert(name, cause);
        }
    }
}

/// The workers of a node. Those that need a cluster are in [`ClusterTasks`](crate::cluster::tasks::ClusterTasks).
pub(crate) struct WorkerSet {
    tasks: TaskSet,
    stop: watch::Receiver<bool>,
    failures: WorkerFailures,
}

impl WorkerSet {
    /// An empty set whose workers run until `stop` turns true.
    pub(crate) fn new(stop: watch::Receiver<bool>, failures: WorkerFailures) -> Self {
        Self {
            tasks: TaskSet::default(),
            stop,
            failures,
        }
    }

    pub(crate) fn spawn(&mut self, worker: impl Worker) {
        let stop = Some(self.stop.clone());
        self.tasks.spawn(run(worker, self.failures.clone(), stop));
    }

    /// Waits up to `time_max` for running steps.
    pub(crate) async fn finish(mut self, time_max: Duration) {
        if timeout(time_max, self.tasks.wait()).await.is_err() {
            tracing::warn!("background work did not finish in time");
        }
        self.tasks.shutdown().await;
    }
}

/// Runs a worker's steps until `stop` turns true. Without `stop`, it runs until the future is dropped.
pub(crate) async fn run(
    mut worker: impl Worker,
    failures: WorkerFailures,
    mut stop: Option<watch::Receiver<bool>>,
) {
    let name = worker.name();
    let mut failure_streak = 0;
    let mut last_cause = None;
    while !stop.as_ref().is_some_and(|stop| *stop.borrow()) {
        let begun = Instant::now();
        let outcome = match AssertUnwindSafe(worker.step()).catch_unwind().await {
            Ok(Ok(pause)) => Ok(pause),
            Ok(Err(error)) => Err((chain(&error), false)),
            Err(panic) => Err((panic_message(&*panic), true)),
        };
        let pause = match outcome {
            Ok(pause) => {
                failure_streak = 0;
                if last_cause.take().is_some() {
                    failures.0.lock().remove(name);
                }
                pause
            }
            Err((cause, is_panic)) => {
                if is_panic {
                    tracing::error!(worker = name, cause, "worker failed");
                } else if last_cause.as_ref() != Some(&cause) {
                    tracing::warn!(worker = name, cause, "worker failed");
                }
                // `status` shows only a repeated error. A single one is usual, as when the node is leaving its cluster.
                if is_panic || failure_streak > 0 {
                    failures.0.lock().insert(name, cause.clone());
                }
                last_cause = Some(cause);
                failure_streak += 1;
                pause_after_failure(failure_streak, begun.elapsed())
            }
        };
        tokio::select! {
            () = sleep(pause) => {}
            () = worker.woken() => {}
            () = stopped(&mut stop) => {}
        }
    }
}

/// Returns the pause before a failed step is repeated. It is the backoff, or the step's own duration for each failure
/// in a row (up to 20), so that a slow step that keeps failing does not keep the machine busy.
fn pause_after_failure(failure_streak: u32, took: Duration) -> Duration {
    let share = (took * failure_streak.min(20)).min(PAUSE_MAX);
    BACKOFF.pause(failure_streak - 1).max(share)
}

async fn stopped(stop: &mut Option<watch::Receiver<bool>>) {
    match stop {
        Some(stop) => drop(stop.wait_for(|stop| *stop).await),
        None => std::future::pending().await,
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    let message = formatted.or(panic.downcast_ref::<&str>().copied());
    format!("panic: {}", message.unwrap_or("no message"))
}

const BACKOFF: Backoff = Backoff {
    first: Duration::from_secs(1),
    max: Duration::from_secs(15),
};
const PAUSE_MAX: Duration = Duration::from_mins(5);

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use tokio::sync::Notify;

    use super::*;

    /// Fails on its first step, and then counts.
    struct CountingWorker {
        steps: Arc<AtomicU32>,
        done: Arc<Notify>,
    }

    impl Worker for CountingWorker {
        type Error = io::Error;

        fn name(&self) -> &'static str {
            "counting"
        }

        async fn step(&mut self) -> Result<Duration, io::Error> {
            if self.steps.fetch_add(1, Ordering::Relaxed) == 0 {
                return Err(io::ErrorKind::Interrupted.into());
            }
            self.done.notify_one();
            Ok(Duration::from_hours(1))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_failure_does_not_end_a_worker_and_a_stop_does() {
        let (stop, stopped) = watch::channel(false);
        let steps = Arc::new(AtomicU32::new(0));
        let done = Arc::new(Notify::new());
        let mut workers = WorkerSet::new(stopped, WorkerFailures::default());
        workers.spawn(CountingWorker {
            steps: Arc::clone(&steps),
            done: Arc::clone(&done),
        });
        done.notified().await;
        stop.send(true).unwrap();
        workers.finish(Duration::from_secs(60)).await;
        assert_eq!(steps.load(Ordering::Relaxed), 2);
    }

    /// Does what it is told at each step.
    struct ScriptedWorker(watch::Receiver<fn() -> io::Result<Duration>>);

    impl Worker for ScriptedWorker {
        type Error = io::Error;

        fn name(&self) -> &'static str {
            "scripted"
        }

        async fn step(&mut self) -> io::Result<Duration> {
            let step = *self.0.borrow();
            step()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_panic_and_a_repeated_error_are_shown_until_a_step_succeeds() {
        let failures = WorkerFailures::default();
        let shown = || failures.list().remove("scripted");
        let (script, steps) = watch::channel::<fn() -> _>(|| Err(io::Error::other("disk full")));
        let _running = tokio::spawn(run(ScriptedWorker(steps), failures.clone(), None));
        sleep(BACKOFF.first / 2).await;
        assert_eq!(shown(), None);
        sleep(BACKOFF.first).await;
        assert_eq!(shown().as_deref(), Some("disk full"));

        script.send_replace(|| panic!("bug"));
        sleep(Duration::from_hours(1)).await;
        assert_eq!(shown().as_deref(), Some("panic: bug"));

        script.send_replace(|| Ok(UNTIL_WOKEN));
        sleep(BACKOFF.max).await;
        assert_eq!(shown(), None);
    }

    #[test]
    fn a_long_step_that_keeps_failing_pauses_longer() {
        let pause = |failure_streak, took| {
            pause_after_failure(failure_streak, Duration::from_secs(took)).as_secs()
        };
        assert_eq!([pause(1, 0), pause(30, 0)], [1, 15]);
        assert_eq!([pause(1, 5), pause(30, 5), pause(30, 60)], [5, 100, 300]);
    }
}
