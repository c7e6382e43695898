//! Randomness from a seed.

/// SplitMix64 (Steele, Lea, Flood 2014), good enough for tie-breaking and sampling.
#[derive(Clone, Debug)]
pub(super) struct Random(pub(super) u64);

impl Random {
    /// A number below `bound`, or 0 if `bound` is 0.
    pub(super) fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(GOLDEN);
        let wide = u128::from(mix(self.0)) * bound as u128;
        (wide >> 64) as usize
    }

    /// A tie-breaker derived from the current state and `index`. Does not advance the state.
    pub(super) fn tie(&self, index: u32) -> u64 {
        mix(self.0 ^ u64::from(index).wrapping_mul(GOLDEN))
    }
}

/// The SplitMix64 finaliser.
pub(super) fn mix(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;
