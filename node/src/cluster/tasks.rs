//! Owns the background tasks that must end when the node leaves its cluster or stops.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::sys::task::TaskSet;
use crate::sys::worker::{self, Worker, WorkerFailures};

/// The tasks of one cluster membership. Cluster components spawn their work here. Clones share the same set.
#[derive(Clone, Default)]
pub(crate) struct ClusterTasks {
    tasks: Arc<Mutex<TaskSet>>,
    pub(crate) failures: WorkerFailures,
}

impl ClusterTasks {
    /// Starts work that ends by itself, such as one request.
    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.tasks.lock().spawn(work);
    }

    /// Starts a recurring job. It has no stop signal (`None`), and is dropped mid-step when the node leaves or stops.
    pub(crate) fn start_worker(&self, worker: impl Worker) {
        self.spawn(worker::run(worker, self.failures.clone(), None));
    }

    /// Starts a task that drives a state machine from its channels, and so cannot be restarted after a panic.
    pub(crate) fn spawn_once(
        &self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        self.spawn(self.failures.clone().run_once(name, work));
    }

    /// Cancels all tasks without waiting.
    pub(crate) fn abort(&self) {
        self.tasks.lock().abort();
    }

    /// Cancels all tasks and waits for them.
    pub(crate) async fn shutdown(&self) {
        let tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.shutdown().await;
    }
}
