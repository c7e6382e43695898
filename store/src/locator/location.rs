//! The position of a stored chunk within a pack file.

use crate::pack_id::PackId;

/// The location of one copy of a chunk.
///
/// **Units** `offset` and lengths in bytes; `raw_len` is that of the plain chunk, `frame_len` that
/// of its compressed frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct ChunkLocation {
    pub(crate) pack: PackId,
    pub(crate) offset: u32,
    pub(crate) raw_len: u32,
    pub(crate) frame_len: u32,
}
