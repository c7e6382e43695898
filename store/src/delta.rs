//! Encodes and decodes deltas.
//!
//! A *delta* is a part of a NAR, compressed with the matching region of an older version, its *base*, as zstd's prefix
//! (dictionary). A node that has the base receives only the difference. Deltas are never stored.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use zstd::zstd_safe::{CCtx, CParameter, DCtx};

use crate::frame::check_frame;
use crate::hash::ChunkId;
use crate::manifest::ManifestEntry;

/// The longest region. NARs are transferred in parts of at most 512 KiB, and a region adds a margin on both sides.
pub const REGION_LEN_MAX: u32 = 768 << 10;

/// A byte range of the base's uncompressed NAR, against which one delta is made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaseRegion {
    pub offset: u64,
    pub len: u32,
}

impl BaseRegion {
    /// The region's bytes in a base of this size. `None` if it is too long, or ends beyond the base.
    pub fn range_within(self, base_size: u64) -> Option<Range<u64>> {
        let end = self.offset.checked_add(self.len.into())?;
        (self.len <= REGION_LEN_MAX && end <= base_size).then_some(self.offset..end)
    }

    fn around(offset: u64, len: u64, margin: u64, base_size: u64) -> Self {
        let start = offset.saturating_sub(margin).min(base_size);
        let end = offset.saturating_add(len + margin).min(base_size);
        Self {
            offset: start,
            len: (end - start).min(REGION_LEN_MAX.into()) as u32,
        }
    }
}

/// The delta of the uncompressed bytes `plain` against the base's `region`. `None` unless it is under `len_to_beat`.
///
/// It has a checksum of `plain`, so that a receiver notices when its region differs.
pub fn encode(region: &[u8], plain: &[u8], len_to_beat: usize) -> Option<Vec<u8>> {
    let mut context = CCtx::try_create()?;
    let level = CParameter::CompressionLevel(LEVEL);
    context.set_parameter(level).ok()?;
    context.set_parameter(CParameter::ChecksumFlag(true)).ok()?;
    context.ref_prefix(region).ok()?;
    let mut delta = Vec::with_capacity(zstd::zstd_safe::compress_bound(plain.len()));
    context.compress2(&mut delta, plain).ok()?;
    // Callers count a delta by its length, and may keep many in memory.
    delta.shrink_to_fit();
    (delta.len() < len_to_beat).then_some(delta)
}

/// The `len` bytes that a delta stands for. `None` if it is malformed or was made from another
/// region. Never allocates more than `len` bytes, whatever the delta claims.
pub fn decode(region: &[u8], delta: &[u8], len: usize) -> Option<Vec<u8>> {
    check_frame(delta, len).ok()?;
    let mut context = DCtx::try_create()?;
    context.ref_prefix(region).ok()?;
    let mut plain = Vec::with_capacity(len);
    context.decompress(&mut plain, delta).ok()?;
    (plain.len() == len).then_some(plain)
}

/// For each of a NAR's chunks, the region of the base that probably has its older version.
///
/// `offset_in_base` finds the chunks that occur exactly once in the base. These and both ends of the NAR are *anchors*,
/// whose offsets in the base are known. The offset of any other chunk is interpolated between the anchors around it.
pub fn chunk_regions(
    chunks: &[ManifestEntry],
    base_size: u64,
    offset_in_base: impl Fn(&ChunkId) -> Option<u64>,
) -> Vec<BaseRegion> {
    let mut regions = Vec::with_capacity(chunks.len());
    // The chunks since the last anchor, and where that anchor ends in the base.
    let mut gap_start = 0;
    let mut base_start = 0;
    for (index, entry) in chunks.iter().enumerate() {
        let Some(offset) = offset_in_base(&entry.id) else {
            continue;
        };
        let len = u64::from(entry.raw_len);
        let gap = &chunks[gap_start..index];
        regions.extend(gap_regions(gap, base_start..offset, base_size));
        regions.push(BaseRegion::around(offset, len, 0, base_size));
        gap_start = index + 1;
        base_start = offset + len;
    }
    let gap = &chunks[gap_start..];
    regions.extend(gap_regions(gap, base_start..base_size, base_size));
    regions
}

/// The region for a part of a NAR whose chunks are unknown: its offset, scaled by the ratio of the two sizes.
pub fn scaled_region(part: Range<u64>, nar_size: u64, base_size: u64) -> BaseRegion {
    let offset = scaled(part.start, nar_size, base_size);
    BaseRegion::around(offset, part.end - part.start, SCALED_MARGIN, base_size)
}

