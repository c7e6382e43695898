//! Announces all paths of a cache that is new to the cluster.
//!
//! It works a page at a time, in the order of hashes. The outbox stores each cache's cursor, so a restart resumes the
//! work. The cursor is the last hash done, or `None` before the first page. `pending` is the outbox's copy in memory.
//! The caller announces the first page, and [`crate::jobs::member::announce`] the rest.

use attic_p2p::ids::CacheId;
use attic_store::StorePathHash;
use parking_lot::MutexGuard;

use crate::caches::SharedCache;
use crate::cluster::paths::announce::PathAnnouncer;
use crate::cluster::replica::change_error::LogChangeError;

/// A callback that announces a cache's pins. It is called with the first page.
pub(crate) type AnnouncePinsFn<'a> = &'a dyn Fn(&SharedCache) -> Result<(), LogChangeError>;

/// A guard with exclusive access to the page cursors, so that two callers cannot announce pages at the same time.
pub(crate) struct PagedAnnouncer<'a> {
    announcer: &'a PathAnnouncer,
    _paging: MutexGuard<'a, ()>,
}

impl PagedAnnouncer<'_> {
    /// Durably marks all paths of a cache as pending.
    pub(crate) fn mark_all_pending(&self, id: CacheId) -> Result<(), LogChangeError> {
        self.announcer.outbox.lock().mark_all_pending(id)?;
        self.announcer.pages_due.notify_one();
        Ok(())
    }

    /// Announces the next page of each cache, unless a page's worth of its paths is still in the outbox. Returns
    /// whether any pages remain.
    pub(crate) fn announce_next(
        &self,
        announce_pins: AnnouncePinsFn<'_>,
    ) -> Result<bool, LogChangeError> {
        let announcer = self.announcer;
        let caches = announcer.pending.read().caches().clone();
        let mut has_more = false;
        for (id, after) in caches {
            let Some(cache) = announcer.context.local.caches.find_shared(&id) else {
                continue;
            };
            let waiting = announcer.pending.read().len_of(id);
            // Paths whose record is too long for the log never leave the outbox, so they must not block paging.
            if waiting < PAGE_LEN + announcer.oversized.lock().len() {
                self.announce_page(&cache, after, announce_pins)?;
            }
            has_more |= announcer.pending.read().caches().contains_key(&id);
        }
        Ok(has_more)
    }

    /// Announces the page behind the cursor `after` (`repeat`), then moves the cursor, or drops it after the last page.
    pub(crate) fn announce_page(
        &self,
        cache: &SharedCache,
        after: Option<StorePathHash>,
        announce_pins: AnnouncePinsFn<'_>,
    ) -> Result<(), LogChangeError> {
        let announcer = self.announcer;
        let rows = announcer
            .context
            .local
            .store
            .paths(&cache.name, after, PAGE_LEN)?;
        let page: Vec<_> = rows.iter().map(|row| *row.info.path.hash()).collect();
        // A read-only member announces nothing, but may have a cursor that an older release has left.
        if announcer.context.log.may_write(cache.id) {
            announcer.repeat(cache, &page)?;
        }
        if after.is_none() {
            announce_pins(cache)?;
        }
        let mut outbox = announcer.outbox.lock();
        match page.last() {
            Some(last) if page.len() == PAGE_LEN => outbox.advance_cursor(cache.id, *last)?,
            Some(_) | None => outbox.clear_cache(cache.id)?,
        }
        Ok(())
    }
}

impl PathAnnouncer {
    pub(crate) fn lock_paging(&self) -> PagedAnnouncer<'_> {
        PagedAnnouncer {
            announcer: self,
            _paging: self.paging_lock.lock(),
        }
    }

    /// Returns whether the pins of a cache still have to be announced, which happens with the first page.
    pub(crate) fn has_pending_pins(&self, cache: CacheId) -> bool {
        self.pending.read().caches().get(&cache) == Some(&None)
    }

    /// Estimates how many paths no page has reached yet, from the fact that hash parts are evenly distributed.
    pub(crate) fn estimate_unpaged_paths(&self) -> u64 {
        let caches = self.pending.read().caches().clone();
        let ids = caches.into_keys();
        ids.map(|id| self.estimate_unpaged_paths_in(id)).sum()
    }

    pub(crate) fn estimate_unpaged_paths_in(&self, id: CacheId) -> u64 {
        let after = self.pending.read().caches().get(&id).copied();
        let (Some(after), Some(cache)) = (after, self.context.local.caches.find_shared(&id)) else {
            return 0;
        };
        let totals = self.context.local.store.totals(&cache.name);
        let paths = totals.map_or(0, |totals| totals.paths);
        // Hashes sort by their last bytes first, so the last two give the cursor's position out of 2^16.
        let position = |hash: StorePathHash| {
            let [.., low, high] = *hash.as_bytes();
            u16::from_le_bytes([low, high])
        };
        (paths * u64::from(u16::MAX - after.map_or(0, position))) >> 16
    }
}

/// The number of paths in a page. Pages are short in tests, so that the tests need several.
const PAGE_LEN: usize = if cfg!(test) { 16 } else { 1024 };
