//! Appends records to packs, and updates the store's size and its locator.
//!
//! Sealing a pack marks it as applied, so crash recovery skips it. Each unsealed pack has one writer, which is checked
//! out of a pool. A pack whose writer is back in the pool may be sealed at any time, so its rows must be in the index
//! by then.

use crate::error::Result;
use crate::hash::ChunkId;
use crate::index::NarRow;
use crate::lease::Lease;
use crate::locator::ChunkLocation;
use crate::manifest::{Manifest, ManifestEntry};
use crate::pack::FooterEntry;
use crate::pack::writer::PackWriter;
use crate::pack_id::PackId;
use crate::record::{HEADER_LEN, ImportedManifest, MetadataRow, RecordHeader, RecordKind};
use crate::store::inner::StoreInner;
use crate::store::timeline::now;

pub(crate) struct RecordAppender<'a> {
    store: &'a StoreInner,
    writer: Option<PackWriter>,
}

impl<'a> RecordAppender<'a> {
    pub(crate) fn new(store: &'a StoreInner) -> RecordAppender<'a> {
        RecordAppender {
            store,
            writer: None,
        }
    }

    /// Stores a frame unless an undamaged copy exists, and returns its location. The lease protects the chunk from
    /// garbage collection. It is durable after [`StoreInner::sync`].
    pub(crate) fn chunk(
        &mut self,
        lease: &Lease,
        entry: &ManifestEntry,
        frame: &[u8],
        cap: CapEnforcement,
    ) -> Result<(ChunkLocation, ChunkWriteOutcome)> {
        if let Some(at) = self.store.locate(lease, &entry.id)? {
            return Ok((at, ChunkWriteOutcome::AlreadyStored));
        }
        let len = (HEADER_LEN + frame.len()) as u64;
        if cap == CapEnforcement::Enforced && !self.store.fits_without_eviction(len)? {
            // Return the writer first, so its pack's garbage can be collected too.
            self.check_in();
            self.store.make_space(len)?;
        }
        self.append_chunk_copy(Some(lease), entry.id, entry.raw_len, frame)
            .map(|at| (at, ChunkWriteOutcome::NewlyStored))
    }

    /// Stores a frame regardless of other copies and the size cap, because collection copies before it deletes.
    pub(crate) fn append_chunk_copy(
        &mut self,
        lease: Option<&Lease>,
        id: ChunkId,
        raw_len: u32,
        frame: &[u8],
    ) -> Result<ChunkLocation> {
        let header = RecordHeader::new(RecordKind::Chunk, *id.as_bytes(), raw_len, frame);
        let (pack, entry) = self.record(&header, frame)?;
        if let Some(lease) = lease {
            // This cannot fail, because garbage collection never picks a pack that is being written.
            lease.retain_chunk(&id, pack, || true);
        }
        let at = entry.location(pack);
        self.store.packs.record_chunk(pack, id, entry.record_len());
        self.store.locator.insert(id, at);
        self.seal_if_full()?;
        Ok(at)
    }

    /// Stores a manifest and records it in the index.
    pub(crate) fn manifest(&mut self, manifest: &Manifest) -> Result<()> {
        self.store.writable_index()?.reserve_space(NAR_ROW_LEN)?;
        // `timeline` corrects ages for jumps of the clock, and must know that a time was stored since the last jump.
        self.store.timeline.mark_used();
        let imported = ImportedManifest {
            seq: self.store.seq.next()?,
            imported_at: now(),
            manifest: &manifest.encode(),
        };
        let row = self.manifest_copy(manifest, &imported)?;
        self.store.index()?.put_nar(manifest.nar_hash(), row)?;
        self.seal_if_full()
    }

    /// Stores a manifest with a given number and time, as when it is moved. The caller puts the result in the index.
    pub(crate) fn manifest_copy(
        &mut self,
        manifest: &Manifest,
        imported: &ImportedManifest<'_>,
    ) -> Result<NarRow> {
        let key = *manifest.nar_hash().as_bytes();
        let body = imported.encode();
        let header = RecordHeader::new(RecordKind::Manifest, key, body.len() as u32, &body);
        self.record_seq(imported.seq)?;
        let (pack, entry) = self.record(&header, &body)?;
        Ok(NarRow::new(manifest, imported, pack, &entry))
    }

    /// Stores a row. The caller applies it to the index, and seals only after that.
    pub(crate) fn row(&mut self, row: &MetadataRow) -> Result<()> {
        let body = row.encode();
        let header = RecordHeader::new(RecordKind::MetadataRow, [0; 32], body.len() as u32, &body);
        self.record_seq(row.seq)?;
        self.record(&header, &body)?;
        Ok(())
    }

    /// Seals the pack if it has reached its length. Its rows must have been applied.
    pub(crate) fn seal_if_full(&mut self) -> Result<()> {
        let store = self.store;
        let full = self.writer.take_if(|writer| store.packs.is_full(writer));
        full.map_or(Ok(()), |writer| store.seal(writer))
    }

    fn record(&mut self, header: &RecordHeader, body: &[u8]) -> Result<(PackId, FooterEntry)> {
        let writer = self.writer()?;
        let pack = writer.file().id;
        let entry = writer.append(header, body)?;
        let len = writer.len();
        self.store.packs.set_len(pack, len);
        self.store.size.add(entry.record_len());
        Ok((pack, entry))
    }

    /// Widens the range of row numbers that is tracked for the current pack to include `seq`. Garbage collection keeps
    /// a row that records a removal only while another pack's range shows that the removed row may still be on disk.
    fn record_seq(&mut self, seq: u64) -> Result<()> {
        let pack = self.writer()?.file().id;
        self.store.packs.record_seq(pack, seq);
        Ok(())
    }

    fn writer(&mut self) -> Result<&mut PackWriter> {
        Ok(match &mut self.writer {
            Some(writer) => writer,
            none => none.insert(self.store.packs.check_out_writer()?),
        })
    }

    /// Gives the writer back. Its rows must have been applied.
    fn check_in(&mut self) {
        if let Some(writer) = self.writer.take() {
            self.store.packs.check_in(writer);
        }
    }
}

impl Drop for RecordAppender<'_> {
    fn drop(&mut self) {
        self.check_in();
    }
}

/// Bytes that a NAR's row in the index may take.
const NAR_ROW_LEN: u64 = 256;

/// Whether a write must fit under the size cap. A NAR's file listing is exempt, so that no import fails at its end.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CapEnforcement {
    Enforced,
    Ignored,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChunkWriteOutcome {
    AlreadyStored,
    NewlyStored,
}

impl StoreInner {
    /// Makes all records written so far durable.
    pub(crate) fn sync(&self) -> Result<()> {
        let packs = self.packs.open_files();
        packs.iter().try_for_each(|pack| pack.sync())
    }

    /// Seals every idle pack. No writer may have unapplied rows, which is true between commits.
    pub(crate) fn seal_idle(&self) -> Result<()> {
        let mut outcome = Ok(());
        for writer in self.packs.take_idle() {
            outcome = outcome.and(self.seal(writer));
        }
        outcome
    }

    fn seal(&self, mut writer: PackWriter) -> Result<()> {
        if let Err(error) = writer.seal() {
            // The pack is still intact: it accepts more records, or is sealed at the next open.
            self.packs.check_in(writer);
            return Err(error);
        }
        let pack = writer.file().id;
        self.locator.mark_pack_complete(pack);
        self.index()?
            .mark_applied(pack, self.packs.seqs_of_open(pack))?;
        self.packs.mark_sealed(writer);
        Ok(())
    }
}
