//! Local garbage collection: deletes unreferenced data and enforces the size cap.
//!
//! A NAR that no path has used yet is spared for a grace period, as its narinfo may still arrive. The steps are:
//!
//! 1. **Evict** (only near the size cap) the least recently used paths, referrers before their references. Pinned
//!    closures and guarded paths ([`Store::set_eviction_guard`]) are exempt, and existing garbage counts as freed.
//! 2. **Drop** unreferenced NARs: at once if a path was published with them, else after the grace period.
//! 3. **Condemn** (close to new leases) the packs with enough dead bytes, unless a lease needs the whole pack. *Then*
//!    re-read the live and leased data, so concurrent lookups and publishes are not missed ([`crate::lease`]).
//! 4. **Rewrite**: copy live records into a new pack, make it durable, delete the old pack.
//!
//! A crash never loses data; it may leave duplicates, which the next collection removes. Any read error aborts the run
//! before it deletes anything. The `housekeeping` lock admits one collection or verification at a time. Publishing and
//! pinning take the `publishing` lock shared, and eviction and dropping take it exclusively.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use crate::cache_name::CacheName;
use crate::cap_thresholds::EvictionThresholds;
use crate::collect::live::LiveRecordKey;
use crate::dropped::DropCause;
use crate::error::{Result, StoreError};
use crate::guard::{CachePathList, EvictDecision, EvictionGuard};
use crate::hash::NarHash;
use crate::index::{NarRow, StoreIndex};
use crate::liveness::{EvictionCandidate, EvictionCandidates, LastUse, eviction_order};
use crate::record::MetadataChange;
use crate::store::Store;
use crate::store::inner::StoreInner;
use crate::store::progress::CollectionProgress;
use crate::store::timeline::now;
use crate::store_path::StorePathHash;

mod live; // Marks live data in a compact set.
mod packs; // Condemns and rewrites packs.
mod throttle;

pub(crate) use live::LiveHashSet;

#[derive(Clone, Copy, Debug, Default)]
pub struct CollectionOptions {
    /// Only report what would be done.
    pub dry_run: bool,
    /// Rewrite every pack with any dead bytes, ignoring the threshold.
    pub full: bool,
}

/// The results of a collection or dry run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CollectReport {
    /// Paths evicted to get below the size cap.
    pub evicted_paths: u64,
    /// NARs dropped because no path refers to them.
    pub dropped_nars: u64,
    /// Packs deleted without copying anything.
    pub deleted_packs: u64,
    /// Packs whose live records were copied into a new pack.
    pub rewritten_packs: u64,
    /// Packs left alone because a download, or a very large upload, uses them.
    pub leased_packs: u64,
    pub copied_bytes: u64,
    /// Bytes of disk freed, copies subtracted.
    pub freed_bytes: u64,
    pub bytes_before: u64,
    pub bytes_after: u64,
}

impl Store {
    /// Collects garbage, concurrently with uploads, publishes and downloads. Work done before an error remains valid.
    pub fn collect(&self, options: &CollectionOptions) -> Result<CollectReport> {
        let _housekeeping = self.inner.housekeeping.lock();
        if options.dry_run {
            return self.inner.dry_run(options, &HashSet::new());
        }
        // On a full disk, a placeholder file is deleted to provide the space that collection needs.
        let space = &self.inner.emergency_space;
        space.retry_if_disk_full(|| self.inner.collect(options))
    }

    /// Predicts a collection as if the paths in `without` were removed. Changes nothing.
    pub fn collect_dry_run(
        &self,
        options: &CollectionOptions,
        without: &HashSet<(CacheName, StorePathHash)>,
    ) -> Result<CollectReport> {
        let _housekeeping = self.inner.housekeeping.lock();
        self.inner.dry_run(options, without)
    }

    /// Progress of the running or most recent collection. Does not wait for it.
    pub fn collect_progress(&self) -> CollectionProgress {
        *self.inner.collect_progress.lock()
    }

    /// Installs callbacks that protect paths from eviction. Only the first call has an effect.
    ///
    /// `clearance` must quickly decide whether one path may be evicted. It returns `Unconfirmed` if that takes a slow
    /// check, such as a search for a copy in S3. `confirm` runs that check, whose result `clearance` then reports. It
    /// may take seconds: paths are served and published meanwhile. Neither may publish, remove or pin anything.
    pub fn set_eviction_guard(
        &self,
        clearance: impl Fn(&CacheName, &StorePathHash) -> EvictDecision + Send + Sync + 'static,
        confirm: impl Fn(Vec<(CacheName, StorePathHash)>) + Send + Sync + 'static,
    ) {
        let _ = self.inner.guard.set(EvictionGuard {
            clearance: Box::new(clearance),
            confirm: Box::new(confirm),
        });
    }

