//! Verifies a whole store.
//!
//! Checks every record's header and checksum, every chunk's BLAKE3, and then every NAR's SHA-256. Damaged data is
//! reported and quarantined, so a re-push heals it. [`VerifyOptions::repair`] also deletes it.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use crate::error::{Result, StoreError};
use crate::frame::FrameDecoder;
use crate::hash::{ChunkId, NarHash};
use crate::index::NarRow;
use crate::pack::scan::read_contents;
use crate::pack::{FooterEntry, PackFile};
use crate::record::{ImportedManifest, MetadataRow, PathRow, RecordKind};
use crate::sha256::Sha256;
use crate::store::Store;
use crate::store::inner::{StoreInner, footer_entry};

#[derive(Clone, Copy, Debug, Default)]
pub struct VerifyOptions {
    /// Drop damaged records and unmark NARs that are intact again.
    pub repair: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VerifyProgress {
    pub done: u64,
    pub total: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifyReport {
    pub packs: u64,
    pub records: u64,
    pub bytes: u64,
    pub nars: u64,
    /// Damaged records that are still needed and have no other copy.
    pub damaged_records: u64,
    /// Damaged records that are no longer needed.
    pub spare_records: u64,
    /// Damaged NARs and the paths that need them.
    pub damaged_nars: Vec<DamagedNar>,
    /// NARs whose damage was healed since it was found.
    pub healed_nars: u64,
}

/// A NAR that cannot be served completely.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct DamagedNar {
    pub nar_hash: NarHash,
    /// Paths that need it, as `cache/path`; push them again to heal it.
    pub paths: Vec<String>,
}

#[cfg(feature = "testing")]
impl VerifyReport {
    /// Whether all needed data is intact.
    pub fn is_clean(&self) -> bool {
        self.damaged_records == 0 && self.damaged_nars.is_empty()
    }
}

impl Store {
    /// Re-hashes every pack and NAR. Serving goes on meanwhile; collection waits. Damage is a finding, not an error.
    pub fn verify(
        &self,
        options: &VerifyOptions,
        progress: &mut dyn FnMut(VerifyProgress),
    ) -> Result<VerifyReport> {
        let store = &self.inner;
        let _housekeeping = store.housekeeping.lock();
        // Only sealed packs are checked, so the idle ones are sealed first.
        store.seal_idle()?;
        let packs = store.packs.sealed();
        let index = store.index()?;
        let nars: Vec<NarHash> = index.nars().map(|nar| Ok(nar?.0)).collect::<Result<_>>()?;
        drop(index);
        let total = (packs.len() + nars.len()) as u64;
        let mut at = VerifyProgress { done: 0, total };
        let mut report = VerifyReport::default();
        let mut scan = PackScanResult::default();
        for pack in packs.keys() {
            if let Some(file) = store.packs.file(*pack)? {
                store.verify_pack(&file, &mut scan, &mut report)?;
            }
            at.done += 1;
            progress(at);
        }
        // A NAR whose manifest has vanished is marked as damaged, but is no longer in the index.
        let mut bad: BTreeSet<NarHash> = store.damaged.read().iter().copied().collect();
        for hash in &nars {
            bad.remove(hash);
        }
        for hash in &nars {
            let row = store.index()?.nar(hash)?;
            if let Some(row) = row
                && !self.verify_nar(hash, &row, options, &mut report)?
            {
                bad.insert(*hash);
            }
            at.done += 1;
            progress(at);
        }
        report.damaged_nars = store.describe_damaged_nars(&bad)?;
        store.assess_damage(&scan, &mut report)?;
        if options.repair {
            store.drop_damaged_records(&scan)?;
        }
        Ok(report)
    }

    /// Whether a NAR is stored and matches its hash. A damaged NAR is hidden until it is pushed again.
    pub fn verify_stored_nar(&self, hash: &NarHash) -> Result<bool> {
        // Retry if a collection moved the NAR during the read.
        while let Some(row) = self.nar(hash)? {
            if self.inner.is_nar_intact(hash, &row)? {
                return Ok(true);
            }
            if self.inner.index()?.nar(hash)?.as_ref() == Some(&row) {
                self.inner.set_damaged(hash, true)?;
                return Ok(false);
            }
        }
        Ok(false)
    }

    /// Whether a NAR reads back with its hash. If it does not, it is marked as damaged. If it does, `repair` clears an
    /// earlier mark. Neither happens if the NAR was imported again during the check.
    fn verify_nar(
        &self,
        hash: &NarHash,
        row: &NarRow,
        options: &VerifyOptions,
        report: &mut VerifyReport,
    ) -> Result<bool> {
        report.nars += 1;
        let was_damaged = self.inner.is_damaged(hash);
        let is_intact = self.inner.is_nar_intact(hash, row)?;
        let unchanged =
            || Ok::<_, StoreError>(self.inner.index()?.nar(hash)?.as_ref() == Some(row));
        if was_damaged == is_intact && (options.repair || !is_intact) && unchanged()? {
            self.inner.set_damaged(hash, !is_intact)?;
            report.healed_nars += u64::from(is_intact);
        }
        Ok(is_intact)
    }
}

impl StoreInner {
    /// Checks each record of a pack, and quarantines damaged chunks. Notes the intact rows and the damage in `scan`.
    fn verify_pack(
        &self,
        pack: &Arc<PackFile>,
        scan: &mut PackScanResult,
        report: &mut VerifyReport,
    ) -> Result<()> {
        let mut decoder = FrameDecoder::default();
        let contents = read_contents(pack)?;
        report.packs += 1;
        report.bytes += contents.len;
        for entry in &contents.entries {
            report.records += 1;
            if is_intact(pack, entry, &mut decoder)? {
                scan.rows.extend(pack.read_row(entry)?.map(|row| row.seq));
                continue;
            }
            tracing::error!(pack = %pack.id, offset = entry.offset, kind = ?entry.kind, "damaged record");
            if entry.kind == RecordKind::Chunk {
                self.quarantine(&ChunkId::from_bytes(entry.key), &entry.location(pack.id))?;
            }
            scan.damaged.push((Arc::clone(pack), *entry));
        }
        Ok(())
    }

