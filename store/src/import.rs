//! Imports NARs into the store: appends the frames of new chunks to packs, followed by the manifest.
//!
//! An imported NAR can be read by its hash, but no cache shows it until a path is published with it. Until then, the
//! caller's lease keeps garbage collection away from it. There are three ways in:
//!
//! - [`Store::import`] takes a NAR stream in one pass. A thread pool hashes, looks up and compresses the chunks.
//! - [`Store::put_frames`] takes compressed chunks, and [`Store::assemble`] makes a NAR of stored chunks.
//! - [`Store::import_verified`] takes a download that was hashed and parsed as it arrived.
//!
//! An import needs memory for the manifest and 16 chunks. A chunk may have several stored copies. A damaged one is
//! quarantined, so the read loops here find another copy when they look the chunk up again.

use std::collections::VecDeque;
use std::io::Read;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, TryRecvError};

use crate::chunker::Chunker;
use crate::error::{ImportError, Result};
use crate::frame::{self, FrameEncoder};
use crate::hash::{ChunkId, FileHash, NarHash};
use crate::lease::Lease;
use crate::locator::ChunkLocation;
use crate::manifest::{CHUNKS_MAX, Manifest, ManifestEntry, ManifestError};
use crate::nar::{NarLimits, NarListing, NarParser};
use crate::pool::WorkerCodecs;
use crate::sha256::Sha256;
use crate::store::Store;
use crate::store::append::{CapEnforcement, ChunkWriteOutcome, RecordAppender};
use crate::store::inner::{COPIES_MAX, StoreInner};

mod verified;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportedNar {
    /// SHA-256 of the NAR.
    pub nar_hash: NarHash,
    pub nar_size: u64,
    /// SHA-256 of its `.nar.zst`.
    pub file_hash: FileHash,
    /// Bytes of its `.nar.zst`.
    pub file_size: u64,
    /// Bytes of chunks that were not in the store before.
    pub new_raw_bytes: u64,
    /// Bytes of their frames.
    pub new_bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AssembleResult {
    Done(ImportedNar),
    /// These positions of the chunk list are not in the store, or damaged. Nothing was stored.
    Missing(Vec<u32>),
}

impl Store {
    /// Imports a NAR from a stream. The lease keeps its chunks alive.
    ///
    /// The thread must not be killed midway. Any error, even one from `nar`, leaves only garbage to be collected.
    pub fn import(&self, lease: &Lease, nar: &mut dyn Read) -> Result<ImportedNar, ImportError> {
        let mut import = StreamingImport {
            tasks: OrderedPoolTasks(VecDeque::new()),
            appender: RecordAppender::new(&self.inner),
            store: &self.inner,
            lease,
            state: NarImportState::new(self.inner.options.nar_size_max),
        };
        import.read(nar)?;
        // Dropping the appender hands its pack back for reuse, so that the manifest follows its chunks in that pack.
        drop(import.appender);
        import.state.finish(&self.inner, lease)
    }

    /// Verifies each `(id, uncompressed length, frame)`, and stores the chunks in parallel. Idempotent.
    ///
    /// Any zstd frame of a chunk is accepted, but the store re-encodes it: the served bytes and the memory needed to
    /// decode them must not depend on the sender. After an error, the chunks before the faulty one are stored.
    pub fn put_frames(
        &self,
        lease: &Lease,
        frames: &[(ChunkId, u32, &[u8])],
    ) -> Result<(), ImportError> {
        let mut appender = RecordAppender::new(&self.inner);
        let mut tasks = OrderedPoolTasks(VecDeque::new());
        let mut frames = frames.iter();
        let mut outcome = Ok(());
        // The pool is kept busy, and results are written in order. After an error, no more tasks are started.
        loop {
            while outcome.is_ok()
                && tasks.0.len() < IN_FLIGHT_MAX
                && let Some(&(id, raw_len, frame)) = frames.next()
            {
                let frame = frame.to_vec();
                tasks.submit(&self.inner, lease, move |store, lease, codecs| {
                    check_frame(store, lease, id, raw_len, &frame, codecs)
                });
            }
            let Some(checked) = tasks.wait()? else {
                return outcome;
            };
            outcome = outcome.and(checked.and_then(|checked| {
                if let Some(ZstdChunk { entry, frame }) = checked {
                    appender.chunk(lease, &entry, &frame, CapEnforcement::Enforced)?;
                }
                Ok(())
            }));
        }
    }

