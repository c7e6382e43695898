//! Reads stored NARs, as `.nar.zst` or uncompressed. A chunk may have several copies, which garbage collection moves
//! between packs.
//!
//! A [`NarReader`] locates every chunk of its NAR up front. Its [`NarBlockReader`]s yield blocks of about [`BLOCK_LEN`]
//! bytes, with one read for each run of adjacent chunks. Every frame is checked against the manifest, so corrupt bytes
//! are never served. Lookups skip a corrupt copy from then on. If there is no other copy, the block fails and the NAR
//! is *hidden*: marked as damaged, and reported as missing until it is pushed again.
//!
//! Opening also checks that every required pack exists and is long enough. Bit rot is detected only when its block is
//! read: the downloads in flight (or else the next one) are cut short, and later requests find the NAR missing.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::error::{Result, StoreError};
use crate::frame::{FrameDecoder, checksum};
use crate::hash::{ChunkId, NarHash};
use crate::index::NarRow;
use crate::lease::Lease;
use crate::locator::ChunkLocation;
use crate::manifest::{Manifest, ManifestEntry};
use crate::pack::FooterEntry;
use crate::record::{HEADER_LEN, ImportedManifest, PackSalt, RecordHeader, RecordKind};
use crate::store::Store;
use crate::store::inner::{COPIES_MAX, StoreInner};
use crate::store::located_nar::LocatedNar;

/// Target block size in bytes.
pub const BLOCK_LEN: usize = 1 << 20;

/// A NAR whose chunks have all been located. Its lease pins their packs, so that garbage collection spares them.
#[derive(Clone)]
pub struct NarReader {
    store: Arc<StoreInner>,
    row: NarRow,
    nar: Arc<LocatedNar>,
    _lease: Lease,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OutputFormat {
    /// Concatenated frames: the `.nar.zst`.
    Frames,
    /// The plain NAR.
    Plain,
}

impl Store {
    /// Opens a NAR, checking that its packs exist and are long enough. `None` if the NAR or any chunk is missing.
    pub fn open_nar(&self, hash: &NarHash) -> Result<Option<NarReader>> {
        for _ in 0..COPIES_MAX {
            let Some((row, nar)) = self.inner.find_nar(hash)? else {
                return Ok(None);
            };
            let lease = self.lease();
            for pack in nar.packs.keys() {
                // Pinning fails for a pack that is about to be deleted. Its live chunks are being copied, and the
                // reader looks them up again once the pack is gone.
                lease.pin(*pack);
            }
            // If copies were lost, the next round locates the chunks again and may find other copies.
            if !self.inner.hide_lost_copies(&nar)? {
                return Ok(Some(NarReader {
                    store: Arc::clone(&self.inner),
                    row,
                    nar,
                    _lease: lease,
                }));
            }
        }
        Ok(None)
    }

    /// Reads a chunk's frame, verifying only its record's checksums. `None` if no intact copy is stored. Blocks on disk
    /// I/O. A chunk may be collected unless a lease retains it.
    pub fn frame(&self, id: &ChunkId) -> Result<Option<Bytes>> {
        for _ in 0..COPIES_MAX {
            let Some(at) = self.inner.lookup(id)? else {
                return Ok(None);
            };
            if let Some((frame, _)) = self.inner.read_frame(id, &at)? {
                return Ok(Some(frame.into()));
            }
        }
        Ok(None)
    }

    /// The manifest of a NAR, whether or not all its chunks are here.
    pub fn manifest(&self, hash: &NarHash) -> Result<Option<Manifest>> {
        self.inner.manifest(hash)
    }
}

impl NarReader {
    pub fn manifest(&self) -> &Manifest {
        &self.nar.manifest
    }

    /// Sizes and hashes of the NAR.
    pub fn row(&self) -> &NarRow {
        &self.row
    }

    /// The bytes `range` of the `.nar.zst`; clipped to its size.
    pub fn frames(&self, range: Range<u64>) -> NarBlockReader {
        NarBlockReader::new(self.clone(), OutputFormat::Frames, range)
    }

    /// The bytes `range` of the plain NAR; clipped to its size.
    pub fn plain(&self, range: Range<u64>) -> NarBlockReader {
        NarBlockReader::new(self.clone(), OutputFormat::Plain, range)
    }
}

/// Yields a range of a NAR block by block.
pub struct NarBlockReader {
    nar: NarReader,
    format: OutputFormat,
    /// The next chunk.
    chunk: usize,
    /// That chunk's offset in the output stream.
    position: u64,
    range: Range<u64>,
    decoder: Option<FrameDecoder>,
}

impl NarBlockReader {
    fn new(nar: NarReader, format: OutputFormat, range: Range<u64>) -> Self {
        let size = match format {
            OutputFormat::Frames => nar.row.file_size,
            OutputFormat::Plain => nar.row.nar_size,
        };
        let range = range.start.min(size)..range.end.min(size);
        let mut reader = Self {
            nar,
            format,
            chunk: 0,
            position: 0,
            range,
            decoder: None,
        };
        reader.seek();
        reader
    }

