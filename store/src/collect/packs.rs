//! The part of garbage collection that frees disk space: it chooses packs with enough dead records as victims, copies
//! their live records, and deletes them.

use std::collections::BTreeSet;

use crate::cap_thresholds::EvictionThresholds;
use crate::collect::live::{LiveHashSet, LiveRecordKey};
use crate::collect::throttle::RewriteThrottle;
use crate::collect::{CollectReport, CollectionOptions, UnreferencedNarScan};
use crate::error::Result;
use crate::hash::{ChunkId, NarHash};
use crate::index::{NarRow, SeqRange};
use crate::locator::ChunkLocation;
use crate::pack::scan::read_contents;
use crate::pack::{FooterEntry, PackFile};
use crate::pack_id::PackId;
use crate::record::{ImportedManifest, MetadataRow, RecordKind};
use crate::store::append::RecordAppender;
use crate::store::inner::StoreInner;
use crate::store::progress::CollectionProgress;

/// `len` is the file's length. Unlike `dead_bytes`, `garbage` also counts the bytes that belong to no listed record.
struct PackUsage {
    pack: PackId,
    len: u64,
    live_bytes: u64,
    dead_bytes: u64,
}

impl PackUsage {
    fn empty(pack: PackId, len: u64) -> Self {
        Self {
            pack,
            len,
            live_bytes: 0,
            dead_bytes: 0,
        }
    }

    fn garbage(&self) -> u64 {
        self.len.saturating_sub(self.live_bytes)
    }
}

