//! New paths that need copies on other members, and how many paths lack theirs.
//!
//! The queue only makes copies come sooner. [`jobs::replicate`](crate::jobs::replicate) also finds
//! the paths that lack them in the directory, so nothing is lost when it is full or the node stops.

use std::collections::VecDeque;
use std::time::Duration;

use attic_p2p::ids::CacheId;
use attic_store::StorePathHash;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::cluster::query::HASHES_MAX;
use crate::cluster::view::PathKey;
use crate::sys::clock::unix_now;

#[derive(Default)]
pub(crate) struct Replicas {
    /// Each path with the time when copies are requested.
    queue: Mutex<VecDeque<(PathKey, Instant)>>,
    pub(crate) added: Notify,
    lacking: Mutex<Lacking>,
    /// Locked for writing while this node leaves the cluster. It then takes no copies, and is no holder to count on.
    pub(crate) leaving: tokio::sync::RwLock<()>,
}

/// The paths pushed here that have too few holders, at the last count.
#[derive(Clone, Copy, Default)]
pub(crate) struct Lacking {
    pub(crate) paths: u64,
    /// When their number last fell, or left zero.
    pub(crate) since: u64,
}

impl Replicas {
    /// Paths that were not pushed just now come in bulk, and leave half of the queue free.
    pub(crate) fn add(&self, cache: CacheId, hashes: &[StorePathHash], is_push: bool) {
        let mut queue = self.queue.lock();
        let len_max = if is_push { QUEUE_MAX } else { QUEUE_MAX / 2 };
        let (room, due) = (len_max.saturating_sub(queue.len()), Instant::now() + SETTLE);
        queue.extend(hashes.iter().take(room).map(|hash| ((cache, *hash), due)));
        self.added.notify_one();
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.leaving.try_read().is_err()
    }

    pub(crate) fn waiting(&self) -> usize {
        self.queue.lock().len()
    }

    pub(crate) fn queued(&self) -> Vec<PathKey> {
        self.queue.lock().iter().map(|(key, _)| *key).collect()
    }

    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.queue.lock().front().map(|(_, due)| *due)
    }

    /// Takes a batch of due paths.
    pub(crate) fn take_due(&self) -> Vec<PathKey> {
        let (mut queue, now) = (self.queue.lock(), Instant::now());
        let len = queue
            .partition_point(|(_, due)| *due <= now)
            .min(HASHES_MAX);
        queue.drain(..len).map(|(key, _)| key).collect()
    }

    pub(crate) fn lacking(&self) -> Lacking {
        *self.lacking.lock()
    }

    pub(crate) fn set_lacking(&self, paths: u64) {
        let mut lacking = self.lacking.lock();
        if paths < lacking.paths || lacking.paths == 0 {
            lacking.since = unix_now();
        }
        lacking.paths = paths;
    }
}

/// Short in tests, so that they fill it.
const QUEUE_MAX: usize = if cfg!(test) { 8 } else { 4096 };
/// Time for gossip to spread a path before copies are requested.
const SETTLE: Duration = Duration::from_millis(300);