    /// The least recently used paths accepted by `may_evict` whose compressed NARs add up to `bytes`, with those NARs.
    /// Ignores the eviction guard.
    pub fn find_evictable(
        &self,
        bytes: u64,
        may_evict: impl FnMut(&CacheName, &StorePathHash, &NarHash) -> bool,
    ) -> Result<Vec<(CacheName, StorePathHash, NarHash)>> {
        self.inner.find_evictable(bytes, may_evict)
    }

    /// Evicts those of these paths that the guard allows, even pinned ones. Their build logs and other objects stay.
    pub fn evict_paths(&self, cache: &CacheName, mut hashes: Vec<StorePathHash>) -> Result<()> {
        let _exclusive = self.inner.publishing.write();
        hashes.retain(|hash| self.inner.clearance(cache, hash) == EvictDecision::Granted);
        self.inner.remove_evicted(cache, hashes)
    }

    pub fn with_eviction_blocked<T>(&self, work: impl FnOnce() -> T) -> T {
        let _shared = self.inner.publishing.read();
        work()
    }
}

impl StoreInner {
    /// Shrinks the store to `thresholds.target`, as far as pins and leases allow, so that `len` more bytes fit.
    pub(crate) fn shrink(&self, thresholds: EvictionThresholds, len: u64) -> Result<()> {
        let _housekeeping = self.housekeeping.lock();
        self.measure_size();
        if self.size.total() <= thresholds.target {
            return Ok(());
        }
        let mut report = CollectReport::default();
        let outcome = self
            .free_space(thresholds, len, &mut report)
            .and_then(|deferred| self.wait_for_garbage(thresholds, len, deferred, &mut report));
        self.count_freed(&report);
        if report.evicted_paths > 0 {
            tracing::info!(
                paths = report.evicted_paths,
                freed_bytes = report.freed_bytes,
                "evicted to stay below the size cap"
            );
        }
        outcome
    }

    /// Waits while `len` bytes do not fit below the cap, but would without the `deferred` garbage. The readers of
    /// evicted paths usually finish within seconds. If they do not, no write waits again until something is freed.
    fn wait_for_garbage(
        &self,
        thresholds: EvictionThresholds,
        len: u64,
        mut deferred: u64,
        report: &mut CollectReport,
    ) -> Result<()> {
        let until = Instant::now() + GARBAGE_WAIT_MAX;
        while !self.size.is_garbage_stuck.load(Ordering::Relaxed) {
            let excess = (self.size.total() + len).saturating_sub(thresholds.cap);
            if excess == 0 || excess > deferred {
                break;
            }
            thread::sleep(GARBAGE_POLL_INTERVAL);
            deferred = self.clear_garbage(thresholds, report)?.deferred_garbage;
            let is_stuck = Instant::now() >= until;
            self.size
                .is_garbage_stuck
                .store(is_stuck, Ordering::Relaxed);
        }
        Ok(())
    }

    fn count_freed(&self, report: &CollectReport) {
        if report.freed_bytes > 0 {
            self.size.is_garbage_stuck.store(false, Ordering::Relaxed);
        }
        let freed = &self.size.freed_bytes;
        freed.fetch_add(report.freed_bytes, Ordering::Relaxed);
    }