impl CollectReport {
    /// Counts a pack that is deleted after `copied` of its bytes were copied.
    fn count_pack(&mut self, victim: &PackUsage, copied: u64) {
        self.copied_bytes += copied;
        self.freed_bytes += victim.len.saturating_sub(copied);
        match copied {
            0 => self.deleted_packs += 1,
            _ => self.rewritten_packs += 1,
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ChunkLivenessRule {
    /// A stored copy of a chunk is live if the chunk is in use. This is cheap, but counts duplicates as live.
    Chunk,
    /// A stored copy is live if the chunk is in use, and lookups find no intact copy elsewhere.
    Copy,
}

impl StoreInner {
    /// Rewrites the packs with enough garbage; with `thresholds`, only until the target size is reached. Returns the
    /// garbage bytes that cannot be freed yet, because their packs are leased or still being written.
    pub(super) fn rewrite_packs(
        &self,
        options: &CollectionOptions,
        scan: &UnreferencedNarScan,
        thresholds: Option<EvictionThresholds>,
        report: &mut CollectReport,
    ) -> Result<u64> {
        // The chunks of unsealed packs are listed first, so that each is either in the live set or really garbage.
        let being_written = self.packs.open_chunks();
        let live = self.live_chunks(&scan.unreferenced)?;
        let victims = self.choose_victims(options, scan, &live)?;
        let condemned = self.leases.condemn(victims.iter().map(|pack| pack.pack));
        let leased = victims
            .iter()
            .filter(|victim| !condemned.contains(&victim.pack));
        let dead = being_written
            .iter()
            .filter(|(id, _)| !live.contains(id.as_bytes()));
        let deferred_garbage = leased.clone().map(PackUsage::garbage).sum::<u64>()
            + dead.map(|(_, len)| len).sum::<u64>();
        report.leased_packs += leased.count() as u64;
        self.rewrite_and_release(&victims, &condemned, thresholds, report)?;
        Ok(deferred_garbage)
    }

    /// Rewrites packs, omitting their damaged records.
    pub(crate) fn rewrite_damaged(&self, packs: &BTreeSet<PackId>) -> Result<()> {
        let sealed = self.packs.sealed();
        let victims: Vec<PackUsage> = packs
            .iter()
            .filter_map(|pack| Some(PackUsage::empty(*pack, *sealed.get(pack)?)))
            .collect();
        let condemned = self.leases.condemn(packs.iter().copied());
        self.rewrite_and_release(&victims, &condemned, None, &mut CollectReport::default())
    }

    /// Rewrites the condemned packs, and lifts the condemnation even after an error, so that the rest is usable again.
    fn rewrite_and_release(
        &self,
        victims: &[PackUsage],
        condemned: &BTreeSet<PackId>,
        thresholds: Option<EvictionThresholds>,
        report: &mut CollectReport,
    ) -> Result<()> {
        let outcome = self.rewrite_condemned(victims, condemned, thresholds, report);
        self.update_progress(report, 0);
        self.leases.release_condemned(condemned);
        // The cache of NARs' chunk locations may point into deleted packs.
        self.nars.clear();
        outcome
    }

    /// Whether a damaged chunk or manifest is in use and has no other copy. The 0 is a dummy: it matters only for rows.
    pub(crate) fn is_needed(
        &self,
        pack: &PackFile,
        entry: &FooterEntry,
        live: &LiveHashSet,
    ) -> Result<bool> {
        self.is_live(pack, entry, live, ChunkLivenessRule::Copy, 0)
    }

    /// Dry run of [`rewrite_packs`](Self::rewrite_packs), as if unreferenced NARs were dropped and all packs sealed.
    pub(super) fn dry_run_packs(
        &self,
        options: &CollectionOptions,
        scan: &UnreferencedNarScan,
        report: &mut CollectReport,
    ) -> Result<u64> {
        let mut deferred_garbage = 0;
        for victim in self.choose_victims(options, scan, &self.live_chunks(&scan.unreferenced)?)? {
            if self.leases.is_pinned(&victim.pack) {
                report.leased_packs += 1;
                deferred_garbage += victim.garbage();
                continue;
            }
            report.count_pack(&victim, victim.live_bytes);
        }
        Ok(deferred_garbage)
    }

    /// Rewrites the `victims` that are `condemned`, in order. With `thresholds`, it stops at their target size.
    fn rewrite_condemned(
        &self,
        victims: &[PackUsage],
        condemned: &BTreeSet<PackId>,
        thresholds: Option<EvictionThresholds>,
        report: &mut CollectReport,
    ) -> Result<()> {
        if condemned.is_empty() {
            return Ok(());
        }
        // Data may have come into use since the victims were chosen. Now that they are condemned, no more can.
        let live = self.live_chunks(&BTreeSet::new())?;
        let mut out = RecordAppender::new(self);
        let victims = victims
            .iter()
            .filter(|victim| condemned.contains(&victim.pack));
        for (index, victim) in victims.enumerate() {
            self.update_progress(report, condemned.len() - index);
            if thresholds.is_some_and(|thresholds| self.size.total() <= thresholds.target) {
                break;
            }
            if !self.may_copy_from(victim) {
                continue;
            }
            let copied = self.rewrite(victim, &live, &mut out)?;
            self.measure_size();
            report.count_pack(victim, copied);
        }
        Ok(())
    }

    fn update_progress(&self, report: &CollectReport, packs_left: usize) {
        let packs_done = report.deleted_packs + report.rewritten_packs;
        *self.collect_progress.lock() = CollectionProgress {
            packs_done,
            packs: packs_done + packs_left as u64,
            freed_bytes: report.freed_bytes,
        };
    }

    /// Whether there is space below the cap to copy a pack's live records.
    ///
    /// An oversized pack, or a store above its cap, was written before the cap was set, so there may never be space
    /// below the cap. The pack is then rewritten if the disk has any space for it, since that frees more than it takes.
    fn may_copy_from(&self, victim: &PackUsage) -> bool {
        if victim.live_bytes == 0 {
            return true;
        }
        let Some(thresholds) = self.eviction_thresholds() else {
            return true;
        };
        let total = self.size.total();
        let predates_cap = victim.len > 2 * self.options.pack_len_target
            || self.options.size_cap.is_some_and(|cap| total > cap);
        total + victim.live_bytes <= thresholds.cap
            || (predates_cap && self.fits_on_disk_with_reserve(victim.live_bytes))
    }

    /// The sealed packs that are mostly dead, are small and many, or with `full` have any garbage. Cheapest first.
    fn choose_victims(
        &self,
        options: &CollectionOptions,
        scan: &UnreferencedNarScan,
        live: &LiveHashSet,
    ) -> Result<Vec<PackUsage>> {
        let rule = if options.full {
            ChunkLivenessRule::Copy
        } else {
            ChunkLivenessRule::Chunk
        };
        let mut usages = Vec::new();
        for (pack, len) in self.packs.sealed() {
            usages.push(match self.packs.file(pack)? {
                Some(file) => {
                    let entries = read_contents(&file)?.entries;
                    self.measure_usage(&file, len, &entries, scan, live, rule)?
                }
                None => PackUsage::empty(pack, len),
            });
        }
        if options.dry_run {
            // A real collection would seal these first.
            for (file, entries) in self.packs.idle() {
                usages.push(self.measure_usage(&file, file.len()?, &entries, scan, live, rule)?);
            }
        }
        let small = usages.iter().filter(|pack| self.is_small(pack)).count();
        let is_worth_rewriting = |pack: &PackUsage| {
            let share = pack.live_bytes as f64 / (pack.live_bytes + pack.dead_bytes).max(1) as f64;
            share < self.options.compact_below
                || (options.full && pack.dead_bytes > 0)
                || (small > SMALL_PACKS_MAX && self.is_small(pack))
        };
        usages.retain(is_worth_rewriting);
        usages.sort_by_key(|pack| (pack.live_bytes, pack.pack));
        Ok(usages)
    }

    fn is_small(&self, pack: &PackUsage) -> bool {
        pack.len < self.options.pack_len_target / 8
    }

    fn measure_usage(
        &self,
        file: &PackFile,
        len: u64,
        entries: &[FooterEntry],
        scan: &UnreferencedNarScan,
        live: &LiveHashSet,
        rule: ChunkLivenessRule,
    ) -> Result<PackUsage> {
        let mut usage = PackUsage::empty(file.id, len);
        let oldest_elsewhere = self.oldest_seq_outside(file.id)?;
        for entry in entries {
            // `live` and `scan` already list most live manifests and rows, which saves a slow lookup in the index.
            let was_seen = match entry.kind {
                RecordKind::Manifest => live.contains_record(LiveRecordKey::Manifest {
                    pack: file.id,
                    offset: entry.offset,
                }),
                RecordKind::MetadataRow => file.read_row(entry)?.is_some_and(|row| {
                    scan.rows
                        .contains_record(LiveRecordKey::Row { seq: row.seq })
                }),
                RecordKind::Chunk | RecordKind::Footer => false,
            };
            if was_seen || self.is_live(file, entry, live, rule, oldest_elsewhere)? {
                usage.live_bytes += entry.record_len()
            } else {
                usage.dead_bytes += entry.record_len()
            }
        }
        Ok(usage)
    }

    /// Whether a record must be kept. The index can be rebuilt from the rows, so a row that removes something is needed
    /// while another pack may have the older row that added it. `oldest_elsewhere` is the lowest row number there.
    fn is_live(
        &self,
        pack: &PackFile,
        entry: &FooterEntry,
        live: &LiveHashSet,
        rule: ChunkLivenessRule,
        oldest_elsewhere: u64,
    ) -> Result<bool> {
        match entry.kind {
            RecordKind::Chunk => {
                let id = ChunkId::from_bytes(entry.key);
                let here = entry.location(pack.id);
                Ok(live.contains(id.as_bytes())
                    && (rule == ChunkLivenessRule::Chunk || !self.has_other_copy(&id, &here)?))
            }
            RecordKind::Manifest => {
                let row = self.index()?.nar(&NarHash::from_bytes(entry.key))?;
                Ok(row.is_some_and(|row| row.pack == pack.id && row.offset == entry.offset))
            }
            RecordKind::MetadataRow => match pack.read_row(entry)? {
                Some(row) => self.index()?.is_current(&row, oldest_elsewhere),
                None => Ok(false),
            },
            RecordKind::Footer => Ok(false),
        }
    }

    /// Whether an undamaged copy of the chunk is served from a location other than `here`.
    fn has_other_copy(&self, id: &ChunkId, here: &ChunkLocation) -> Result<bool> {
        let mut last = None;
        while let Some(served) = self.lookup(id)?.filter(|served| served != here) {
            // Reading a damaged copy quarantines it, so the next lookup skips it.
            if self.read_frame(id, &served)?.is_some() {
                return Ok(true);
            }
            // The same copy came up twice, so another lookup would not get further.
            if last.replace(served) == Some(served) {
                break;
            }
        }
        Ok(false)
    }

    /// Copies a pack's live records, syncs them and deletes the pack. Returns the bytes copied.
    fn rewrite(
        &self,
        victim: &PackUsage,
        live: &LiveHashSet,
        out: &mut RecordAppender<'_>,
    ) -> Result<u64> {
        let Some(file) = self.packs.file(victim.pack)? else {
            return Ok(0);
        };
        let oldest_elsewhere = self.oldest_seq_outside(victim.pack)?;
        let mut copied = 0;
        let mut moved = Vec::new();
        let mut throttle = RewriteThrottle::begin();
        for entry in read_contents(&file)?.entries {
            if !self.is_live(
                &file,
                &entry,
                live,
                ChunkLivenessRule::Copy,
                oldest_elsewhere,
            )? {
                // The row leaves the packs for good, so the index drops what it still knows of it.
                if let Some(row) = file.read_row(&entry)? {
                    self.index()?.forget(&row)?;
                }
            } else if self.copy_record(&file, &entry, out, &mut moved)? {
                copied += entry.record_len();
                self.throttle_rewrite(&mut throttle, entry.record_len())?;
            }
        }
        // The copies and the index's pointers to them must be durable before the originals go, or a crash loses data.
        self.sync()?;
        let index = self.writable_index()?;
        index.reserve_space_for_removal(moved.len() as u64 * MANIFEST_MOVED_LEN)?;
        for (hash, row) in moved {
            index.put_nar(&hash, row)?;
        }
        index.flush()?;
        out.seal_if_full()?;
        self.locator.drop_pack(victim.pack);
        self.packs.delete(victim.pack)?;
        self.packs.sync_removal(victim.pack)?;
        index.remove_pack(victim.pack)?;
        Ok(copied)
    }

    /// Copies a record, and adds a manifest's new location to `moved`. Returns `false` if the record is damaged.
    fn copy_record(
        &self,
        pack: &PackFile,
        entry: &FooterEntry,
        out: &mut RecordAppender<'_>,
        moved: &mut Vec<(NarHash, NarRow)>,
    ) -> Result<bool> {
        let Some((header, body)) = pack.read_record(entry)? else {
            if entry.kind == RecordKind::Chunk {
                self.quarantine(&ChunkId::from_bytes(entry.key), &entry.location(pack.id))?;
            }
            return Ok(false);
        };
        match entry.kind {
            RecordKind::Chunk => {
                let id = ChunkId::from_bytes(entry.key);
                out.append_chunk_copy(None, id, header.raw_len, &body)?;
            }
            RecordKind::Manifest => {
                let Some((imported, manifest)) = ImportedManifest::decode_full(&body) else {
                    return Ok(false);
                };
                let row = out.manifest_copy(&manifest, &imported)?;
                moved.push((*manifest.nar_hash(), row));
            }
            RecordKind::MetadataRow => match MetadataRow::decode(&body) {
                Some(row) => out.row(&row)?,
                None => return Ok(false),
            },
            RecordKind::Footer => return Ok(false),
        }
        Ok(true)
    }

    /// The lowest row number in any other pack. If a pack's range is unknown it is 0, which keeps all removal rows.
    fn oldest_seq_outside(&self, pack: PackId) -> Result<u64> {
        let mut row_ranges = self.packs.open_seqs();
        row_ranges.extend(self.index()?.applied()?);
        let others = self.packs.ids().into_iter().filter(|id| *id != pack);
        let oldest = |id| row_ranges.get(&id).map_or(0, |range: &SeqRange| range.min);
        Ok(others.map(oldest).min().unwrap_or(u64::MAX))
    }
}

/// Bytes the index writes to record a manifest's new location.
const MANIFEST_MOVED_LEN: u64 = 128;
/// Small packs beyond this number are merged.
const SMALL_PACKS_MAX: usize = 8;
