//! Announces reads of paths, and the expiry of paths that were not read.

use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};

use attic_p2p::ids::CacheId;
use attic_p2p::log::LogError;
use attic_p2p::record::{DelReason, PathTag, Record, Touch};
use attic_store::liveness::Uses;
use attic_store::{CacheName, StoreError, StorePathHash};
use thiserror::Error;

use crate::caches::{Cache, SharedCache};
use crate::cluster::directory::view::PathKey;
use crate::cluster::paths::retention::{Needed, Retention};
use crate::cluster::replica::share_error::ShareError;
use crate::cluster::replica::writer::Commit;
use crate::local::period;
use crate::local::rows::{each_page, each_row};
use crate::sys::clock::unix_now;

impl Retention {
    /// Removes and returns the paths of a shared cache unused since `before`.
    pub(crate) fn expire(
        &self,
        cache: &SharedCache,
        before: u64,
        dry_run: bool,
    ) -> Result<Vec<StorePathHash>, ExpireError> {
        // Blocks local pinning. A node that pins concurrently re-announces the removed paths.
        let _alone = self.lifetimes.lock();
        let mut uses = Uses::default();
        self.view.each_use(cache.id, |path| {
            uses.insert(path.hash, path.used_at.0, path.references);
        })?;
        each_row(&self.local, cache, |row| {
            let used_at = self.local.store.accessed_at(row)?;
            if used_at >= before {
                let references = row.info.references.iter().map(|path| *path.hash());
                uses.insert(*row.info.path.hash(), used_at, references);
            }
            Ok(())
        })?;
        let pins = self.view.pins(cache.id);
        let pins = pins.iter().map(|(_, pin)| *pin.path.hash());
        let unused = uses.unused_since(before, cache.settings.reach(), pins);
        if dry_run {
            return Ok(unused);
        }
        let mut expired = Vec::new();
        let mut commit = Commit::default();
        for hashes in unused.chunks(EXPIRED_AT_ONCE) {
            let mut dots = Vec::new();
            for hash in hashes {
                // Spare paths pushed since the scan.
                let path = self.view.path_use(cache.id, hash)?;
                if let Some(path) = path
                    && path.used_at.0 < before
                    && !self.announcer.is_noted(cache.id, hash)
                {
                    expired.push(*hash);
                    dots.extend(path.dots);
                }
            }
            commit.add(self.announcer.remove_records(&dots, DelReason::Expired));
        }
        commit.wait().map_err(ShareError::from)?;
        Ok(expired)
    }

    /// For shared caches that are due, publishes local reads that extend a path's known lifetime.
    ///
    /// **Errors**: store or log errors; earlier records stay published.
    pub(crate) fn announce_touches(
        &self,
        is_due: impl Fn(&Cache, Duration) -> bool,
    ) -> Result<(), ExpireError> {
        for cache in self.local.caches.shared() {
            if let Some(period) =
                period(&self.local, &cache).filter(|period| is_due(&cache, *period))
            {
                let caches = &self.local.caches;
                let seen = caches.see_period(&cache.name, period.as_secs(), unix_now());
                seen.map_err(ShareError::Cache)?;
                self.announce_reads(&cache, announce_after(period).as_secs())?;
            }
        }
        Ok(())
    }

    /// Announces the reads that came at least `gap` seconds after the last known use.
    fn announce_reads(&self, cache: &SharedCache, gap: u64) -> Result<(), ExpireError> {
        let mut hours = BTreeMap::<u32, Vec<PathTag>>::new();
        let now = unix_now();
        let mut look = |hash: &StorePathHash, used_at: u64| -> Result<(), ExpireError> {
            let used_at = used_at.min(now);
            let is_new = |known: u64| used_at >= known.saturating_add(gap);
            if is_new(self.view.touched_at(cache.id, hash).0)
                && let Some(known) = self.view.path_use(cache.id, hash)?
                && is_new(known.used_at.0)
            {
                let hour = u32::try_from(used_at / HOUR.as_secs()).unwrap_or(u32::MAX);
                hours.entry(hour).or_default().push(PathTag::of(hash));
            }
            Ok(())
        };
        each_page(&self.local, cache, |page| {
            page.iter()
                .try_for_each(|row| look(row.info.path.hash(), self.local.store.accessed_at(row)?))
        })?;
        for ((_, hash), used_at) in self.take_evicted(cache.id) {
            look(&hash, used_at)?;
        }
        for (hour, paths) in hours {
            for paths in paths.chunks(TOUCHED_AT_ONCE) {
                let touch = Touch {
                    cache: cache.id,
                    hour,
                    paths: paths.to_vec(),
                };
                self.writer
                    .append_for(cache, vec![Record::Touch(touch)])
                    .detach();
            }
        }
        Ok(())
    }

