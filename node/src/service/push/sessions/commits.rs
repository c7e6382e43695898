//! Tracks the commits of one push session, so that a client can retry them.
//!
//! A proxy may time out a slow commit while the node continues. The retry waits for the first
//! commit and reuses its result, so chunks are not listed, nor NARs read, twice.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use attic_store::{NarHash, StorePathHash};
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

/// The running commits of a session, and the results of its finished ones.
#[derive(Default)]
pub(crate) struct SessionCommits {
    /// Commits in flight, by their first path.
    running: Mutex<BTreeMap<StorePathHash, Weak<AsyncMutex<()>>>>,
    done: Mutex<BTreeMap<StorePathHash, CommittedPath>>,
}

/// The result of committing one path, which a retry gets again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CommittedPath {
    pub(crate) nar_hash: NarHash,
    /// Bytes of its `.nar.zst`.
    pub(crate) file_size: u64,
    /// The part of `file_size` that this session uploaded, because the node did not have those chunks.
    pub(crate) new_bytes: u64,
}

impl SessionCommits {
    /// Waits for any running commit whose list of paths begins with `first`, and blocks others until the guard drops.
    pub(crate) async fn begin(&self, first: StorePathHash) -> OwnedMutexGuard<()> {
        let lock = {
            let mut running = self.running.lock();
            running.retain(|_, lock| lock.strong_count() > 0);
            let known = running.get(&first).and_then(Weak::upgrade);
            known.unwrap_or_else(|| {
                let lock = Arc::default();
                running.insert(first, Arc::downgrade(&lock));
                lock
            })
        };
        lock.lock_owned().await
    }

    /// The outcome for a path, if it was committed with this NAR.
    pub(crate) fn find(&self, path: &StorePathHash, nar: &NarHash) -> Option<CommittedPath> {
        let done = self.done.lock().get(path).copied();
        done.filter(|done| done.nar_hash == *nar)
    }

    /// Records a path's result. A new entry is only added if `has_capacity` allows it.
    pub(super) fn record(
        &self,
        path: StorePathHash,
        committed: CommittedPath,
        has_capacity: impl FnOnce() -> bool,
    ) {
        let mut done = self.done.lock();
        if done.contains_key(&path) || has_capacity() {
            done.insert(path, committed);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.done.lock().len()
    }
}
