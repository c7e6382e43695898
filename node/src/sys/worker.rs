//! Background work.
//!
//! A worker runs one step at a time and returns the delay until the next. A step that fails or
//! panics is logged, shown by `status`, and repeated after a pause. It never ends the worker.

use std::any::Any;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::error::Error;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use attic_store::Backoff;
use futures::FutureExt;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::sys::log::chain;
use crate::sys::task::Tasks;

/// A recurring background task.
pub(crate) trait Worker: Send + 'static {
    type Error: Error + Send + Sync + 'static;

    /// For the log and `status`.
    fn name(&self) -> &'static str;

    /// Runs one step and returns how long to sleep. Always run to completion.
    fn step(&mut self) -> impl Future<Output = Result<Duration, Self::Error>> + Send;

    /// Resolves to end a sleep early. Dropped when the sleep ends.
    fn woken(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }
}

/// A worker whose one step is a loop that waits for its own events. After a panic, the function
/// starts it anew, without the state that it had.
pub(crate) struct Loop<F>(pub(crate) &'static str, pub(crate) F);

impl<F, Work> Worker for Loop<F>
where
    F: FnMut() -> Work + Send + 'static,
    Work: Future<Output = ()> + Send,
{
    type Error = Infallible;

    fn name(&self) -> &'static str {
        self.0
    }

    async fn step(&mut self) -> Result<Duration, Infallible> {
        (self.1)().await;
        Ok(Duration::MAX)
    }
}

/// The workers that fail now, each with its last cause. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Failures(Arc<Mutex<BTreeMap<&'static str, String>>>);

impl Failures {
    pub(crate) fn list(&self) -> BTreeMap<&'static str, String> {
        self.0.lock().clone()
    }

    /// Runs work that cannot begin a second time, and shows its panic for good.
    pub(crate) async fn watch(self, name: &'static str, work: impl Future<Output = ()>) {
        if let Err(panic) = AssertUnwindSafe(work).catch_unwind().await {
            let cause = format!("{}; restart the node", panic_message(&*panic));
            tracing::error!(worker = name, cause, "worker ended");
            self.0.lock().insert(name, cause);
        }
    }
}

/// The workers of a node. Those of its membership are [`ClusterTasks`](crate::cluster::tasks::ClusterTasks).
pub(crate) struct Workers {
    tasks: Tasks,
    stop: watch::Receiver<bool>,
    failures: Failures,
}

impl Workers {
    /// An empty set whose workers run until `stop` turns true.
    pub(crate) fn new(stop: watch::Receiver<bool>, failures: Failures) -> Workers {
        Workers {
            tasks: Tasks::default(),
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

/// Without `stop`, it runs until it is dropped.
pub(crate) async fn run(
    mut worker: impl Worker,
    failures: Failures,
    mut stop: Option<watch::Receiver<bool>>,
) {
    let name = worker.name();
    let mut in_a_row = 0;
    while !stop.as_ref().is_some_and(|stop| *stop.borrow()) {
        let mut recovered = || {
            in_a_row = 0;
            failures.0.lock().remove(name);
        };
        let outcome = {
            let mut step = pin!(AssertUnwindSafe(worker.step()).catch_unwind());
            match timeout(STABLE_AFTER, &mut step).await {
                Ok(outcome) => outcome,
                Err(_) => {
                    recovered();
                    step.await
                }
            }
        };
        let rest = match outcome {
            Ok(Ok(rest)) => {
                recovered();
                rest
            }
            Ok(Err(error)) => {
                let cause = chain(&error);
                tracing::warn!(worker = name, cause, "worker failed");
                // A single error is usual, as when the node is just leaving its cluster.
                if in_a_row > 0 {
                    failures.0.lock().insert(name, cause);
                }
                next_pause(&mut in_a_row)
            }
            Err(panic) => {
                let cause = panic_message(&*panic);
                tracing::error!(worker = name, cause, "worker failed");
                failures.0.lock().insert(name, cause);
                next_pause(&mut in_a_row)
            }
        };
        tokio::select! {
            () = sleep(rest) => {}
            () = worker.woken() => {}
            () = stopped(&mut stop) => {}
        }
    }
}

fn next_pause(failures: &mut u32) -> Duration {
    *failures += 1;
    BACKOFF.pause(*failures - 1)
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
    max: Duration::from_secs(300),
};
/// A step that has run for so long counts as a success, since that of a [`Loop`] never ends.
const STABLE_AFTER: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use tokio::sync::Notify;

    use super::*;

    /// Fails on its first step, and then counts.
    struct Counting {
        steps: Arc<AtomicU32>,
        done: Arc<Notify>,
    }

    impl Worker for Counting {
        type Error = io::Error;

        fn name(&self) -> &'static str {
            "counting"
        }

        async fn step(&mut self) -> Result<Duration, io::Error> {
            if self.steps.fetch_add(1, Ordering::Relaxed) == 0 {
                return Err(io::ErrorKind::Interrupted.into());
            }
            self.done.notify_one();
            Ok(Duration::from_secs(3600))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_failure_does_not_end_a_worker_and_a_stop_does() {
        let (stop, stopped) = watch::channel(false);
        let steps = Arc::new(AtomicU32::new(0));
        let done = Arc::new(Notify::new());
        let mut workers = Workers::new(stopped, Failures::default());
        workers.spawn(Counting {
            steps: Arc::clone(&steps),
            done: Arc::clone(&done),
        });
        done.notified().await;
        stop.send(true).unwrap();
        workers.finish(Duration::from_secs(60)).await;
        assert_eq!(steps.load(Ordering::Relaxed), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn a_loop_that_panics_starts_anew_and_is_shown_until_it_is_stable() {
        let failures = Failures::default();
        let (started, mut starts) = watch::channel(0);
        let work = Loop("fragile", move || {
            started.send_modify(|starts| *starts += 1);
            let starts = *started.borrow();
            async move {
                assert!(starts == 3, "start {starts}");
                std::future::pending().await
            }
        });
        let _running = tokio::spawn(run(work, failures.clone(), None));
        starts.wait_for(|starts| *starts == 3).await.unwrap();
        assert_eq!(
            failures.list(),
            [("fragile", "panic: start 2".to_owned())].into()
        );
        sleep(2 * STABLE_AFTER).await;
        assert!(failures.list().is_empty());
    }
}
