//! The parts of a NAR that have arrived, and the memory and disk that hold them.

use attic_store::Store;

use std::cell::RefCell;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use attic_store::frame::{FrameDecoder, FrameError};
use attic_store::manifest::ManifestEntry;
use attic_store::{NarHash, StoreError};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::download::error::DownloadError;
use crate::download::spec::Form;
use crate::download::spool::{Extent, Spool};
use crate::exchange::link::matches_entry;
use crate::metrics::Origin;

/// A part of a NAR, no longer than a chunk. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Block {
    pub(crate) origin: Origin,
    pub(super) plain_len: u32,
    place: Place,
    /// The form of the bytes at `place`.
    form: Form,
    /// The plain bytes, while there is memory for them. Saves reading and decoding them again.
    cached: Option<Bytes>,
}

#[derive(Clone)]
enum Place {
    Store(ManifestEntry),
    Spool(Extent),
    Memory(Bytes),
}

impl Block {
    /// A chunk that is in the store, under the download's lease.
    pub(crate) fn stored(entry: &ManifestEntry) -> Block {
        Block {
            origin: Origin::Local,
            plain_len: entry.raw_len,
            place: Place::Store(*entry),
            form: Form::Frames,
            cached: None,
        }
    }

    pub(super) fn is_stored(&self) -> bool {
        matches!(self.place, Place::Store(_))
    }

    pub(super) fn uncache(&mut self) {
        self.cached = None;
    }

    /// The bytes, if they can be had without blocking.
    pub(super) fn in_memory(&self, form: Form) -> Option<Bytes> {
        match (&self.place, form) {
            (Place::Memory(bytes), _) if form == self.form => Some(bytes.clone()),
            (_, Form::Plain) => self.cached.clone(),
            (_, Form::Frames) => None,
        }
    }
}

/// The places for blocks, which all downloads share. Its methods block.
pub(super) struct Buffers {
    pub(super) store: Store,
    spool: Spool,
    /// Bytes that blocks may cache.
    cache: Arc<Semaphore>,
    /// When a client last took bytes of any download.
    pub(super) read_at: Mutex<Option<Instant>>,
}

impl Buffers {
    pub(super) fn new(store: Store, spool_dir: PathBuf) -> Buffers {
        Buffers {
            store,
            spool: Spool::new(spool_dir),
            cache: Arc::new(Semaphore::new(CACHE_MAX)),
            read_at: Mutex::default(),
        }
    }

    /// Whether `nar` is stored, or `len` bytes fit into the spool and the store at the same time.
    pub(super) fn has_room(&self, nar: &NarHash, len: u64) -> Result<bool, StoreError> {
        Ok(self.store.nar(nar)?.is_some()
            || self.store.admits(len)? && self.spool.free_bytes() / 2 >= len)
    }

    pub(super) fn spooled(&self, received: Received<'_>) -> Result<Block, DownloadError> {
        let extent = self
            .spool
            .write(received.frame.unwrap_or(&received.plain))?;
        Ok(self.block(received, Place::Spool(extent)))
    }

    pub(super) fn in_memory(&self, received: Received<'_>) -> Block {
        match received.frame {
            // A copy, as the frame may share a larger buffer.
            Some(frame) => self.block(received, Place::Memory(Bytes::copy_from_slice(frame))),
            None => Block {
                origin: received.origin,
                plain_len: received.plain.len() as u32,
                place: Place::Memory(received.plain.into()),
                form: Form::Plain,
                cached: None,
            },
        }
    }

    fn block(&self, received: Received<'_>, place: Place) -> Block {
        let (plain_len, plain) = (received.plain.len() as u32, received.plain);
        let permit = Arc::clone(&self.cache).try_acquire_many_owned(plain_len);
        let cached = permit.ok().map(|_permit| Cached { plain, _permit });
        Block {
            origin: received.origin,
            plain_len,
            place,
            form: received.frame.map_or(Form::Plain, |_| Form::Frames),
            cached: cached.map(Bytes::from_owner),
        }
    }

    /// Only a block that arrived as a frame can be read as one.
    pub(super) fn read(&self, block: &Block, form: Form) -> Result<Bytes, DownloadError> {
        if let Some(bytes) = block.in_memory(form) {
            return Ok(bytes);
        }
        let bytes = match &block.place {
            Place::Memory(bytes) => bytes.clone(),
            Place::Spool(extent) => extent.read()?,
            Place::Store(entry) => {
                let frame = self.store.frame(&entry.id)?;
                let frame = frame.filter(|frame| matches_entry(frame, entry));
                frame.ok_or(DownloadError::Lost(entry.id))?
            }
        };
        if block.form == form {
            return Ok(bytes);
        }
        let plain = decode_frame(&bytes, block.plain_len);
        Ok(plain.map_err(|_| DownloadError::WrongNar)?.into())
    }
}

/// A part of a NAR as a source has received it.
pub(crate) struct Received<'a> {
    pub(crate) origin: Origin,
    pub(crate) plain: Vec<u8>,
    /// The zstd frame that `plain` was decoded from, if any.
    pub(crate) frame: Option<&'a [u8]>,
}

/// Counts against the cache until the last reader, or its socket, has let go of it.
struct Cached {
    plain: Vec<u8>,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Cached {
    fn as_ref(&self) -> &[u8] {
        &self.plain
    }
}

/// Setting a decoder up costs more than decoding a small NAR, so each thread keeps one.
pub(crate) fn decode_frame(frame: &[u8], plain_len: u32) -> Result<Vec<u8>, FrameError> {
    thread_local!(static DECODER: RefCell<FrameDecoder> = RefCell::default());
    DECODER.with_borrow_mut(|decoder| decoder.decode(frame, plain_len as usize))
}

const CACHE_MAX: usize = 64 << 20;
