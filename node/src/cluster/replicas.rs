//! The queue of paths that need copies on other members.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use attic_p2p::ids::CacheId;
use attic_store::StorePathHash;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::cluster::query::HASHES_MAX;
use crate::cluster::view::PathKey;

#[derive(Default)]
pub(crate) struct Replicas {
    /// Each path with the earliest time of its next check.
    queue: Mutex<VecDeque<(PathKey, Instant)>>,
    /// The batch that is being checked.
    taken: Mutex<Vec<PathKey>>,
    pub(crate) added: Notify,
}

impl Replicas {
    /// Puts paths into the queue. The oldest go when it is full: a restart finds them again.
    pub(crate) fn add(&self, cache: CacheId, hashes: &[StorePathHash]) {
        let mut queue = self.queue.lock();
        let due = Instant::now() + SETTLE;
        queue.extend(hashes.iter().map(|hash| ((cache, *hash), due)));
        let surplus = queue.len().saturating_sub(QUEUE_MAX);
        queue.drain(..surplus);
        self.added.notify_one();
    }

    pub(crate) fn waiting(&self) -> usize {
        self.queue.lock().len()
    }

    /// All paths that may lack copies.
    pub(crate) fn pending(&self) -> BTreeSet<PathKey> {
        let (queue, taken) = (self.queue.lock(), self.taken.lock());
        let queued = queue.iter().map(|(key, _)| key);
        queued.chain(&*taken).copied().collect()
    }

    /// Takes a batch of due paths.
    pub(crate) fn take_due(&self) -> Vec<PathKey> {
        let (now, mut batch) = (Instant::now(), Vec::new());
        let mut queue = self.queue.lock();
        queue.retain(|(key, due)| {
            let is_taken = *due <= now && batch.len() < HASHES_MAX;
            batch.extend(is_taken.then_some(*key));
            !is_taken
        });
        self.taken.lock().clone_from(&batch);
        batch
    }

    /// Puts paths back that still lack copies.
    pub(crate) fn put_back(&self, keys: Vec<PathKey>) {
        let due = Instant::now() + RETRY;
        let mut queue = self.queue.lock();
        queue.extend(keys.into_iter().map(|key| (key, due)));
        queue.truncate(QUEUE_MAX);
    }
}

/// Maximum queued paths.
const QUEUE_MAX: usize = 100_000;
/// Time for gossip to spread a path before copies are requested.
const SETTLE: Duration = Duration::from_millis(300);
/// Time allowed for a copy before the request is repeated.
const RETRY: Duration = Duration::from_secs(10);
