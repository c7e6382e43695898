//! Appends records to this node's log.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::{CacheId, RecordId};
use attic_p2p::record::Record;
use attic_p2p::replica::ReplicaBacklog;
use bytes::Bytes;
use thiserror::Error;
use tokio::runtime::Handle;
use tokio::sync::{RwLock, mpsc, oneshot};
use tokio::time::timeout;

use crate::caches::SharedCache;
use crate::cluster::membership::members::MembershipState;
use crate::cluster::membership::reader_keys::PrivateCacheKeys;
use crate::directory::view::DirectoryView;
use crate::sys::log::chain;
use crate::sys::task::blocking;

/// The handle through which all components append to this node's log.
///
/// It queues records for the replica's task in the order of the calls, and returns a [`PendingCommit`] for each call.
/// `append_for` seals the records of a private cache, so that only its readers can open them. The methods that are not
/// async may block, so async code calls them through [`HasLogWriter::blocking`].
pub(crate) struct LogWriter {
    view: DirectoryView,
    members: Arc<MembershipState>,
    keys: Arc<PrivateCacheKeys>,
    records: mpsc::Sender<RecordBatch>,
    segments: mpsc::Sender<BucketSegments>,
    /// Each [`HasLogWriter::blocking`] call read-locks this, so that `drain` can wait for the work of cancelled tasks.
    working: Arc<RwLock<()>>,
}

impl LogWriter {
    pub(crate) fn new(
        view: DirectoryView,
        members: Arc<MembershipState>,
        keys: Arc<PrivateCacheKeys>,
        records: mpsc::Sender<RecordBatch>,
        segments: mpsc::Sender<BucketSegments>,
    ) -> Self {
        Self {
            view,
            members,
            keys,
            records,
            segments,
            working: Arc::default(),
        }
    }

    /// Publishes records to all members. Waits while the queue is full.
    pub(crate) fn append(&self, records: Vec<Record>) -> PendingCommit {
        if records.is_empty() {
            return PendingCommit::default();
        }
        self.send(records)
    }

    pub(crate) fn append_for(&self, cache: &SharedCache, records: Vec<Record>) -> PendingCommit {
        if cache.settings.public {
            return self.append(records);
        }
        match self.keys.seal(cache.id, &records) {
            Ok(sealed) => self.append(sealed),
            Err(error) => {
                tracing::error!(
                    cause = chain(&error),
                    "cannot seal records of a private cache"
                );
                PendingCommit::refused()
            }
        }
    }

    /// Announces the records as durable. It does not wait for the log, because the keeper repeats a lost announcement.
    pub(crate) fn append_durable(&self, ids: &[RecordId]) {
        for ids in ids.chunks(DURABLE_MAX) {
            self.append(vec![Record::Durable(ids.to_vec())]).detach();
        }
    }

    /// Returns a commit that completes when the log has handled all records that were appended so far.
    pub(crate) fn barrier(&self) -> PendingCommit {
        self.send(Vec::new())
    }

    /// Waits, without a timeout, until the log has handled all records that were appended so far.
    pub(crate) async fn written(&self) {
        let (receipt, outcome) = oneshot::channel();
        let records = Vec::new();
        let batch = RecordBatch { records, receipt };
        // The channels close only when the replica's task ends.
        if self.records.send(batch).await.is_ok() {
            let _ = outcome.await;
        }
    }

    fn send(&self, records: Vec<Record>) -> PendingCommit {
        let (receipt, outcome) = oneshot::channel();
        // If the replica's task has ended, the receipt is dropped, and the commit reports that.
        let _ = self.records.blocking_send(RecordBatch { records, receipt });
        PendingCommit(vec![outcome])
    }

    /// Passes segments that were read from the S3 bucket to the replica, and waits until it has applied those it can.
    pub(crate) async fn apply_segments(&self, segments: Vec<Bytes>) {
        let (applied, done) = oneshot::channel();
        let found = BucketSegments { segments, applied };
        if self.segments.send(found).await.is_ok() {
            let _ = done.await;
        }
    }

    /// Returns whether records for a cache can be written. For a private cache, this node needs its key.
    pub(crate) fn may_append_for(&self, cache: &SharedCache) -> bool {
        cache.settings.public || self.keys.has_key_for(cache.id)
    }