/// Spreads consecutive chunks over the bytes between their anchors.
fn gap_regions(
    chunks: &[ManifestEntry],
    between: Range<u64>,
    base_size: u64,
) -> impl Iterator<Item = BaseRegion> {
    let gap_len: u64 = chunks.iter().map(|entry| u64::from(entry.raw_len)).sum();
    // If the anchors are in reverse order in the base, only the first says anything about what follows it.
    let base_len = between.end.checked_sub(between.start).unwrap_or(gap_len);
    let mut position = 0;
    chunks.iter().map(move |entry| {
        let len = u64::from(entry.raw_len);
        let offset = between.start + scaled(position, gap_len, base_len);
        position += len;
        BaseRegion::around(offset, len, CHUNK_MARGIN, base_size)
    })
}

fn scaled(position: u64, from_len: u64, to_len: u64) -> u64 {
    (u128::from(position) * u128::from(to_len) / u128::from(from_len.max(1))) as u64
}

/// Level 1 hardly uses a prefix. Level 6 takes four times as long and saves 3 % more.
const LEVEL: i32 = 3;
/// Bytes added on both sides of an estimated region. Margins from 32 to 512 KiB give deltas of about the same length.
const CHUNK_MARGIN: u64 = 64 << 10;
const SCALED_MARGIN: u64 = 128 << 10;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::seed::noise;

    fn entry(name: u8, raw_len: u32) -> ManifestEntry {
        ManifestEntry {
            id: ChunkId::of(&[name]),
            raw_len,
            frame_len: 1,
            frame_check: 0,
        }
    }

    #[test]
    fn a_small_change_gives_a_small_delta() {
        let region = noise(&[1], REGION_LEN_MAX as usize);
        let mut plain = region[1000..][..512 << 10].to_vec();
        plain[300_000] ^= 1;
        let delta = encode(&region, &plain, plain.len()).unwrap();
        assert!(delta.len() < 1000, "{}", delta.len());
        assert_eq!(decode(&region, &delta, plain.len()), Some(plain));
    }

    #[test]
    fn an_unrelated_region_gives_no_delta() {
        let plain = noise(&[2], 50_000);
        assert_eq!(encode(&noise(&[1], 50_000), &plain, plain.len()), None);
    }

    #[test]
    fn a_delta_is_refused_with_another_region_or_length() {
        let plain = noise(&[1], 50_000);
        let delta = encode(&plain.clone(), &plain, plain.len()).unwrap();
        let mut damaged = plain.clone();
        damaged[25_000] ^= 1;
        assert_eq!(decode(&damaged, &delta, plain.len()), None);
        assert_eq!(decode(&[], &delta, plain.len()), None);
        assert_eq!(decode(&plain, &delta, plain.len() - 1), None);
        assert_eq!(decode(&plain, &delta, plain.len() + 1), None);
    }

    #[test]
    fn a_chunk_is_placed_between_its_anchors() {
        const MIB: u64 = 1 << 20;
        let chunks = [1, 2, 3, 4].map(|name| entry(name, 100 << 10));
        let offset_in_base = |id: &ChunkId| match id {
            id if *id == chunks[0].id => Some(MIB),
            id if *id == chunks[3].id => Some(MIB + (500 << 10)),
            _ => None,
        };
        let regions = chunk_regions(&chunks, 10 * MIB, offset_in_base);
        let in_kib = |region: &BaseRegion| ((region.offset - MIB) >> 10, region.len >> 10);
        let regions: Vec<_> = regions.iter().map(in_kib).collect();
        assert_eq!(regions, [(0, 100), (36, 228), (236, 228), (500, 100)]);
    }

    proptest! {
        #[test]
        fn every_region_lies_within_the_base(
            chunks in prop::collection::vec((1..1u32 << 20, prop::option::of(0..1u64 << 23)), 0..20),
            base_size in 0..1u64 << 23,
        ) {
            let entries: Vec<_> = (0..).zip(&chunks).map(|(name, (len, _))| entry(name, *len)).collect();
            let offset_in_base =
                |id: &ChunkId| chunks[entries.iter().position(|entry| entry.id == *id)?].1;
            let regions = chunk_regions(&entries, base_size, offset_in_base);
            prop_assert_eq!(regions.len(), chunks.len());
            prop_assert!(regions.iter().all(|region| region.range_within(base_size).is_some()));
        }

        #[test]
        fn any_bytes_decode_or_fail_cleanly(at in 0..60usize, byte: u8) {
            let region = noise(&[1], 5000);
            let mut delta = encode(&region, &region.clone(), 5000).unwrap();
            let at = at % delta.len();
            delta[at] = byte;
            prop_assert!(decode(&region, &delta, 5000).is_none_or(|plain| plain.len() == 5000));
        }
    }
}
