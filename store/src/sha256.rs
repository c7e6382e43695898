//! SHA-256, with which Nix hashes NARs, files and store paths.

use std::fmt;

use ring::digest::{Context, SHA256};

/// An incremental SHA-256 hasher.
#[derive(Clone)]
pub struct Sha256(Context);

impl Sha256 {
    pub fn of(bytes: &[u8]) -> [u8; 32] {
        let mut hasher = Self::default();
        hasher.update(bytes);
        hasher.finish()
    }

    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// The hash of all bytes so far.
    pub fn finish(&self) -> [u8; 32] {
        let digest = self.0.clone().finish();
        digest.as_ref().try_into().expect("SHA-256 has 32 bytes")
    }
}

impl Default for Sha256 {
    fn default() -> Self {
        Self(Context::new(&SHA256))
    }
}

impl fmt::Debug for Sha256 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sha256").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use sha2::Digest;

    use super::*;

    /// The lengths cross the block size and the place of the padding several times.
    #[test]
    fn every_prefix_has_the_hash_that_another_implementation_gives() {
        let bytes: Vec<u8> = (0..=255).collect();
        let mut hasher = Sha256::default();
        for len in 0..bytes.len() {
            let expected: [u8; 32] = sha2::Sha256::digest(&bytes[..len]).into();
            assert_eq!(hasher.finish(), expected, "{len} bytes, one by one");
            assert_eq!(Sha256::of(&bytes[..len]), expected, "{len} bytes at once");
            hasher.update(&bytes[len..=len]);
        }
    }
}
