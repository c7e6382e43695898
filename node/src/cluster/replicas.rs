//! The queue of paths that need copies on other members.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use attic_p2p::ids::CacheId;
use attic_store::StorePathHash;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::cluster::query::HASHES_MAX;

/// A path that may need copies.
pub(crate) type Key = (CacheId, StorePathHash);

/// Paths that wait for their copies.
#[derive(Default)]
pub(crate) struct Replicas {
    queue: Mutex<VecDeque<Waiting>>,
    pub(crate) news: Notify,
}

impl Replicas {
    /// Puts paths into the queue. The oldest go when it is full: a restart finds them again.
    pub(crate) fn add(&self, cache: CacheId, hashes: &[StorePathHash]) {
        let mut queue = self.queue.lock();
        let due = Instant::now() + SETTLE;
        for hash in hashes {
            if queue.len() >= QUEUE_MAX {
                queue.pop_front();
            }
            let key = (cache, *hash);
            queue.push_back(Waiting { key, due });
        }
        drop(queue);
        self.news.notify_one();
    }

    /// How many paths are in the queue.
    pub(crate) fn waiting(&self) -> usize {
        self.queue.lock().len()
    }

    /// Takes a batch of due paths.
    pub(crate) fn take_due(&self) -> Vec<Key> {
        let now = Instant::now();
        let mut queue = self.queue.lock();
        let mut due = Vec::new();
        for _ in 0..queue.len() {
            let Some(waiting) = queue.pop_front() else {
                break;
            };
            if waiting.due <= now && due.len() < HASHES_MAX {
                due.push(waiting.key);
            } else {
                queue.push_back(waiting);
            }
        }
        due
    }

    /// Puts paths back that still lack copies.
    pub(crate) fn put_back(&self, keys: Vec<Key>) {
        let due = Instant::now() + RETRY;
        let mut queue = self.queue.lock();
        for key in keys {
            if queue.len() < QUEUE_MAX {
                queue.push_back(Waiting { key, due });
            }
        }
    }
}

struct Waiting {
    key: Key,
    /// Earliest time of the next check.
    due: Instant,
}

/// Maximum queued paths.
const QUEUE_MAX: usize = 100_000;
/// Time for gossip to spread a path before copies are requested.
const SETTLE: Duration = Duration::from_millis(300);
/// Time allowed for a copy before the request is repeated.
const RETRY: Duration = Duration::from_secs(10);
