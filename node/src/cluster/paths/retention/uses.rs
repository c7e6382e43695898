//! Expires the paths that no member has used (pushed or read) within the cache's retention period. To that end, each
//! member announces its reads in `Touch` records, which give the time in hours. Other times are in Unix seconds.

use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};

use attic_p2p::record::{PathTag, Record, RemovalReason, TouchRecord};
use attic_store::liveness::UnusedPaths;
use attic_store::{CacheName, StoreError, StorePathHash};

use crate::caches::rows::{for_each_page, for_each_row};
use crate::caches::{Cache, SharedCache};
use crate::cluster::context::ClusterContext;
use crate::cluster::log_writer::PendingCommit;
use crate::cluster::paths::retention::{PathRetention, RetentionReason};
use crate::cluster::replica::change_error::LogChangeError;
use crate::directory::view::PathKey;
use crate::local_node::retention_period;
use crate::sys::clock::unix_now;

impl PathRetention {
    /// Removes and returns the paths of a shared cache that are unused since `before`, by the logs and by local reads.
    pub(crate) fn expire(
        &self,
        cache: &SharedCache,
        before: u64,
        dry_run: bool,
    ) -> Result<UnusedPaths, LogChangeError> {
        // The lock blocks local pinning. Another node that pins concurrently re-announces the removed paths.
        let _guard = self.expiry_lock.lock();
        // Old rows are left out: they protect nothing, and only paths with a record can expire.
        let uses = self
            .context
            .contents(cache)
            .uses::<LogChangeError>(before)?;
        let pins = self.context.view.pins(cache.id);
        let pins = pins.iter().map(|(_, pin)| *pin.path.hash());
        // The cache's scope says whether a use also protects the paths that the used one references.
        let unused = uses.unused_since(before, cache.settings.scope(), pins);
        if dry_run {
            return Ok(unused);
        }
        let mut expired = Vec::new();
        let mut commit = PendingCommit::default();
        for hashes in unused.paths.chunks(EXPIRED_PER_RECORD) {
            let mut record_ids = Vec::new();
            for hash in hashes {
                // A path that was pushed since the scan is spared, even if the record of that push is not logged yet.
                let path = self.context.view.path_use(cache.id, hash)?;
                if let Some(path) = path
                    && path.used_at.0 < before
                    && !self.announcer.is_pending(cache.id, hash)
                {
                    expired.push(*hash);
                    record_ids.extend(path.dots);
                }
            }
            let reason = RemovalReason::Expired;
            commit.add(self.announcer.remove_records(&record_ids, reason));
        }
        commit.wait()?;
        Ok(UnusedPaths {
            paths: expired,
            ..unused
        })
    }

    /// Announces the local reads that extend a path's known lifetime, for the shared caches that `is_due` selects. It
    /// also saves when it first saw each period, since expiry under a new one waits for members to announce reads.
    ///
    /// **Errors**: the store or a log fails. Records that were already appended stay published.
    pub(crate) fn announce_touches(
        &self,
        is_due: impl Fn(&Cache, Duration) -> bool,
    ) -> Result<(), LogChangeError> {
        let local = &self.context.local;
        for cache in local.caches.shared() {
            if let Some(period) =
                retention_period(local, &cache).filter(|period| is_due(&cache, *period))
            {
                local
                    .caches
                    .record_period(&cache.name, period.as_secs(), unix_now())?;
                for_each_page(&local.store, &cache, |page| {
                    let mut uses = Vec::new();
                    for row in page {
                        uses.push((*row.info.path.hash(), local.store.accessed_at(row)?));
                    }
                    self.announce_uses(&cache, period, uses)
                        .map(PendingCommit::detach)
                })?;
            }
        }
        self.announce_unstored_uses()
    }

    /// Announces the uses of paths that are not stored. It waits for the log, because the log is the only source from
    /// which an expiry on this node learns of them.
    pub(crate) fn announce_unstored_uses(&self) -> Result<(), LogChangeError> {
        let pending = self.unstored_uses.lock().clone();
        let mut commit = PendingCommit::default();
        for cache in self.context.local.caches.shared() {
            if let Some(period) = retention_period(&self.context.local, &cache) {
                let of_cache = pending.iter().filter(|((id, _), _)| *id == cache.id);
                let uses = of_cache.map(|((_, hash), at)| (*hash, *at)).collect();
                commit.add(self.announce_uses(&cache, period, uses)?);
            }
        }
        // This only warns: a full log accepts no `Touch` records, and needs the expiry that follows to shrink.
        if let Err(error) = commit.wait() {
            tracing::warn!(%error, "reads cannot be announced");
        }
        let mut unstored = self.unstored_uses.lock();
        unstored.retain(|path, at| pending.get(path) != Some(at));
        Ok(())
    }

    /// Announces each use that came at least `touch_interval` after the path's last announced one. `touched_at` covers
    /// only reads, but is checked first because `path_use`, which also covers pushes, has to load log records.
    fn announce_uses(
        &self,
        cache: &SharedCache,
        period: Duration,
        uses: Vec<(StorePathHash, u64)>,
    ) -> Result<PendingCommit, LogChangeError> {
        let gap = touch_interval(period).as_secs();
        let now = unix_now();
        let ClusterContext { view, log, .. } = &self.context;
        let clock_behind = view.time_of_use(now) - now;
        let mut hours = BTreeMap::<u32, Vec<PathTag>>::new();
        for (hash, used_at) in uses {
            // A use that is dated after a clock that is behind was noted while that clock was still right.
            let used_at = if used_at <= now {
                used_at + clock_behind
            } else {
                used_at.min(now + clock_behind)
            };
            let is_new = |known: u64| used_at >= known.saturating_add(gap);
            if is_new(view.touched_at(cache.id, &hash).0)
                && let Some(known) = view.path_use(cache.id, &hash)?
                && is_new(known.used_at.0)
            {
                let hour = u32::try_from(used_at / HOUR.as_secs()).unwrap_or(u32::MAX);
                hours.entry(hour).or_default().push(PathTag::of(&hash));
            }
        }
        let mut commit = PendingCommit::default();
        for (hour, paths) in hours {
            for paths in paths.chunks(TOUCHED_PER_RECORD) {
                let touch = TouchRecord {
                    cache: cache.id,
                    hour,
                    paths: paths.to_vec(),
                };
                commit.add(log.append_for(cache, vec![Record::Touch(touch)]));
            }
        }
        Ok(commit)
    }

