//! Background workers.
//!
//! A worker runs one bounded step at a time and returns the delay until the next. A failed step is
//! logged and retried with backoff; it never ends the worker.

use std::error::Error;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::sys::log::chain;
use crate::sys::task::Tasks;

/// A recurring background task.
pub(crate) trait Worker: Send + 'static {
    /// For the log.
    const NAME: &'static str;
    type Error: Error + Send + Sync + 'static;

    /// Runs one step and returns how long to sleep. Always run to completion.
    fn step(&mut self) -> impl Future<Output = Result<Duration, Self::Error>> + Send;

    /// Resolves to end a sleep early. Dropped when the sleep ends.
    fn woken(&self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }
}

/// The workers of a node.
pub(crate) struct Workers {
    tasks: Tasks,
    stop: watch::Receiver<bool>,
}

impl Workers {
    /// An empty set whose workers run until `stop` turns true.
    pub(crate) fn new(stop: watch::Receiver<bool>) -> Workers {
        Workers {
            tasks: Tasks::default(),
            stop,
        }
    }

    pub(crate) fn spawn<W: Worker>(&mut self, worker: W) {
        self.tasks.spawn(run(worker, self.stop.clone()));
    }

    /// Waits up to `time_max` for running steps.
    pub(crate) async fn finish(mut self, time_max: Duration) {
        if timeout(time_max, self.tasks.wait()).await.is_err() {
            tracing::warn!("background work did not finish in time");
        }
        self.tasks.shutdown().await;
    }
}

async fn run<W: Worker>(mut worker: W, mut stop: watch::Receiver<bool>) {
    let mut failures = 0;
    while !*stop.borrow() {
        let outcome = worker.step().await;
        failures = if outcome.is_ok() { 0 } else { failures + 1 };
        let rest = outcome.unwrap_or_else(|error| {
            let (rest, cause) = (backoff(failures), chain(&error));
            tracing::warn!(worker = W::NAME, cause, ?rest, "worker failed");
            rest
        });
        tokio::select! {
            () = sleep(rest) => {}
            () = worker.woken() => {}
            _ = stop.wait_for(|stop| *stop) => {}
        }
    }
}

/// One second after the first failure, then twice as long each time, up to five minutes.
fn backoff(failures: u32) -> Duration {
    let doublings = failures.saturating_sub(1).min(16);
    Duration::from_secs(1 << doublings).min(Duration::from_secs(300))
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use tokio::sync::Notify;

    use super::*;

    #[test]
    fn backoff_is_exponential_and_capped() {
        let seconds = |failures| backoff(failures).as_secs();
        assert_eq!(
            [1, 2, 3, 9, 10, 1000].map(seconds),
            [1, 2, 4, 256, 300, 300]
        );
    }

    /// Fails on its first step, and then counts.
    struct Counting {
        steps: Arc<AtomicU32>,
        done: Arc<Notify>,
    }

    impl Worker for Counting {
        const NAME: &'static str = "counting";
        type Error = io::Error;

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
        let (steps, done) = (Arc::new(AtomicU32::new(0)), Arc::new(Notify::new()));
        let mut workers = Workers::new(stopped);
        workers.spawn(Counting {
            steps: Arc::clone(&steps),
            done: Arc::clone(&done),
        });
        done.notified().await;
        stop.send(true).unwrap();
        workers.finish(Duration::from_secs(60)).await;
        assert_eq!(steps.load(Ordering::Relaxed), 2);
    }
}
