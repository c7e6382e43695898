//! Appends records through a checked-out pack writer and updates the store's bookkeeping.

use crate::error::Result;
use crate::hash::ChunkId;
use crate::index::NarRow;
use crate::lease::Lease;
use crate::locator::Location;
use crate::manifest::{Manifest, ManifestEntry};
use crate::pack::FooterEntry;
use crate::pack::writer::PackWriter;
use crate::pack_id::PackId;
use crate::record::{HEADER_LEN, ImportedManifest, RecordHeader, RecordKind, Row};
use crate::store::inner::Inner;
use crate::store::timeline::now;

/// A checked-out pack writer, returned to the set on drop.
pub(crate) struct Appender<'a> {
    store: &'a Inner,
    writer: Option<PackWriter>,
}

impl<'a> Appender<'a> {
    pub(crate) fn new(store: &'a Inner) -> Appender<'a> {
        Appender {
            store,
            writer: None,
        }
    }

    /// Stores a frame unless an undamaged copy exists, and returns its location.
    ///
    /// The lease retains the chunk. It is durable after [`StoreInner::sync`].
    pub(crate) fn chunk(
        &mut self,
        lease: &Lease,
        entry: &ManifestEntry,
        frame: &[u8],
        cap: Cap,
    ) -> Result<(Location, Stored)> {
        if let Some(at) = self.store.locate(lease, &entry.id)? {
            return Ok((at, Stored::Before));
        }
        let len = (HEADER_LEN + frame.len()) as u64;
        if cap == Cap::Enforced && !self.store.has_room(len)? {
            // Return the writer first, so its pack's garbage can be collected too.
            self.check_in();
            self.store.make_room(len)?;
        }
        self.chunk_copy(Some(lease), entry.id, entry.raw_len, frame)
            .map(|at| (at, Stored::Now))
    }

    /// Stores a frame regardless of other copies and the size cap, because collection copies before
    /// it deletes.
    pub(crate) fn chunk_copy(
        &mut self,
        lease: Option<&Lease>,
        id: ChunkId,
        raw_len: u32,
        frame: &[u8],
    ) -> Result<Location> {
        let header = RecordHeader::new(RecordKind::Chunk, *id.as_bytes(), raw_len, frame);
        let (pack, entry) = self.record(&header, frame)?;
        if let Some(lease) = lease {
            // A pack that is being written is never condemned.
            lease.hold_chunk(&id, pack, || true);
        }
        let at = entry.location(pack);
        self.store.packs.note_chunk(pack, id, entry.record_len());
        self.store.locator.insert(id, at);
        self.seal_if_full()?;
        Ok(at)
    }

    /// Stores a manifest and records it in the index.
    pub(crate) fn manifest(&mut self, manifest: &Manifest) -> Result<()> {
        self.store.writable_index()?.make_room(NAR_ROW_LEN)?;
        self.store.timeline.stamp();
        let imported = ImportedManifest {
            seq: self.store.seq.next()?,
            imported_at: now(),
            manifest: &manifest.encode(),
        };
        let row = self.manifest_copy(manifest, &imported)?;
        self.store.index()?.put_nar(manifest.nar_hash(), row)?;
        self.seal_if_full()
    }

    /// Stores an encoded manifest record. The caller indexes its location once it is durable.
    pub(crate) fn manifest_copy(
        &mut self,
        manifest: &Manifest,
        imported: &ImportedManifest<'_>,
    ) -> Result<NarRow> {
        let key = *manifest.nar_hash().as_bytes();
        let body = imported.encode();
        let header = RecordHeader::new(RecordKind::Manifest, key, body.len() as u32, &body);
        self.note_seq(imported.seq)?;
        let (pack, entry) = self.record(&header, &body)?;
        Ok(NarRow::new(manifest, imported, pack, &entry))
    }

    /// Stores a row. The caller applies it to the index once it is durable, and seals after that.
    pub(crate) fn row(&mut self, row: &Row) -> Result<()> {
        let body = row.encode();
        let header = RecordHeader::new(RecordKind::Row, [0; 32], body.len() as u32, &body);
        self.note_seq(row.seq)?;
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
        self.store.packs.grown(pack, len);
        self.store.size.add(entry.record_len());
        Ok((pack, entry))
    }

    /// Records the sequence number of a row about to be stored.
    fn note_seq(&mut self, seq: u64) -> Result<()> {
        let pack = self.writer()?.file().id;
        self.store.packs.note_seq(pack, seq);
        Ok(())
    }

    fn writer(&mut self) -> Result<&mut PackWriter> {
        Ok(match &mut self.writer {
            Some(writer) => writer,
            none => none.insert(self.store.packs.writer()?),
        })
    }

    /// Gives the writer back. Its rows must have been applied.
    fn check_in(&mut self) {
        if let Some(writer) = self.writer.take() {
            self.store.packs.check_in(writer);
        }
    }
}

impl Drop for Appender<'_> {
    fn drop(&mut self) {
        self.check_in();
    }
}

/// Bytes that a NAR's row in the index may take.
const NAR_ROW_LEN: u64 = 256;

/// Whether a write must fit under the size cap. Chunks that complete stored data need not.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cap {
    Enforced,
    Ignored,
}

/// Whether a chunk was in the store already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stored {
    Before,
    Now,
}

impl Inner {
    /// Makes all records written so far durable.
    pub(crate) fn sync(&self) -> Result<()> {
        let packs = self.packs.open_files();
        packs.iter().try_for_each(|pack| pack.sync())
    }

    /// Seals every idle pack.
    ///
    /// No writer may have unapplied rows, which is true between commits.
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
        self.locator.pack_complete(pack);
        self.index()?
            .mark_applied(pack, self.packs.seqs_of_open(pack))?;
        self.packs.sealed_now(writer);
        Ok(())
    }
}
