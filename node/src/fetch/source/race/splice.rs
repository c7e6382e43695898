//! Joins two streams of the same NAR, from the sides that race to deliver it, into one. This module does no I/O.
//!
//! A side's bytes may be passed on before its NAR is verified, and it may never be verified. So the other side may
//! continue only if it has had the same bytes up to that point. Its verification then covers all of them.

use blake3::Hasher;
use bytes::Bytes;

use crate::fetch::download::error::DownloadError;

/// The length and hash of the bytes that a stream has had so far.
#[derive(Clone, Default)]
pub(super) struct PrefixHash(Hasher);

impl PrefixHash {
    pub(super) fn is_empty(&self) -> bool {
        self.0.count() == 0
    }

    /// Takes the next `bytes` of the side whose hash is `input`. Returns those that the output, `self`, does not have
    /// yet, and updates both hashes. Fails if the side's earlier bytes differ from the output.
    pub(super) fn splice(
        &mut self,
        input: &mut Self,
        mut bytes: Bytes,
    ) -> Result<Bytes, DownloadError> {
        let behind = self.0.count() - input.0.count();
        let already_sent = bytes.split_to(behind.min(bytes.len() as u64) as usize);
        input.0.update(&already_sent);
        if bytes.is_empty() {
            return Ok(bytes);
        }
        if input.0.finalize() != self.0.finalize() {
            return Err(DownloadError::WrongNar);
        }
        input.0.update(&bytes);
        self.clone_from(input);
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spliced(blocks: &[(usize, &'static str)]) -> Option<String> {
        let mut sent = PrefixHash::default();
        let mut inputs = [PrefixHash::default(), PrefixHash::default()];
        let mut all = Vec::new();
        for (input, block) in blocks {
            all.extend(sent.splice(&mut inputs[*input], Bytes::from(*block)).ok()?);
        }
        String::from_utf8(all).ok()
    }

    #[test]
    fn each_byte_comes_once_from_the_stream_that_has_it_first() {
        let blocks = [(0, "abc"), (1, "a"), (1, "bcde"), (0, "de"), (0, "f")];
        assert_eq!(spliced(&blocks).as_deref(), Some("abcdef"));
    }

    #[test]
    fn a_stream_does_not_continue_other_bytes_than_its_own() {
        assert_eq!(spliced(&[(0, "aX"), (1, "abc")]), None);
        assert_eq!(spliced(&[(0, "aX"), (1, "ab"), (1, "c")]), None);
    }
}
