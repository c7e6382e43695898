//! Reads a stored NAR for a response, and repairs it on the way if it is damaged.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use attic_store::{FileHash, NarBlockReader, NarReader, StoreError};
use bytes::Bytes;
use futures::future::{self, BoxFuture};
use tokio::sync::OwnedSemaphorePermit;

use crate::fetch::download::spec::{DownloadPurpose, NarEncoding};
use crate::fetch::resolve::NarQuery;
use crate::http::state::HttpServer;
use crate::service::Services;
use crate::sys::task::blocking;

/// Reads a stored NAR block by block. While few responses are in flight, it reads one block ahead of the socket.
pub(crate) struct StoredNarReader {
    server: Arc<HttpServer>,
    next: BoxFuture<'static, BlockReadResult>,
    /// The permit to read ahead. Permits are limited, so that hundreds of slow clients cannot buffer two blocks each.
    permit: Option<OwnedSemaphorePermit>,
    /// Repairs damage found while reading, at most once.
    repair: Option<MidResponseRepair>,
}

impl StoredNarReader {
    pub(crate) fn new(
        server: &Arc<HttpServer>,
        first: BlockReadResult,
        repair: Option<MidResponseRepair>,
    ) -> Self {
        server.nar_bodies.fetch_add(1, Ordering::Relaxed);
        Self {
            server: Arc::clone(server),
            next: Box::pin(future::ready(first)),
            permit: None,
            repair,
        }
    }

    /// Returns the next block of the `left` bytes that remain. It must not be called again after an error.
    pub(super) async fn next_block(&mut self, left: u64) -> Result<Option<Bytes>, StoreError> {
        let (mut reader, block) = loop {
            let (reader, error) = match self.next.as_mut().await {
                (reader, Ok(Some(block))) => break (reader, block),
                (_, Ok(None)) => return Ok(None),
                (reader, Err(error)) => (reader, error),
            };
            self.server.local.record_read_error("nar", &error);
            let (StoreError::Chunk(_), Some(repair)) = (&error, self.repair.take()) else {
                return Err(error);
            };
            self.next =
                Box::pin(repair.resume(Arc::clone(&self.server.services), left, reader, error));
        };
        if self.permit.is_none() {
            self.permit = Arc::clone(&self.server.read_ahead).try_acquire_owned().ok();
        }
        let server = Arc::clone(&self.server);
        let read = move || {
            let block = reader.next_block_within(server.block_len());
            (reader, block)
        };
        // `blocking` starts its work when it is called, so the first branch reads ahead.
        self.next = if self.permit.is_some() && left > block.len() as u64 {
            Box::pin(blocking(read))
        } else {
            // This read starts only when the socket is ready for the block.
            Box::pin(async { blocking(read).await })
        };
        Ok(Some(block))
    }
}

impl Drop for StoredNarReader {
    fn drop(&mut self) {
        self.server.nar_bodies.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Resumes a response at a corrupt block after refetching its NAR.
///
/// Only damaged chunks are fetched. The client just sees a pause until the NAR is verified: its
/// bytes are the same from every source.
pub(crate) struct MidResponseRepair {
    pub(crate) query: NarQuery,
    /// The hash of the compressed file that is partly sent. A repaired NAR must have the same one.
    pub(crate) file_hash: FileHash,
    pub(crate) encoding: NarEncoding,
    /// File offset at which the response ends.
    pub(crate) end: u64,
}

impl MidResponseRepair {
    /// Refetches the NAR and reads the first block of the last `left` bytes. On failure, returns `reader` and `error`.
    pub(crate) async fn resume(
        self,
        services: Arc<Services>,
        left: u64,
        reader: NarBlockReader,
        error: StoreError,
    ) -> BlockReadResult {
        let resolver = &services.resolver;
        let repaired = resolver.repair(&self.query, DownloadPurpose::Client).await;
        let store = services.local.store.clone();
        let hash = self.query.nar;
        let nar = blocking(move || repaired.and_then(|_handle| store.open_nar(&hash).ok()?)).await;
        // If the new copy was compressed into other zstd frames, its bytes do not fit those that were already sent.
        let Some(nar) = nar.filter(|nar| nar.row().file_hash == self.file_hash) else {
            return (reader, Err(error));
        };
        tracing::info!(nar = %hash, "repaired damaged NAR");
        let range = self.end - left..self.end;
        let read = blocking(move || {
            let mut reader = read_stored(&nar, self.encoding, range);
            let block = reader.next_block();
            (reader, block)
        });
        read.await
    }
}

pub(super) fn read_stored(
    nar: &NarReader,
    encoding: NarEncoding,
    range: Range<u64>,
) -> NarBlockReader {
    match encoding {
        NarEncoding::Frames => nar.frames(range),
        NarEncoding::Plain => nar.plain(range),
    }
}

/// The result of a read, with the reader handed back.
pub(crate) type BlockReadResult = (NarBlockReader, Result<Option<Bytes>, StoreError>);
