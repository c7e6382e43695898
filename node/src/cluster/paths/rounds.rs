//! Takes paths from a [`WorkQueue`] in rounds, for jobs whose paths may have to wait for a peer.

use std::collections::BTreeMap;
use std::time::Duration;

use attic_store::Backoff;
use tokio::time::Instant;

use crate::cluster::directory::events::{ClusterEvent, Events, Subscription};
use crate::cluster::directory::view::PathKey;
use crate::sys::work_queue::WorkQueue;
use crate::sys::worker::{Pace, UNTIL_WOKEN};

pub(crate) fn path_queue() -> WorkQueue<PathKey> {
    WorkQueue::new(PATHS_MAX)
}

pub(crate) struct Rounds {
    peers_changed: Subscription,
    /// The pauses for paths that are put off.
    retry: Backoff,
    /// The shortest pause, so that many such paths take a small share of the time.
    rest: Duration,
}

/// The paths that were due, each with the number of times that it was put off.
pub(crate) struct Round {
    paths: BTreeMap<PathKey, u32>,
    begun: Instant,
}

impl Round {
    pub(crate) fn begin(queue: &WorkQueue<PathKey>) -> Round {
        Round {
            paths: queue.take_due(usize::MAX).into_iter().collect(),
            begun: Instant::now(),
        }
    }

    pub(crate) fn paths(&self) -> Vec<PathKey> {
        self.paths.keys().copied().collect()
    }
}

impl Rounds {
    pub(crate) fn new(events: &Events, retry: Backoff) -> Rounds {
        Rounds {
            peers_changed: events.subscribe(ClusterEvent::PeersChanged),
            retry,
            rest: Duration::ZERO,
        }
    }

    /// Puts off the paths that are not done, and returns the time until the next round.
    pub(crate) fn end(
        &mut self,
        queue: &WorkQueue<PathKey>,
        round: Round,
        left: Vec<PathKey>,
    ) -> Duration {
        if round.paths.values().any(|failures| *failures > 0) {
            self.rest = Pace::Awaited
                .rest(round.begun.elapsed())
                .min(self.retry.max);
        }
        for path in left {
            let failures = round.paths.get(&path).copied().unwrap_or(0);
            queue.put_back(path, failures, self.retry.pause(failures).max(self.rest));
        }
        queue.until_due().unwrap_or(UNTIL_WOKEN)
    }

    /// Waits for new paths. Another peer brings the next attempts forward. Cancel safe.
    pub(crate) async fn woken(&mut self, queue: &WorkQueue<PathKey>) {
        tokio::select! {
            () = queue.changed() => {}
            () = self.peers_changed.next() => {
                queue.retry_at(Instant::now() + self.retry.first.max(self.rest));
            }
        }
    }
}

const PATHS_MAX: usize = 200_000;
