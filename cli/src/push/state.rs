//! The state that the workers of a push share. Each worker uploads one numbered batch at a time, and commits it only
//! after the batches that contain its references. A path whose reference has failed is not pushed.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};

use attic_store::store_path::StorePath;
use tokio::sync::Notify;

#[derive(Default)]
pub(super) struct PushState {
    next: AtomicUsize,
    inner: Mutex<PushStateInner>,
    finished: Notify,
}

#[derive(Default)]
struct PushStateInner {
    finished: BTreeSet<usize>,
    failed: Vec<(StorePath, String)>,
    failed_names: BTreeSet<StorePath>,
    stop_reason: Option<String>,
    is_node_full: bool,
    needs_new_plan: bool,
}

impl PushState {
    /// Starts with paths that have failed before this upload. They block their referrers, but `failures` omits them.
    pub(super) fn with_failed(failed_earlier: BTreeSet<StorePath>) -> Self {
        let state = Self::default();
        state.lock().failed_names = failed_earlier;
        state
    }

    /// Takes the next of `count` batches. A batch only waits for earlier, already taken batches,
    /// so workers cannot deadlock.
    pub(super) fn take_next_batch(&self, count: usize) -> Option<usize> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        (number < count).then_some(number)
    }

    pub(super) fn finish(&self, number: usize) {
        self.lock().finished.insert(number);
        self.finished.notify_waiters();
    }

    /// Returns once all `batches` are finished. Cancel safe.
    pub(super) async fn wait_for(&self, batches: &BTreeSet<usize>) {
        loop {
            let finished = self.finished.notified();
            if batches.is_subset(&self.lock().finished) {
                return;
            }
            finished.await;
        }
    }

    /// Returns whether the failure is final. It is not if a new plan follows, which tries the path again.
    pub(super) fn fail(&self, path: StorePath, reason: String) -> bool {
        let mut state = self.lock();
        state.failed_names.insert(path.clone());
        if !state.needs_new_plan {
            state.failed.push((path, reason));
        }
        !state.needs_new_plan
    }

    /// Call this when the cache has dropped a path that the plan has found there.
    pub(super) fn request_new_plan(&self) {
        self.lock().needs_new_plan = true;
    }

    pub(super) fn needs_new_plan(&self) -> bool {
        self.lock().needs_new_plan
    }

    pub(super) fn first_failed(&self, paths: &BTreeSet<StorePath>) -> Option<StorePath> {
        let state = self.lock();
        paths.intersection(&state.failed_names).next().cloned()
    }

    /// Makes all workers give up their remaining paths. Only the first reason is kept.
    pub(super) fn stop(&self, reason: String) {
        self.lock().stop_reason.get_or_insert(reason);
    }

    /// Stops the push because the node is full. Fully uploaded paths are still committed.
    pub(super) fn stop_as_full(&self, reason: String) {
        let mut state = self.lock();
        state.stop_reason.get_or_insert(reason);
        state.is_node_full = true;
    }

    pub(super) fn is_node_full(&self) -> bool {
        self.lock().is_node_full
    }

    pub(super) fn stop_reason(&self) -> Option<String> {
        self.lock().stop_reason.clone()
    }

    pub(super) fn failures(&self) -> Vec<(StorePath, String)> {
        let mut failed = self.lock().failed.clone();
        failed.sort();
        failed
    }

    fn lock(&self) -> MutexGuard<'_, PushStateInner> {
        self.inner.lock().expect("no panic under this lock")
    }
}
