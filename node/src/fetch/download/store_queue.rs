//! Puts downloaded and verified NARs into the store.
//!
//! A NAR arrives as a plain stream, or as frames. Frames are stored as they came if
//! [their source is trusted](RemoteNar::has_trusted_frames). The rest is compressed here, which costs processor time.
//! So storing pauses while clients read downloads, unless a caller waits for it (`is_urgent`) or the queue grows long.

use std::collections::HashSet;
use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use attic_store::ImportedNar;
use attic_store::nar::NarListing;
use bytes::{Buf, Bytes};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use crate::fetch::download::active::Download;
use crate::fetch::download::chunk_map::ChunkMap;
use crate::fetch::download::error::DownloadError;
use crate::fetch::download::remote::RemoteNar;
use crate::fetch::download::spec::NarEncoding;
use crate::fetch::download::verify::{NarHasher, PassedNarCheck};
use crate::sys::task::blocking;

/// Limits how many NARs are stored at once. Each download's task calls it after the verification.
pub(super) struct StoreQueue {
    /// Limits the NARs that are being stored although no caller waits for them.
    background_permits: Semaphore,
    /// Limits the further NARs that are being stored because a caller waits for them.
    urgent_permits: Semaphore,
    is_queue_long: Arc<AtomicBool>,
    stop: CancellationToken,
}

impl StoreQueue {
    pub(super) fn new(stop: CancellationToken) -> Self {
        Self {
            background_permits: Semaphore::new(BACKGROUND_MAX),
            urgent_permits: Semaphore::new(URGENT_MAX),
            is_queue_long: Arc::default(),
            stop,
        }
    }

    pub(super) fn set_queue_len(&self, len: usize) {
        self.is_queue_long
            .store(len >= QUEUE_LONG, Ordering::Relaxed);
    }

    /// Stores a NAR. The future must not be dropped, because its thread would continue to write to the store.
    pub(super) async fn store(
        &self,
        download: &Arc<Download>,
        source: Arc<dyn RemoteNar>,
        verified: PassedNarCheck,
    ) -> Result<(), DownloadError> {
        let task = self.new_task(download, Instant::now() + DEFERRED_MAX);
        let urgent = async {
            download.until(|state| state.is_urgent.then_some(())).await;
            self.urgent_permits.acquire().await
        };
        let _permit = tokio::select! {
            permit = self.background_permits.acquire() => permit,
            permit = urgent => permit,
        };
        blocking(move || task.store(&*source, verified)).await
    }

    /// Stores the chunks of a failed download, so that the next attempt need not fetch them.
    pub(super) async fn salvage(&self, download: &Arc<Download>) {
        if let Some(map) = download.chunk_map().cloned()
            && download.is_kept()
        {
            let task = self.new_task(download, Instant::now());
            // A failure is harmless, because the chunks can be fetched again.
            let _ = blocking(move || task.store_chunks(&map)).await;
        }
    }

    fn new_task(&self, download: &Arc<Download>, pause_deadline: Instant) -> StoreTask {
        StoreTask {
            download: Arc::clone(download),
            pause_deadline,
            is_queue_long: Arc::clone(&self.is_queue_long),
            stop: self.stop.clone(),
        }
    }
}

/// Stores one NAR. It runs on a blocking thread.
struct StoreTask {
    download: Arc<Download>,
    /// After this time, the task no longer pauses for clients.
    pause_deadline: Instant,
    is_queue_long: Arc<AtomicBool>,
    stop: CancellationToken,
}

impl StoreTask {
    fn store(&self, source: &dyn RemoteNar, verified: PassedNarCheck) -> Result<(), DownloadError> {
        self.yield_to_clients()?;
        let listing = match verified {
            PassedNarCheck::ByHash(listing) => listing,
            // Only the chunks were checked so far. All caches share the store, so the NAR's hash must be right too.
            PassedNarCheck::ByManifest => self.verify_hash()?,
        };
        let spec = &self.download.spec;
        let imported = match self.download.chunk_map() {
            Some(map) => {
                self.import_chunks(source, map, &listing.ok_or(DownloadError::WrongNar)?)?
            }
            None => self.import()?,
        };
        let file = (imported.file_hash, imported.file_size);
        let is_same_compressed_file = spec.file.is_none_or(|announced| announced == file);
        let is_expected = imported.nar_hash == spec.key.nar && is_same_compressed_file;
        if !is_expected {
            return Err(DownloadError::WrongNar);
        }
        Ok(())
    }

