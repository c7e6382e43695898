//! Announces all paths of a cache, a page at a time.
//!
//! The outbox holds the cursor, so a restart resumes the work. The caller announces the first page,
//! and [`jobs::announce`](crate::jobs::announce) the rest.

use attic_p2p::ids::CacheId;
use attic_store::StorePathHash;
use parking_lot::MutexGuard;

use crate::caches::Cache;
use crate::cluster::announce::{Announcer, ShareError};

impl Announcer {
    /// Announces all paths of a cache with their new signatures.
    pub(crate) fn announce_again(&self, cache: &Cache) -> Result<(), ShareError> {
        let Some(id) = cache.settings.shared_as else {
            return Ok(());
        };
        let paging = self.paging.lock();
        self.outbox.lock().note_all(id)?;
        self.announce_first_page(&paging, id, cache)
    }

    pub(super) fn announce_first_page(
        &self,
        paging: &MutexGuard<'_, ()>,
        id: CacheId,
        cache: &Cache,
    ) -> Result<(), ShareError> {
        let announced = self.announce_page(paging, id, cache, None);
        self.pages_due.notify_one();
        announced
    }

    /// Announces a page of each cache whose earlier pages are in the log. Returns whether any are
    /// left.
    pub(crate) fn announce_next_pages(&self) -> Result<bool, ShareError> {
        let paging = self.paging.lock();
        let (mut is_left, caches) = (false, self.outbox.lock().caches().clone());
        for (id, after) in caches {
            let Some(cache) = self.local.caches.find_shared(&id) else {
                continue;
            };
            let waiting = self.outbox.lock().len_of(id);
            if waiting < PAGE_LEN + self.oversized.lock().len() {
                self.announce_page(&paging, id, &cache, after)?;
            }
            is_left |= self.outbox.lock().caches().contains_key(&id);
        }
        Ok(is_left)
    }

    /// A node that does not own the cache renews only its own records, because a record implies
    /// that its author received the push.
    fn announce_page(
        &self,
        _paging: &MutexGuard<'_, ()>,
        id: CacheId,
        cache: &Cache,
        after: Option<StorePathHash>,
    ) -> Result<(), ShareError> {
        let owns = self.owns(&id)?;
        let rows = self.local.store.paths(&cache.name, after, PAGE_LEN)?;
        let page = Vec::from_iter(rows.iter().map(|row| *row.info.path.hash()));
        let is_removed = |hash: &StorePathHash| self.view.removal_reason(id, hash).is_some();
        let (removed, mut due): (Vec<_>, Vec<_>) = page.iter().copied().partition(is_removed);
        due.retain(|hash| owns || self.is_announced_here(id, hash));
        self.renew(cache, id, &due)?;
        if owns && after.is_none() {
            self.announce_pins(id, cache)?;
        }
        match page.last().filter(|_| page.len() == PAGE_LEN) {
            Some(last) => self.outbox.lock().advance(id, *last)?,
            None => self.outbox.lock().clear_cache(id)?,
        }
        // The entry for the whole cache has kept them from being pruned.
        Ok(removed.iter().try_for_each(|hash| self.prune(id, hash))?)
    }

    /// Whether the pins of a cache are waiting to be announced. They go with the first page.
    pub(crate) fn are_pins_noted(&self, cache: CacheId) -> bool {
        self.outbox.lock().caches().get(&cache) == Some(&None)
    }

    /// Estimates the paths that no page has reached yet. Hash parts are evenly distributed.
    pub(crate) fn paths_ahead_of_pages(&self) -> u64 {
        let caches = self.outbox.lock().caches().clone();
        let left = caches.into_iter().filter_map(|(id, after)| {
            let cache = self.local.caches.find_shared(&id)?;
            let paths = self.local.store.totals(&cache.name).ok()?.paths;
            let position = |hash: StorePathHash| {
                let [.., low, high] = *hash.as_bytes();
                u16::from_le_bytes([low, high])
            };
            Some((paths * u64::from(u16::MAX - after.map_or(0, position))) >> 16)
        });
        left.sum()
    }
}

/// Short in tests, so that they take several.
const PAGE_LEN: usize = if cfg!(test) { 16 } else { 1024 };
