//! Per-cache quotas on this node.
//!
//! A quota limits the total NAR size of a cache's paths before deduplication, as `du` reports it.
//! It never causes eviction: a path that does not fit is refused.

use attic_store::StoreError;
use parking_lot::{Condvar, Mutex};

/// Bytes being published into one cache. They count before reaching the store, so concurrent pushes
/// cannot exceed the quota together.
#[derive(Default)]
pub(crate) struct Reservations {
    bytes: Mutex<u64>,
    released: Condvar,
}

/// A quota reservation, released on drop.
pub(crate) struct Reservation<'a> {
    reservations: &'a Reservations,
    bytes: u64,
}

impl Reservations {
    /// Reserves `bytes` under `quota`, on top of `stored_bytes`. Waits for concurrent publications if the outcome
    /// depends on them. Returns `None` if the bytes do not fit.
    pub(crate) fn admit(
        &self,
        bytes: u64,
        quota: u64,
        held: impl Fn() -> Result<u64, StoreError>,
    ) -> Result<Option<Reservation<'_>>, StoreError> {
        let mut reserved = self.bytes.lock();
        loop {
            let wanted = held()?.saturating_add(bytes);
            if wanted > quota {
                return Ok(None);
            }
            // A just-stored path may count twice until its reservation is released.
            if wanted.saturating_add(*reserved) <= quota {
                *reserved += bytes;
                let reservations = self;
                return Ok(Some(Reservation {
                    reservations,
                    bytes,
                }));
            }
            self.released.wait(&mut reserved);
        }
    }
}

impl Drop for Reservation<'_> {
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
            let reservations = Reservations::default();
            let held = AtomicU64::new(0);
            let admit = |bytes| {
                let held = || Ok(held.load(Ordering::SeqCst));
                reservations.admit(bytes, 10, held).expect("counted")
            };
            let first = admit(6).expect("it fits");
            assert!(admit(11).is_none() && admit(4).is_some());
            thread::scope(|scope| {
                let second = scope.spawn(|| admit(5).is_some());
                held.store(stored_bytes, Ordering::SeqCst);
                drop(first);
                assert_eq!(second.join().expect("no panic"), fits, "{stored_bytes}");
            });
        }
    }

    #[test]
    fn concurrent_pushes_do_not_exceed_the_quota() {
        let reservations = Reservations::default();
        let held = AtomicU64::new(0);
        let publish = || {
            let count = || Ok(held.load(Ordering::SeqCst));
            let reservation = reservations.admit(3, 20, count).expect("counted");
            reservation.is_some_and(|_reservation| {
                held.fetch_add(3, Ordering::SeqCst);
                true
            })
        };
        let taken: usize = thread::scope(|scope| {
            let all: Vec<_> = (0..16).map(|_| scope.spawn(publish)).collect();
            let taken = all.into_iter().map(|one| one.join().expect("no panic"));
            taken.filter(|taken| *taken).count()
        });
        assert_eq!((taken, held.into_inner()), (6, 18));
    }
}