    /// Assembles a NAR from stored chunks by reading, hashing and parsing all of them.
    ///
    /// `on_chunk` gets every chunk in order with its uncompressed bytes. After an error, nothing is visible.
    pub fn assemble(
        &self,
        lease: &Lease,
        chunks: &[ChunkId],
        on_chunk: &mut dyn FnMut(&ChunkId, &[u8]),
    ) -> Result<AssembleResult, ImportError> {
        if chunks.len() > CHUNKS_MAX {
            return Err(ManifestError::Chunks(chunks.len()).into());
        }
        let found = self.inner.lookup_many(chunks)?;
        // A chunk is also missing if the lease cannot retain it, because its pack is about to be deleted.
        let mut missing: Vec<u32> = (0..)
            .zip(chunks.iter().zip(&found))
            .filter(|(_, (id, at))| !at.is_some_and(|at| self.inner.retain(lease, id, &at)))
            .map(|(index, _)| index)
            .collect();
        if !missing.is_empty() {
            return Ok(AssembleResult::Missing(missing));
        }
        let mut located = chunks.iter().zip(found.into_iter().flatten());
        let mut state = NarImportState::new(self.inner.options.nar_size_max);
        let mut tasks = OrderedPoolTasks(VecDeque::new());
        // The pool reads and decodes chunks ahead, while this thread hashes and parses them in order.
        for index in 0.. {
            for (&id, at) in located.by_ref().take(IN_FLIGHT_MAX - tasks.0.len()) {
                tasks.submit(&self.inner, lease, move |store, lease, codecs| {
                    store.read_chunk(lease, &id, at, codecs)
                });
            }
            let Some(decoded) = tasks.wait()? else { break };
            match decoded? {
                Some((framed, chunk)) if missing.is_empty() => {
                    state.add_nar_bytes(&chunk)?;
                    state.add(&framed, ChunkWriteOutcome::AlreadyStored)?;
                    on_chunk(&framed.entry.id, &chunk);
                }
                // Once a chunk is missing, only further missing positions matter.
                Some(_) => {}
                None => missing.push(index),
            }
        }
        if missing.is_empty() {
            state.finish(&self.inner, lease).map(AssembleResult::Done)
        } else {
            Ok(AssembleResult::Missing(missing))
        }
    }
}

/// Accumulates a NAR during its import: hashes, parser and chunk list.
struct NarImportState {
    nar_size_max: u64,
    nar_size: u64,
    nar_hash: Sha256,
    file_hash: Sha256,
    parser: NarParser,
    entries: Vec<ManifestEntry>,
    new_raw_bytes: u64,
    new_bytes: u64,
}

impl NarImportState {
    fn new(nar_size_max: u64) -> Self {
        Self {
            nar_size_max,
            nar_size: 0,
            nar_hash: Sha256::default(),
            file_hash: Sha256::default(),
            parser: NarParser::new(NarLimits::default()),
            entries: Vec::new(),
            new_raw_bytes: 0,
            new_bytes: 0,
        }
    }

    fn add_nar_bytes(&mut self, bytes: &[u8]) -> Result<(), ImportError> {
        self.nar_size += bytes.len() as u64;
        if self.nar_size > self.nar_size_max {
            return Err(ImportError::TooLarge(self.nar_size_max));
        }
        self.parser.push(bytes)?;
        self.nar_hash.update(bytes);
        Ok(())
    }

    fn add(&mut self, framed: &ZstdChunk, stored: ChunkWriteOutcome) -> Result<(), ImportError> {
        let ZstdChunk { entry, frame } = framed;
        if self.entries.len() == CHUNKS_MAX {
            return Err(ManifestError::Chunks(CHUNKS_MAX + 1).into());
        }
        self.file_hash.update(frame);
        if stored == ChunkWriteOutcome::NewlyStored {
            self.new_raw_bytes += u64::from(entry.raw_len);
            self.new_bytes += u64::from(entry.frame_len);
        }
        self.entries.push(*entry);
        Ok(())
    }

