//! The chunk location table: `ChunkId → (pack, offset, lengths)`.
//!
//! With 10⁷ chunks or more, a general database is too costly, and little of one is needed: ids are uniform, and entries
//! are immutable, deleted a pack at a time and recoverable from packs. So this is a small log-structured merge tree:
//!
//! - Recent entries, including all entries of open packs, are in memory ([`state`]).
//! - [`ChunkLocator::maintain`] writes complete packs to a *run* ([`run`]): a file of sorted [pages](page). Its Bloom
//!   [filter](crate::bloom) and its *fence* (the first id of each page) stay in memory. A lookup reads one page of the run that has
//!   the chunk, and a page of one in a hundred of the others.
//! - Runs are merged so that they stay few ([`mod@merge`]).
//! - A run's `tail` is its metadata. Its *span* is the range of flushes (writes from memory) whose entries it has.
//! - A deleted pack's entries are skipped at once and left out of the next merge; there are no
//!   tombstones. Copies of a chunk in several packs are all kept, so a live one is always found.
//!
//! At 10⁷ chunks: 480 MiB on disk, 14 MiB for filters and fences, at most 15 MiB for recent entries, and one 4 KiB read
//! per hit. At that size, on two cores, it answered 397,000 hits a second and opened 0.02 s after a crash. redb 4.6
//! answered 173,000, opened after 2.7 s, and took six minutes to fill instead of 32 s; fjall 3.1 answered 139,000 with
//! its filters in memory; sled 0.34 needed 11 GiB of memory for six million keys.
//!
//! The table need not be durable. A torn, damaged or unrecognised run is deleted at open, or when a lookup or merge
//! hits the damage. [`ChunkLocator::covered_packs`] then omits its packs, and the caller reinserts them immediately or
//! after the next open. A page that fails its checksum is an error, never a miss.

mod error;
mod location;
mod merge;
mod page;
mod run;
mod run_writer;
mod state;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::atomic_file::TEMPORARY_EXTENSION;
use crate::hash::ChunkId;
use crate::locator::merge::{MergeError, MergeResult, RunEntryCounts, merge, plan_merge};
use crate::locator::run::SortedRun;
use crate::locator::run_writer::RunWriter;
use crate::locator::state::{FlushBatch, LocatorState};
use crate::pack_id::PackId;

pub use crate::locator::error::LocatorError;
pub use crate::locator::location::ChunkLocation;

/// The chunk location table. All methods are thread-safe.
///
/// It serves the store's packs, and as the index of a bucket, where manifests are entered under their BLAKE3 too.
/// The caller must ensure that only one process has the directory open.
#[derive(Debug)]
pub struct ChunkLocator {
    dir: PathBuf,
    /// [`maintain`](Self::maintain) writes a run once complete packs have this many entries in memory.
    /// Each takes about 110 bytes, twice that during the write.
    memory_entries: usize,
    /// Held briefly, never across I/O.
    state: RwLock<LocatorState>,
    /// Held while writing runs.
    maintenance: Mutex<()>,
    /// The number of callers of [`flush`](Self::flush) that wait for a merge to stop.
    flushing: AtomicUsize,
}

impl ChunkLocator {
    /// Opens the table in `dir`, creating it if it is absent.
    ///
    /// Reads the filters and fences of all runs, but no pages. Deletes runs that are unfinished,
    /// damaged or were replaced by a merge before a crash. All packs in the runs count as live
    /// until [`retain_packs`](Self::retain_packs) is called.
    pub fn open(dir: &Path) -> Result<Self, LocatorError> {
        let runs = open_runs(dir)?;
        Ok(Self {
            dir: dir.to_owned(),
            memory_entries: 1 << 16,
            state: RwLock::new(LocatorState::new(runs)),
            maintenance: Mutex::new(()),
            flushing: AtomicUsize::new(0),
        })
    }

    /// The *covered* packs, whose entries are all in the table. The caller must insert those of all other live packs.
    ///
    /// After opening, these are the packs in runs; a crash loses the in-memory entries.
    pub fn covered_packs(&self) -> BTreeSet<PackId> {
        self.read().fully_indexed_packs()
    }

    /// Drops every known pack not in `live`, like [`drop_pack`](Self::drop_pack).
    pub fn retain_packs(&self, live: &BTreeSet<PackId>) {
        self.write().retain_packs(live);
    }

    /// Inserts a copy of a chunk. Lookups prefer newer packs, but that order does not survive a crash.
    ///
    /// Does nothing if the pack is complete or dropped: complete packs are immutable and ids are
    /// never reused. Never blocks on I/O; [`maintain`](Self::maintain) bounds memory use.
    pub fn insert(&self, id: ChunkId, at: ChunkLocation) {
        self.write().insert(id, at);
    }

    /// Declares that all entries of a pack, perhaps none, were inserted.
    ///
    /// Until then they stay in memory and are not covered.
    pub fn mark_pack_complete(&self, pack: PackId) {
        self.write().complete_pack(pack);
    }

