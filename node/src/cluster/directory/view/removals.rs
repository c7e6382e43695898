//! The tombstones, uses and pins of paths.

use std::collections::BTreeSet;

use attic_p2p::directory::{PathUse, StaleRenewal};
use attic_p2p::ids::{CacheId, Dot};
use attic_p2p::log::LogError;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{DelReason, Pin, Tombstones};
use attic_store::StorePathHash;

use crate::cluster::directory::view::{DirectoryView, PathKey, logged};
use crate::sys::log::chain;

impl DirectoryView {
    /// Why a path is not in a cache any more; `None` if it is, or never was.
    pub(crate) fn removal_reason(&self, cache: CacheId, hash: &StorePathHash) -> Option<DelReason> {
        self.directory().removal_reason(cache, *hash)
    }

    /// See [`Directory::missing_tombstone`](attic_p2p::directory::Directory::missing_tombstone).
    pub(crate) fn missing_tombstone(
        &self,
        cache: CacheId,
        hash: &StorePathHash,
    ) -> Option<Tombstones> {
        logged(self.read(|directory, log| directory.missing_tombstone(log, cache, *hash)))
    }

    /// See [`Directory::to_remove`](attic_p2p::directory::Directory::to_remove).
    pub(crate) fn to_remove(
        &self,
        key: PathKey,
        now: UnixTime,
    ) -> Result<(BTreeSet<Dot>, UnixTime), LogError> {
        self.read(|directory, log| directory.to_remove(log, key, now))
    }

    /// Renewals of a path that outlived their originals; see [`Directory::stale_renewals`](attic_p2p::directory::Directory::stale_renewals).
    pub(crate) fn stale_renewals(&self, cache: CacheId, hash: &StorePathHash) -> Vec<StaleRenewal> {
        let found = self.read(|directory, log| directory.stale_renewals(log, cache, *hash));
        found.unwrap_or_else(|error| {
            tracing::error!(cause = chain(&error), "the directory cannot be read");
            Vec::new()
        })
    }

    /// See [`Directory::retain_unreferenced`](attic_p2p::directory::Directory::retain_unreferenced).
    pub(crate) fn retain_unreferenced(
        &self,
        cache: CacheId,
        paths: &mut BTreeSet<StorePathHash>,
        ignored: &BTreeSet<StorePathHash>,
    ) -> Result<(), LogError> {
        self.read(|directory, log| directory.retain_unreferenced(log, cache, paths, ignored))
    }

    /// Visits each announced path of a cache with its last use.
    pub(crate) fn each_use(
        &self,
        cache: CacheId,
        mut look: impl FnMut(PathUse),
    ) -> Result<(), LogError> {
        let mut after = None;
        loop {
            let page = self.read(|directory, log| directory.uses(log, cache, after, USES_PAGE))?;
            let Some(last) = page.last() else {
                return Ok(());
            };
            after = Some(last.hash);
            page.into_iter().for_each(&mut look);
        }
    }

    /// The last use of a path, if it is announced.
    pub(crate) fn path_use(
        &self,
        cache: CacheId,
        hash: &StorePathHash,
    ) -> Result<Option<PathUse>, LogError> {
        self.read(|directory, log| directory.path_use(log, cache, *hash))
    }

    /// A path's last announced access time.
    pub(crate) fn touched_at(&self, cache: CacheId, hash: &StorePathHash) -> UnixTime {
        self.directory().touched_at(cache, *hash)
    }

    /// The pins of a cache, and the records that set them.
    pub(crate) fn pins(&self, cache: CacheId) -> Vec<(Dot, Pin)> {
        let directory = self.directory();
        let pins = directory.pins(cache).into_iter();
        pins.map(|view| (view.dot, view.pin.clone())).collect()
    }

    /// The valid revisions of one pin.
    pub(crate) fn pins_named(&self, cache: CacheId, name: &str) -> Vec<(Dot, Pin)> {
        let directory = self.directory();
        let pins = directory.pins_named(cache, name).into_iter();
        pins.map(|view| (view.dot, view.pin.clone())).collect()
    }
}

/// Paths read per acquisition of the directory lock.
const USES_PAGE: usize = 256;