    /// Stores the manifest and the NAR's file listing (`.ls`).
    fn finish(self, store: &StoreInner, lease: &Lease) -> Result<ImportedNar, ImportError> {
        let listing = self.parser.finish()?;
        let nar_hash = NarHash::from_bytes(self.nar_hash.finish());
        let file_hash = FileHash::from_bytes(self.file_hash.finish());
        Ok(ImportedNar {
            new_raw_bytes: self.new_raw_bytes,
            new_bytes: self.new_bytes,
            ..store.store_manifest(lease, (nar_hash, file_hash), self.entries, &listing)?
        })
    }
}

/// A compressed chunk with its manifest entry. The store reads a frame as a pair of its bytes and their checksum.
struct ZstdChunk {
    entry: ManifestEntry,
    frame: Vec<u8>,
}

impl ZstdChunk {
    fn new(id: ChunkId, raw_len: u32, (frame, frame_check): (Vec<u8>, u64)) -> Self {
        let entry = ManifestEntry {
            id,
            raw_len,
            frame_len: frame.len() as u32,
            frame_check,
        };
        Self { entry, frame }
    }

    fn encode(encoder: &mut FrameEncoder, id: ChunkId, chunk: &[u8]) -> Self {
        let frame = encoder.encode(chunk).expect("a chunk is within its bounds");
        let check = frame::checksum(&frame);
        Self::new(id, chunk.len() as u32, (frame, check))
    }
}

/// Tasks on the store's pool, oldest first.
struct OrderedPoolTasks<T>(VecDeque<Receiver<T>>);

impl<T: Send + 'static> OrderedPoolTasks<T> {
    fn submit(
        &mut self,
        store: &Arc<StoreInner>,
        lease: &Lease,
        task: impl FnOnce(&StoreInner, &Lease, &mut WorkerCodecs) -> T + Send + 'static,
    ) {
        let shared_store = Arc::clone(store);
        let lease = lease.clone();
        let task = move |codecs: &mut WorkerCodecs| task(&shared_store, &lease, codecs);
        self.0.push_back(store.pool.submit(task));
    }

    /// Waits for the result of the oldest task, if there is a task.
    fn wait(&mut self) -> Result<Option<T>, ImportError> {
        let result = self.0.pop_front().map(|task| task.recv());
        result.transpose().map_err(|_| worker_lost())
    }

    /// The result of the oldest task, if it has finished.
    fn poll(&mut self) -> Result<Option<T>, ImportError> {
        match self.0.front().map(Receiver::try_recv) {
            Some(Ok(result)) => Ok(self.0.pop_front().map(|_| result)),
            Some(Err(TryRecvError::Disconnected)) => Err(worker_lost()),
            Some(Err(TryRecvError::Empty)) | None => Ok(None),
        }
    }
}

impl<T> Drop for OrderedPoolTasks<T> {
    /// Waits for the tasks in flight, because they keep the store open.
    fn drop(&mut self) {
        for task in self.0.drain(..) {
            let _ = task.recv();
        }
    }
}

/// A streaming import: chunks are hashed and compressed on the pool, and written in order.
struct StreamingImport<'a> {
    tasks: OrderedPoolTasks<Result<PreparedChunk>>,
    appender: RecordAppender<'a>,
    store: &'a Arc<StoreInner>,
    lease: &'a Lease,
    state: NarImportState,
}

/// A chunk's frame and the location it was read from; `None` if it was newly encoded.
type PreparedChunk = (ZstdChunk, Option<ChunkLocation>);