    /// Inserts all copies in a pack, and declares it complete.
    pub fn insert_pack(
        &self,
        pack: PackId,
        copies: impl Iterator<Item = (ChunkId, ChunkLocation)>,
    ) {
        for (id, at) in copies {
            self.insert(id, at);
        }
        self.mark_pack_complete(pack);
    }

    /// Finds a live copy of a chunk.
    ///
    /// **Errors**: [`LocatorError::Damaged`] or [`LocatorError::Read`] if it may be in a page that cannot be read.
    /// [`covered_packs`](Self::covered_packs) then omits the packs of that run; once they are inserted again, lookups
    /// succeed.
    pub fn lookup(&self, id: &ChunkId) -> Result<Option<ChunkLocation>, LocatorError> {
        loop {
            // `find` searches memory. On a miss, its `Err` has the runs, which are then read without the lock.
            let snapshot = match self.read().find(id) {
                Ok(at) => return Ok(Some(at)),
                Err(snapshot) => snapshot,
            };
            let mut outdated = false;
            let found = self.find_in_runs(&snapshot.runs, id, &mut outdated)?;
            // If a copy was unusable and entries were removed since the snapshot, the chunk may have moved: look again.
            if found.is_some() || !outdated || self.read().removals() == snapshot.removals {
                return Ok(found);
            }
        }
    }

    /// Looks up several chunks; the results are in the order of `ids`.
    pub fn lookup_many(&self, ids: &[ChunkId]) -> Result<Vec<Option<ChunkLocation>>, LocatorError> {
        ids.iter().map(|id| self.lookup(id)).collect()
    }

    /// Declares a pack deleted: none of its entries is found again.
    pub fn drop_pack(&self, pack: PackId) {
        self.write().drop_pack(pack);
    }

    /// Hides a bad copy from lookups until the table is reopened.
    ///
    /// Other copies remain visible. The copy need not have been inserted yet.
    pub fn hide_copy(&self, id: &ChunkId, at: &ChunkLocation) {
        self.write().hide_copy(*id, at);
    }

    /// Undoes `hide_copy` for all copies in a pack.
    pub fn restore_copies(&self, pack: PackId) {
        self.write().restore_copies(pack);
    }

    /// Runs one maintenance step: writes a run, or deletes dead runs and merges others. Returns
    /// `true` if more work is ready.
    ///
    /// Merging 10⁷ entries takes seconds but blocks neither lookups nor inserts. To bound memory, call this once per
    /// completed pack, or periodically. Steps are serialised. A damaged run is skipped and reported by the lookups that
    /// need it. After an error, the table is as before.
    pub fn maintain(&self) -> Result<bool, LocatorError> {
        let _maintenance = self.lock_maintenance();
        if self.is_memory_full() {
            self.flush_memory()?;
            return Ok(true);
        }
        self.delete_dead_runs();
        self.merge_runs()?;
        Ok(self.is_memory_full() || self.planned_merge().is_some())
    }

    /// Persists the entries of all complete packs as a run. Aborts a running merge.
    /// After an error, the entries stay in memory.
    pub fn flush(&self) -> Result<(), LocatorError> {
        self.flushing.fetch_add(1, Ordering::Relaxed);
        let _maintenance = self.lock_maintenance();
        self.flushing.fetch_sub(1, Ordering::Relaxed);
        self.flush_memory()
    }

    /// Number of entries in live packs, counting every copy of a chunk.
    pub fn len_estimate(&self) -> u64 {
        self.read().len()
    }
}

impl ChunkLocator {
    /// Searches newest run first. An unreadable run is an error only if no other run has the chunk. Sets `outdated` on
    /// meeting a copy that is hidden or in a deleted pack, or a damaged run that is no longer needed.
    fn find_in_runs(
        &self,
        runs: &[Arc<SortedRun>],
        id: &ChunkId,
        outdated: &mut bool,
    ) -> Result<Option<ChunkLocation>, LocatorError> {
        let mut failure = None;
        for run in runs.iter().rev() {
            let found = run.find(id, |at| {
                let is_servable = self.read().is_servable(id, at);
                *outdated |= !is_servable;
                is_servable
            });
            match found {
                Ok(Some(at)) => return Ok(Some(at)),
                Ok(None) => {}
                Err(error) if self.retire_damaged_run(run) => failure = Some(error),
                Err(_) => *outdated = true,
            }
        }
        failure.map_or(Ok(None), Err)
    }

    /// Marks a run as damaged and unlinks it, so the next open finds its packs uncovered. Its
    /// readable pages stay in use. Returns `false` if all its packs are dead or indexed elsewhere.
    fn retire_damaged_run(&self, run: &SortedRun) -> bool {
        let lost = self.write().set_damaged(run);
        delete(&run.path);
        lost
    }

    fn read(&self) -> RwLockReadGuard<'_, LocatorState> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, LocatorState> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }
}

