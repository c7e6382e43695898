//! Starts and joins tokio tasks.
//!
//! The work is boxed, because tokio's task code is large and would otherwise be compiled again for each future's type.

use std::any::Any;
use std::panic::resume_unwind;

use futures::FutureExt;
use tokio::task::{JoinError, JoinHandle, JoinSet, spawn_blocking};

use crate::sys::log::chain;

/// Like `tokio::spawn`.
pub(crate) fn spawn<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    tokio::spawn(work.boxed())
}

/// Starts `work` on the blocking pool at once. Dropping the future does not stop it. A panic continues in the caller.
pub(crate) fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = T> + Send {
    let work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send> = Box::new(|| Box::new(work()));
    let task = spawn_blocking(work);
    async move { *joined(task.await).downcast().expect("`work` returns a `T`") }
}

/// Unwraps a task's result. Propagates its panic, and unwinds silently if the runtime cancelled it.
pub(crate) fn joined<T>(outcome: Result<T, JoinError>) -> T {
    outcome.unwrap_or_else(|error| {
        let panic = error.try_into_panic();
        resume_unwind(panic.unwrap_or_else(|error| Box::new(error)))
    })
}

/// Tasks without results, which are cancelled when the set is dropped.
#[derive(Default)]
pub(crate) struct TaskSet(JoinSet<()>);

impl TaskSet {
    /// Starts `work`. Finished tasks are removed first, so the set does not grow with time.
    pub(crate) fn spawn(&mut self, work: impl Future<Output = ()> + Send + 'static) {
        while let Some(outcome) = self.0.try_join_next() {
            log_panic(outcome);
        }
        self.0.spawn(work.boxed());
    }

    pub(crate) async fn wait(&mut self) {
        while let Some(outcome) = self.0.join_next().await {
            log_panic(outcome);
        }
    }

    /// Cancels all tasks without waiting.
    pub(crate) fn abort(&mut self) {
        self.0.abort_all();
    }

    /// Cancels all tasks and waits for them.
    pub(crate) async fn shutdown(mut self) {
        self.abort();
        self.wait().await;
    }
}

/// Logs a task's panic. A cancellation is not logged.
pub(crate) fn log_panic(outcome: Result<(), JoinError>) {
    if let Err(error) = outcome
        && error.is_panic()
    {
        tracing::error!(cause = chain(&error), "a task panicked");
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn finished_tasks_do_not_pile_up() {
        let mut tasks = TaskSet::default();
        for _ in 0..100 {
            let (done, is_done) = oneshot::channel();
            tasks.spawn(async { done.send(()).unwrap() });
            is_done.await.unwrap();
        }
        assert_eq!(tasks.0.len(), 1);
    }
}