impl StreamingImport<'_> {
    fn read(&mut self, nar: &mut dyn Read) -> Result<(), ImportError> {
        let mut chunker = Chunker::default();
        let mut buffer = vec![0; READ_LEN];
        let mut chunks = Vec::new();
        loop {
            let bytes = match nar.read(&mut buffer) {
                Ok(0) => break,
                Ok(len) => &buffer[..len],
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(ImportError::Source(error)),
            };
            self.state.add_nar_bytes(bytes)?;
            // Write finished chunks now, so a slow source does not delay them.
            while let Some(prepared) = self.tasks.poll()? {
                self.write(prepared?)?;
            }
            chunker.push(bytes, &mut |chunk| chunks.push(chunk.to_vec()));
            chunks.drain(..).try_for_each(|chunk| self.push(chunk))?;
        }
        chunker.finish(&mut |chunk| chunks.push(chunk.to_vec()));
        chunks.drain(..).try_for_each(|chunk| self.push(chunk))?;
        self.drain(0)
    }

    /// Hands a chunk to the pool. It first waits until there is space for one more in flight.
    fn push(&mut self, chunk: Vec<u8>) -> Result<(), ImportError> {
        self.drain(IN_FLIGHT_MAX - 1)?;
        self.tasks
            .submit(self.store, self.lease, move |store, lease, codecs| {
                prepare_chunk(store, lease, &chunk, codecs)
            });
        Ok(())
    }

    /// Writes chunks until at most `len` are in flight.
    fn drain(&mut self, len: usize) -> Result<(), ImportError> {
        while self.tasks.0.len() > len
            && let Some(prepared) = self.tasks.wait()?
        {
            self.write(prepared?)?;
        }
        Ok(())
    }

    fn write(&mut self, (mut framed, read_at): PreparedChunk) -> Result<(), ImportError> {
        let ManifestEntry { id, raw_len, .. } = framed.entry;
        let (at, stored) = self.appender.chunk(
            self.lease,
            &framed.entry,
            &framed.frame,
            CapEnforcement::Enforced,
        )?;
        // The manifest must describe the stored frame, and another import may have stored a different one meanwhile.
        if stored == ChunkWriteOutcome::AlreadyStored
            && read_at != Some(at)
            && let Some(there) = self.store.read_leased_frame(self.lease, &id, at)?
        {
            framed = ZstdChunk::new(id, raw_len, there);
        }
        self.state.add(&framed, stored)
    }
}

/// Verifies a received frame and re-encodes it. `None` if the chunk is already stored.
fn check_frame(
    store: &StoreInner,
    lease: &Lease,
    id: ChunkId,
    raw_len: u32,
    frame: &[u8],
    codecs: &mut WorkerCodecs,
) -> Result<Option<ZstdChunk>, ImportError> {
    let decoded = codecs.decoder.decode(frame, raw_len as usize);
    let chunk = decoded.map_err(|source| ImportError::Frame { id, source })?;
    if ChunkId::of(&chunk) != id {
        return Err(ImportError::WrongChunk(id));
    }
    let is_new = store.locate(lease, &id)?.is_none();
    Ok(is_new.then(|| ZstdChunk::encode(&mut codecs.encoder, id, &chunk)))
}

/// The frame of a chunk. A stored frame is preferred, since the manifest must have the checksum of the served bytes.
fn prepare_chunk(
    store: &StoreInner,
    lease: &Lease,
    chunk: &[u8],
    codecs: &mut WorkerCodecs,
) -> Result<PreparedChunk> {
    let id = ChunkId::of(chunk);
    if let Some(at) = store.locate(lease, &id)?
        && let Some(stored) = store.read_frame(&id, &at)?
    {
        return Ok((ZstdChunk::new(id, chunk.len() as u32, stored), Some(at)));
    }
    Ok((ZstdChunk::encode(&mut codecs.encoder, id, chunk), None))
}

impl StoreInner {
    /// Completes the import of a NAR whose chunks are stored.
    fn store_manifest(
        &self,
        lease: &Lease,
        (nar_hash, file_hash): (NarHash, FileHash),
        entries: Vec<ManifestEntry>,
        listing: &NarListing,
    ) -> Result<ImportedNar, ImportError> {
        let listing = match listing.json() {
            // The listing ignores the size cap, so that an import whose chunks all fitted does not fail at its end.
            Some(json) => {
                self.store_small_object(lease, json.as_bytes(), CapEnforcement::Ignored)?
            }
            None => Vec::new(),
        };
        let manifest = Manifest::new(nar_hash, file_hash, entries, listing)?;
        lease.retain_nar(nar_hash);
        RecordAppender::new(self).manifest(&manifest)?;
        self.set_damaged(&nar_hash, false)?;
        Ok(ImportedNar {
            nar_hash,
            nar_size: manifest.nar_size(),
            file_hash,
            file_size: manifest.file_size(),
            new_raw_bytes: 0,
            new_bytes: 0,
        })
    }

