//! Queries the directory about the lifetime of paths: their pins, their last use, and their tombstones. A path may have
//! several records, and a removal lists the ids of all of them.

use std::collections::BTreeSet;

use attic_p2p::directory::{PathRetentionInfo, RenewalOfRemovedPush};
use attic_p2p::ids::{CacheId, RecordId};
use attic_p2p::log::LogError;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{Pin, RemovalReason, TombstoneRecord};
use attic_store::StorePathHash;

use crate::directory::view::{DirectoryView, PathKey, ok_or_log};
use crate::sys::log::chain;

impl DirectoryView {
    /// Returns why a path was removed from a cache, or `None` if it is still there or never was.
    pub(crate) fn removal_reason(
        &self,
        cache: CacheId,
        hash: &StorePathHash,
    ) -> Option<RemovalReason> {
        self.directory().removal_reason(cache, *hash)
    }

    /// Returns the tombstone to write for a path whose removal has left none, as in logs of 0.2.0 or older.
    pub(crate) fn missing_tombstone(
        &self,
        cache: CacheId,
        hash: &StorePathHash,
    ) -> Option<TombstoneRecord> {
        ok_or_log(self.read(|directory, log| directory.missing_tombstone(log, cache, *hash)))
    }

    /// Returns the records that a removal at `now` must name, and the timestamp for its tombstone.
    pub(crate) fn records_to_remove(
        &self,
        key: PathKey,
        now: UnixTime,
    ) -> Result<(BTreeSet<RecordId>, UnixTime), LogError> {
        self.read(|directory, log| directory.removal_targets(log, key, now))
    }

    /// Returns a path's records that only sign or announce a removed push again, and those that the `quarantine`
    /// command has barred. Only the tombstone hides them, so they must be removed before it expires.
    pub(crate) fn stale_renewals(
        &self,
        cache: CacheId,
        hash: &StorePathHash,
    ) -> Vec<RenewalOfRemovedPush> {
        let found = self.read(|directory, log| directory.stale_renewals(log, cache, *hash));
        found.unwrap_or_else(|error| {
            tracing::error!(cause = chain(&error), "the directory cannot be read");
            Vec::new()
        })
    }

    /// Drops from `paths` those that are referenced by an announced path outside `ignored`.
    pub(crate) fn retain_unreferenced(
        &self,
        cache: CacheId,
        paths: &mut BTreeSet<StorePathHash>,
        ignored: &BTreeSet<StorePathHash>,
    ) -> Result<(), LogError> {
        self.read(|directory, log| directory.retain_unreferenced(log, cache, paths, ignored))
    }

    /// Visits each announced path of a cache with its last use, which is its latest reported push or read.
    pub(crate) fn for_each_use(
        &self,
        cache: CacheId,
        mut visit: impl FnMut(PathRetentionInfo),
    ) -> Result<(), LogError> {
        let mut after = None;
        loop {
            let page =
                self.read(|directory, log| directory.path_usages(log, cache, after, USES_PAGE))?;
            let Some(last) = page.last() else {
                return Ok(());
            };
            after = Some(last.hash);
            for path_use in page {
                visit(path_use);
            }
        }
    }

    /// Returns the last use of a path, if it is announced.
    pub(crate) fn path_use(
        &self,
        cache: CacheId,
        hash: &StorePathHash,
    ) -> Result<Option<PathRetentionInfo>, LogError> {
        self.read(|directory, log| directory.path_usage(log, cache, *hash))
    }

    /// Returns when a member last reported a read of a path, rounded up to the hour, or 0 if none has.
    pub(crate) fn touched_at(&self, cache: CacheId, hash: &StorePathHash) -> UnixTime {
        self.directory().touched_at(cache, *hash)
    }

    /// Returns the pins of a cache, each with the dot of the record that set it.
    pub(crate) fn pins(&self, cache: CacheId) -> Vec<(RecordId, Pin)> {
        let directory = self.directory();
        let pins = directory.pins(cache).into_iter();
        pins.map(|view| (view.dot, view.pin.clone())).collect()
    }

    /// Like `pins`, for one name. A pin that was set several times has an entry for each record that is not removed.
    pub(crate) fn pins_named(&self, cache: CacheId, name: &str) -> Vec<(RecordId, Pin)> {
        let directory = self.directory();
        let pins = directory.pins_named(cache, name).into_iter();
        pins.map(|view| (view.dot, view.pin.clone())).collect()
    }
}

/// The number of paths that are read each time the directory is locked.
const USES_PAGE: usize = 256;
