//! Exposes the chunk location table to benchmarks, with plain arrays instead of the crate's private types.

use std::path::Path;

use crate::hash::ChunkId;
use crate::locator::{ChunkLocation, ChunkLocator, LocatorError};
use crate::pack_id::PackId;

/// The id of a pack, then the chunk's offset in it, and its uncompressed and compressed length.
type RawChunkLocation = ([u8; 16], [u32; 3]);

#[derive(Debug)]
pub struct BenchmarkLocator(ChunkLocator);

impl BenchmarkLocator {
    /// Opens the table in `dir` as the store does.
    pub fn open(dir: &Path) -> Result<Self, LocatorError> {
        ChunkLocator::open(dir).map(Self)
    }

    /// Inserts a pack's chunks (id, offset, two lengths), and lets the table write or merge its files once.
    pub fn insert_pack(
        &self,
        pack: [u8; 16],
        entries: impl IntoIterator<Item = ([u8; 32], [u32; 3])>,
    ) -> Result<(), LocatorError> {
        let pack = PackId::from_bytes(pack);
        for (id, [offset, raw_len, frame_len]) in entries {
            let at = ChunkLocation {
                pack,
                offset,
                raw_len,
                frame_len,
            };
            self.0.insert(ChunkId::from_bytes(id), at);
        }
        self.0.mark_pack_complete(pack);
        self.0.maintain().map(drop)
    }

    /// Flushes in-memory entries and runs all pending maintenance.
    pub fn finish_maintenance(&self) -> Result<(), LocatorError> {
        self.0.flush()?;
        while self.0.maintain()? {}
        Ok(())
    }

    pub fn lookup(&self, id: [u8; 32]) -> Result<Option<RawChunkLocation>, LocatorError> {
        let found = self.0.lookup(&ChunkId::from_bytes(id))?;
        Ok(found.map(|at| (*at.pack.as_bytes(), [at.offset, at.raw_len, at.frame_len])))
    }
}
