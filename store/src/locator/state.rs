//! The in-memory state of the locator. It does no I/O, and is kept under one lock.
//!
//! A pack's entries start in `filling`, and move to `complete` when all are inserted. A flush then freezes them and
//! writes them to a run. A chunk may have several copies.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::mem::take;
use std::sync::Arc;

use crate::hash::ChunkId;
use crate::locator::location::ChunkLocation;
use crate::locator::page::PageEntry;
use crate::locator::run::{FlushSpan, SortedRun};
use crate::pack_id::PackId;

#[derive(Debug, Default)]
pub(super) struct LocatorState {
    /// Entries of packs that are being filled.
    filling: UnflushedChunkLocations,
    /// Entries of complete packs, to be written to a run.
    complete: UnflushedChunkLocations,
    /// Entries that are being written to a run.
    frozen: Option<Arc<FlushBatch>>,
    /// Oldest first. Copy-on-write, so readers can keep a snapshot.
    runs: Arc<Vec<Arc<SortedRun>>>,
    /// Every pack seen since opening, even deleted ones. Each takes 40 bytes of memory.
    packs: HashMap<PackId, PackIndexingStatus>,
    /// Damaged copies that lookups skip, by chunk, pack and offset.
    hidden_copies: HashSet<(ChunkId, PackId, u32)>,
    next_age: u32,
    next_flush: u64,
    /// Counts changes that removed entries or runs. If it grew during a lookup that missed, the chunk may have moved.
    removals: u64,
}

