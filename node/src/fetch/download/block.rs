//! The blocks of a NAR that is being downloaded, and their storage in memory, the spool or the store.

use std::cell::RefCell;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use attic_store::frame::{FrameDecoder, FrameError};
use attic_store::manifest::ManifestEntry;
use attic_store::{Store, StoreError};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::cluster::exchange::request_stream::matches_entry;
use crate::fetch::download::error::DownloadError;
use crate::fetch::download::spec::{DownloadSpec, NarEncoding};
use crate::fetch::download::spool::{Spool, SpoolExtent};
use crate::metrics::Origin;
use crate::sys::clock::is_within;

/// A part of a NAR that is no longer than a chunk, either uncompressed (plain) or as a frame. It is cheap to clone.
#[derive(Clone)]
pub(crate) struct Block {
    pub(crate) origin: Origin,
    pub(super) plain_len: u32,
    location: BlockLocation,
    encoding: NarEncoding,
    /// The uncompressed bytes, while there is memory for them. They save reading and decoding the block again.
    cached: Option<Bytes>,
}

#[derive(Clone)]
enum BlockLocation {
    Store(ManifestEntry),
    Spool(SpoolExtent),
    Memory(Bytes),
}

impl Block {
    /// Creates a block for a chunk that is already in the store. The download must protect it from garbage collection.
    pub(crate) fn stored(entry: &ManifestEntry) -> Self {
        Self {
            origin: Origin::Local,
            plain_len: entry.raw_len,
            location: BlockLocation::Store(*entry),
            encoding: NarEncoding::Frames,
            cached: None,
        }
    }

    pub(super) fn is_stored(&self) -> bool {
        matches!(self.location, BlockLocation::Store(_))
    }

    pub(super) fn uncache(&mut self) {
        self.cached = None;
    }

    /// Returns the bytes if they are in memory in this encoding, so that reading them does not block.
    pub(super) fn bytes_in_memory(&self, encoding: NarEncoding) -> Option<Bytes> {
        match (&self.location, encoding) {
            (BlockLocation::Memory(bytes), _) if encoding == self.encoding => Some(bytes.clone()),
            (_, NarEncoding::Plain) => self.cached.clone(),
            (_, NarEncoding::Frames) => None,
        }
    }
}

/// The spool, memory cache and store that all downloads share for their blocks. Reads and writes block on the disk.
pub(super) struct SharedBlockStorage {
    pub(super) store: Store,
    /// Whether this is a CI job's node, whose store takes no NARs that were downloaded for clients.
    pub(super) is_ci_job: AtomicBool,
    spool: Arc<Spool>,
    /// Limits the memory cache of uncompressed blocks, with one permit for each byte.
    cache: Arc<Semaphore>,
    /// When a client last requested a download or read bytes of one. Storing NARs pauses while clients are active.
    client_active_at: Mutex<Option<Instant>>,
}

impl SharedBlockStorage {
    pub(super) fn new(store: Store, spool_dir: PathBuf) -> Self {
        Self {
            store,
            is_ci_job: AtomicBool::new(false),
            spool: Arc::new(Spool::new(spool_dir)),
            cache: Arc::new(Semaphore::new(CACHE_MAX)),
            client_active_at: Mutex::default(),
        }
    }

    pub(super) fn is_ci_job(&self) -> bool {
        self.is_ci_job.load(Ordering::Relaxed)
    }

    pub(super) fn is_kept(&self, spec: &DownloadSpec) -> bool {
        spec.keep_as.is_some() && !self.is_ci_job()
    }

    pub(super) fn record_client_activity(&self) {
        *self.client_active_at.lock() = Some(Instant::now());
    }

    pub(super) fn has_client_within(&self, time: Duration) -> bool {
        let active_at = *self.client_active_at.lock();
        is_within(active_at, time)
    }

    /// Returns whether the cache is so full that its rest should be left to blocks that still have to be verified.
    pub(super) fn is_cache_low(&self) -> bool {
        self.cache.available_permits() < CACHE_MAX / 4
    }