    /// Reads a chunk from `at` or another copy. `None` if no intact copy exists.
    fn read_chunk(
        &self,
        lease: &Lease,
        id: &ChunkId,
        at: ChunkLocation,
        codecs: &mut WorkerCodecs,
    ) -> Result<Option<(ZstdChunk, Vec<u8>)>> {
        let mut at = Some(at);
        for _ in 0..COPIES_MAX {
            let Some(here) = at else { return Ok(None) };
            if let Some(stored) = self.read_frame(id, &here)? {
                match codecs.decoder.decode(&stored.0, here.raw_len as usize) {
                    Ok(chunk) => {
                        return Ok(Some((ZstdChunk::new(*id, here.raw_len, stored), chunk)));
                    }
                    Err(_) => self.quarantine(id, &here)?,
                }
            }
            at = self.locate(lease, id)?;
        }
        Ok(None)
    }

    /// Reads a leased chunk's frame and checksum from `at`, or from wherever it was moved. `None` if no copy is intact.
    fn read_leased_frame(
        &self,
        lease: &Lease,
        id: &ChunkId,
        at: ChunkLocation,
    ) -> Result<Option<(Vec<u8>, u64)>> {
        let mut at = Some(at);
        for _ in 0..COPIES_MAX {
            let Some(here) = at else { break };
            if let Some(found) = self.read_frame(id, &here)? {
                return Ok(Some(found));
            }
            at = self.locate(lease, id)?;
        }
        Ok(None)
    }

    /// Stores a small object, such as a build log or a file listing, as chunks without a manifest.
    pub(crate) fn store_small_object(
        &self,
        lease: &Lease,
        bytes: &[u8],
        cap: CapEnforcement,
    ) -> Result<Vec<ManifestEntry>> {
        let mut encoder = FrameEncoder::new();
        let mut appender = RecordAppender::new(self);
        let mut entries = Vec::new();
        let mut store = |chunk: &[u8]| {
            let ZstdChunk { entry, frame } =
                ZstdChunk::encode(&mut encoder, ChunkId::of(chunk), chunk);
            entries.push(appender.chunk(lease, &entry, &frame, cap).map(|_| entry));
        };
        let mut chunker = Chunker::default();
        chunker.push(bytes, &mut store);
        chunker.finish(&mut store);
        entries.into_iter().collect()
    }

    /// The bytes that [`store_small_object`](Self::store_small_object) stored; `None` if a chunk is gone.
    pub(crate) fn read_small(&self, ids: impl Iterator<Item = ChunkId>) -> Result<Option<Vec<u8>>> {
        let lease = self.lease();
        let mut decoder = frame::FrameDecoder::default();
        let mut out = Vec::new();
        'chunks: for id in ids {
            // If this copy is damaged or a collection just moved it, try another.
            for _ in 0..COPIES_MAX {
                let Some(at) = self.lookup(&id)? else {
                    return Ok(None);
                };
                lease.pin(at.pack);
                if let Some((frame, _)) = self.read_frame(&id, &at)? {
                    match decoder.decode_into(&frame, at.raw_len as usize, &mut out) {
                        Ok(()) => continue 'chunks,
                        Err(_) => self.quarantine(&id, &at)?,
                    }
                }
            }
            return Ok(None);
        }
        Ok(Some(out))
    }
}

fn worker_lost() -> ImportError {
    ImportError::Source(std::io::Error::other("a worker failed; see the log"))
}

/// Chunks in flight per import: at most 8 MiB (16 × 512 KiB), typically 2 MiB.
const IN_FLIGHT_MAX: usize = 16;
const READ_LEN: usize = 256 << 10;