    /// The next block; `None` at the end of the range. Reads the disk, so it may block.
    ///
    /// **Errors**: [`StoreError::Chunk`] if a chunk has no undamaged copy; the NAR is then hidden
    /// until it is pushed again. Other [`StoreError`]s if the disk fails.
    pub fn next_block(&mut self) -> Result<Option<Bytes>> {
        self.next_block_within(BLOCK_LEN)
    }

    /// Like [`next_block`](Self::next_block), with blocks of `len_max` bytes at most, or of one chunk.
    pub fn next_block_within(&mut self, len_max: usize) -> Result<Option<Bytes>> {
        if self.range.is_empty() || self.position >= self.range.end {
            return Ok(None);
        }
        let start = self.position;
        let (run, len) = self.next_run(len_max);
        let records = self.read_run(&run)?;
        let mut block = match self.format {
            OutputFormat::Frames => strip_headers(records, &self.entries()[run.clone()]),
            OutputFormat::Plain => self.decode(&records, &run, len)?,
        };
        self.chunk = run.end;
        self.position = start + len;
        // The first and the last chunk may reach beyond the requested range.
        let skip = self.range.start.saturating_sub(start) as usize;
        let end = (self.range.end - start).min(block.len() as u64) as usize;
        block.truncate(end);
        Ok(Some(Bytes::from(block).slice(skip..)))
    }

    /// Advances to the chunk that contains the start of the range.
    fn seek(&mut self) {
        while let Some(entry) = self.entries().get(self.chunk) {
            let next = self.position + self.len_of(entry);
            if next > self.range.start {
                return;
            }
            self.chunk += 1;
            self.position = next;
        }
    }

    /// Decompresses the records of a run into `len` bytes.
    fn decode(&mut self, mut records: &[u8], run: &Range<usize>, len: u64) -> Result<Vec<u8>> {
        let decoder = self.decoder.get_or_insert_default();
        let mut plain = Vec::with_capacity(len as usize);
        for entry in &self.nar.manifest().chunks()[run.clone()] {
            let (frame, rest) = records[HEADER_LEN..].split_at(entry.frame_len as usize);
            records = rest;
            let decoded = decoder.decode_into(frame, entry.raw_len as usize, &mut plain);
            if decoded.is_err() {
                return Err(self.on_chunk_lost(entry.id)?);
            }
        }
        Ok(plain)
    }

    /// The next run of adjacent chunks, up to one block, and its bytes of output.
    fn next_run(&self, len_max: usize) -> (Range<usize>, u64) {
        let entries = self.entries();
        let at = &self.nar.nar.locations;
        let mut end = self.chunk + 1;
        let mut len = self.len_of(&entries[self.chunk]);
        while let Some(entry) = entries.get(end) {
            let here = &at[end - 1];
            let next = &at[end];
            let is_adjacent =
                here.pack == next.pack && here.frame_range().end == u64::from(next.offset);
            let is_in_range = self.position + len < self.range.end;
            let longer = len + self.len_of(entry);
            if !(is_adjacent && is_in_range && longer <= len_max as u64) {
                break;
            }
            end += 1;
            len = longer;
        }
        (self.chunk..end, len)
    }

    /// The records of a run, each checked against the manifest.
    fn read_run(&self, run: &Range<usize>) -> Result<Vec<u8>> {
        let entries = &self.entries()[run.clone()];
        let at = &self.nar.nar.locations[run.clone()];
        let len: usize = entries
            .iter()
            .map(|entry| HEADER_LEN + entry.frame_len as usize)
            .sum();
        if let Some(pack) = self.nar.store.packs.file(at[0].pack)?
            && let Some(bytes) = pack.read_at(len, at[0].offset)?
            && is_run_intact(&bytes, entries, &pack.salt)
        {
            return Ok(bytes);
        }
        // The run is damaged or has moved. Each frame is read by itself, and a blank header keeps the layout the same.
        let mut bytes = Vec::new();
        for (entry, at) in entries.iter().zip(at) {
            bytes.extend([0; HEADER_LEN]);
            bytes.extend(self.read_any_copy(entry, *at)?);
        }
        Ok(bytes)
    }

    /// Reads a frame from `at` or from another intact copy.
    fn read_any_copy(&self, entry: &ManifestEntry, mut at: ChunkLocation) -> Result<Vec<u8>> {
        for _ in 0..COPIES_MAX {
            if let Some((frame, check)) = self.nar.store.read_frame(&entry.id, &at)?
                && check == entry.frame_check
            {
                return Ok(frame);
            }
            match self.nar.store.lookup(&entry.id)? {
                Some(next) => at = next,
                None => break,
            }
        }
        Err(self.on_chunk_lost(entry.id)?)
    }

    /// Hides the NAR after losing a chunk, unless it was imported again meanwhile, which changes its row's `seq`.
    fn on_chunk_lost(&self, id: ChunkId) -> Result<StoreError> {
        let hash = self.nar.nar.manifest.nar_hash();
        let row = self.nar.store.index()?.nar(hash)?;
        if row.is_some_and(|row| row.seq == self.nar.row.seq) {
            self.nar.store.set_damaged(hash, true)?;
            self.nar.store.flush_damage_marks();
        }
        Ok(StoreError::Chunk(id))
    }