    /// Returns whether this node has write access to the cache, without which peers reject its records. Returns true if
    /// the cache is unknown.
    pub(crate) fn may_write(&self, cache: CacheId) -> bool {
        let config = self.view.cache(cache);
        config.is_none_or(|config| self.members.may_write(&config.genesis.name))
    }

    /// Returns whether `append` might wait forever: the replica's backlog is full, and the channel to it half full.
    pub(crate) fn is_stuck(&self) -> bool {
        self.records.capacity() < self.records.max_capacity() / 2
            && self.view.replica().backlog().queued_bytes >= UNWRITTEN_MAX
    }

    /// Returns whether the replica's task has ended, so that no more records are written.
    pub(crate) fn has_stopped(&self) -> bool {
        self.records.is_closed()
    }

    /// Waits during shutdown until all blocking work has ended, so that the cluster no longer changes local caches.
    pub(crate) async fn drain(&self) {
        drop(self.working.write().await);
    }
}

/// Records that a [`LogWriter`] sends to the replica, for this node's log.
#[derive(Debug)]
pub(crate) struct RecordBatch {
    pub(crate) records: Vec<Record>,
    /// The driver sends true once the log has all the records, and false if it has refused any.
    pub(crate) receipt: oneshot::Sender<bool>,
}

/// Log segments that are in the bucket but missing locally.
#[derive(Debug)]
pub(crate) struct BucketSegments {
    pub(crate) segments: Vec<Bytes>,
    /// The driver signals this once the replica has applied the segments that fit its logs.
    pub(crate) applied: oneshot::Sender<()>,
}

/// Queued records that the caller must wait for or detach. Each receiver yields whether the log accepted its batch.
#[must_use = "a change is done only when the log has it"]
#[derive(Default)]
pub(crate) struct PendingCommit(Vec<oneshot::Receiver<bool>>);

impl PendingCommit {
    fn refused() -> Self {
        let (receipt, outcome) = oneshot::channel();
        let _ = receipt.send(false);
        Self(vec![outcome])
    }

    /// Makes this commit wait for `other` too.
    pub(crate) fn add(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// Waits until the records are on disk and in the directory, however long that takes.
    pub(crate) async fn wait_unbounded(self) -> Result<(), CommitError> {
        let mut outcome = Ok(());
        for receipt in self.0 {
            if !receipt.await.map_err(|_| CommitError::Stopped)? {
                outcome = Err(CommitError::Refused);
            }
        }
        outcome
    }

    /// Waits until the records are on disk and in the directory, for at most [`WAIT_MAX`].
    pub(crate) async fn wait_async(self) -> Result<(), CommitError> {
        timeout(WAIT_MAX, self.wait_unbounded())
            .await
            .unwrap_or(Err(CommitError::TimedOut))
    }

    /// Blocks on [`wait_async`](Self::wait_async). It must be called on a thread of the blocking pool.
    pub(crate) fn wait(self) -> Result<(), CommitError> {
        Handle::current().block_on(self.wait_async())
    }

    /// Drops the commit without waiting. Background jobs find out from the directory what is left to do.
    pub(crate) fn detach(self) {}
}

#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub(crate) enum CommitError {
    #[error("the cluster's log has refused the change: see `attic-node status` and the node's log")]
    Refused,
    #[error("the node has stopped or left its cluster before its log had the change")]
    Stopped,
    /// The wait has timed out. The records are still written if the log recovers before the node stops.
    #[error(
        "the cluster's log has not taken the change yet, so a restart would undo it: see `attic-node status`, and try again"
    )]
    TimedOut,
}

/// Lets async code call the blocking methods of the components that write to the log.
pub(crate) trait HasLogWriter: Send + Sync + Sized + 'static {
    fn writer(&self) -> &LogWriter;

    /// Runs `work` on the blocking pool. The work continues if the future is dropped.
    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let component = Arc::clone(self);
        let working = Arc::clone(&self.writer().working).read_owned().await;
        let done = blocking(move || {
            let _working = working;
            work(&component)
        });
        done.await
    }
}

impl HasLogWriter for LogWriter {
    fn writer(&self) -> &Self {
        self
    }
}

/// Producers wait once this many bytes of records are queued. Any one batch fits into the rest of the replica's queue.
pub(crate) const UNWRITTEN_MAX: usize = ReplicaBacklog::QUEUED_BYTES_MAX / 4;
/// The maximum number of records that one `Durable` record names.
const DURABLE_MAX: usize = 256;
const WAIT_MAX: Duration = Duration::from_secs(20);
