//! Queries the directory, which the replica keeps. Each submodule adds the queries for one subject.
//!
//! A query may read record bodies from the log files, but it never waits for an fsync, because the replica's lock is
//! not held during one.

use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::buffered_log::MemoryFallbackLog;
use attic_p2p::directory::Directory;
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::log::LogError;
use attic_p2p::record::PathRecord;
use attic_p2p::replica::Replica;
use attic_store::StorePathHash;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use crate::bucket::SharedBucket;
use crate::directory::log::LogFiles;
use crate::sys::expiring_map::ExpiringSet;
use crate::sys::log::chain;

mod bucket;
mod caches;
mod logs;
mod members;
mod paths;
mod removals;
mod rights;

/// A cloneable handle for querying the directory. Components reach it through `ClusterContext::view`.
///
/// Its methods lock the replica as they go, so two calls may see different states. [`Self::read`] sees a single one.
#[derive(Clone)]
pub(crate) struct DirectoryView {
    replica: Arc<Mutex<Replica<LogStorage>>>,
    /// This lock allows only one sync of the logs at a time.
    sync_lock: Arc<Mutex<()>>,
    /// The cluster's S3 bucket. It is `None` on a member without access to it.
    bucket: Option<Arc<SharedBucket>>,
    /// The paths that this node is removing, and that the directory may still have.
    hidden: Arc<ExpiringSet<PathKey>>,
    pub(crate) me: NodeId,
}

/// The log files, together with the segments that stay in memory because the disk is full.
pub(crate) type LogStorage = MemoryFallbackLog<LogFiles>;

/// The locked directory. The lock is not reentrant, so do not call a [`DirectoryView`] while this guard lives.
pub(crate) struct DirectoryGuard<'a>(MutexGuard<'a, Replica<LogStorage>>);

impl Deref for DirectoryGuard<'_> {
    type Target = Directory;

    fn deref(&self) -> &Directory {
        self.0.directory()
    }
}

impl DirectoryView {
    pub(crate) fn new(
        replica: Replica<LogStorage>,
        bucket: Option<Arc<SharedBucket>>,
        me: NodeId,
    ) -> Self {
        let replica = Arc::new(Mutex::new(replica));
        Self {
            replica,
            sync_lock: Arc::default(),
            bucket,
            hidden: Arc::new(ExpiringSet::new(HIDDEN_TTL, HIDDEN_MAX)),
            me,
        }
    }

    pub(crate) fn replica(&self) -> MutexGuard<'_, Replica<LogStorage>> {
        self.replica.lock()
    }

    pub(crate) fn directory(&self) -> DirectoryGuard<'_> {
        DirectoryGuard(self.replica())
    }

    /// Runs a query that needs the logs as well as the directory, under one lock.
    pub(crate) fn read<T>(&self, query: impl FnOnce(&Directory, &LogStorage) -> T) -> T {
        let replica = self.replica();
        query(replica.directory(), replica.log())
    }

    /// Writes all logs to disk, including the parts that a full disk left in memory. Queries continue during the fsync.
    pub(crate) fn sync_logs(&self) -> Result<(), LogError> {
        self.replica().log_mut().write_back()?;
        if self.logs().is_synced() {
            return Ok(());
        }
        let _syncing = self.sync_lock.lock();
        LogFiles::sync_all(&|| self.logs())
    }

    /// Runs the syncs that the replica has requested, after any sync that is already running.
    pub(crate) fn sync_due(&self) {
        let _syncing = self.sync_lock.lock();
        if let Err(error) = LogFiles::sync_due(&|| self.logs()) {
            tracing::error!(cause = chain(&error), "sync the logs");
        }
    }

    fn logs(&self) -> MappedMutexGuard<'_, LogFiles> {
        MutexGuard::map(self.replica(), |replica| &mut replica.log_mut().disk)
    }
}

/// Identifies a store path within one of the cluster's caches.
pub(crate) type PathKey = (CacheId, StorePathHash);

pub(crate) fn key_of(record: &PathRecord) -> PathKey {
    (record.cache, *record.info.path.hash())
}

fn ok_or_log<T>(result: Result<Option<T>, LogError>) -> Option<T> {
    result.unwrap_or_else(|error| {
        tracing::error!(cause = chain(&error), "a log cannot be read");
        None
    })
}

/// The number of paths that a scan reads each time it locks the directory.
const PAGE_LEN: usize = 1 << 12;
/// A path is served again after this time if its removal has not reached the log.
const HIDDEN_TTL: Duration = Duration::from_secs(30);
const HIDDEN_MAX: usize = 1 << 14;