    /// Compares the NAR with its hash, and returns its listing, which the store keeps with it.
    fn verify_hash(&self) -> Result<Option<NarListing>, DownloadError> {
        let mut hasher = NarHasher::new(&self.download);
        let blocks = self.download.state.borrow().all_blocks();
        for block in blocks.into_iter().flatten() {
            self.yield_to_clients()?;
            hasher.update(&self.download.storage.read(&block, NarEncoding::Plain)?);
        }
        hasher.finish(&self.download.spec)
    }

    fn store_chunks(&self, map: &ChunkMap) -> Result<(), DownloadError> {
        let Download { storage, lease, .. } = &*self.download;
        let blocks = self.download.state.borrow().all_blocks();
        let chunks = map.manifest.chunks().iter().zip(blocks);
        let mut seen = HashSet::new();
        let new: Vec<_> = chunks
            .filter_map(|(entry, block)| {
                let block = block.filter(|block| !block.is_stored() && seen.insert(entry.id))?;
                Some((entry, block))
            })
            .collect();
        for batch in new.chunks(BATCH_MAX) {
            self.yield_to_clients()?;
            let frames: Vec<Bytes> = batch
                .iter()
                .map(|(_, block)| storage.read(block, NarEncoding::Frames))
                .collect::<Result<_, _>>()?;
            let entries: Vec<_> = batch
                .iter()
                .zip(&frames)
                .map(|((entry, _), frame)| (entry.id, entry.raw_len, &frame[..]))
                .collect();
            storage.store.put_frames(lease, &entries)?;
        }
        Ok(())
    }

    /// Stores a NAR that arrived in chunks. The store calls `frame_at` for each chunk that it does not have. Untrusted
    /// frames must not be stored as they are, so `store_chunks` recompresses them first. A call then means one is lost.
    fn import_chunks(
        &self,
        source: &dyn RemoteNar,
        map: &ChunkMap,
        listing: &NarListing,
    ) -> Result<ImportedNar, DownloadError> {
        let Download { storage, lease, .. } = &*self.download;
        let is_trusted = source.has_trusted_frames();
        if !is_trusted {
            self.store_chunks(map)?;
        }
        let mut frame_at = |position: usize| {
            self.yield_to_clients()?;
            let block = self.download.state.borrow().block(position).cloned();
            match block {
                Some(block) if is_trusted => storage.read(&block, NarEncoding::Frames),
                Some(_) | None => Err(DownloadError::Lost(map.entry(position as u32).id)),
            }
        };
        let store = &storage.store;
        store.import_verified(lease, (&map.manifest, listing), &mut frame_at)
    }

    fn import(&self) -> Result<ImportedNar, DownloadError> {
        let Download { storage, lease, .. } = &*self.download;
        let mut nar = BlockStreamReader {
            task: self,
            next: 0,
            current: Bytes::new(),
        };
        Ok(storage.store.import(lease, &mut nar)?)
    }

    fn yield_to_clients(&self) -> Result<(), DownloadError> {
        while !self.stop.is_cancelled() {
            if !self.download.storage.has_client_within(IDLE_AFTER)
                || self.download.state.borrow().is_urgent
                || self.is_queue_long.load(Ordering::Relaxed)
                || Instant::now() >= self.pause_deadline
            {
                return Ok(());
            }
            std::thread::sleep(POLL_EVERY);
        }
        Err(DownloadError::Cancelled)
    }
}

/// Reads the blocks of a verified download as one uncompressed stream.
struct BlockStreamReader<'a> {
    task: &'a StoreTask,
    next: usize,
    current: Bytes,
}

impl BlockStreamReader<'_> {
    /// Returns the next block, or no bytes at the end of the NAR.
    fn next_block(&mut self) -> Result<Bytes, DownloadError> {
        self.task.yield_to_clients()?;
        let download = &self.task.download;
        let block = download.state.borrow().block(self.next).cloned();
        self.next += 1;
        match block {
            Some(block) => download.storage.read(&block, NarEncoding::Plain),
            None => Ok(Bytes::new()),
        }
    }
}

impl Read for BlockStreamReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.current.is_empty() {
            self.current = self.next_block().map_err(io::Error::other)?;
        }
        let len = self.current.len().min(buffer.len());
        self.current.copy_to_slice(&mut buffer[..len]);
        Ok(len)
    }
}

const BACKGROUND_MAX: usize = 4;
const URGENT_MAX: usize = 16;
/// Clients count as idle after this time. It is longer than Nix takes to finish one large NAR and request the next.
const IDLE_AFTER: Duration = Duration::from_secs(1);
const POLL_EVERY: Duration = Duration::from_millis(20);
/// Under steady load, a NAR is stored after this long.
const DEFERRED_MAX: Duration = Duration::from_secs(60);
const QUEUE_LONG: usize = 4096;
/// Each call of the store gets this many frames, which is twice its parallelism.
const BATCH_MAX: usize = 32;
