//! Queries the directory about the lifetime of paths: their pins, their last use, and their tombstones. A path may have
//! several records, and a removal lists the ids of all of them.

use attic_p2p::directory::{PathRetentionInfo, RenewalOfRemovedPush};
use attic_p2p::ids::{CacheId, RecordId};
use attic_p2p::log::LogError;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{NarTag, Pin, RemovalReason, TombstoneRecord};
use attic_store::StorePathHash;

use crate::api::quarantine::{Quarantine, QuarantinedContents};
use crate::directory::view::{DirectoryView, PathKey, ok_or_log};
use crate::sys::log::chain;

impl DirectoryView {
    /// Returns why a path was removed from a cache, or `None` if it is still there or never was. A
    /// [hidden](Self::hide) path counts as removed.
    pub(crate) fn removal_reason(
        &self,
        cache: CacheId,
        hash: &StorePathHash,
    ) -> Option<RemovalReason> {
        let hidden = self
            .is_hidden(cache, hash)
            .then_some(RemovalReason::Removed);
        self.directory().removal_reason(cache, *hash).or(hidden)
    }

    /// Returns whether a user has removed the path from the cache on purpose.
    pub(crate) fn is_removed(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        match self.removal_reason(cache, hash) {
            Some(RemovalReason::Removed | RemovalReason::Quarantine) => true,
            Some(RemovalReason::Expired) | None => false,
        }
    }

    /// Returns whether a path must be neither offered from a Nix store nor fetched from one. After a quarantine this
    /// stays true even if a clean version is pushed, since a store may still have the bad one.
    pub(crate) fn is_barred_from_stores(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        let was_quarantined = self.directory().quarantined_at(cache, *hash).is_some();
        was_quarantined || self.is_removed(cache, hash)
    }

    pub(crate) fn has_tombstone(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        // `push_time` moves the given time past any tombstone.
        self.push_time(cache, hash, UnixTime(0)) > UnixTime(0)
    }

    /// Returns a path's quarantine, unless this NAR has lifted it.
    pub(crate) fn quarantine(
        &self,
        cache: CacheId,
        hash: StorePathHash,
        nar: NarTag,
    ) -> Option<Quarantine> {
        let directory = self.directory();
        let at = directory.quarantine_of_version(cache, hash, nar)?;
        let versions = directory.quarantined_versions(cache, hash);
        Some(Quarantine {
            at: Some(at.0),
            contents: QuarantinedContents::find(&versions, nar),
        })
    }

    /// Returns the times of all quarantines in a cache, lifted ones included.
    pub(crate) fn quarantine_times(&self, cache: CacheId) -> Vec<u64> {
        let directory = self.directory();
        directory.quarantines(cache).map(|(_, at)| at.0).collect()
    }

    /// Keeps paths that this node is removing from being fetched. They are listed until the directory has the removal,
    /// so that one that has failed can be repeated.
    pub(crate) fn hide(&self, cache: CacheId, hashes: &[StorePathHash]) {
        for hash in hashes {
            self.hidden.insert((cache, *hash));
        }
    }

    pub(crate) fn stop_hiding(&self, key: PathKey) {
        self.hidden.remove(&key);
    }

    pub(crate) fn is_hidden(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        self.hidden.contains(&(cache, *hash))
    }

    /// Returns the tombstone to write for a path whose removal has left none, as in logs of 0.2.0 or older.
    pub(crate) fn missing_tombstone(
        &self,
        cache: CacheId,
        hash: &StorePathHash,
    ) -> Option<TombstoneRecord> {
        ok_or_log(self.read(|directory, log| directory.missing_tombstone(log, cache, *hash)))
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
