//! Reads a blob or a listing chunk by chunk, so that a slow reader keeps little of it in memory.

use std::vec;

use bytes::Bytes;

use crate::cache_name::CacheName;
use crate::error::{Result, StoreError};
use crate::hash::{ChunkId, NarHash};
use crate::store::Store;

/// An open blob or listing. It pins no pack, so that a stalled reader does not hold up garbage collection.
pub struct ObjectReader {
    /// The object's length in bytes.
    pub size: u64,
    /// Identifies the contents: the BLAKE3 hash of the chunks' ids.
    pub digest: blake3::Hash,
    store: Store,
    first: Option<Vec<u8>>,
    rest: vec::IntoIter<ChunkId>,
}

impl Store {
    /// Opens a blob. `None` if it is not here, or known to be damaged.
    pub fn open_blob(&self, cache: &CacheName, key: &str) -> Result<Option<ObjectReader>> {
        let Some(row) = self.inner.index()?.blob(cache, key)? else {
            return Ok(None);
        };
        self.open_object(row.chunks, row.len)
    }

    /// Opens the `.ls` listing of a NAR, as Nix prints it. `None` if the NAR is not here or has none.
    pub fn open_listing(&self, hash: &NarHash) -> Result<Option<ObjectReader>> {
        let manifest = self.inner.manifest(hash)?;
        let Some(manifest) = manifest.filter(|manifest| !manifest.listing().is_empty()) else {
            return Ok(None);
        };
        let entries = manifest.listing();
        let size = entries.iter().map(|entry| u64::from(entry.raw_len)).sum();
        self.open_object(entries.iter().map(|entry| entry.id).collect(), size)
    }

    /// Reads the first chunk at once. Most objects have no other, so their damage is found before anything is sent.
    fn open_object(&self, ids: Vec<ChunkId>, size: u64) -> Result<Option<ObjectReader>> {
        if self.inner.lookup_many(&ids)?.iter().any(Option::is_none) {
            return Ok(None);
        }
        let mut hasher = blake3::Hasher::new();
        for id in &ids {
            hasher.update(id.as_bytes());
        }
        let mut rest = ids.into_iter();
        let Some(first) = self.inner.read_small(rest.next().into_iter())? else {
            return Ok(None);
        };
        Ok(Some(ObjectReader {
            size,
            digest: hasher.finalize(),
            store: self.clone(),
            first: Some(first),
            rest,
        }))
    }
}

impl ObjectReader {
    /// The plain bytes of the next chunk; `None` at the end. Reads the disk, so it may block.
    ///
    /// **Errors**: [`StoreError::Chunk`] if the chunk is damaged, or the object was removed and collected meanwhile.
    pub fn next_block(&mut self) -> Result<Option<Bytes>> {
        if let Some(first) = self.first.take() {
            return Ok(Some(first.into()));
        }
        let Some(id) = self.rest.next() else {
            return Ok(None);
        };
        let chunk = self.store.chunk(&id)?.ok_or(StoreError::Chunk(id))?;
        Ok(Some(chunk.into()))
    }

    /// All remaining bytes. Fails as [`Self::next_block`] does.
    pub fn read_to_end(mut self) -> Result<Bytes> {
        let mut bytes = Vec::new();
        while let Some(block) = self.next_block()? {
            bytes.extend_from_slice(&block);
        }
        Ok(bytes.into())
    }
}
