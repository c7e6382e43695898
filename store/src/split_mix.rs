//! SplitMix64, a small pseudo-random generator whose output is determined by its seed.

/// A generator for tie-breaking, sampling and tests; not for secrets.
///
/// **Source**: Steele, Lea and Flood, 2014.
#[derive(Clone, Debug, Default)]
pub struct SplitMix64(u64);

impl SplitMix64 {
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    #[inline]
    pub fn bits(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(GOLDEN);
        mix(self.0)
    }

    /// A number below `len`, or 0 if `len` is 0.
    pub fn index(&mut self, len: usize) -> usize {
        let wide = u128::from(self.bits()) * len as u128;
        (wide >> 64) as usize
    }

    /// A tie-breaker derived from the current state and `index`. Does not advance the state.
    #[inline]
    pub fn tie_breaker(&self, index: u32) -> u64 {
        mix(self.0 ^ u64::from(index).wrapping_mul(GOLDEN))
    }
}

/// The generator's finaliser: each bit of `z` affects all bits of the result.
#[inline]
pub fn mix(mut z: u64) -> u64 {
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// The generator's increment: 2⁶⁴ divided by the golden ratio.
const GOLDEN: u64 = 0x9e37_79b9_7f4a_7c15;
