//! Limits the S3 requests in flight as TCP limits bytes: the window grows on success and halves when the server throttles.

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::lock::Mutex;

#[derive(Debug)]
pub(super) struct ConcurrencyLimiter {
    permits: Semaphore,
    window: Mutex<ConcurrencyWindow>,
}

/// A request's permit. Dropping it passes the permit to the next waiter.
#[derive(Debug)]
pub(super) struct RequestPermit<'a> {
    limiter: &'a ConcurrencyLimiter,
    permit: Option<SemaphorePermit<'a>>,
    /// How often the window had been halved when the request began. After a later halving, its result is ignored.
    halvings: u64,
}

#[derive(Debug, Default)]
struct ConcurrencyWindow {
    len: usize,
    /// Successful responses since `len`, the current limit, last changed.
    responses: usize,
    /// Permits beyond `len` that requests still use after a halving. They are removed as they are released.
    debt: usize,
    halvings: u64,
}

impl ConcurrencyLimiter {
    pub(super) fn new() -> Self {
        Self {
            permits: Semaphore::new(WINDOW_START),
            window: Mutex::new(ConcurrencyWindow {
                len: WINDOW_START,
                ..ConcurrencyWindow::default()
            }),
        }
    }

    /// Waits for a permit in FIFO order. Cancel-safe.
    pub(super) async fn acquire(&self) -> RequestPermit<'_> {
        let permit = self.permits.acquire().await;
        let halvings = self.window.lock().halvings;
        RequestPermit {
            limiter: self,
            permit: Some(permit.expect("it is never closed")),
            halvings,
        }
    }
}

impl RequestPermit<'_> {
    /// Records a response that was not throttled. The window grows by one permit after every `len` such responses.
    pub(super) fn record_success(&self) {
        let mut window = self.limiter.window.lock();
        if self.halvings != window.halvings || window.len >= WINDOW_MAX {
            return;
        }
        window.responses += 1;
        if window.responses >= window.len {
            window.responses = 0;
            window.len += 1;
            match window.debt {
                0 => self.limiter.permits.add_permits(1),
                _ => window.debt -= 1,
            }
        }
    }

    /// Halves the window, unless it was halved since the request began: a burst of throttled requests counts once.
    pub(super) fn record_throttled(&self) {
        let mut window = self.limiter.window.lock();
        if self.halvings == window.halvings {
            window.halvings += 1;
            window.responses = 0;
            let len = (window.len / 2).max(WINDOW_MIN);
            window.debt += window.len - len;
            window.len = len;
        }
        // Free permits are removed at once. Those in use remain as debt.
        window.debt -= self.limiter.permits.forget_permits(window.debt);
    }
}

impl Drop for RequestPermit<'_> {
    fn drop(&mut self) {
        let mut window = self.limiter.window.lock();
        if let Some(permit) = self.permit.take_if(|_| window.debt > 0) {
            window.debt -= 1;
            permit.forget();
        }
    }
}

const WINDOW_START: usize = 16;
const WINDOW_MIN: usize = 4;
const WINDOW_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use std::future::Future;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn take_all(limiter: &ConcurrencyLimiter) -> Vec<RequestPermit<'_>> {
        let mut context = Context::from_waker(Waker::noop());
        let mut permits = Vec::new();
        while let Poll::Ready(permit) = pin!(limiter.acquire()).as_mut().poll(&mut context) {
            permits.push(permit);
        }
        permits
    }

    #[test]
    fn window_grows_by_one_per_round_up_to_the_maximum() {
        let limiter = ConcurrencyLimiter::new();
        for expected in 16..WINDOW_MAX {
            let permits = take_all(&limiter);
            assert_eq!(permits.len(), expected);
            permits.iter().for_each(RequestPermit::record_success);
        }
        for _ in 0..3 {
            let permits = take_all(&limiter);
            assert_eq!(permits.len(), WINDOW_MAX);
            permits.iter().for_each(RequestPermit::record_success);
        }
    }

    #[test]
    fn concurrent_throttles_halve_the_window_once() {
        let limiter = ConcurrencyLimiter::new();
        let permits = take_all(&limiter);
        permits.iter().for_each(RequestPermit::record_throttled);
        // Responses to earlier requests do not count for the new window.
        permits.iter().for_each(RequestPermit::record_success);
        drop(permits);
        for expected in [8, 4, 4, 4] {
            let permits = take_all(&limiter);
            assert_eq!(permits.len(), expected);
            permits[0].record_throttled();
        }
    }

    #[test]
    fn excess_permits_are_removed_on_release() {
        let limiter = ConcurrencyLimiter::new();
        let mut permits = take_all(&limiter);
        permits[0].record_throttled();
        permits.truncate(9);
        assert_eq!(take_all(&limiter).len(), 0);
        permits.truncate(7);
        assert_eq!(take_all(&limiter).len(), 1);
        drop(permits);
        assert_eq!(take_all(&limiter).len(), 8);
    }

    #[test]
    fn cancelled_wait_leaks_no_permit() {
        let limiter = ConcurrencyLimiter::new();
        let mut context = Context::from_waker(Waker::noop());
        let permits = take_all(&limiter);
        {
            let mut waiting = pin!(limiter.acquire());
            assert!(waiting.as_mut().poll(&mut context).is_pending());
            drop(permits);
        }
        assert_eq!(take_all(&limiter).len(), WINDOW_START);
    }
}
