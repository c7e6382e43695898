//! New paths that need copies on other members, and how many paths lack theirs.
//!
//! The queue only makes copies come sooner. [`jobs::replicate`](crate::jobs::copies::replicate) also finds
//! the paths that lack them in the directory, so nothing is lost when it is full or the node stops.

use std::time::Duration;

use attic_p2p::ids::CacheId;
use attic_store::StorePathHash;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::api::cluster::CopiesLack;
use crate::caches::announce::Cause;
use crate::cluster::directory::view::PathKey;
use crate::sys::clock::unix_now;
use crate::sys::work_queue::WorkQueue;

pub(crate) struct Shortage {
    pub(crate) queue: WorkQueue<PathKey>,
    lacking: Mutex<Lacking>,
}

impl Default for Shortage {
    fn default() -> Shortage {
        Shortage {
            queue: WorkQueue::new(QUEUE_MAX),
            lacking: Mutex::default(),
        }
    }
}

/// The paths stored here that have too few copies, at the last count.
#[derive(Clone, Copy, Default)]
pub(crate) struct Lacking {
    pub(crate) paths: u64,
    /// When their number last fell, or left zero.
    pub(crate) since: u64,
    /// The paths that this node lacks although it keeps all.
    pub(crate) missed: u64,
    pub(crate) stuck: Stuck,
}

/// What the last sweep could not mend.
#[derive(Clone, Copy, Default)]
pub(crate) struct Stuck {
    /// The paths that no other member keeps or is fetching, and that no bucket or upstream has.
    pub(crate) single: u64,
    /// Why paths are left without their copies.
    pub(crate) because: Option<CopiesLack>,
    /// The missed paths that this node has no room for, and that no upstream has.
    pub(crate) without_room: u64,
}

impl Shortage {
    /// Paths that were not pushed just now come in bulk, and leave half of the queue free.
    pub(crate) fn add(&self, cache: CacheId, hashes: &[StorePathHash], cause: Cause) {
        let due = Instant::now() + SETTLE;
        for hash in hashes {
            if cause != Cause::Pushed && self.queue.len() >= QUEUE_MAX / 2 {
                return self.queue.request_scan();
            }
            self.queue.add_at((cache, *hash), due);
        }
    }

    pub(crate) fn lacking(&self) -> Lacking {
        *self.lacking.lock()
    }

    pub(crate) fn set_lacking(&self, paths: u64, missed: u64) {
        let mut lacking = self.lacking.lock();
        if paths < lacking.paths || lacking.paths == 0 {
            lacking.since = unix_now();
        }
        lacking.paths = paths;
        lacking.missed = missed;
        lacking.stuck.single = lacking.stuck.single.min(paths);
        lacking.stuck.without_room = lacking.stuck.without_room.min(missed);
        if paths == 0 {
            lacking.stuck.because = None;
        }
    }

    pub(crate) fn set_stuck(&self, stuck: Stuck) {
        self.lacking.lock().stuck = stuck;
    }
}

/// Short in tests, so that they fill it.
const QUEUE_MAX: usize = if cfg!(test) { 8 } else { 4096 };
/// Time for gossip to spread a path before copies are requested.
const SETTLE: Duration = Duration::from_millis(300);
