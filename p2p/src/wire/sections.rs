//! Groups a NAR's chunks into *sections*: the runs of chunks that downloads schedule and that nodes announce. Only
//! chunks are verified, not sections.

use std::ops::Range;

use attic_store::manifest::{CHUNKS_MAX, Manifest};
use thiserror::Error;

/// The byte offsets of a NAR's chunks and sections within its concatenated frames.
///
/// Both ends derive it from the manifest, so section numbers mean the same everywhere. A section ends with the chunk
/// that brings it to a 256th of the NAR, clamped between [`SECTION_LEN_MIN`] and [`SECTION_LEN_MAX`] bytes. The last
/// section may be shorter.
///
/// The methods panic for a chunk or section that is out of range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NarLayout {
    /// The start of each chunk, then the end of the last chunk.
    offsets: Vec<u64>,
    /// First chunk of each section, and one past the last chunk.
    first_chunks: Vec<u32>,
    /// The section of each chunk.
    sections: Vec<u32>,
}

/// Small enough for several peers to share a NAR of a few megabytes.
pub const SECTION_LEN_MIN: u64 = 512 << 10;
/// Large enough for the bitmap of a large NAR to stay small: 32 bytes for a gigabyte.
pub const SECTION_LEN_MAX: u64 = 4 << 20;
const SECTIONS_TARGET: u64 = 256;

/// Invalid frame lengths for a NAR.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum LayoutError {
    /// No chunk at all, or one of no bytes.
    #[error("empty chunk")]
    Empty,
    #[error("more than {CHUNKS_MAX} chunks")]
    Chunks,
}

impl NarLayout {
    /// The layout of chunks whose frames have these lengths.
    pub fn new(frame_lens: impl IntoIterator<Item = u32>) -> Result<Self, LayoutError> {
        let mut offsets = vec![0];
        let mut end = 0;
        for len in frame_lens {
            if len == 0 {
                return Err(LayoutError::Empty);
            }
            if offsets.len() > CHUNKS_MAX {
                return Err(LayoutError::Chunks);
            }
            end += u64::from(len);
            offsets.push(end);
        }
        if end == 0 {
            return Err(LayoutError::Empty);
        }
        let section_len = (end / SECTIONS_TARGET).clamp(SECTION_LEN_MIN, SECTION_LEN_MAX);
        let mut first_chunks = vec![0];
        let mut sections = Vec::with_capacity(offsets.len() - 1);
        let mut start = 0;
        for (chunk, end) in (0u32..).zip(&offsets[1..]) {
            sections.push(first_chunks.len() as u32 - 1);
            if end - start >= section_len {
                start = *end;
                first_chunks.push(chunk + 1);
            }
        }
        let chunks = sections.len() as u32;
        if first_chunks.last() != Some(&chunks) {
            first_chunks.push(chunks);
        }
        Ok(Self {
            offsets,
            first_chunks,
            sections,
        })
    }

    pub fn from_manifest(manifest: &Manifest) -> Result<Self, LayoutError> {
        Self::new(manifest.chunks().iter().map(|entry| entry.frame_len))
    }

    /// Number of chunks; at least one.
    pub fn chunk_count(&self) -> u32 {
        self.sections.len() as u32
    }

    /// Number of sections; at least one.
    pub fn sections(&self) -> u32 {
        self.first_chunks.len() as u32 - 1
    }

    /// Bytes of all frames.
    pub fn total_bytes(&self) -> u64 {
        self.offset(self.chunk_count())
    }

    /// The offset of a chunk's frame, or the total length if `chunk` is the chunk count.
    pub fn offset(&self, chunk: u32) -> u64 {
        self.offsets[chunk as usize]
    }

    /// Bytes of a chunk's frame.
    pub fn chunk_len(&self, chunk: u32) -> u64 {
        self.offset(chunk + 1) - self.offset(chunk)
    }

    pub(crate) fn len_of(&self, chunks: &[u32]) -> u64 {
        chunks.iter().map(|chunk| self.chunk_len(*chunk)).sum()
    }

    pub fn section_of(&self, chunk: u32) -> u32 {
        self.sections[chunk as usize]
    }

    pub fn chunks_of(&self, section: u32) -> Range<u32> {
        self.first_chunks[section as usize]..self.first_chunks[section as usize + 1]
    }
}

/// A set of sections of one NAR.
///
/// Invariant: no member is at or beyond [`SectionSet::len`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SectionSet {
    words: Vec<u64>,
    len: u32,
    count: u32,
}

impl SectionSet {
    pub fn empty(len: u32) -> Self {
        Self {
            words: vec![0; len.div_ceil(WORD) as usize],
            len,
            count: 0,
        }
    }

    pub fn full(len: u32) -> Self {
        let mut set = Self::empty(len);
        for section in 0..len {
            set.insert(section);
        }
        set
    }