// Maintenance, under the maintenance lock.

impl ChunkLocator {
    fn lock_maintenance(&self) -> MutexGuard<'_, ()> {
        let guard = self.maintenance.lock();
        guard.unwrap_or_else(PoisonError::into_inner)
    }

    fn is_memory_full(&self) -> bool {
        self.read().complete_len() >= self.memory_entries
    }

    fn flush_memory(&self) -> Result<(), LocatorError> {
        let Some(batch) = self.write().begin_flush() else {
            return Ok(());
        };
        let run = write_run(&self.dir, &batch)
            .inspect_err(|_| self.write().abort_flush(&batch))
            .map_err(|error| write_error(&self.dir, error))?;
        self.write().finish_flush(&batch, run);
        Ok(())
    }

    fn delete_dead_runs(&self) {
        let dead = self.read().dead_runs();
        if !dead.is_empty() {
            self.write().replace_runs(&dead, None);
        }
        for run in &dead {
            delete(&run.path);
        }
    }

    fn merge_runs(&self) -> Result<(), LocatorError> {
        let Some(runs) = self.planned_merge() else {
            return Ok(());
        };
        let live = |pack| self.read().is_live(pack);
        // A waiting `flush` aborts the merge, so that closing the store does not wait for it.
        let stop = || self.flushing.load(Ordering::Relaxed) > 0;
        let merged = match merge(&self.dir, &runs, live, stop) {
            Ok(MergeResult::Stopped) => return Ok(()),
            Ok(MergeResult::NoLivePacks) => None,
            Ok(MergeResult::Run(run)) => Some(run),
            Err(MergeError::Source(run, error)) => {
                tracing::warn!(%error, "locator run set aside");
                self.retire_damaged_run(&run);
                return Ok(());
            }
            Err(MergeError::Target(error)) => return Err(write_error(&self.dir, error)),
        };
        let kept = merged.as_ref().map(|run| run.path.clone());
        self.write().replace_runs(&runs, merged);
        // A run rewritten on its own keeps its file name.
        runs.iter()
            .filter(|run| Some(&run.path) != kept.as_ref())
            .for_each(|run| delete(&run.path));
        Ok(())
    }

    /// The runs to merge now. Damaged runs are skipped; their packs must be reinserted.
    fn planned_merge(&self) -> Option<Vec<Arc<SortedRun>>> {
        let state = self.read();
        let intact_runs: Vec<Arc<SortedRun>> = state.intact_runs().cloned().collect();
        let lens: Vec<RunEntryCounts> = intact_runs
            .iter()
            .map(|run| RunEntryCounts {
                entries: run.tail.entries,
                live: state.live_entries(run),
            })
            .collect();
        plan_merge(&lens).map(|range| intact_runs[range].to_vec())
    }
}

fn write_error(dir: &Path, source: io::Error) -> LocatorError {
    let path = dir.to_owned();
    LocatorError::Write { path, source }
}

fn write_run(dir: &Path, batch: &FlushBatch) -> io::Result<SortedRun> {
    let (packs, entries_max) = batch.packs();
    let mut writer = RunWriter::create(dir, batch.span, packs.iter().copied(), entries_max)?;
    for entry in batch.entries(&packs) {
        writer.push(entry)?;
    }
    writer.finish()
}

/// Opens all good runs, oldest first, and deletes the rest.
fn open_runs(dir: &Path) -> Result<Vec<Arc<SortedRun>>, LocatorError> {
    let listed = fs::create_dir_all(dir).and_then(|()| list_runs(dir));
    let paths = listed.map_err(|error| write_error(dir, error))?;
    let mut runs: Vec<SortedRun> = Vec::new();
    for path in paths {
        match SortedRun::open(&path) {
            Ok(Some(run)) => runs.push(run),
            Ok(None) => delete(&path),
            Err(error) => {
                tracing::warn!(file = %path.display(), %error, "cannot read locator run; rebuilding it from the packs");
                delete(&path);
            }
        }
    }
    // Among runs that start at the same flush, the longest span sorts first, so a merged run precedes its inputs.
    runs.sort_by_key(|run| (run.tail.span.first, u64::MAX - run.tail.span.last));
    let mut current: Vec<Arc<SortedRun>> = Vec::new();
    for run in runs {
        match current.last() {
            Some(last) if last.tail.span.contains(run.tail.span) => delete(&run.path),
            _ => current.push(Arc::new(run)),
        }
    }
    Ok(current)
}

/// The runs in `dir`; unfinished ones are deleted, other files left alone.
fn list_runs(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        match path.extension().and_then(|extension| extension.to_str()) {
            Some("run") => paths.push(path),
            Some(TEMPORARY_EXTENSION) => delete(&path),
            Some(_) | None => {}
        }
    }
    Ok(paths)
}

/// Deletes an obsolete file. On failure, the next open retries.
fn delete(path: &Path) {
    let _ = fs::remove_file(path);
}
