//! A blocked Bloom filter over BLAKE3 hashes, with which a lookup skips a file that lacks its key.
//!
//! An id is the output of a cryptographic hash, so its own bits serve as the filter's hashes: bytes 8 to 15 choose a
//! block of one cache line, bytes 16 to 23 the bits in it. About one id in a hundred that was never inserted passes.

use crate::fields::array_at;
use crate::hash::ChunkId;

/// Uses 1.25 to 1.5 bytes of memory per id.
#[derive(Debug)]
pub(crate) struct BloomFilter {
    /// The filter's bits, as a whole number of blocks.
    pub(crate) words: Vec<u64>,
}

impl BloomFilter {
    pub(crate) fn with_capacity(ids: u64) -> Self {
        let blocks = (ids * BITS_PER_ID).div_ceil(BLOCK_BITS);
        Self {
            words: vec![0; blocks as usize * BLOCK_WORDS],
        }
    }

    pub(crate) fn blocks(&self) -> u32 {
        (self.words.len() / BLOCK_WORDS) as u32
    }

    pub(crate) fn insert(&mut self, id: &ChunkId) {
        let start = self.block_start(id);
        if let Some(block) = self.words.get_mut(start..start + BLOCK_WORDS) {
            for (word, mask) in probes(id) {
                block[word] |= mask;
            }
        }
    }

    /// `false` if the id was surely not inserted.
    pub(crate) fn may_contain(&self, id: &ChunkId) -> bool {
        let start = self.block_start(id);
        match self.words.get(start..start + BLOCK_WORDS) {
            Some(block) => probes(id).all(|(word, mask)| block[word] & mask != 0),
            None => false,
        }
    }

    /// Index of the first word of the id's block; 0 if the filter is empty. Multiplying and shifting replaces a modulo.
    fn block_start(&self, id: &ChunkId) -> usize {
        let scaled = u128::from(id_word(id, 1)) * (self.words.len() / BLOCK_WORDS) as u128;
        (scaled >> 64) as usize * BLOCK_WORDS
    }
}

/// Word and mask of each of the id's bits within its block.
fn probes(id: &ChunkId) -> impl Iterator<Item = (usize, u64)> {
    let bits = id_word(id, 2);
    (0..PROBES).map(move |probe| {
        let bit = bits >> (probe * 9) & (BLOCK_BITS - 1);
        ((bit / 64) as usize, 1 << (bit % 64))
    })
}

/// The `n`-th eight bytes of an id.
pub(crate) fn id_word(id: &ChunkId, n: usize) -> u64 {
    u64::from_be_bytes(array_at(id.as_bytes(), n * 8))
}

/// Words of a block: 64 bytes, one cache line.
pub(crate) const BLOCK_WORDS: usize = 8;
const BLOCK_BITS: u64 = 512;
/// Ten bits per id and seven probes give about one false positive in a hundred.
const BITS_PER_ID: u64 = 10;
/// Seven probes of nine bits use 63 of the 64 bits at hand.
const PROBES: u32 = 7;

#[cfg(test)]
mod tests {
    use super::BloomFilter;
    use crate::hash::ChunkId;

    fn id(n: u32) -> ChunkId {
        ChunkId::of(&n.to_le_bytes())
    }

    #[test]
    fn filter_passes_every_inserted_id_and_few_others() {
        let mut filter = BloomFilter::with_capacity(20_000);
        (0..20_000).for_each(|n| filter.insert(&id(n)));
        assert!((0..20_000).all(|n| filter.may_contain(&id(n))));
        let passed = (20_000..120_000)
            .filter(|n| filter.may_contain(&id(*n)))
            .count();
        assert!(passed < 2_000, "{passed} of 100,000 absent ids passed");
    }

    #[test]
    fn empty_filter_passes_nothing() {
        assert!(!BloomFilter::with_capacity(0).may_contain(&id(1)));
    }
}
