//! Locks that serialise changes to one path.

use std::collections::BTreeSet;

use attic_store::StorePathHash;
use parking_lot::{Mutex, MutexGuard};

/// Maps each path by its hash to one of a fixed number of lock stripes, so that a large batch needs few locks.
pub(crate) struct PathLocks {
    stripes: [Mutex<()>; STRIPES],
    /// The threads that have requested a lock.
    #[cfg(test)]
    pub(crate) waiters: Mutex<std::collections::HashSet<std::thread::ThreadId>>,
}

impl Default for PathLocks {
    fn default() -> Self {
        Self {
            stripes: [const { Mutex::new(()) }; STRIPES],
            #[cfg(test)]
            waiters: Mutex::default(),
        }
    }
}

impl PathLocks {
    /// Locks all of `paths`. Stripes are taken in order, so that two batches cannot deadlock.
    pub(crate) fn lock(&self, paths: &[StorePathHash]) -> Vec<MutexGuard<'_, ()>> {
        #[cfg(test)]
        self.waiters.lock().insert(std::thread::current().id());
        let stripe = |path: &StorePathHash| usize::from(path.as_bytes()[0]) % STRIPES;
        let stripes: BTreeSet<usize> = paths.iter().map(stripe).collect();
        let lock = |stripe: usize| self.stripes[stripe].lock();
        stripes.into_iter().map(lock).collect()
    }

    /// Returns once every lock that is held now has been released.
    pub(crate) fn wait_for_release(&self) {
        for stripe in &self.stripes {
            drop(stripe.lock());
        }
    }
}

const STRIPES: usize = 64;
