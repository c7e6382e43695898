//! Runs blocking work and joins tasks.

use std::panic::resume_unwind;

use tokio::task::spawn_blocking;

/// Starts `work` on the blocking pool at once. Dropping the future does not stop it, and a panic
/// continues in the caller.
pub(crate) fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = T> + Send {
    // Boxed, so that tokio's task code is compiled once per result type, not once per closure.
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    let task = spawn_blocking(work);
    async move { joined(task.await) }
}

/// Unwraps a task's result. Propagates its panic, and unwinds silently if the runtime cancelled it.
pub(crate) fn joined<T>(outcome: Result<T, tokio::task::JoinError>) -> T {
    outcome.unwrap_or_else(|error| {
        resume_unwind(error.try_into_panic().unwrap_or_else(|it| Box::new(it)))
    })
}
