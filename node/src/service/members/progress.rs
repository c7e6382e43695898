//! Publishes the progress of a long operation, such as a join, for the progress bar of the command that waits for it.

use parking_lot::Mutex;

use crate::api::inspect::OperationProgress;

/// The progress that `GET progress` returns. There is one for the node, so concurrent operations overwrite each other.
#[derive(Default)]
pub(crate) struct ProgressBoard(Mutex<OperationProgress>);

/// One named step of an operation. It updates the board, and clears it when it is dropped.
pub(crate) struct ProgressStep<'a>(&'a ProgressBoard, String);

impl ProgressBoard {
    pub(crate) fn begin(&self, step: impl Into<String>) -> ProgressStep<'_> {
        let step = ProgressStep(self, step.into());
        step.set_progress(0, 0);
        step
    }

    pub(crate) fn now(&self) -> OperationProgress {
        self.0.lock().clone()
    }
}

impl ProgressStep<'_> {
    pub(crate) fn set_progress(&self, done: u64, total: u64) {
        let ProgressStep(ProgressBoard(shown), step) = self;
        *shown.lock() = OperationProgress {
            step: step.clone(),
            done,
            total,
        };
    }
}

impl Drop for ProgressStep<'_> {
    fn drop(&mut self) {
        let ProgressStep(ProgressBoard(shown), _) = self;
        *shown.lock() = OperationProgress::default();
    }
}
