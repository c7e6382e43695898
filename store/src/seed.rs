//! A seeded random number generator, so that tests and simulations can be repeated.

use std::env;
use std::hash::{BuildHasher, RandomState};

use crate::split_mix::SplitMix64;

/// A stream of random numbers that is determined by its seed.
///
/// Good enough to choose moments and bytes; not for secrets.
#[derive(Clone, Debug)]
pub struct TestRng(SplitMix64);

impl TestRng {
    pub fn new(value: u64) -> Self {
        Self(SplitMix64::new(value))
    }

    /// A stream for the test `name`: from `ATTIC_NODE_TEST_SEED` when that is set, else new at each
    /// run. Prints how to repeat it; the test runner shows that when the test fails.
    pub fn for_test(name: &str) -> Self {
        let value = match env::var("ATTIC_NODE_TEST_SEED") {
            Ok(text) => text.parse().expect("ATTIC_NODE_TEST_SEED is a number"),
            Err(_) => RandomState::new().hash_one(name),
        };
        println!("{name}: repeat with ATTIC_NODE_TEST_SEED={value}");
        Self::new(value)
    }

    pub fn bits(&mut self) -> u64 {
        self.0.bits()
    }

    /// A number below `end`, which must not be 0.
    pub fn below(&mut self, end: u64) -> u64 {
        self.bits() % end
    }

    /// Returns `true` with probability `share`.
    pub fn chance(&mut self, share: f64) -> bool {
        // 53 bits are what an f64 holds exactly.
        ((self.bits() >> 11) as f64) < share * (1u64 << 53) as f64
    }

    /// Bytes that do not compress.
    pub fn bytes(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        for word in bytes.chunks_mut(8) {
            let random = self.bits().to_le_bytes();
            word.copy_from_slice(&random[..word.len()]);
        }
        bytes
    }
}

/// Bytes that neither compress nor repeat, and follow from a seed of any length, such as a name.
pub fn noise(seed: &(impl AsRef<[u8]> + ?Sized), len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    blake3::Hasher::new()
        .update(seed.as_ref())
        .finalize_xof()
        .fill(&mut bytes);
    bytes
}