    /// Records that a client has read a path that is not stored. This never blocks.
    pub(crate) fn record_read(&self, cache: &Cache, hash: StorePathHash) {
        if let Some(id) = cache.settings.shared_as
            && retention_period(&self.context.local, cache).is_some()
        {
            self.record_unstored_use((id, hash), unix_now());
            self.unstored_read.notify_one();
        }
    }

    /// Records the last local use of a path about to be evicted. Peers would otherwise expire it early.
    pub(crate) fn save_use(&self, cache: &CacheName, hash: &StorePathHash) {
        let local = &self.context.local;
        if let Some(cache) = local.caches.find(cache.as_str())
            && let Some(id) = cache.settings.shared_as
            && let Some(period) = retention_period(local, &cache)
            && let Ok(Some(row)) = local.store.path(&cache.name, hash)
            && let Ok(used_at) = local.store.accessed_at(&row)
        {
            let known = self.context.view.touched_at(id, hash).0;
            if used_at >= known.saturating_add(touch_interval(period).as_secs()) {
                self.record_unstored_use((id, *hash), used_at);
            }
        }
    }

    fn record_unstored_use(&self, path: PathKey, used_at: u64) {
        let mut unstored = self.unstored_uses.lock();
        if unstored.len() < UNSTORED_MAX {
            unstored.insert(path, used_at);
        }
    }

    /// Returns whether a member has announced a read within the retention period, or there is no period.
    pub(crate) fn is_read_elsewhere(&self, cache: &SharedCache, hash: &StorePathHash) -> bool {
        let read_at = self.context.view.touched_at(cache.id, hash).0;
        retention_period(&self.context.local, cache)
            .is_none_or(|period| unix_now().saturating_sub(read_at) < period.as_secs())
    }

    /// Returns whether this node must keep its copy of a path, going by the local store: for `Pin`, whether the path is
    /// in a pinned closure; for `Use`, whether it is that or was used recently, which the cluster may not know yet.
    pub(crate) fn is_needed_here(
        &self,
        cache: &SharedCache,
        hash: &StorePathHash,
        reason: RetentionReason,
    ) -> Result<bool, StoreError> {
        let has_pin_copy_failed = self.lagging_pins.lock().contains(&cache.id);
        if has_pin_copy_failed {
            self.copy_pins_to_store(cache.id)?;
        }
        let local = &self.context.local;
        if reason == RetentionReason::Pin && local.store.pins(&cache.name)?.is_empty() {
            return Ok(false);
        }
        // One scan of the store serves many calls. Its set lists the pinned paths for `Pin`, but the unused ones for
        // `Use`, so that a path stored after the scan, which no set lists, counts as used but not as pinned.
        let is_needed =
            |paths: &HashSet<_>| paths.contains(hash) == (reason == RetentionReason::Pin);
        let mut path_sets = self.cached_path_sets.lock();
        path_sets.retain(|_, (at, _)| at.elapsed() < PATH_SET_TTL);
        if let Some((_, paths)) = path_sets.get(&(cache.id, reason)) {
            return Ok(is_needed(paths));
        }
        let before = match (reason, retention_period(local, cache)) {
            // The period needs no margin for late touches, since the record that restores a path also has its last use.
            (RetentionReason::Use, Some(period)) => unix_now().saturating_sub(period.as_secs()),
            (RetentionReason::Use, None) => 0,
            // Every use is before this time, so the scan reports all paths but those pinned or in use right now.
            (RetentionReason::Pin, _) => u64::MAX,
        };
        let scope = cache.settings.scope();
        let unused = local.store.unused_since(&cache.name, before, scope)?;
        let mut paths: HashSet<StorePathHash> = unused.paths.into_iter().collect();
        if reason == RetentionReason::Pin {
            let unpinned = std::mem::take(&mut paths);
            for_each_row(&local.store, cache, |row| {
                let hash = row.info.path.hash();
                if !unpinned.contains(hash) {
                    paths.insert(*hash);
                }
                Ok(())
            })?;
        }
        let is_needed = is_needed(&paths);
        path_sets.insert((cache.id, reason), (Instant::now(), paths));
        Ok(is_needed)
    }

    /// Discards the scans that `is_needed_here` has cached, after pins or retention periods change.
    pub(crate) fn invalidate_path_sets(&self) {
        self.cached_path_sets.lock().clear();
    }
}

/// Returns the minimum gap between announced uses of a path. It is between an hour and a day, to limit log growth, but
/// at most half the period.
pub(crate) fn touch_interval(period: Duration) -> Duration {
    (period / 8).clamp(HOUR, 24 * HOUR).min(period / 2)
}

pub(crate) const HOUR: Duration = Duration::from_hours(1);
const PATH_SET_TTL: Duration = Duration::from_secs(5);
const EXPIRED_PER_RECORD: usize = 64;
const TOUCHED_PER_RECORD: usize = 512;
/// At most this many unannounced uses of paths that are not stored are kept in memory.
const UNSTORED_MAX: usize = 1 << 18;
