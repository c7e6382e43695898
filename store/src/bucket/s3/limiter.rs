//! An adaptive concurrency limit that grows on success and halves when the server is busy.

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::lock::Mutex;

/// Limits the number of requests in flight.
#[derive(Debug)]
pub(super) struct Limiter {
    places: Semaphore,
    window: Mutex<Window>,
}

/// A request's slot. Dropping it passes the slot to the next waiter.
#[derive(Debug)]
pub(super) struct Place<'a> {
    limiter: &'a Limiter,
    permit: Option<SemaphorePermit<'a>>,
    /// How often the window had been halved when the request began.
    halvings: u64,
}

#[derive(Debug, Default)]
struct Window {
    len: usize,
    /// Responses counted towards the next slot.
    answers: usize,
    /// Slots to remove as soon as they are released.
    debt: usize,
    halvings: u64,
}

impl Limiter {
    pub(super) fn new() -> Limiter {
        Limiter {
            places: Semaphore::new(WINDOW_START),
            window: Mutex::new(Window {
                len: WINDOW_START,
                ..Window::default()
            }),
        }
    }

    /// Waits for a slot in FIFO order. Cancel-safe.
    pub(super) async fn place(&self) -> Place<'_> {
        let permit = self.places.acquire().await;
        let halvings = self.window.lock().halvings;
        Place {
            limiter: self,
            permit: Some(permit.expect("it is never closed")),
            halvings,
        }
    }
}

impl Place<'_> {
    /// Records a response that was not throttled. A full window of them adds one slot.
    pub(super) fn answered(&self) {
        let mut window = self.limiter.window.lock();
        if self.halvings != window.halvings || window.len >= WINDOW_MAX {
            return;
        }
        window.answers += 1;
        if window.answers >= window.len {
            window.answers = 0;
            window.len += 1;
            match window.debt {
                0 => self.limiter.places.add_permits(1),
                _ => window.debt -= 1,
            }
        }
    }

    /// Halves the window, unless it was halved since the request began. Concurrent requests are
    /// throttled together and count once.
    pub(super) fn throttled(&self) {
        let mut window = self.limiter.window.lock();
        if self.halvings == window.halvings {
            window.halvings += 1;
            window.answers = 0;
            let len = (window.len / 2).max(WINDOW_MIN);
            window.debt += window.len - len;
            window.len = len;
        }
        window.debt -= self.limiter.places.forget_permits(window.debt);
    }
}

impl Drop for Place<'_> {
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

    /// Takes all free slots.
    fn take_all(limiter: &Limiter) -> Vec<Place<'_>> {
        let mut context = Context::from_waker(Waker::noop());
        let mut places = Vec::new();
        while let Poll::Ready(place) = pin!(limiter.place()).as_mut().poll(&mut context) {
            places.push(place);
        }
        places
    }

    #[test]
    fn window_grows_by_one_per_round_up_to_the_maximum() {
        let limiter = Limiter::new();
        for expected in 16..WINDOW_MAX {
            let places = take_all(&limiter);
            assert_eq!(places.len(), expected);
            places.iter().for_each(Place::answered);
        }
        for _ in 0..3 {
            let places = take_all(&limiter);
            assert_eq!(places.len(), WINDOW_MAX);
            places.iter().for_each(Place::answered);
        }
    }

    #[test]
    fn concurrent_throttles_halve_the_window_once() {
        let limiter = Limiter::new();
        let places = take_all(&limiter);
        places.iter().for_each(Place::throttled);
        // Responses to earlier requests do not count for the new window.
        places.iter().for_each(Place::answered);
        drop(places);
        for expected in [8, 4, 4, 4] {
            let places = take_all(&limiter);
            assert_eq!(places.len(), expected);
            places[0].throttled();
        }
    }

    #[test]
    fn excess_slots_are_removed_on_release() {
        let limiter = Limiter::new();
        let mut places = take_all(&limiter);
        places[0].throttled();
        places.truncate(9);
        assert_eq!(take_all(&limiter).len(), 0);
        places.truncate(7);
        assert_eq!(take_all(&limiter).len(), 1);
        drop(places);
        assert_eq!(take_all(&limiter).len(), 8);
    }

    #[test]
    fn cancelled_wait_leaks_no_slot() {
        let limiter = Limiter::new();
        let mut context = Context::from_waker(Waker::noop());
        let places = take_all(&limiter);
        {
            let mut waiting = pin!(limiter.place());
            assert!(waiting.as_mut().poll(&mut context).is_pending());
            drop(places);
        }
        assert_eq!(take_all(&limiter).len(), WINDOW_START);
    }
}