    /// Records the last local use of a path about to be evicted. Peers would otherwise expire it early.
    pub(crate) fn note_use(&self, cache: &CacheName, hash: &StorePathHash) {
        let local = &self.local;
        if let Some(cache) = local.caches.find(cache.as_str())
            && let Some(id) = cache.settings.shared_as
            && let Some(period) = period(local, &cache)
            && let Ok(Some(row)) = local.store.path(&cache.name, hash)
            && let Ok(used_at) = local.store.accessed_at(&row)
        {
            let known = self.view.touched_at(id, hash).0;
            let is_new = used_at >= known.saturating_add(announce_after(period).as_secs());
            let mut evicted = self.evicted.lock();
            if is_new && evicted.len() < EVICTED_MAX {
                evicted.insert((id, *hash), used_at);
            }
        }
    }

    /// Takes the uses that `note_use` recorded for a cache.
    fn take_evicted(&self, id: CacheId) -> BTreeMap<PathKey, u64> {
        let mut evicted = self.evicted.lock();
        let all = std::mem::take(&mut *evicted).into_iter();
        let (own, others) = all.partition(|((cache, _), _)| *cache == id);
        *evicted = others;
        own
    }

    /// Whether local state shows that a path removed from the cluster is still needed.
    pub(crate) fn is_needed_here(
        &self,
        cache: &SharedCache,
        hash: &StorePathHash,
        needed: Needed,
    ) -> Result<bool, StoreError> {
        if !self.writer.is_accepted(cache.id) {
            return Ok(false);
        }
        // A path newer than the snapshot counts as used but not pinned.
        let is_needed = |paths: &HashSet<_>| paths.contains(hash) == (needed == Needed::ByPins);
        let mut snapshots = self.unused.lock();
        snapshots.retain(|_, (at, _)| at.elapsed() < UNUSED_FRESH);
        if let Some((_, paths)) = snapshots.get(&(cache.id, needed)) {
            return Ok(is_needed(paths));
        }
        let before = match (needed, period(&self.local, cache)) {
            // No margin for unpublished uses: re-announcing publishes the use.
            (Needed::ByUse, Some(period)) => unix_now().saturating_sub(period.as_secs()),
            (Needed::ByUse, None) => 0,
            (Needed::ByPins, _) => u64::MAX,
        };
        let reach = cache.settings.reach();
        let unused = self.local.store.unused_since(&cache.name, before, reach)?;
        let mut paths: HashSet<StorePathHash> = unused.into_iter().collect();
        if needed == Needed::ByPins {
            let unpinned = std::mem::take(&mut paths);
            each_row(&self.local, cache, |row| {
                let hash = row.info.path.hash();
                if !unpinned.contains(hash) {
                    paths.insert(*hash);
                }
                Ok(())
            })?;
        }
        let is_needed = is_needed(&paths);
        snapshots.insert((cache.id, needed), (Instant::now(), paths));
        Ok(is_needed)
    }

    /// Invalidates the cached sets of needed paths after pins or periods change.
    pub(crate) fn forget_unused(&self) {
        self.unused.lock().clear();
    }
}

/// Minimum gap between published uses of a path: an hour to a day, to limit log growth, but at most
/// half the period.
pub(crate) fn announce_after(period: Duration) -> Duration {
    (period / 8).clamp(HOUR, 24 * HOUR).min(period / 2)
}

/// Why an expiry run failed.
#[derive(Debug, Error)]
pub(crate) enum ExpireError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Share(#[from] ShareError),
}

pub(crate) const HOUR: Duration = Duration::from_secs(60 * 60);
const UNUSED_FRESH: Duration = Duration::from_secs(5);
/// Paths checked per published removal.
const EXPIRED_AT_ONCE: usize = 64;
/// Paths named in one record.
const TOUCHED_AT_ONCE: usize = 512;
/// Most unpublished uses of evicted paths held in memory.
const EVICTED_MAX: usize = 1 << 18;
