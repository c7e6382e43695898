//! Starts and joins tokio tasks.
//!
//! The work is boxed, because tokio's task code is large and would otherwise be compiled again for each future's type.

use std::any::Any;
use std::future::poll_fn;
use std::panic::resume_unwind;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::FutureExt;
use futures::task::AtomicWaker;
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

/// Runs `work`, and polls it again at once if it wakes itself. tokio would queue the task and wake another thread.
///
/// Other tasks get their turn after [`REPOLLS_MAX`] polls, or when tokio's budget for I/O is spent.
pub(crate) async fn repoll<T>(work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    let state = Arc::new(RepollWaker::default());
    let waker = Waker::from(Arc::clone(&state));
    poll_fn(|cx| {
        state.task.take();
        for _ in 0..REPOLLS_MAX {
            // A swap, unlike a store, makes visible what the waking thread has written.
            state.is_woken.swap(false, Ordering::AcqRel);
            let outcome = work.as_mut().poll(&mut Context::from_waker(&waker));
            if outcome.is_ready() {
                return outcome;
            }
            if !state.is_woken.load(Ordering::Acquire) {
                break;
            }
        }
        state.task.register(cx.waker());
        if state.is_woken.load(Ordering::Acquire) {
            state.task.wake();
        }
        Poll::Pending
    })
    .await
}

#[derive(Default)]
struct RepollWaker {
    is_woken: AtomicBool,
    /// Empty during a poll, so that a wake-up only sets the flag.
    task: AtomicWaker,
}

impl Wake for RepollWaker {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.wake();
    }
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

const REPOLLS_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn work_that_wakes_itself_yields_once_in_many_polls() {
        let mut polls = 0;
        let work = poll_fn(|cx| {
            polls += 1;
            cx.waker().wake_by_ref();
            Poll::<()>::Pending
        });
        let task = Arc::new(RepollWaker::default());
        let waker = Waker::from(Arc::clone(&task));
        let outcome = pin!(repoll(work)).poll(&mut Context::from_waker(&waker));
        assert!(outcome.is_pending());
        assert_eq!(polls, REPOLLS_MAX);
        assert!(task.is_woken.load(Ordering::Acquire));
    }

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
