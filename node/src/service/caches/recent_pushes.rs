//! Remembers the latest pushed paths in memory, for the list on the web page.

use std::collections::VecDeque;

use attic_store::StorePathHash;
use parking_lot::Mutex;

use crate::caches::Cache;
use crate::sys::clock::unix_now;

/// The paths that arrived last, newest first: the cache's `serial`, the path, and the Unix time of arrival.
#[derive(Default)]
pub(crate) struct RecentPushes(pub(crate) Mutex<VecDeque<(u32, StorePathHash, u64)>>);

impl RecentPushes {
    pub(crate) fn record(&self, cache: &Cache, hash: StorePathHash) {
        let mut pushes = self.0.lock();
        pushes.retain(|(id, known, _)| (*id, *known) != (cache.serial, hash));
        pushes.truncate(LISTED_MAX - 1);
        pushes.push_front((cache.serial, hash, unix_now()));
    }
}

pub(crate) const LISTED_MAX: usize = 50;