    /// The number of sections of the NAR, whether or not they are in the set.
    pub fn len(&self) -> u32 {
        self.len
    }

    pub fn count(&self) -> u32 {
        self.count
    }

    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub fn is_full(&self) -> bool {
        self.count == self.len
    }

    /// Whether `section` is a member. False if it is out of range.
    pub fn contains(&self, section: u32) -> bool {
        let word = self.words.get((section / WORD) as usize);
        word.is_some_and(|word| word >> (section % WORD) & 1 == 1)
    }

    /// Adds `section`; `false` if it was a member already or does not exist.
    pub fn insert(&mut self, section: u32) -> bool {
        if section >= self.len || self.contains(section) {
            return false;
        }
        self.words[(section / WORD) as usize] |= 1 << (section % WORD);
        self.count += 1;
        true
    }

    /// Removes `section`; `false` if it was not a member.
    pub fn remove(&mut self, section: u32) -> bool {
        if !self.contains(section) {
            return false;
        }
        self.words[(section / WORD) as usize] &= !(1 << (section % WORD));
        self.count -= 1;
        true
    }

    /// The members in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u32> + '_ {
        (0..self.len).filter(|&section| self.contains(section))
    }

    /// **Shape**: one bit each, lowest bit of the first byte first, zeros to the end of the last.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let bytes = self.words.iter().flat_map(|word| word.to_le_bytes());
        bytes.take(bitmap_len(self.len)).collect()
    }

    /// Reads what [`SectionSet::to_bytes`] wrote; `None` for another length or a bit too many.
    pub(crate) fn from_bytes(len: u32, bytes: &[u8]) -> Option<Self> {
        if bytes.len() != bitmap_len(len) {
            return None;
        }
        let word = |bytes: &[u8]| {
            let mut word = [0; 8];
            word[..bytes.len()].copy_from_slice(bytes);
            u64::from_le_bytes(word)
        };
        let words: Vec<u64> = bytes.chunks(8).map(word).collect();
        // The unused high bits of the last word must be zero.
        let beyond = match len % WORD {
            0 => 0,
            used => words.last()? >> used,
        };
        let count = words.iter().map(|word| word.count_ones()).sum();
        (beyond == 0).then_some(Self { words, len, count })
    }
}

/// Bytes of the bitmap of `len` sections.
pub(crate) fn bitmap_len(len: u32) -> usize {
    len.div_ceil(8) as usize
}

const WORD: u32 = u64::BITS;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_gigabyte_has_about_256_sections() {
        let layout = NarLayout::new(vec![165 << 10; 6_355]).unwrap();
        assert!((240..=256).contains(&layout.sections()), "{layout:?}");
    }

    #[test]
    fn impossible_lengths_are_refused() {
        assert_eq!(NarLayout::new([]), Err(LayoutError::Empty));
        assert_eq!(NarLayout::new([1, 0]), Err(LayoutError::Empty));
        let many = std::iter::repeat_n(1, CHUNKS_MAX);
        assert!(NarLayout::new(many.clone()).is_ok());
        assert_eq!(NarLayout::new(many.chain([1])), Err(LayoutError::Chunks));
    }

    #[test]
    fn a_bit_beyond_the_last_section_is_refused() {
        assert!(SectionSet::from_bytes(9, &[0xff, 1]).is_some());
        assert!(SectionSet::from_bytes(9, &[0xff, 2]).is_none());
        assert!(SectionSet::from_bytes(9, &[0xff]).is_none());
        assert!(SectionSet::from_bytes(8, &[0xff, 0]).is_none());
    }

    proptest! {
        #[test]
        fn sections_partition_the_chunks(lens in prop::collection::vec(1u32..600_000, 1..400)) {
            let layout = NarLayout::new(lens.iter().copied()).unwrap();
            let mut next = 0;
            for section in 0..layout.sections() {
                let chunks = layout.chunks_of(section);
                prop_assert_eq!(chunks.start, next);
                prop_assert!(!chunks.is_empty());
                for chunk in chunks.clone() {
                    prop_assert_eq!(layout.section_of(chunk), section);
                    prop_assert_eq!(layout.chunk_len(chunk), u64::from(lens[chunk as usize]));
                }
                next = chunks.end;
            }
            prop_assert_eq!(next as usize, lens.len());
        }

        #[test]
        fn bitmaps_round_trip(len in 0u32..300, members in prop::collection::vec(0u32..300, 0..99)) {
            let mut set = SectionSet::empty(len);
            for &member in &members {
                let new = member < len && !set.contains(member);
                prop_assert_eq!(set.insert(member), new);
            }
            prop_assert_eq!(set.iter().count() as u32, set.count());
            prop_assert_eq!(SectionSet::from_bytes(len, &set.to_bytes()), Some(set));
        }
    }
}
