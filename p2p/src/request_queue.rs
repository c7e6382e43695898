//! Keeps this node's requests within the limits of the peer, which would drop the excess.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};

/// Requests in flight to one peer. Further ones wait for their turn.
pub const REQUESTS_PER_PEER_MAX: usize = 16;

/// The turns of the requests to one peer, in the order of their arrival.
#[derive(Debug)]
pub(crate) struct RequestQueue {
    slots: Arc<Semaphore>,
    /// When all requests so far would have left, at one every [`INTERVAL`].
    paced_until: Mutex<Instant>,
}

impl Default for RequestQueue {
    fn default() -> RequestQueue {
        RequestQueue {
            slots: Arc::new(Semaphore::new(REQUESTS_PER_PEER_MAX)),
            paced_until: Mutex::new(Instant::now()),
        }
    }
}

impl RequestQueue {
    /// Waits for a turn, which the request keeps while its stream is open. Cancel safe.
    pub(crate) async fn turn(&self) -> OwnedSemaphorePermit {
        let slot = Arc::clone(&self.slots).acquire_owned().await;
        let paced_until = self.count();
        if paced_until > Instant::now() + BURST {
            sleep_until(paced_until - BURST).await;
        }
        slot.expect("the semaphore stays open")
    }

    /// A turn, if one is free. Leaves a part of the burst to the requests that would wait.
    pub(crate) fn free_turn(&self) -> Option<OwnedSemaphorePermit> {
        if *self.paced_until.lock() > Instant::now() + BURST * 3 / 4 {
            return None;
        }
        let slot = Arc::clone(&self.slots).try_acquire_owned().ok()?;
        self.count();
        Some(slot)
    }

    fn count(&self) -> Instant {
        let mut paced_until = self.paced_until.lock();
        *paced_until = Instant::now().max(*paced_until) + INTERVAL;
        *paced_until
    }
}

/// A peer takes 1,024 requests a second, after a burst of 2,048.
const INTERVAL: Duration = Duration::from_millis(1);
const BURST: Duration = INTERVAL.saturating_mul(2_000);
