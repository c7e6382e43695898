//! Limits the concurrency and rate of this node's requests to one peer, which would drop any excess.
//! A request acquires a *share* of the limit for its kind, and then a *turn*: a free slot, once the rate limit allows.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep_until};

/// Requests in flight to one peer. Further ones wait for their turn.
pub const REQUESTS_PER_PEER_MAX: usize = 16;

/// The slots that transfers of data may take together. The others are reserved for path look-ups and metadata syncs.
pub const TRANSFERS_PER_PEER_MAX: usize = 12;

/// How a request gets one of the peer's slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SlotWaitPolicy {
    /// Takes a free slot, or fails at once.
    IfFree,
    /// Waits for any slot.
    Any,
    /// Waits for one of the [`TRANSFERS_PER_PEER_MAX`].
    Transfer,
    /// Like `Transfer`, for a long poll, which the peer may keep open until it has data. Polls leave some slots to
    /// other transfers.
    Poll,
}

/// Grants the requests to one peer their turns, in the order of their arrival.
#[derive(Debug)]
pub(crate) struct RequestLimiter {
    slots: Arc<Semaphore>,
    transfers: Semaphore,
    polls: Semaphore,
    /// When all requests so far would have left, at one every [`INTERVAL`].
    paced_until: Mutex<Instant>,
}

impl Default for RequestLimiter {
    fn default() -> Self {
        Self {
            slots: Arc::new(Semaphore::new(REQUESTS_PER_PEER_MAX)),
            transfers: Semaphore::new(TRANSFERS_PER_PEER_MAX),
            polls: Semaphore::new(POLLS_PER_PEER_MAX),
            paced_until: Mutex::new(Instant::now()),
        }
    }
}

impl RequestLimiter {
    /// Waits until requests of this kind are below their share of the slots. Cancel safe.
    pub(crate) async fn acquire_share(&self, policy: SlotWaitPolicy) -> Vec<SemaphorePermit<'_>> {
        let limits = match policy {
            SlotWaitPolicy::IfFree | SlotWaitPolicy::Any => &[][..],
            SlotWaitPolicy::Transfer => &[&self.transfers],
            SlotWaitPolicy::Poll => &[&self.polls, &self.transfers],
        };
        let mut permits = Vec::new();
        for limit in limits {
            permits.push(limit.acquire().await.expect("the semaphore stays open"));
        }
        permits
    }

    /// Waits for a turn, which the request keeps while its stream is open. `None` if the policy is `IfFree` and no turn
    /// is free. Cancel safe.
    pub(crate) async fn acquire_turn(
        &self,
        policy: SlotWaitPolicy,
    ) -> Option<OwnedSemaphorePermit> {
        if policy == SlotWaitPolicy::IfFree {
            return self.try_acquire_turn();
        }
        let turn = Arc::clone(&self.slots).acquire_owned().await;
        let paced_until = self.count_request();
        if paced_until > Instant::now() + BURST {
            sleep_until(paced_until - BURST).await;
        }
        turn.ok()
    }

    /// Takes a turn without waiting. Leaves a quarter of the burst allowance to the requests that would wait.
    fn try_acquire_turn(&self) -> Option<OwnedSemaphorePermit> {
        if *self.paced_until.lock() > Instant::now() + BURST * 3 / 4 {
            return None;
        }
        let slot = Arc::clone(&self.slots).try_acquire_owned().ok()?;
        self.count_request();
        Some(slot)
    }

    fn count_request(&self) -> Instant {
        let mut paced_until = self.paced_until.lock();
        *paced_until = Instant::now().max(*paced_until) + INTERVAL;
        *paced_until
    }
}

const POLLS_PER_PEER_MAX: usize = 8;
/// The pace of requests. A peer accepts 1,024 requests a second, after a burst of 2,048.
const INTERVAL: Duration = Duration::from_millis(1);
/// How far requests may run ahead of the pace, which is just below the peer's burst limit.
const BURST: Duration = INTERVAL.saturating_mul(2_000);

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    /// Sends as many requests of each kind as need not wait, and counts them.
    fn admitted<const N: usize>(kinds: [SlotWaitPolicy; N]) -> [usize; N] {
        let queue = RequestLimiter::default();
        let mut open = Vec::new();
        kinds.map(|slot| {
            let before = open.len();
            while let Some(acquire_share) = queue.acquire_share(slot).now_or_never()
                && let Some(Some(turn)) = queue.acquire_turn(slot).now_or_never()
            {
                open.push((acquire_share, turn));
            }
            open.len() - before
        })
    }

    #[tokio::test]
    async fn transfers_of_all_kinds_leave_slots_to_look_ups() {
        use SlotWaitPolicy::{IfFree, Poll, Transfer};
        assert_eq!(admitted([Transfer, Poll, IfFree]), [12, 0, 4]);
        assert_eq!(admitted([Poll, Transfer, IfFree]), [8, 4, 4]);
        assert_eq!(admitted([IfFree]), [16]);
    }
}