    /// Counts damaged records by whether something needs them.
    ///
    /// A damaged row's number is unreadable, so all such rows count as needed if the index has a row that no pack has.
    fn assess_damage(&self, scan: &PackScanResult, report: &mut VerifyReport) -> Result<()> {
        if scan.damaged.is_empty() {
            return Ok(());
        }
        let live = self.live_chunks(&BTreeSet::new())?;
        let row_lost = self.index()?.has_row_outside(&scan.rows)?;
        for (pack, entry) in &scan.damaged {
            let needed = match entry.kind {
                RecordKind::MetadataRow => row_lost,
                RecordKind::Chunk | RecordKind::Manifest | RecordKind::Footer => {
                    self.is_needed(pack, entry, &live)?
                }
            };
            report.damaged_records += u64::from(needed);
            report.spare_records += u64::from(!needed);
        }
        Ok(())
    }

    /// Writes the rows that survive only in the index to a pack, then rewrites damaged packs without their bad records.
    /// Skips packs that an upload or download is using.
    fn drop_damaged_records(&self, scan: &PackScanResult) -> Result<()> {
        if scan.damaged.is_empty() {
            return Ok(());
        }
        let mut kinds = scan.damaged.iter().map(|(_, entry)| entry.kind);
        if kinds.any(|kind| kind == RecordKind::MetadataRow) {
            // No other commit may run between reading and writing these rows, or a removed path would come back.
            self.commit_exclusively(|| self.index()?.rows_outside(&scan.rows))?;
        }
        let packs = scan.damaged.iter().map(|(pack, _)| pack.id).collect();
        self.rewrite_damaged(&packs)
    }

    /// Whether all chunks of a NAR can be read and make up the NAR; marks nothing.
    fn is_nar_intact(&self, hash: &NarHash, row: &NarRow) -> Result<bool> {
        let Some(manifest) = self.manifest_at(hash, row)? else {
            return Ok(false);
        };
        let lease = self.lease();
        let mut decoder = FrameDecoder::default();
        let mut digest = Sha256::default();
        let mut chunk = Vec::new();
        for entry in manifest.chunks() {
            let Some(at) = self.lookup(&entry.id)? else {
                return Ok(false);
            };
            lease.pin(at.pack);
            let Some(pack) = self.packs.file(at.pack)? else {
                return Ok(false);
            };
            let Some((header, frame)) = pack.read_record(&footer_entry(&entry.id, &at))? else {
                return Ok(false);
            };
            chunk.clear();
            let decoded = decoder.decode_into(&frame, entry.raw_len as usize, &mut chunk);
            if header.body_check != entry.frame_check || decoded.is_err() {
                return Ok(false);
            }
            digest.update(&chunk);
        }
        Ok(NarHash::from_bytes(digest.finish()) == *hash)
    }

    fn describe_damaged_nars(&self, bad: &BTreeSet<NarHash>) -> Result<Vec<DamagedNar>> {
        let mut damage: Vec<DamagedNar> = bad
            .iter()
            .map(|hash| DamagedNar {
                nar_hash: *hash,
                paths: Vec::new(),
            })
            .collect();
        if damage.is_empty() {
            return Ok(damage);
        }
        for row in self.index()?.all_paths() {
            let PathRow { cache, info, .. } = row?;
            if let Ok(at) = damage.binary_search_by_key(&info.nar_hash, |nar| nar.nar_hash) {
                damage[at].paths.push(format!("{cache}/{}", info.path));
            }
        }
        Ok(damage)
    }
}

#[derive(Default)]
struct PackScanResult {
    damaged: Vec<(Arc<PackFile>, FooterEntry)>,
    /// Sequence numbers of the intact rows.
    rows: HashSet<u64>,
}

/// Whether a record is intact and matches its key.
fn is_intact(pack: &PackFile, entry: &FooterEntry, decoder: &mut FrameDecoder) -> Result<bool> {
    let Some((_, body)) = pack.read_record(entry)? else {
        return Ok(false);
    };
    Ok(match entry.kind {
        RecordKind::Chunk => decoder
            .decode(&body, entry.raw_len as usize)
            .is_ok_and(|chunk| ChunkId::of(&chunk).as_bytes() == &entry.key),
        RecordKind::Manifest => ImportedManifest::decode_full(&body)
            .is_some_and(|(_, manifest)| manifest.nar_hash().as_bytes() == &entry.key),
        RecordKind::MetadataRow => MetadataRow::decode(&body).is_some(),
        RecordKind::Footer => false,
    })
}