    /// Returns whether `len` bytes fit. A NAR that will be stored (`keep_as`) needs them in the spool and in the store,
    /// unless it is stored already. Any other NAR may take half of the free space, or less on a CI job's node.
    pub(super) fn has_space(&self, spec: &DownloadSpec, len: u64) -> Result<bool, StoreError> {
        let free = self.spool.free_bytes();
        let fits_twice = free / 2 >= len;
        if spec.keep_as.is_none() {
            return Ok(if self.is_ci_job() {
                free / CI_JOB_DISK_DIVISOR >= len
            } else {
                fits_twice
            });
        }
        Ok(self.store.nar(&spec.key.nar)?.is_some()
            || (fits_twice && self.store.fits_after_eviction(len)?))
    }

    pub(super) fn spool_for(&self, spec: &DownloadSpec) -> Arc<Spool> {
        let own = self.spool.dedicated_spool(spec.stored_len());
        own.map_or_else(|| Arc::clone(&self.spool), Arc::new)
    }

    pub(super) fn write_to_spool(
        &self,
        spool: &Spool,
        received: ReceivedBlock<'_>,
    ) -> Result<Block, DownloadError> {
        let extent = spool.write(received.frame.unwrap_or(&received.plain))?;
        Ok(self.block(received, BlockLocation::Spool(extent)))
    }

    pub(super) fn keep_in_memory(&self, received: ReceivedBlock<'_>) -> Block {
        match received.frame {
            // The frame is copied, because it may keep a larger buffer alive.
            Some(frame) => self.block(
                received,
                BlockLocation::Memory(Bytes::copy_from_slice(frame)),
            ),
            None => Block {
                origin: received.origin,
                plain_len: received.plain.len() as u32,
                location: BlockLocation::Memory(received.plain.into()),
                encoding: NarEncoding::Plain,
                cached: None,
            },
        }
    }

    fn block(&self, received: ReceivedBlock<'_>, location: BlockLocation) -> Block {
        let plain_len = received.plain.len() as u32;
        let plain = received.plain;
        let permit = Arc::clone(&self.cache).try_acquire_many_owned(plain_len);
        let cached = permit
            .ok()
            .map(|_permit| MemoryBudgetedBytes { plain, _permit });
        Block {
            origin: received.origin,
            plain_len,
            location,
            encoding: received
                .frame
                .map_or(NarEncoding::Plain, |_| NarEncoding::Frames),
            cached: cached.map(Bytes::from_owner),
        }
    }

    /// Reads a block in the given encoding. Only a block that arrived as a frame can be read as a frame.
    pub(super) fn read(
        &self,
        block: &Block,
        encoding: NarEncoding,
    ) -> Result<Bytes, DownloadError> {
        if let Some(bytes) = block.bytes_in_memory(encoding) {
            return Ok(bytes);
        }
        let bytes = match &block.location {
            BlockLocation::Memory(bytes) => bytes.clone(),
            BlockLocation::Spool(extent) => extent.read()?,
            BlockLocation::Store(entry) => {
                let frame = self.store.frame(&entry.id)?;
                let frame = frame.filter(|frame| matches_entry(frame, entry));
                frame.ok_or(DownloadError::Lost(entry.id))?
            }
        };
        if block.encoding == encoding {
            return Ok(bytes);
        }
        let plain = decode_frame(&bytes, block.plain_len);
        Ok(plain.map_err(|_| DownloadError::WrongNar)?.into())
    }
}

/// A part of a NAR as a source has received it.
pub(crate) struct ReceivedBlock<'a> {
    pub(crate) origin: Origin,
    pub(crate) plain: Vec<u8>,
    /// The zstd frame that `plain` was decoded from, if any.
    pub(crate) frame: Option<&'a [u8]>,
}

/// Uncompressed bytes that count against the memory cache until the last reader or socket has dropped them.
struct MemoryBudgetedBytes {
    plain: Vec<u8>,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for MemoryBudgetedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.plain
    }
}

/// Decompresses a frame. Each thread keeps one decoder, because creating one costs more than decoding a small NAR.
pub(crate) fn decode_frame(frame: &[u8], plain_len: u32) -> Result<Vec<u8>, FrameError> {
    thread_local!(static DECODER: RefCell<FrameDecoder> = RefCell::default());
    DECODER.with_borrow_mut(|decoder| decoder.decode(frame, plain_len as usize))
}

const CACHE_MAX: usize = 64 << 20;
/// A CI job's spool takes at most the free disk space divided by this, because the runner needs the rest for Nix.
const CI_JOB_DISK_DIVISOR: u64 = 32;