    /// Predicts [`collect`](Self::collect) as if the paths in `without` were gone. Estimates only one eviction round.
    fn dry_run(
        &self,
        options: &CollectionOptions,
        without: &CachePathSet,
    ) -> Result<CollectReport> {
        let bytes_before = self.packs.size_bytes();
        let new_report = |scan: &UnreferencedNarScan| CollectReport {
            bytes_before,
            dropped_nars: scan.unreferenced.len() as u64,
            ..CollectReport::default()
        };
        let scan = self.scan_paths(without)?;
        let mut report = new_report(&scan);
        let deferred_garbage = self.dry_run_packs(options, &scan, &mut report)?;
        if let Some(thresholds) = self.eviction_thresholds() {
            let left = self.size.total().saturating_sub(report.freed_bytes);
            let bytes_to_evict = thresholds.bytes_to_evict(left, 0, deferred_garbage);
            if left > thresholds.start && bytes_to_evict > 0 {
                let (granted, unconfirmed) = self.eviction_plan(bytes_to_evict)?;
                // A real run would now evict and rewrite fully, so the prediction starts over without those paths.
                let mut removed = without.clone();
                removed.extend(granted.into_iter().chain(unconfirmed));
                let scan = self.scan_paths(&removed)?;
                report = new_report(&scan);
                report.evicted_paths = (removed.len() - without.len()) as u64;
                let full = CollectionOptions {
                    full: true,
                    ..*options
                };
                self.dry_run_packs(&full, &scan, &mut report)?;
            }
        }
        report.bytes_after = bytes_before.saturating_sub(report.freed_bytes);
        Ok(report)
    }

    pub(crate) fn eviction_thresholds(&self) -> Option<EvictionThresholds> {
        let cap = self.options.size_cap?;
        Some(EvictionThresholds::for_cap(
            cap,
            self.options.pack_len_target,
        ))
    }

    /// Drops unreferenced NARs and rewrites packs. Evicts only if the store is still near its cap after that.
    fn collect(&self, options: &CollectionOptions) -> Result<CollectReport> {
        // Eviction goes by access times. The 0 writes all pending ones, however recent.
        self.flush_access_times(0)?;
        self.measure_size();
        let bytes_before = self.packs.size_bytes();
        let mut report = CollectReport {
            bytes_before,
            ..CollectReport::default()
        };
        let scan = self.drop_nars()?;
        report.dropped_nars = scan.unreferenced.len() as u64;
        self.collect_packs(options, &scan, &mut report)?;
        if let Some(thresholds) = self.eviction_thresholds()
            && self.size.total() > thresholds.start
        {
            self.free_space(thresholds, 0, &mut report)?;
        }
        self.measure_size();
        self.count_freed(&report);
        report.bytes_after = self.packs.size_bytes();
        Ok(report)
    }

    /// Rewrites the packs with enough garbage. A full collection repeats while it frees space, because the record of a
    /// removal must stay while any other pack has older metadata that it might cancel. Such records become garbage only
    /// after a round has merged those packs.
    fn collect_packs(
        &self,
        options: &CollectionOptions,
        scan: &UnreferencedNarScan,
        report: &mut CollectReport,
    ) -> Result<()> {
        let rounds = if options.full { FULL_ROUNDS_MAX } else { 1 };
        for _ in 0..rounds {
            self.seal_for_collection()?;
            let freed_before = report.freed_bytes;
            // Each round counts the leased packs again.
            report.leased_packs = 0;
            self.rewrite_packs(options, scan, None, report)?;
            if report.freed_bytes == freed_before {
                break;
            }
        }
        Ok(())
    }

    /// Seals the packs that no writer uses, as only sealed packs are rewritten. A full disk skips that.
    fn seal_for_collection(&self) -> Result<()> {
        match self.seal_idle() {
            Err(StoreError::NoSpace { what, .. }) => {
                tracing::warn!(what, "no space to seal a pack");
                Ok(())
            }
            outcome => outcome,
        }
    }

    /// Makes room for `len` more bytes: frees garbage, then evicts until the target is reached or that frees nothing.
    ///
    /// Garbage in packs being written or read can only be freed later. It counts as freed, so that no path is evicted
    /// in its place, unless the store is so close to its cap that it cannot wait. Disk usage never exceeds the cap.
    /// Returns the bytes of such garbage.
    fn free_space(
        &self,
        thresholds: EvictionThresholds,
        len: u64,
        report: &mut CollectReport,
    ) -> Result<u64> {
        let mut cleared = self.clear_garbage(thresholds, report)?;
        for _ in 0..EVICTION_ROUNDS_MAX {
            let bytes_to_evict =
                thresholds.bytes_to_evict(self.size.total(), len, cleared.deferred_garbage);
            if bytes_to_evict == 0 {
                break;
            }
            report.evicted_paths += self.evict(bytes_to_evict)?;
            cleared = self.clear_garbage(thresholds, report)?;
            // Evicting more would free nothing either.
            if cleared.freed == 0 {
                break;
            }
        }
        Ok(cleared.deferred_garbage)
    }

