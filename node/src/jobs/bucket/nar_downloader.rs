//! Downloads the NARs that this node has to upload to the S3 bucket but does not store itself. The downloads run in the
//! background, so that a slow one delays no other path.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::record::PathRecord;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::cluster::context::ClusterContext;
use crate::directory::view::PathKey;
use crate::fetch::source::cluster_path::ClusterPathFetcher;
use crate::jobs::bucket::backlog::UploadBacklog;
use crate::sys::task::{blocking, joined};

/// The downloads that the `WriteBehindWorker` has started, at most one for each path. Dropping it cancels them.
pub(super) struct NarDownloader {
    context: ClusterContext,
    source: Arc<ClusterPathFetcher>,
    backlog: Arc<UploadBacklog>,
    tasks: JoinSet<()>,
    paths: Arc<Mutex<BTreeSet<PathKey>>>,
    permits: Arc<Semaphore>,
}

impl NarDownloader {
    pub(super) fn new(
        context: &ClusterContext,
        source: &Arc<ClusterPathFetcher>,
        backlog: &Arc<UploadBacklog>,
    ) -> Self {
        Self {
            context: context.clone(),
            source: Arc::clone(source),
            backlog: Arc::clone(backlog),
            tasks: JoinSet::new(),
            paths: Arc::default(),
            permits: Arc::new(Semaphore::new(RUNNING_MAX)),
        }
    }

    /// Downloads a path's NAR, unless that is under way, and then returns the path to the backlog: due at once, or
    /// after a failure with a backoff that grows with its earlier `failures`.
    pub(super) fn start(&mut self, key: PathKey, failures: u32) {
        while let Some(done) = self.tasks.try_join_next() {
            joined(done);
        }
        if self.tasks.len() >= TASKS_MAX {
            self.backlog.put_back(key, failures);
            return;
        }
        if !self.paths.lock().insert(key) {
            return;
        }
        let view = self.context.view.clone();
        let source = Arc::clone(&self.source);
        let backlog = Arc::clone(&self.backlog);
        let paths = Arc::clone(&self.paths);
        let permits = Arc::clone(&self.permits);
        self.tasks.spawn(async move {
            let _permit = permits.acquire().await;
            let record = blocking(move || view.path(key.0, &key.1));
            let has_failed = match record.await {
                Some(record) => !download(&source, Arc::new(record)).await,
                // The path was removed meanwhile, so the uploader will skip it.
                None => false,
            };
            paths.lock().remove(&key);
            if has_failed {
                backlog.put_back(key, failures);
            } else {
                backlog.queue.add_at(key, Instant::now());
            }
        });
    }

    /// Waits until all downloads have ended. Dropping the future does not stop them.
    pub(super) async fn finish(&mut self) {
        while let Some(done) = self.tasks.join_next().await {
            joined(done);
        }
    }
}

/// Downloads a path's NAR into the local store. Returns whether it is stored.
pub(super) async fn download(source: &Arc<ClusterPathFetcher>, record: Arc<PathRecord>) -> bool {
    timeout(DOWNLOAD_TIMEOUT, source.copy(record)).await == Ok(true)
}

/// The maximum number of downloads that run at once.
const RUNNING_MAX: usize = 8;
/// The maximum number of running and waiting downloads. Further paths stay in the backlog.
const TASKS_MAX: usize = 10_000;
const DOWNLOAD_TIMEOUT: Duration = Duration::from_mins(30);
