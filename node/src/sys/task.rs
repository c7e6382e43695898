//! Starts and joins tasks.
//!
//! Work is boxed, as tokio's task code is large and would be compiled again for each type of it.

use std::any::Any;
use std::panic::resume_unwind;

use futures::FutureExt;
use tokio::task::{JoinHandle, spawn_blocking};

/// Like `tokio::spawn`.
pub(crate) fn spawn<T: Send + 'static>(
    work: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    tokio::spawn(work.boxed())
}

/// Starts `work` on the blocking pool at once. Dropping the future does not stop it, and a panic
/// continues in the caller.
pub(crate) fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = T> + Send {
    let work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send> = Box::new(|| Box::new(work()));
    let task = spawn_blocking(work);
    async move { *joined(task.await).downcast().expect("`work` returns a `T`") }
}

/// Unwraps a task's result. Propagates its panic, and unwinds silently if the runtime cancelled it.
pub(crate) fn joined<T>(outcome: Result<T, tokio::task::JoinError>) -> T {
    outcome.unwrap_or_else(|error| {
        resume_unwind(error.try_into_panic().unwrap_or_else(|it| Box::new(it)))
    })
}
