//! Reassembles a NAR's manifest from the parts that a peer sends. This module does no I/O.

use attic_p2p::ids::ManifestId;
use attic_p2p::wire::{MANIFEST_LEN_MAX, NarLayout};
use attic_store::manifest::Manifest;
use bytes::{Bytes, BytesMut};

use crate::caches::announced_nar::AnnouncedNar;
use crate::cluster::exchange::request_stream::MANIFEST_PART_LEN_MIN;
use crate::fetch::download::chunk_map::ChunkMap;

/// Collects the parts of a manifest from one peer, and checks the result against the hash in the path's signed record.
#[derive(Debug, Default)]
pub(super) struct ManifestAssembler {
    bytes: BytesMut,
    total: Option<u32>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum AssemblyProgress {
    Incomplete,
    Complete(Bytes),
    /// The part violates the protocol, or the manifest is not the announced one.
    Invalid,
}

impl ManifestAssembler {
    /// Appends the next part. Memory grows with the bytes received, not the `total` that the peer claims. Only the last
    /// part may be short, or a peer could feign progress with tiny ones.
    pub(super) fn add_part(
        &mut self,
        announced: &AnnouncedNar,
        offset: u32,
        total: u32,
        part: &[u8],
    ) -> AssemblyProgress {
        let end = self.bytes.len() + part.len();
        let fits = *self.total.get_or_insert(total) == total
            && total as usize <= len_max(announced)
            && offset as usize == self.bytes.len()
            && !part.is_empty()
            && (part.len() >= MANIFEST_PART_LEN_MIN || end == total as usize)
            && end <= total as usize;
        if !fits {
            return AssemblyProgress::Invalid;
        }
        self.bytes.extend_from_slice(part);
        if end < total as usize {
            return AssemblyProgress::Incomplete;
        }
        let encoded = std::mem::take(&mut self.bytes).freeze();
        if ManifestId::of(&encoded) == announced.manifest {
            AssemblyProgress::Complete(encoded)
        } else {
            AssemblyProgress::Invalid
        }
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }
}

/// Decodes a manifest. Returns `None` if it does not describe the announced NAR.
///
/// The bytes match the hash in the record, so a mismatch is the fault of the record's author, not of the sender.
pub(super) fn decode_chunk_map(announced: &AnnouncedNar, encoded: Bytes) -> Option<ChunkMap> {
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
        let encoded = vec![7; TOTAL as usize];
        let announced = announced(&encoded);
        let (first, last) = encoded.split_at(PART as usize);
        let mut parts = ManifestAssembler::default();
        assert_eq!(
            parts.add_part(&announced, 0, TOTAL, first),
            AssemblyProgress::Incomplete
        );
        let joined = parts.add_part(&announced, PART, TOTAL, last);
        assert_eq!(
            joined,
            AssemblyProgress::Complete(Bytes::copy_from_slice(&encoded))
        );
        let other = ManifestAssembler::default().add_part(&announced, 0, 500, &[8; 500]);
        assert_eq!(other, AssemblyProgress::Invalid);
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
            let joined =
                ManifestAssembler::default().add_part(&announced, offset, total, &part(len));
            assert_eq!(joined, AssemblyProgress::Invalid, "{offset} {total} {len}");
        }
        let mut parts = ManifestAssembler::default();
        assert_eq!(
            parts.add_part(&announced, 0, 3 * PART, &part(PART)),
            AssemblyProgress::Incomplete
        );
        assert_eq!(
            parts.add_part(&announced, PART, 4 * PART, &part(PART)),
            AssemblyProgress::Invalid
        );
    }
}
