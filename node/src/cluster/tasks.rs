//! The tasks that end when the node leaves its cluster or stops.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::sys::task::Tasks;

/// Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct ClusterTasks(Arc<Mutex<Tasks>>);

impl ClusterTasks {
    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.0.lock().spawn(work);
    }

    /// Cancels all tasks without waiting.
    pub(crate) fn abort(&self) {
        self.0.lock().abort();
    }

    /// Cancels all tasks and waits for them.
    pub(crate) async fn shutdown(&self) {
        let tasks = std::mem::take(&mut *self.0.lock());
        tasks.shutdown().await;
    }
}
