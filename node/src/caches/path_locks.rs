//! Locks that serialise changes to one path.

use std::collections::BTreeSet;

use attic_store::StorePathHash;
use parking_lot::{Mutex, MutexGuard};

/// Locks on paths: striped, so that a batch takes a handful of them at once.
pub(crate) struct PathLocks([Mutex<()>; STRIPES]);

impl Default for PathLocks {
    fn default() -> PathLocks {
        PathLocks([const { Mutex::new(()) }; STRIPES])
    }
}

impl PathLocks {
    /// Locks all of `paths`. Stripes are taken in order, so that two batches cannot deadlock.
    pub(crate) fn lock(&self, paths: &[StorePathHash]) -> Vec<MutexGuard<'_, ()>> {
        let stripe = |path: &StorePathHash| usize::from(path.as_bytes()[0]) % STRIPES;
        let stripes: BTreeSet<usize> = paths.iter().map(stripe).collect();
        let lock = |stripe: usize| self.0[stripe].lock();
        stripes.into_iter().map(lock).collect()
    }

    /// Returns once every lock that is held now has been released.
    pub(crate) fn wait_for_holders(&self) {
        self.0.iter().for_each(|stripe| drop(stripe.lock()));
    }
}

const STRIPES: usize = 64;
