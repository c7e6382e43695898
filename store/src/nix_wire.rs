//! Reads and writes the numbers and strings of Nix's wire protocols: those of its daemon and of its build hook.
//!
//! **Shape**: a number is 64 bits, little-endian. A text is its length, its bytes, and zeros up to a
//! multiple of 8. A list is its length and its items. **Source**: `serialise.cc` of Nix.

use std::io::{self, ErrorKind, Read};

/// Reads from Nix. Memory grows with the bytes that arrive, not with the lengths that they claim.
///
/// **Errors** of all methods: those of the source; [`ErrorKind::UnexpectedEof`] if it ends early.
#[derive(Clone, Copy, Debug)]
pub struct NixWireReader<R> {
    /// The underlying reader. It is never read beyond the values that were returned.
    pub source: R,
    text_len_max: u64,
}

impl<R: Read> NixWireReader<R> {
    /// A reader that refuses texts of more than `text_len_max` bytes.
    pub fn new(source: R, text_len_max: u32) -> NixWireReader<R> {
        NixWireReader {
            source,
            text_len_max: text_len_max.into(),
        }
    }

    pub fn read_number(&mut self) -> io::Result<u64> {
        let mut bytes = [0; 8];
        self.source.read_exact(&mut bytes)?;
        Ok(u64::from_le_bytes(bytes))
    }

    /// Reads a text. Bytes that are not UTF-8 are replaced.
    ///
    /// **Errors**: [`ErrorKind::InvalidData`] if it is too long; only its length has been read then.
    pub fn read_text(&mut self) -> io::Result<String> {
        let len = self.read_number()?;
        if len > self.text_len_max {
            let message = format!("Nix sends a text of {len} bytes");
            return Err(io::Error::new(ErrorKind::InvalidData, message));
        }
        let padded_len = len.next_multiple_of(8);
        let mut bytes = Vec::new();
        let mut padded = (&mut self.source).take(padded_len);
        if padded.read_to_end(&mut bytes)? as u64 != padded_len {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        Ok(String::from_utf8_lossy(&bytes[..len as usize]).into_owned())
    }

    pub fn read_texts(&mut self) -> io::Result<Vec<String>> {
        (0..self.read_number()?).map(|_| self.read_text()).collect()
    }
}

#[derive(Clone, Debug, Default)]
pub struct NixMessage {
    pub bytes: Vec<u8>,
}

impl NixMessage {
    #[must_use]
    pub fn number(mut self, number: u64) -> Self {
        self.bytes.extend(number.to_le_bytes());
        self
    }

    #[must_use]
    pub fn text(self, text: &str) -> Self {
        let mut bytes = self.number(text.len() as u64).bytes;
        bytes.extend(text.as_bytes());
        bytes.resize(bytes.len().next_multiple_of(8), 0);
        Self { bytes }
    }

    #[must_use]
    pub fn texts(self, texts: &[String]) -> Self {
        let message = self.number(texts.len() as u64);
        texts
            .iter()
            .fold(message, |message, text| message.text(text))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn a_text_is_padded_to_whole_words() {
        let message = NixMessage::default().number(258).text("try");
        assert_eq!(
            message.bytes,
            b"\x02\x01\0\0\0\0\0\0\x03\0\0\0\0\0\0\0try\0\0\0\0\0"
        );
    }

    #[test]
    fn a_claimed_length_costs_nothing() {
        let bytes = NixMessage::default().number(u64::MAX).bytes;
        let reader = || NixWireReader::new(&bytes[..], u32::MAX);
        assert_eq!(
            reader().read_text().unwrap_err().kind(),
            ErrorKind::InvalidData
        );
        assert_eq!(
            reader().read_texts().unwrap_err().kind(),
            ErrorKind::UnexpectedEof
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_message_is_read_completely_or_not_at_all(texts in prop::collection::vec(".{0,20}", 0..5)) {
            let bytes = NixMessage::default().texts(&texts).bytes;
            let mut reader = NixWireReader::new(&bytes[..], 100);
            prop_assert_eq!(reader.read_texts().unwrap(), texts);
            prop_assert!(reader.source.is_empty());
            for len in 0..bytes.len() {
                let error = NixWireReader::new(&bytes[..len], 100).read_texts().unwrap_err();
                prop_assert_eq!(error.kind(), ErrorKind::UnexpectedEof);
            }
        }
    }
}
