//! The *backlog* queues the paths that a keeper has yet to upload, and tracks its progress. The same worker copies new
//! records to the keeper's journal, so requests to write the journal early go through here too.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use attic_p2p::collector::BadCondemnation;
use attic_store::Backoff;
use attic_store::bucket::BucketError;
use attic_store::{LocatorError, StoreError};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use crate::bucket::SharedBucket;
use crate::bucket::outage::BucketAccessKind;
use crate::directory::view::PathKey;
use crate::sys::log::chain;
use crate::sys::work_queue::WorkQueue;

/// The queue of paths that may need an upload to the bucket, with the progress and the last error of the uploads.
///
/// The `WriteBehindWorker` drains it; `status` and waiting pushes read its progress. The queue is bounded and only in
/// memory, because a periodic scan of the cluster's paths finds every one that is not durable.
pub(crate) struct UploadBacklog {
    pub(crate) queue: WorkQueue<PathKey>,
    /// `s3 adopt` notifies this when it has made the configured bucket the cluster's.
    pub(crate) adopted: Notify,
    state: Mutex<UploadStats>,
    is_ending: AtomicBool,
    /// The number of requests to write the journal ahead of its interval.
    journal_requests: AtomicU64,
    /// The number of the last such request that the worker has attempted.
    journal_attempts: watch::Sender<u64>,
}

impl Default for UploadBacklog {
    fn default() -> Self {
        Self {
            queue: WorkQueue::new(WAITING_MAX),
            adopted: Notify::new(),
            state: Mutex::default(),
            is_ending: AtomicBool::default(),
            journal_requests: AtomicU64::default(),
            journal_attempts: watch::Sender::default(),
        }
    }
}

impl UploadBacklog {
    /// Requests that the new records are written to the journal soon. Returns the number of this request.
    pub(crate) fn request_journal_write(&self) -> u64 {
        let request = self.journal_requests.fetch_add(1, Ordering::SeqCst) + 1;
        self.queue.wake();
        request
    }

    /// Returns the number of the latest journal request, unless the worker has attempted it.
    pub(crate) fn pending_journal_request(&self) -> Option<u64> {
        let request = self.journal_requests.load(Ordering::SeqCst);
        (request > *self.journal_attempts.borrow()).then_some(request)
    }

    pub(crate) fn close_journal_request(&self, request: u64) {
        self.journal_attempts.send_replace(request);
    }

    /// Requests a write of the journal, and waits for the attempt for at most [`JOURNAL_WAIT_MAX`].
    pub(crate) async fn flush_journal(&self) {
        let request = self.request_journal_write();
        let mut attempts = self.journal_attempts.subscribe();
        let attempted = attempts.wait_for(|attempt| *attempt >= request);
        if timeout(JOURNAL_WAIT_MAX, attempted).await.is_err() {
            tracing::warn!("the latest records are not in the bucket's journal");
        }
    }

    /// Writes the remaining records to the journal, and tells the worker to stop.
    pub(crate) async fn finish(&self) {
        self.flush_journal().await;
        self.is_ending.store(true, Ordering::Relaxed);
        self.queue.wake();
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.is_ending.load(Ordering::Relaxed)
    }

    pub(crate) fn count_packed_path(&self) {
        self.state.lock().progress.packed += 1;
    }

    /// Returns the progress. The rate is measured from the start of the oldest batch within [`RATE_SPAN`].
    pub(crate) fn progress(&self) -> BacklogProgress {
        let state = self.state.lock();
        let mut progress = state.progress.clone();
        let mut batches = state.batches.iter();
        if let Some((since, before)) = batches.rfind(|(at, _)| at.elapsed() < RATE_SPAN) {
            let done = progress.written + progress.packed - before;
            let rate = done * 3600 / since.elapsed().as_secs().max(1);
            progress.written_per_hour = (rate > 0 && progress.error.is_none()).then_some(rate);
        }
        progress
    }

