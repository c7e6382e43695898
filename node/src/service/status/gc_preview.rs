//! Predicts what the next garbage collection would do, for `status` and the web page.
//!
//! That takes a dry run. A small store gets a new one for each request. For a large store the last result is
//! returned, and renewed in the background at most once for each collection interval.

use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_store::{CollectionOptions, StoreError};
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;

use crate::api::ErrorKind;
use crate::api::GcReply;
use crate::api::failure::Failure;
use crate::jobs::context::JobContext;
use crate::jobs::gc::collect;
use crate::sys::task::{blocking, joined, spawn};

/// Runs the dry runs, one at a time, and keeps the last result with its time.
pub(crate) struct GcPreviewRunner {
    jobs: Arc<JobContext>,
    /// Held during a dry run, also when its client has given up.
    running: Arc<tokio::sync::Mutex<()>>,
    last: Mutex<Option<(Instant, GcReply)>>,
}

impl GcPreviewRunner {
    pub(crate) fn new(jobs: Arc<JobContext>) -> Self {
        Self {
            jobs,
            running: Arc::default(),
            last: Mutex::default(),
        }
    }

    /// Returns the prediction. Fails as busy if a large store has none yet, or a running dry run takes too long.
    pub(crate) async fn get(self: &Arc<Self>) -> Result<GcReply, Failure> {
        let message = "the next collection is still being worked out";
        let busy = || Failure::new(ErrorKind::Busy, message);
        let jobs = Arc::clone(&self.jobs);
        if blocking(move || count_paths(&jobs)).await? > SMALL_PATHS_MAX {
            let last = self.last.lock().clone();
            let interval = self.jobs.local.config.gc.interval;
            if last.as_ref().is_none_or(|(at, _)| at.elapsed() >= interval)
                && let Ok(running) = Arc::clone(&self.running).try_lock_owned()
            {
                spawn(Arc::clone(self).run(running));
            }
            return last.map(|(_, reply)| reply).ok_or_else(busy);
        }
        let running = timeout(WAIT_MAX, Arc::clone(&self.running).lock_owned()).await;
        let running = running.map_err(|_| busy())?;
        // A slow run is reused, so that polling clients take at most a thirtieth of a processor.
        if let Some((at, reply)) = &*self.last.lock()
            && reply.millis >= 1000
            && at.elapsed() < 30 * Duration::from_millis(reply.millis)
        {
            return Ok(reply.clone());
        }
        joined(spawn(Arc::clone(self).run(running)).await)
    }

    /// Stores the result of a dry run without `full` (compacting all data files). Pass `None` after a real collection.
    pub(crate) fn set(&self, reply: Option<GcReply>) {
        *self.last.lock() = reply.map(|reply| (Instant::now(), reply));
    }

    async fn run(self: Arc<Self>, _running: OwnedMutexGuard<()>) -> Result<GcReply, Failure> {
        let (dry_run, full) = (true, false);
        let options = CollectionOptions { dry_run, full };
        // Members take turns to expire the cluster's paths. `false` previews that even if it is not this node's turn.
        let (reply, _) = collect::run_collection(&self.jobs, options, false).await?;
        self.set(Some(reply.clone()));
        Ok(reply)
    }
}

/// Counts the paths that a dry run reads: those in the store, and those that the cluster's members have announced.
fn count_paths(jobs: &JobContext) -> Result<u64, StoreError> {
    let cluster = jobs.cluster.get();
    let mut paths = cluster.map_or(0, |cluster| cluster.context.view.sizes().0.paths as u64);
    for cache in jobs.local.caches.snapshot().values() {
        paths += jobs.local.store.totals(&cache.name)?.paths;
    }
    Ok(paths)
}

/// A store is small up to this many paths, whose dry run takes a tenth of a second.
const SMALL_PATHS_MAX: u64 = 5000;
const WAIT_MAX: Duration = Duration::from_secs(10);
