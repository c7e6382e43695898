//! The position of a chunk within a pack.

use std::ops::Range;

use crate::pack_id::PackId;
use crate::record::HEADER_LEN;

/// The location of one copy of a chunk.
///
/// **Units** bytes. `offset` is that of its record in the pack, `raw_len` is uncompressed and `frame_len` compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChunkLocation {
    pub pack: PackId,
    pub offset: u32,
    pub raw_len: u32,
    pub frame_len: u32,
}

impl ChunkLocation {
    /// The position of the frame in the pack, from the end of the record's header to the end of the record.
    pub fn frame_range(&self) -> Range<u64> {
        let start = u64::from(self.offset) + HEADER_LEN as u64;
        start..start + u64::from(self.frame_len)
    }
}