    /// Takes up to `count_max` paths that are due, each with the number of its failed attempts.
    pub(crate) fn take_due(&self, count_max: usize) -> BTreeMap<PathKey, u32> {
        let now = Instant::now();
        let due: BTreeMap<PathKey, u32> = self.queue.take_due(count_max).into_iter().collect();
        let mut state = self.state.lock();
        state.progress.packed = 0;
        // Idle time must not count towards the upload rate.
        if due.is_empty() {
            state.batches.clear();
        } else {
            let written = state.progress.written;
            state.batches.truncate(BATCHES_MAX - 1);
            state.batches.push_front((now, written));
        }
        due
    }

    /// Queues a path again after a failed attempt, with a backoff.
    pub(crate) fn put_back(&self, key: PathKey, failures: u32) {
        self.queue
            .put_back(key, failures, RETRY_BACKOFF.pause(failures));
    }

    /// Makes all failed paths due now, so that they are retried together in few requests.
    pub(crate) fn retry_now(&self) {
        self.queue.retry_at(Instant::now());
    }

    /// Records a write that made `written` records durable. If it ends an outage, the failed paths are retried.
    pub(crate) fn record_success(&self, bucket: &SharedBucket, written: usize) {
        self.state.lock().progress.written += written as u64;
        self.state.lock().progress.packed = 0;
        if self.state.lock().progress.error.take().is_some() {
            let outage = &bucket.outage;
            outage.record_success(&bucket.name, BucketAccessKind::Write);
            self.retry_now();
        }
    }

    /// Records a write failure and logs it once. A transient one is left to `outage`, which tracks unreachable buckets.
    pub(crate) fn record_failure(&self, bucket: &SharedBucket, error: &WriteError) {
        let cause = chain(error);
        let before = self.state.lock().progress.error.replace(cause.clone());
        match error {
            WriteError::Bucket(error) if error.is_transient() => {
                let outage = &bucket.outage;
                outage.record_failure(&bucket.name, BucketAccessKind::Write, error);
                // This wakes the worker that indexes the bucket, which then polls it until it recovers.
                bucket.refresh_due.notify_one();
            }
            _ if before.as_ref() == Some(&cause) => {}
            _ => tracing::warn!(bucket = bucket.name, cause, "paths are not durable yet"),
        }
    }
}

#[derive(Default)]
struct UploadStats {
    /// The start times of the latest batches, newest first, each with the value of `written` at that time.
    batches: VecDeque<(Instant, u64)>,
    progress: BacklogProgress,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct BacklogProgress {
    /// The number of records that were made durable since startup.
    pub(crate) written: u64,
    /// The number of paths in the current batch that are uploaded, or about to be.
    pub(crate) packed: u64,
    pub(crate) written_per_hour: Option<u64>,
    /// The cause of the last failure, until a write succeeds.
    pub(crate) error: Option<String>,
}

/// The reason why a batch of paths or a journal entry was not written to the bucket.
#[derive(Debug, Error)]
pub(crate) enum WriteError {
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error("read the bucket index")]
    Index(#[from] LocatorError),
    #[error("store")]
    Store(#[from] StoreError),
    #[error(
        "nothing is written, because this is not the cluster's bucket: correct [s3], or run `attic-node s3 adopt`"
    )]
    OtherBucket,
    #[error(
        "nothing is written, because no cluster could be restored from this server: use another one"
    )]
    BadListing(#[source] BucketError),
    /// While a condemnation is unreadable, no upload is known to be safe.
    #[error("condemnations {0} cannot be read")]
    Condemnations(String),
    #[error(transparent)]
    Unreadable(#[from] BadCondemnation),
}

pub(crate) const RETRY_BACKOFF: Backoff = Backoff {
    first: Duration::from_secs(1),
    max: Duration::from_secs(60),
};
const WAITING_MAX: usize = 200_000;
/// How long a shutdown or a change of keys waits for the journal.
const JOURNAL_WAIT_MAX: Duration = Duration::from_secs(3);
/// The rate is measured over this many batches, and over this time at most.
const BATCHES_MAX: usize = 8;
const RATE_SPAN: Duration = Duration::from_mins(10);