    /// Drops and rewrites until the target is reached or no garbage is left that can be freed now.
    fn clear_garbage(
        &self,
        thresholds: EvictionThresholds,
        report: &mut CollectReport,
    ) -> Result<GarbagePassResult> {
        let scan = self.drop_nars()?;
        report.dropped_nars += scan.unreferenced.len() as u64;
        self.seal_for_collection()?;
        let before = self.size.total();
        // Near the cap, even a pack with little garbage is worth rewriting.
        let options = CollectionOptions {
            dry_run: false,
            full: true,
        };
        let deferred_garbage = self.rewrite_packs(&options, &scan, Some(thresholds), report)?;
        self.measure_size();
        Ok(GarbagePassResult {
            deferred_garbage,
            freed: before.saturating_sub(self.size.total()),
        })
    }

    /// Removes the least recently used paths whose compressed NARs add up to `excess` bytes, and returns their number.
    fn evict(&self, excess: u64) -> Result<u64> {
        let mut confirmations = 0;
        let (_exclusive, granted) = loop {
            // Block publishing and pinning, so a stale plan cannot evict their paths.
            let exclusive = self.publishing.write();
            let (granted, unconfirmed) = self.eviction_plan(excess)?;
            if unconfirmed.is_empty() || confirmations == CONFIRMATIONS_MAX {
                break (exclusive, granted);
            }
            // Confirming may take seconds, so it runs without the lock, and the plan is then made again.
            drop(exclusive);
            if let Some(guard) = self.guard.get() {
                (guard.confirm)(unconfirmed);
            }
            confirmations += 1;
        };
        let mut by_cache: BTreeMap<CacheName, Vec<StorePathHash>> = BTreeMap::new();
        for (cache, hash) in granted {
            by_cache.entry(cache).or_default().push(hash);
        }
        if by_cache.is_empty() {
            return Ok(0);
        }
        // The evictions are saved first, so that a later upload that refers to one of these paths is refused.
        let now = now();
        for (cache, hashes) in &by_cache {
            self.dropped
                .record(cache, hashes.iter().copied(), DropCause::Evicted, now);
        }
        self.dropped.save(&self.dir);
        let mut count = 0;
        for (cache, hashes) in by_cache {
            count += hashes.len() as u64;
            self.remove_evicted(&cache, hashes)?;
        }
        Ok(count)
    }

    fn remove_evicted(&self, cache: &CacheName, hashes: Vec<StorePathHash>) -> Result<()> {
        let len = hashes.len() as u64;
        let remove = |hash| MetadataChange::RemovePath(cache.clone(), hash);
        self.commit(hashes.into_iter().map(remove).collect())?;
        self.size.evicted_paths.fetch_add(len, Ordering::Release);
        Ok(())
    }

    /// The next `excess` bytes of paths to evict: those that the guard grants, and those that it must confirm first.
    fn eviction_plan(&self, excess: u64) -> Result<(CachePathList, CachePathList)> {
        let mut granted = Vec::new();
        let mut unconfirmed = Vec::new();
        self.find_evictable(excess, |cache, hash, _| {
            match self.clearance(cache, hash) {
                EvictDecision::Granted => granted.push((cache.clone(), *hash)),
                EvictDecision::Unconfirmed => unconfirmed.push((cache.clone(), *hash)),
                EvictDecision::Refused => return false,
            }
            true
        })?;
        Ok((granted, unconfirmed))
    }

    /// The least recently used paths accepted by `may_evict` whose files add up to `excess` bytes. Skips paths with a
    /// leased NAR: a push in flight just published them, and evicting them frees nothing.
    fn find_evictable(
        &self,
        excess: u64,
        mut may_evict: impl FnMut(&CacheName, &StorePathHash, &NarHash) -> bool,
    ) -> Result<Vec<(CacheName, StorePathHash, NarHash)>> {
        let mut sum = 0;
        let mut order = Vec::new();
        let mut counted = HashSet::new();
        let order_of_all = self.eviction_order(|nar| self.leases.is_nar_leased(nar))?;
        let index = self.index()?;
        for (cache, hash, nar) in order_of_all {
            if sum >= excess {
                break;
            }
            if !may_evict(&cache, &hash, &nar) {
                continue;
            }
            // Paths may share a NAR, whose bytes are freed only once.
            if counted.insert(nar) {
                sum += index.nar(&nar)?.map_or(0, |row| row.file_size);
            }
            order.push((cache, hash, nar));
        }
        Ok(order)
    }