/// Entries in memory: by id, then pack, oldest first.
type UnflushedChunkLocations = BTreeMap<MemoryEntryKey, ChunkLocation>;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct MemoryEntryKey {
    id: ChunkId,
    /// Packs are numbered as they begin to fill, so a higher number means a newer pack.
    age: u32,
    offset: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PackIndexingStatus {
    /// Some or all of its entries are missing.
    Absent,
    /// Its entries are being inserted.
    Filling { age: u32 },
    /// All its entries are in memory.
    Complete { entries: u32 },
    /// All its entries are in an undamaged run.
    Covered,
    /// The pack was deleted.
    Dead,
}

/// Complete packs being flushed to a run.
#[derive(Debug)]
pub(super) struct FlushBatch {
    entries: UnflushedChunkLocations,
    packs: BTreeSet<PackId>,
    pub(super) span: FlushSpan,
}

/// The runs to search for a chunk that is not in memory.
pub(super) struct RunsSnapshot {
    pub(super) runs: Arc<Vec<Arc<SortedRun>>>,
    /// The value of [`LocatorState::removals`] when the snapshot was taken.
    pub(super) removals: u64,
}

impl LocatorState {
    /// The state after opening these runs, oldest first.
    pub(super) fn new(runs: Vec<Arc<SortedRun>>) -> Self {
        let listed = runs.iter().flat_map(|run| &run.tail.packs);
        let packs = listed
            .map(|pack| (pack.id, PackIndexingStatus::Covered))
            .collect();
        let last_flush = runs.iter().map(|run| run.tail.span.last).max();
        Self {
            packs,
            next_flush: last_flush.map_or(0, |last| last + 1),
            runs: Arc::new(runs),
            ..Self::default()
        }
    }

    pub(super) fn insert(&mut self, id: ChunkId, at: ChunkLocation) {
        let age = match self
            .packs
            .entry(at.pack)
            .or_insert(PackIndexingStatus::Absent)
        {
            PackIndexingStatus::Complete { .. }
            | PackIndexingStatus::Covered
            | PackIndexingStatus::Dead => return,
            PackIndexingStatus::Filling { age } => *age,
            absent @ PackIndexingStatus::Absent => {
                let age = self.next_age;
                self.next_age = age.saturating_add(1);
                *absent = PackIndexingStatus::Filling { age };
                age
            }
        };
        let offset = at.offset;
        self.filling.insert(MemoryEntryKey { id, age, offset }, at);
    }

    /// Moves a pack's entries from `filling` to `complete`. A damaged run that also had them may then be dropped.
    pub(super) fn complete_pack(&mut self, pack: PackId) {
        let status = self.packs.entry(pack).or_insert(PackIndexingStatus::Absent);
        if matches!(
            status,
            PackIndexingStatus::Absent | PackIndexingStatus::Filling { .. }
        ) {
            let mut entries = 0;
            for (key, at) in self.filling.iter().filter(|(_, at)| at.pack == pack) {
                self.complete.insert(*key, *at);
                entries += 1;
            }
            self.filling.retain(|_, at| at.pack != pack);
            *status = PackIndexingStatus::Complete { entries };
            self.release_damaged_runs();
        }
    }

    pub(super) fn drop_pack(&mut self, pack: PackId) {
        self.packs.insert(pack, PackIndexingStatus::Dead);
        self.remove_dead();
    }

    pub(super) fn retain_packs(&mut self, live: &BTreeSet<PackId>) {
        for (pack, status) in &mut self.packs {
            if !live.contains(pack) {
                *status = PackIndexingStatus::Dead;
            }
        }
        self.remove_dead();
    }

    /// Drops what is known of deleted packs. Their entries in `complete` and in runs are only skipped by lookups.
    fn remove_dead(&mut self) {
        let live = |pack: &PackId| self.packs.get(pack) != Some(&PackIndexingStatus::Dead);
        self.filling.retain(|_, at| live(&at.pack));
        self.hidden_copies.retain(|(_, pack, _)| live(pack));
        self.removals += 1;
        self.release_damaged_runs();
    }

    pub(super) fn hide_copy(&mut self, id: ChunkId, at: &ChunkLocation) {
        self.hidden_copies.insert((id, at.pack, at.offset));
        self.removals += 1;
    }

    pub(super) fn restore_copies(&mut self, pack: PackId) {
        self.hidden_copies
            .retain(|(_, copy_pack, _)| *copy_pack != pack);
    }

    pub(super) fn is_live(&self, pack: PackId) -> bool {
        !matches!(self.packs.get(&pack), None | Some(PackIndexingStatus::Dead))
    }

    pub(super) fn fully_indexed_packs(&self) -> BTreeSet<PackId> {
        let is_indexed = |status: &PackIndexingStatus| {
            matches!(
                status,
                PackIndexingStatus::Complete { .. } | PackIndexingStatus::Covered
            )
        };
        let packs = self.packs.iter().filter(|(_, status)| is_indexed(status));
        packs.map(|(pack, _)| *pack).collect()
    }

    /// Whether lookups may return this copy.
    pub(super) fn is_servable(&self, id: &ChunkId, at: &ChunkLocation) -> bool {
        let is_hidden = || self.hidden_copies.contains(&(*id, at.pack, at.offset));
        self.is_live(at.pack) && (self.hidden_copies.is_empty() || !is_hidden())
    }

    /// Finds a copy in memory. `Err` is no failure: it has the runs that the caller must search, outside of the lock.
    pub(super) fn find(&self, id: &ChunkId) -> Result<ChunkLocation, RunsSnapshot> {
        let frozen = self.frozen.as_ref().map(|batch| &batch.entries);
        let maps = [Some(&self.filling), Some(&self.complete), frozen];
        maps.into_iter()
            .flatten()
            .flat_map(|entries| copies(entries, *id))
            .find(|at| self.is_servable(id, at))
            .ok_or_else(|| RunsSnapshot {
                runs: Arc::clone(&self.runs),
                removals: self.removals,
            })
    }

    pub(super) fn removals(&self) -> u64 {
        self.removals
    }

    /// Number of entries in live packs, counting every copy of a chunk.
    pub(super) fn len(&self) -> u64 {
        // Count by pack, because entries of dead packs stay in memory until the next flush.
        let complete = self.packs.values().map(|status| match status {
            PackIndexingStatus::Complete { entries } => u64::from(*entries),
            _ => 0,
        });
        let in_runs = self.runs.iter().map(|run| self.live_entries(run));
        self.filling.len() as u64 + complete.sum::<u64>() + in_runs.sum::<u64>()
    }

    pub(super) fn intact_runs(&self) -> impl Iterator<Item = &Arc<SortedRun>> {
        self.runs.iter().filter(|run| !run.is_damaged())
    }

    pub(super) fn live_entries(&self, run: &SortedRun) -> u64 {
        let live = run.tail.packs.iter().filter(|pack| self.is_live(pack.id));
        live.map(|pack| u64::from(pack.entries)).sum()
    }

    /// Entries that the next flush would write.
    pub(super) fn complete_len(&self) -> usize {
        self.complete.len()
    }

    /// Takes the complete packs out for a flush; `None` if there are none.
    pub(super) fn begin_flush(&mut self) -> Option<Arc<FlushBatch>> {
        let complete = self
            .packs
            .iter()
            .filter(|(_, status)| matches!(status, PackIndexingStatus::Complete { .. }));
        let packs: BTreeSet<PackId> = complete.map(|(pack, _)| *pack).collect();
        let entries = take(&mut self.complete);
        if packs.is_empty() {
            return None;
        }
        let first = self.next_flush;
        let span = FlushSpan { first, last: first };
        let batch = Arc::new(FlushBatch {
            entries,
            packs,
            span,
        });
        self.frozen = Some(Arc::clone(&batch));
        Some(batch)
    }

    /// Ends a flush: its entries are in `run` now.
    pub(super) fn finish_flush(&mut self, batch: &FlushBatch, run: SortedRun) {
        self.frozen = None;
        self.next_flush = batch.span.last + 1;
        Arc::make_mut(&mut self.runs).push(Arc::new(run));
        for pack in &batch.packs {
            if let Some(status @ PackIndexingStatus::Complete { .. }) = self.packs.get_mut(pack) {
                *status = PackIndexingStatus::Covered;
            }
        }
    }

    /// Ends a flush that failed: its entries stay in memory.
    pub(super) fn abort_flush(&mut self, batch: &FlushBatch) {
        self.frozen = None;
        self.complete.extend(&batch.entries);
    }

    /// Replaces adjacent runs with `new`.
    pub(super) fn replace_runs(&mut self, old: &[Arc<SortedRun>], new: Option<SortedRun>) {
        self.removals += 1;
        let is_old = |run: &Arc<SortedRun>| old.iter().any(|old| Arc::ptr_eq(old, run));
        let runs = Arc::make_mut(&mut self.runs);
        let at = runs.iter().position(is_old).unwrap_or(runs.len());
        runs.retain(|run| !is_old(run));
        if let Some(run) = new {
            runs.insert(at, Arc::new(run));
        }
    }

    /// Marks a run as damaged, and the packs indexed only there as absent. Returns `false` if no pack is affected.
    ///
    /// The run's intact entries stay visible until all its packs are reinserted.
    pub(super) fn set_damaged(&mut self, run: &SortedRun) -> bool {
        if !run.is_damaged() {
            run.set_damaged();
            let intact_packs: HashSet<PackId> = self
                .intact_runs()
                .flat_map(|run| &run.tail.packs)
                .map(|pack| pack.id)
                .collect();
            for pack in &run.tail.packs {
                if let Some(status @ PackIndexingStatus::Covered) = self.packs.get_mut(&pack.id)
                    && !intact_packs.contains(&pack.id)
                {
                    *status = PackIndexingStatus::Absent;
                }
            }
            self.release_damaged_runs();
        }
        self.is_run_needed(run)
    }

    /// Whether there are packs whose entries may be in this damaged run only.
    fn is_run_needed(&self, run: &SortedRun) -> bool {
        use PackIndexingStatus::{Absent, Filling};
        run.tail.packs.iter().any(|pack| {
            let status = self.packs.get(&pack.id);
            matches!(status, Some(Absent | Filling { .. }))
        })
    }

    /// Removes the damaged runs whose packs have all been inserted again or deleted.
    fn release_damaged_runs(&mut self) {
        let spent = |run: &&Arc<SortedRun>| run.is_damaged() && !self.is_run_needed(run);
        let spent: Vec<Arc<SortedRun>> = self.runs.iter().filter(spent).cloned().collect();
        if !spent.is_empty() {
            self.replace_runs(&spent, None);
        }
    }

    pub(super) fn dead_runs(&self) -> Vec<Arc<SortedRun>> {
        let dead = |run: &&Arc<SortedRun>| !run.tail.packs.iter().any(|pack| self.is_live(pack.id));
        self.runs.iter().filter(dead).cloned().collect()
    }
}

impl FlushBatch {
    /// The packs, oldest first, and an upper bound on their entry count. Packs without entries come last.
    pub(super) fn packs(&self) -> (Vec<PackId>, u64) {
        let ages = self.entries.iter().map(|(key, at)| (key.age, at.pack));
        let by_age: BTreeMap<_, _> = ages.collect();
        let mut packs: Vec<PackId> = by_age.into_values().collect();
        packs.retain(|pack| self.packs.contains(pack));
        let filled: HashSet<PackId> = packs.iter().copied().collect();
        packs.extend(self.packs.iter().filter(|pack| !filled.contains(pack)));
        (packs, self.entries.len() as u64)
    }

    /// The entries by id, with each pack given as its index in `packs`. Entries of deleted packs are left out.
    pub(super) fn entries(&self, packs: &[PackId]) -> impl Iterator<Item = PageEntry> {
        let numbers: HashMap<PackId, u32> = packs.iter().copied().zip(0..).collect();
        self.entries.iter().filter_map(move |(key, at)| {
            Some(PageEntry {
                id: key.id,
                pack: *numbers.get(&at.pack)?,
                offset: at.offset,
                raw_len: at.raw_len,
                frame_len: at.frame_len,
            })
        })
    }
}

/// The copies of a chunk, youngest pack first.
fn copies(entries: &UnflushedChunkLocations, id: ChunkId) -> impl Iterator<Item = ChunkLocation> {
    let key = |age, offset| MemoryEntryKey { id, age, offset };
    let copies = entries.range(key(0, 0)..=key(u32::MAX, u32::MAX));
    copies.rev().map(|(_, at)| *at)
}
