//! Keeps bytes of a pack that were read ahead of their use.

use std::ops::Range;

use attic_store::PackId;
use bytes::Bytes;

/// Bytes of a pack that have been read, from the offset `start` on.
pub(crate) struct PackExcerpt {
    pub(crate) pack: PackId,
    pub(crate) start: u64,
    pub(crate) bytes: Bytes,
}

impl PackExcerpt {
    /// Returns `None` unless the excerpt has all of this range of `pack`.
    pub(crate) fn slice(&self, pack: &PackId, range: Range<u64>) -> Option<Bytes> {
        let end = self.start + self.bytes.len() as u64;
        if *pack != self.pack || range.start < self.start || range.end > end {
            return None;
        }
        let offset = |at: u64| (at - self.start) as usize;
        Some(self.bytes.slice(offset(range.start)..offset(range.end)))
    }
}
