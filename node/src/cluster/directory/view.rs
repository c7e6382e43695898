//! Queries on the local replica of the cluster's directory, with one submodule for each subject.
//!
//! A query may read the bodies of records back from the logs, but it never waits for a sync: nobody
//! holds the replica's lock during one.

use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use attic_p2p::buffered_log::BufferedLog;
use attic_p2p::directory::Directory;
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::log::LogError;
use attic_p2p::record::PathRecord;
use attic_p2p::replica::Replica;
use attic_store::StorePathHash;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use crate::bucket::SharedBucket;
use crate::cluster::directory::log::LogFiles;
use crate::sys::log::chain;

mod bucket;
mod caches;
mod logs;
mod members;
mod paths;
mod removals;
mod rights;

/// A handle for querying the directory.
#[derive(Clone)]
pub(crate) struct DirectoryView {
    replica: Arc<Mutex<Replica<Logs>>>,
    /// Held while the logs are synced.
    syncing: Arc<Mutex<()>>,
    /// Set on a member that has one.
    pub(crate) bucket: Arc<OnceLock<Arc<SharedBucket>>>,
    pub(crate) me: NodeId,
}

/// The logs on disk, and the segments that a full disk has left in memory.
pub(crate) type Logs = BufferedLog<LogFiles>;

/// The locked directory. The lock is not reentrant: use no [`DirectoryView`] while this lives.
pub(crate) struct Locked<'a>(MutexGuard<'a, Replica<Logs>>);

impl Deref for Locked<'_> {
    type Target = Directory;

    fn deref(&self) -> &Directory {
        self.0.directory()
    }
}

impl DirectoryView {
    pub(crate) fn new(replica: Replica<Logs>, me: NodeId) -> DirectoryView {
        let replica = Arc::new(Mutex::new(replica));
        DirectoryView {
            replica,
            syncing: Arc::default(),
            bucket: Arc::default(),
            me,
        }
    }

    pub(crate) fn replica(&self) -> MutexGuard<'_, Replica<Logs>> {
        self.replica.lock()
    }

    pub(crate) fn directory(&self) -> Locked<'_> {
        Locked(self.replica())
    }

    pub(crate) fn with_directory<T>(&self, work: impl FnOnce(&Directory) -> T) -> T {
        work(&self.directory())
    }

    /// For queries that read records back from the logs.
    pub(crate) fn read<T>(&self, query: impl FnOnce(&Directory, &Logs) -> T) -> T {
        let replica = self.replica();
        query(replica.directory(), replica.log())
    }

    /// Puts all that the directory knows on disk, without holding up its readers.
    pub(crate) fn sync_logs(&self) -> Result<(), LogError> {
        self.replica().log_mut().write_back()?;
        if self.logs().is_synced() {
            return Ok(());
        }
        let _syncing = self.syncing.lock();
        LogFiles::sync_all(&|| self.logs())
    }

    /// Does the syncs that the replica has left to be done, after those under way.
    pub(crate) fn sync_due(&self) {
        let _syncing = self.syncing.lock();
        if let Err(error) = LogFiles::sync_due(&|| self.logs()) {
            tracing::error!(cause = chain(&error), "sync the logs");
        }
    }

    fn logs(&self) -> MappedMutexGuard<'_, LogFiles> {
        MutexGuard::map(self.replica(), |replica| &mut replica.log_mut().disk)
    }
}

/// A path of a cache of the cluster.
pub(crate) type PathKey = (CacheId, StorePathHash);

pub(crate) fn key_of(record: &PathRecord) -> PathKey {
    (record.cache, *record.info.path.hash())
}

fn logged<T>(outcome: Result<Option<T>, LogError>) -> Option<T> {
    outcome.unwrap_or_else(|error| {
        tracing::error!(cause = chain(&error), "a log cannot be read");
        None
    })
}

/// Hash parts read at a time.
const PAGE: usize = 1 << 12;