    fn clearance(&self, cache: &CacheName, hash: &StorePathHash) -> EvictDecision {
        match self.guard.get() {
            Some(guard) => (guard.clearance)(cache, hash),
            None => EvictDecision::Granted,
        }
    }

    /// All evictable paths of all caches, least recently used first. A path whose NAR `is_leased` is treated as pinned,
    /// with its closure.
    fn eviction_order(
        &self,
        is_leased: impl Fn(&NarHash) -> bool,
    ) -> Result<Vec<(CacheName, StorePathHash, NarHash)>> {
        let mut caches: BTreeMap<CacheName, EvictionCandidates> = BTreeMap::new();
        let mut nars = BTreeMap::new();
        let mut leased_paths: BTreeMap<CacheName, Vec<StorePathHash>> = BTreeMap::new();
        let index = self.index()?;
        for row in index.numbered_paths() {
            let (row, seq) = row?;
            let at = self.accessed_at(&index, &row)?;
            let references = row.info.references.iter().map(|path| *path.hash());
            let candidate = EvictionCandidate {
                references: references.collect(),
                last_use: LastUse { at, seq },
            };
            let hash = *row.info.path.hash();
            nars.insert((row.cache.clone(), hash), row.info.nar_hash);
            if is_leased(&row.info.nar_hash) {
                let leased = leased_paths.entry(row.cache.clone()).or_default();
                leased.push(hash);
            }
            caches.entry(row.cache).or_default().insert(hash, candidate);
        }
        let mut all = Vec::new();
        for (cache, candidates) in &caches {
            let pinned = index.pins(cache)?.into_iter().map(|pin| *pin.path.hash());
            let leased = leased_paths.get(cache).into_iter().flatten().copied();
            for (hash, last_use) in eviction_order(candidates, pinned.chain(leased)) {
                let nar = nars[&(cache.clone(), hash)];
                all.push((last_use, (cache.clone(), hash, nar)));
            }
        }
        // A stable sort preserves each cache's order, which keeps closures complete.
        all.sort_by_key(|(last_use, _)| *last_use);
        Ok(all.into_iter().map(|(_, path)| path).collect())
    }

    /// Compressed bytes of the NARs that pins or the eviction guard protect: those of all paths that are not evictable.
    pub(crate) fn protected_bytes(&self) -> Result<u64> {
        let evictable: CachePathSet = self
            .eviction_order(|_| false)?
            .into_iter()
            .filter(|(cache, hash, _)| self.clearance(cache, hash) != EvictDecision::Refused)
            .map(|(cache, hash, _)| (cache, hash))
            .collect();
        let index = self.index()?;
        let mut protected = HashSet::new();
        for_each_referenced(&index, &evictable, |nar, _| _ = protected.insert(nar))?;
        protected.iter().try_fold(0, |sum, nar| {
            Ok(sum + index.nar(nar)?.map_or(0, |row| row.file_size))
        })
    }

    /// Finds the live metadata rows and the droppable NARs, as if the paths in `removed` were gone.
    fn scan_paths(&self, removed: &CachePathSet) -> Result<UnreferencedNarScan> {
        let index = self.index()?;
        let mut referenced = LiveHashSet::default();
        let mut rows = LiveHashSet::default();
        for_each_referenced(&index, removed, |nar, seq| {
            referenced.insert(nar.as_bytes());
            rows.insert_record(LiveRecordKey::Row { seq });
        })?;
        let referenced = referenced.seal();
        let is_droppable = self.droppable_predicate();
        let mut unreferenced = BTreeSet::new();
        for nar in index.nars() {
            let (hash, row) = nar?;
            if !referenced.contains(hash.as_bytes()) && is_droppable(&hash, &row) {
                unreferenced.insert(hash);
            }
        }
        let rows = rows.seal();
        Ok(UnreferencedNarScan { unreferenced, rows })
    }

    /// Returns a test for NARs that no upload waits on: unleased, and once published or past the upload grace period.
    fn droppable_predicate(&self) -> impl Fn(&NarHash, &NarRow) -> bool {
        let grace_cutoff = self.timeline.time_before(self.options.upload_grace);
        move |hash, row| {
            (row.published || row.imported_at <= grace_cutoff) && !self.leases.is_nar_leased(hash)
        }
    }

