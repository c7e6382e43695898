//! Reassembles a NAR's manifest (its list of chunks) from the parts that a peer sends. This module does no I/O.

use attic_p2p::ids::ManifestId;
use attic_p2p::wire::{MANIFEST_LEN_MAX, NarLayout};
use attic_store::manifest::Manifest;
use bytes::{Bytes, BytesMut};

use crate::download::chunk_map::ChunkMap;
use crate::exchange::announced::AnnouncedNar;
use crate::exchange::link::MANIFEST_PART_LEN_MIN;

/// Collects the parts of a manifest from one peer, and checks the result against the announced manifest id.
#[derive(Debug, Default)]
pub(super) struct Parts {
    bytes: BytesMut,
    total: Option<u32>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Joined {
    More,
    Whole(Bytes),
    /// The part violates the protocol, or the manifest is not the announced one.
    Bad,
}

impl Parts {
    /// Appends the next part. Memory grows with the bytes received, not the announced total.
    pub(super) fn join(
        &mut self,
        announced: &AnnouncedNar,
        offset: u32,
        total: u32,
        part: &[u8],
    ) -> Joined {
        let end = self.bytes.len() + part.len();
        let fits = *self.total.get_or_insert(total) == total
            && total as usize <= len_max(announced)
            && offset as usize == self.bytes.len()
            && !part.is_empty()
            && (part.len() >= MANIFEST_PART_LEN_MIN || end == total as usize)
            && end <= total as usize;
        if !fits {
            return Joined::Bad;
        }
        self.bytes.extend_from_slice(part);
        if end < total as usize {
            return Joined::More;
        }
        let whole = std::mem::take(&mut self.bytes).freeze();
        if ManifestId::of(&whole) == announced.manifest {
            Joined::Whole(whole)
        } else {
            Joined::Bad
        }
    }

    /// Returns the number of bytes received so far.
    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }
}

/// Decodes a manifest. Returns `None` if it does not describe the announced NAR.
///
/// The bytes match the announced id, so a mismatch is the announcer's fault.
pub(super) fn chunk_map(announced: &AnnouncedNar, encoded: Bytes) -> Option<ChunkMap> {
    let manifest = Manifest::decode(&encoded).ok()?;
    let file = (*manifest.file_hash(), manifest.file_size());
    let is_announced = *manifest.nar_hash() == announced.nar
        && manifest.nar_size() == announced.nar_size
        && announced.file == file;
    if !is_announced {
        return None;
    }
    let layout = NarLayout::from_manifest(&manifest).ok()?;
    Some(ChunkMap::new(manifest, encoded, layout))
}

/// Returns an upper bound on the manifest's length for a NAR of this size, under any chunking.
fn len_max(announced: &AnnouncedNar) -> usize {
    let chunks = announced.nar_size / CHUNK_LEN_MEAN_MIN + CHUNKS_EXTRA;
    usize::try_from(chunks.saturating_mul(ENTRY_LEN))
        .map_or(MANIFEST_LEN_MAX, |len| len.min(MANIFEST_LEN_MAX))
}

/// This is half the minimum chunk length of any chunking, because a manifest lists the chunks of both the NAR and its
/// listing, which is at most slightly longer.
const CHUNK_LEN_MEAN_MIN: u64 = 8 << 10;
/// This allows for headers and short final chunks.
const CHUNKS_EXTRA: u64 = 16;
const ENTRY_LEN: u64 = 48;

#[cfg(test)]
mod tests {
    use attic_p2p::ids::CacheId;
    use attic_store::NarHash;

    use super::*;

    fn announced(encoded: &[u8]) -> AnnouncedNar {
        AnnouncedNar {
            cache: CacheId::from_bytes([1; 16]),
            nar: NarHash::from_bytes([1; 32]),
            manifest: ManifestId::of(encoded),
            nar_size: 100_000_000,
            file: (attic_store::FileHash::from_bytes([1; 32]), 1),
        }
    }

    const PART: u32 = MANIFEST_PART_LEN_MIN as u32;
    const TOTAL: u32 = PART + 200;

    #[test]
    fn parts_must_add_up_to_the_announced_manifest() {
        let whole = vec![7; TOTAL as usize];
        let announced = announced(&whole);
        let (first, last) = whole.split_at(PART as usize);
        let mut parts = Parts::default();
        assert_eq!(parts.join(&announced, 0, TOTAL, first), Joined::More);
        let joined = parts.join(&announced, PART, TOTAL, last);
        assert_eq!(joined, Joined::Whole(Bytes::copy_from_slice(&whole)));
        let other = Parts::default().join(&announced, 0, 500, &[8; 500]);
        assert_eq!(other, Joined::Bad);
    }

    #[test]
    fn impossible_parts_are_refused() {
        let announced = announced(&[7; 500]);
        let part = |len: u32| vec![7; len as usize];
        for (offset, total, len) in [
            (1, TOTAL, PART),
            (0, TOTAL, 0),
            (0, TOTAL, PART - 1),
            (0, TOTAL, TOTAL + 1),
            (0, u32::MAX, PART),
            (0, 0, 1),
        ] {
            let joined = Parts::default().join(&announced, offset, total, &part(len));
            assert_eq!(joined, Joined::Bad, "{offset} {total} {len}");
        }
        let mut parts = Parts::default();
        assert_eq!(
            parts.join(&announced, 0, 3 * PART, &part(PART)),
            Joined::More
        );
        assert_eq!(
            parts.join(&announced, PART, 4 * PART, &part(PART)),
            Joined::Bad
        );
    }
}
