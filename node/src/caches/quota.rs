//! Per-cache quotas on this node.
//!
//! A quota limits the total NAR size of a cache's paths before deduplication, as `du` reports it.
//! It never causes eviction: a path that does not fit is refused.

use attic_store::StoreError;
use parking_lot::{Condvar, Mutex};

/// Bytes being published into one cache. They count before reaching the store, so concurrent pushes
/// cannot exceed the quota together.
#[derive(Default)]
pub(crate) struct QuotaReservations {
    bytes: Mutex<u64>,
    released: Condvar,
}

/// A quota reservation, released on drop.
pub(crate) struct QuotaReservation<'a> {
    reservations: &'a QuotaReservations,
    bytes: u64,
}

impl QuotaReservations {
    /// Reserves `bytes` under `quota`, on top of the stored bytes that `used` returns. Waits for concurrent
    /// publications if the outcome depends on them. Returns `None` if the bytes do not fit.
    pub(crate) fn reserve(
        &self,
        bytes: u64,
        quota: u64,
        used: impl Fn() -> Result<u64, StoreError>,
    ) -> Result<Option<QuotaReservation<'_>>, StoreError> {
        let mut reserved = self.bytes.lock();
        loop {
            let total = used()?.saturating_add(bytes);
            if total > quota {
                return Ok(None);
            }
            // A just-stored path may count twice until its reservation is released.
            if total.saturating_add(*reserved) <= quota {
                *reserved += bytes;
                return Ok(Some(QuotaReservation {
                    reservations: self,
                    bytes,
                }));
            }
            self.released.wait(&mut reserved);
        }
    }
}

impl Drop for QuotaReservation<'_> {
    fn drop(&mut self) {
        *self.reservations.bytes.lock() -= self.bytes;
        self.reservations.released.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};
    use std::thread;

    use super::*;

    #[test]
    fn a_contended_reservation_waits_for_the_others() {
        // How many of the six reserved bytes are stored, and whether five more then fit.
        for (stored_bytes, fits) in [(0, true), (5, true), (6, false)] {
            let reservations = QuotaReservations::default();
            let used = AtomicU64::new(0);
            let reserve = |bytes| {
                let used = || Ok(used.load(Ordering::SeqCst));
                reservations.reserve(bytes, 10, used).expect("counted")
            };
            let first = reserve(6).expect("it fits");
            assert!(reserve(11).is_none() && reserve(4).is_some());
            thread::scope(|scope| {
                let second = scope.spawn(|| reserve(5).is_some());
                used.store(stored_bytes, Ordering::SeqCst);
                drop(first);
                assert_eq!(second.join().expect("no panic"), fits, "{stored_bytes}");
            });
        }
    }

    #[test]
    fn concurrent_pushes_do_not_exceed_the_quota() {
        let reservations = QuotaReservations::default();
        let used = AtomicU64::new(0);
        let publish = || {
            let count = || Ok(used.load(Ordering::SeqCst));
            let reservation = reservations.reserve(3, 20, count).expect("counted");
            reservation.is_some_and(|_reservation| {
                used.fetch_add(3, Ordering::SeqCst);
                true
            })
        };
        let taken: usize = thread::scope(|scope| {
            let all: Vec<_> = (0..16).map(|_| scope.spawn(publish)).collect();
            let taken = all.into_iter().map(|one| one.join().expect("no panic"));
            taken.filter(|taken| *taken).count()
        });
        assert_eq!((taken, used.into_inner()), (6, 18));
    }
}
