//! Queues the paths for which this node must decide again whether to copy, announce or delete them. It also queues the
//! requests for a sweep, whose depth says how much it compares.
//!
//! The queue only makes work happen sooner. A sweep finds the same paths by comparing the store with the cluster's
//! records, so nothing is lost when the queue is full or the node stops.

use std::collections::BTreeSet;
use std::time::Duration;

use attic_p2p::copies::SweepDepth;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::caches::announce::AnnounceCause;
use crate::directory::view::PathKey;
use crate::sys::work_queue::WorkQueue;

/// The in-memory work list of the workers in `jobs/copies`. Any code that changes a path may add to it.
pub(crate) struct PathQueue {
    pub(crate) paths: WorkQueue<PathKey>,
    sweeps: Mutex<BTreeSet<SweepDepth>>,
    pub(crate) sweep_requested: Notify,
}

impl Default for PathQueue {
    fn default() -> Self {
        Self {
            paths: WorkQueue::new(PATHS_MAX),
            sweeps: Mutex::default(),
            sweep_requested: Notify::new(),
        }
    }
}

impl PathQueue {
    /// Adds a path that only needs more copies. Paths that were not just pushed come in bulk, so they have a lower
    /// limit and cannot delay a push. Paths above the limit are left to the sweep.
    pub(crate) fn add_for_copies(&self, path: PathKey, cause: AnnounceCause) {
        let (len_max, delay) = match cause {
            AnnounceCause::Pushed => (PUSHED_MAX, PUSH_DELAY),
            AnnounceCause::Repeated => (REPEATED_MAX, GOSSIP_DELAY),
        };
        if self.paths.untried_count() >= len_max {
            self.request_sweep(SweepDepth::Copies);
            return;
        }
        let due = match self.paths.first_due() {
            // The queue is running late, so a push goes ahead of the backlog.
            Some(first) if cause == AnnounceCause::Pushed && first.elapsed() > GOSSIP_DELAY => {
                first - Duration::from_nanos(1)
            }
            Some(_) | None => Instant::now() + delay,
        };
        self.paths.add_at(path, due);
    }

    pub(crate) fn request_sweep(&self, depth: SweepDepth) {
        if self.sweeps.lock().insert(depth) {
            self.sweep_requested.notify_one();
        }
    }

    /// Requests a failed sweep again, without waking the worker from its pause after the failure.
    pub(crate) fn requeue_sweep(&self, depth: SweepDepth) {
        self.sweeps.lock().insert(depth);
    }

    pub(crate) fn take_sweep(&self, depth: SweepDepth) -> bool {
        self.sweeps.lock().remove(&depth)
    }
}

const PATHS_MAX: usize = 200_000;
/// The limit on untried paths above which a push is left to the sweep. It is low in tests, so that they can reach it.
const PUSHED_MAX: usize = if cfg!(test) { 8 } else { 4096 };
const REPEATED_MAX: usize = PUSHED_MAX / 8;
/// A request for a copy waits this long, so that the path's record reaches the members first.
const GOSSIP_DELAY: Duration = Duration::from_millis(250);
/// A push waits less, because a user may wait for its copy. A member that lacks the record then queries its peers.
const PUSH_DELAY: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use attic_p2p::ids::CacheId;
    use attic_store::StorePathHash;

    use super::*;

    fn path(number: u8) -> PathKey {
        (
            CacheId::from_bytes([0; 16]),
            StorePathHash::from_bytes([number; 20]),
        )
    }

    #[tokio::test(start_paused = true)]
    async fn a_push_goes_ahead_of_a_backlog_whose_overflow_is_left_to_the_sweep() {
        let queue = PathQueue::default();
        for number in 1..100 {
            queue.add_for_copies(path(number), AnnounceCause::Repeated);
        }
        assert!(queue.take_sweep(SweepDepth::Copies));
        tokio::time::advance(3 * GOSSIP_DELAY).await;
        queue.add_for_copies(path(0), AnnounceCause::Pushed);
        assert_eq!(queue.paths.take_due(2), [(path(0), 0), (path(1), 0)]);
    }
}
