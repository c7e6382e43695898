//! Appends records to this node's log, and tells when they are in it.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::{CacheId, Dot};
use attic_p2p::record::Record;
use bytes::Bytes;
use thiserror::Error;
use tokio::runtime::Handle;
use tokio::sync::{RwLock, mpsc, oneshot};
use tokio::time::timeout;

use crate::caches::SharedCache;
use crate::cluster::membership::reader_keys::PrivateKeys;
use crate::cluster::replica::runtime::{Batch, FoundSegments, UNWRITTEN_MAX};
use crate::sys::log::chain;
use crate::sys::task::blocking;

/// The way into this node's log. Its methods block, unless async.
pub(crate) struct LogWriter {
    /// Seals the records of private caches.
    pub(crate) keys: PrivateKeys,
    records: mpsc::Sender<Batch>,
    segments: mpsc::Sender<FoundSegments>,
    /// Read-locked by each [`Writes::blocking`], whose work outlives its cancelled task.
    working: Arc<RwLock<()>>,
}

impl LogWriter {
    /// `records` and `segments` lead to the replica.
    pub(crate) fn new(
        keys: PrivateKeys,
        records: mpsc::Sender<Batch>,
        segments: mpsc::Sender<FoundSegments>,
    ) -> LogWriter {
        LogWriter {
            keys,
            records,
            segments,
            working: Arc::default(),
        }
    }

    /// Publishes records to all members. Waits while the queue is full.
    pub(crate) fn append(&self, records: Vec<Record>) -> Commit {
        if records.is_empty() {
            return Commit::default();
        }
        self.send(records)
    }

    /// Publishes records to the readers of a cache.
    pub(crate) fn append_for(&self, cache: &SharedCache, records: Vec<Record>) -> Commit {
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
                Commit::refused()
            }
        }
    }

    /// Announces that the bucket has the paths of these records. If that is lost, the keeper announces it again.
    pub(crate) fn append_durable(&self, dots: &[Dot]) {
        for dots in dots.chunks(DURABLE_MAX) {
            self.append(vec![Record::Durable(dots.to_vec())]).detach();
        }
    }

    /// A commit that ends when the log has dealt with all records that were appended so far.
    pub(crate) fn barrier(&self) -> Commit {
        self.send(Vec::new())
    }

    /// Waits like [`barrier`](Self::barrier), without a time limit.
    pub(crate) async fn written(&self) {
        let (receipt, outcome) = oneshot::channel();
        let records = Vec::new();
        // The channels close only when the runtime ends.
        if self.records.send(Batch { records, receipt }).await.is_ok() {
            let _ = outcome.await;
        }
    }

    fn send(&self, records: Vec<Record>) -> Commit {
        let (receipt, outcome) = oneshot::channel();
        // If the runtime has ended, the dropped receipt says so.
        let _ = self.records.blocking_send(Batch { records, receipt });
        Commit(vec![outcome])
    }

    /// Folds log segments from the bucket into the replica, as far as they fit.
    pub(crate) async fn fold(&self, segments: Vec<Bytes>) {
        let (folded, done) = oneshot::channel();
        let found = FoundSegments { segments, folded };
        if self.segments.send(found).await.is_ok() {
            let _ = done.await;
        }
    }

    /// Whether records for a cache can be written, which takes the key of a private one.
    pub(crate) fn can_append_for(&self, cache: &SharedCache) -> bool {
        cache.settings.public || self.keys.has(cache.id)
    }

    /// Whether peers accept this node's paths for the cache, which takes write access. True if the
    /// cache is unknown.
    pub(crate) fn is_accepted(&self, cache: CacheId) -> bool {
        let config = self.keys.view.cache(cache);
        config.is_none_or(|config| self.keys.members.may_write(&config.genesis.name))
    }

    /// Whether `append` might wait for as long as the log cannot be written.
    pub(crate) fn is_stuck(&self) -> bool {
        self.records.capacity() < self.records.max_capacity() / 2
            && self.keys.view.replica().backlog().queued_bytes >= UNWRITTEN_MAX
    }

    /// Whether the runtime has ended, so that no record is written any more.
    pub(crate) fn has_stopped(&self) -> bool {
        self.records.is_closed()
    }

    /// After the stop, waits until no change of the cluster can reach the local caches any more.
    pub(crate) async fn drain(&self) {
        drop(self.working.write().await);
    }
}

/// Records on their way into the log.
#[must_use = "a change is done only when the log has it"]
#[derive(Default)]
pub(crate) struct Commit(Vec<oneshot::Receiver<bool>>);

impl Commit {
    fn refused() -> Commit {
        let (receipt, outcome) = oneshot::channel();
        let _ = receipt.send(false);
        Commit(vec![outcome])
    }

    /// Makes this commit wait for `other` too.
    pub(crate) fn add(&mut self, other: Commit) {
        self.0.extend(other.0);
    }

    /// Waits until the records are on disk and in the directory, however long that takes.
    pub(crate) async fn settled(self) -> Result<(), Unlogged> {
        let mut outcome = Ok(());
        for receipt in self.0 {
            if !receipt.await.map_err(|_| Unlogged::Stopped)? {
                outcome = Err(Unlogged::Refused);
            }
        }
        outcome
    }

    /// Like [`settled`](Self::settled), within the time that a command waits.
    pub(crate) async fn logged(self) -> Result<(), Unlogged> {
        timeout(WAIT_MAX, self.settled())
            .await
            .unwrap_or(Err(Unlogged::NotYet))
    }

    /// Like [`logged`](Self::logged), on a thread of the blocking pool.
    pub(crate) fn wait(self) -> Result<(), Unlogged> {
        Handle::current().block_on(self.logged())
    }

    /// Does not wait. Background work finds out from the directory what is left to do.
    pub(crate) fn detach(self) {}
}

/// Why records are not in the log.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub(crate) enum Unlogged {
    #[error("the cluster's log has refused the change: see `attic-node status` and the node's log")]
    Refused,
    #[error("the node has stopped or left its cluster before its log had the change")]
    Stopped,
    /// The records are written if the log recovers before the node stops.
    #[error(
        "the cluster's log has not taken the change yet, so a restart would undo it: see `attic-node status`, and try again"
    )]
    NotYet,
}

/// A part of a member that writes to the log, and so works on the blocking pool.
pub(crate) trait Writes: Send + Sync + Sized + 'static {
    fn writer(&self) -> &LogWriter;

    /// Runs `work` on the blocking pool. It goes on if the future is dropped.
    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let part = Arc::clone(self);
        let working = Arc::clone(&self.writer().working).read_owned().await;
        let done = blocking(move || {
            let _working = working;
            work(&part)
        });
        done.await
    }
}

impl Writes for LogWriter {
    fn writer(&self) -> &LogWriter {
        self
    }
}

/// Dots in one record.
const DURABLE_MAX: usize = 256;
const WAIT_MAX: Duration = Duration::from_secs(20);