    /// Drops unreferenced NARs. Publishing is blocked only while a few are checked again and dropped.
    fn drop_nars(&self) -> Result<UnreferencedNarScan> {
        let UnreferencedNarScan { unreferenced, rows } = self.scan_paths(&HashSet::new())?;
        let mut candidates = Vec::from_iter(unreferenced);
        // A NAR whose manifest has vanished is listed only in the set of damaged NARs.
        candidates.extend(self.damaged.read().iter());
        let mut dropped = BTreeSet::new();
        let is_droppable = self.droppable_predicate();
        for candidates in candidates.chunks(DROP_BATCH_LEN) {
            let _exclusive = self.publishing.write();
            let index = self.writable_index()?;
            index.reserve_space_for_removal(DROP_BATCH_INDEX_BYTES)?;
            let caches = index.caches()?;
            for hash in candidates {
                let is_free = match index.nar(hash)? {
                    Some(row) => is_droppable(hash, &row),
                    None => self.is_damaged(hash) && !self.leases.is_nar_leased(hash),
                };
                if is_free && !index.is_nar_referenced(&caches, hash)? {
                    index.remove_nar(hash)?;
                    self.nars.forget(hash);
                    self.damaged.write().remove(hash);
                    dropped.insert(*hash);
                }
            }
        }
        let unreferenced = dropped;
        Ok(UnreferencedNarScan { unreferenced, rows })
    }

    /// Every chunk that a lease, a NAR or a blob needs, and all manifests. Skips the NARs in `without`.
    pub(crate) fn live_chunks(&self, without: &BTreeSet<NarHash>) -> Result<LiveHashSet> {
        let mut live = LiveHashSet::default();
        // Read leases first. A lease that ends meanwhile leaves a NAR or blob, which is found below.
        self.leases.for_each_chunk(|id| live.insert(id.as_bytes()));
        for nar in self.index()?.nars() {
            let (hash, row) = nar?;
            if without.contains(&hash) {
                continue;
            }
            let NarRow { pack, offset, .. } = row;
            live.insert_record(LiveRecordKey::Manifest { pack, offset });
            match self.manifest_at(&hash, &row)? {
                Some(manifest) => manifest
                    .all_chunks()
                    .for_each(|entry| live.insert(entry.id.as_bytes())),
                // A NAR without a manifest keeps no chunks alive; a re-push restores both.
                None => self.set_damaged(&hash, true)?,
            }
        }
        for blob in self.index()?.all_blobs() {
            for id in blob?.chunks {
                live.insert(id.as_bytes());
            }
        }
        Ok(live.seal())
    }
}

/// Visits the NAR and the row's sequence number of each path outside `removed`.
fn for_each_referenced(
    index: &StoreIndex,
    removed: &CachePathSet,
    mut visit: impl FnMut(NarHash, u64),
) -> Result<()> {
    for row in index.numbered_paths() {
        let (row, seq) = row?;
        if !removed.contains(&(row.cache, *row.info.path.hash())) {
            visit(row.info.nar_hash, seq);
        }
    }
    Ok(())
}

struct UnreferencedNarScan {
    /// Unleased NARs past their grace period that no path refers to.
    unreferenced: BTreeSet<NarHash>,
    /// The sequence numbers of the live paths' rows.
    rows: LiveHashSet,
}

/// The outcome of `clear_garbage`, in bytes. `deferred_garbage` is left in packs that are in use.
struct GarbagePassResult {
    deferred_garbage: u64,
    freed: u64,
}

type CachePathSet = HashSet<(CacheName, StorePathHash)>;

/// NARs dropped between index space checks, and the index space they may need.
const DROP_BATCH_LEN: usize = 256;
const DROP_BATCH_INDEX_BYTES: u64 = 16 << 10;
/// The most rounds of a full collection. The first frees nearly everything, the next obsolete records of removals.
const FULL_ROUNDS_MAX: usize = 4;
/// The most confirmation rounds. Each takes the next paths in line, to replace those that the previous one refused.
const CONFIRMATIONS_MAX: usize = 3;
/// Eviction overestimates the space freed when chunks are shared; extra rounds compensate.
const EVICTION_ROUNDS_MAX: usize = 16;
/// How long a write at the cap waits for garbage in packs that are in use. Clients give up after a silence of 60 s.
const GARBAGE_WAIT_MAX: Duration = Duration::from_secs(10);
const GARBAGE_POLL_INTERVAL: Duration = Duration::from_millis(250);
