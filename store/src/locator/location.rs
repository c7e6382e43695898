//! The position of a chunk within a pack.

use crate::pack_id::PackId;

/// The location of one copy of a chunk.
///
/// **Units** bytes. `offset` is that of its record in the pack, `raw_len` is uncompressed and `frame_len` compressed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ChunkLocation {
    pub(crate) pack: PackId,
    pub(crate) offset: u32,
    pub(crate) raw_len: u32,
    pub(crate) frame_len: u32,
}