    fn entries(&self) -> &[ManifestEntry] {
        self.nar.nar.manifest.chunks()
    }

    fn len_of(&self, entry: &ManifestEntry) -> u64 {
        match self.format {
            OutputFormat::Frames => u64::from(entry.frame_len),
            OutputFormat::Plain => u64::from(entry.raw_len),
        }
    }
}

/// Closes the gaps that the record headers leave between the frames.
fn strip_headers(mut records: Vec<u8>, entries: &[ManifestEntry]) -> Vec<u8> {
    let mut filled = 0;
    let mut at = HEADER_LEN;
    for entry in entries {
        let len = entry.frame_len as usize;
        records.copy_within(at..at + len, filled);
        filled += len;
        at += len + HEADER_LEN;
    }
    records.truncate(filled);
    records
}

/// Whether `bytes` are exactly the records of these chunks.
fn is_run_intact(bytes: &[u8], entries: &[ManifestEntry], salt: &PackSalt) -> bool {
    let mut rest = bytes;
    for entry in entries {
        let Some((head, tail)) = rest.split_first_chunk::<HEADER_LEN>() else {
            return false;
        };
        let Some((frame, tail)) = tail.split_at_checked(entry.frame_len as usize) else {
            return false;
        };
        let named = RecordHeader::decode(head, salt).is_some_and(|header| {
            header.key == *entry.id.as_bytes() && header.body_check == entry.frame_check
        });
        if !named || checksum(frame) != entry.frame_check {
            return false;
        }
        rest = tail;
    }
    rest.is_empty()
}

impl StoreInner {
    /// A NAR that is not marked as damaged, with all its chunks located.
    ///
    /// Marks an incomplete NAR as damaged. Retries if a collection moves the manifest during the
    /// lookup; a NAR dropped meanwhile is simply missing.
    fn find_nar(&self, hash: &NarHash) -> Result<Option<(NarRow, Arc<LocatedNar>)>> {
        if self.is_damaged(hash) {
            return Ok(None);
        }
        let mut row = self.index()?.nar(hash)?;
        while let Some(here) = row {
            if let Some(nar) = self.locate_nar(hash, &here)? {
                return Ok(Some((here, nar)));
            }
            row = self.index()?.nar(hash)?;
            if row.as_ref() == Some(&here) {
                self.set_damaged(hash, true)?;
                return Ok(None);
            }
        }
        Ok(None)
    }

    /// Hides the NAR's chunk copies in deleted or truncated packs, so lookups find others. Returns whether it hid any.
    fn hide_lost_copies(&self, nar: &LocatedNar) -> Result<bool> {
        let mut lost = false;
        for (pack, end) in &nar.packs {
            let len = self.packs.len_on_disk(*pack)?.unwrap_or(0);
            if len >= *end {
                continue;
            }
            lost = true;
            let entries = nar.manifest.chunks().iter().zip(&nar.locations);
            entries
                .filter(|(_, at)| at.pack == *pack && at.frame_range().end > len)
                .for_each(|(entry, at)| self.locator.hide_copy(&entry.id, at));
        }
        if lost {
            self.nars.forget(nar.manifest.nar_hash());
        }
        Ok(lost)
    }

    /// The manifest of a NAR; `None` if it is not here or damaged.
    pub(crate) fn manifest(&self, hash: &NarHash) -> Result<Option<Manifest>> {
        match self.index()?.nar(hash)? {
            Some(row) => self.manifest_at(hash, &row),
            None => Ok(None),
        }
    }

    /// The manifest that an index row points to; `None` if it is damaged.
    pub(crate) fn manifest_at(&self, hash: &NarHash, row: &NarRow) -> Result<Option<Manifest>> {
        let at = FooterEntry {
            kind: RecordKind::Manifest,
            key: *hash.as_bytes(),
            offset: row.offset,
            raw_len: row.body_len,
            body_len: row.body_len,
        };
        let Some(pack) = self.packs.file(row.pack)? else {
            return Ok(None);
        };
        let record = pack.read_record(&at)?;
        let manifest = record.and_then(|(_, body)| Some(ImportedManifest::decode_full(&body)?.1));
        Ok(manifest.filter(|manifest| manifest.nar_hash() == hash))
    }

    /// Locates all chunks of a NAR, through the cache `self.nars`. `None` if any is missing.
    fn locate_nar(&self, hash: &NarHash, row: &NarRow) -> Result<Option<Arc<LocatedNar>>> {
        if let Some(nar) = self.nars.find(hash, row.seq) {
            return Ok(Some(nar));
        }
        let Some(manifest) = self.manifest_at(hash, row)? else {
            return Ok(None);
        };
        let ids: Vec<ChunkId> = manifest.chunks().iter().map(|entry| entry.id).collect();
        let found = self.lookup_many(&ids)?;
        let Some(at) = found.into_iter().collect::<Option<Vec<ChunkLocation>>>() else {
            return Ok(None);
        };
        let nar = Arc::new(LocatedNar::new(manifest, at));
        self.nars.keep(row.seq, Arc::clone(&nar));
        Ok(Some(nar))
    }
}
