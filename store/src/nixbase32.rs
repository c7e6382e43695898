//! Nix's base 32: how hashes look in store paths and narinfos.
//!
//! The alphabet leaves out `e`, `o`, `t` and `u`. A digit holds five bits, the first byte's lowest bits come first, and
//! the whole string is written backwards: the last character is the lowest five bits of the first byte.

use std::sync::LazyLock;

use data_encoding::{BitOrder, DecodeKind, Encoding, Specification};

use crate::text_form::ParseError;

/// Encodes `bytes` as [`encoded_len`] characters.
///
/// **Source** `src/libutil/base-nix-32.cc` in Nix.
pub fn encode(bytes: &[u8]) -> String {
    let mut text = ENCODING.encode(bytes).into_bytes();
    text.reverse();
    String::from_utf8(text).expect("the alphabet is ASCII")
}

/// Decodes `text` into exactly `len` bytes.
///
/// **Errors** wrong length, a character outside the alphabet (upper case is outside), or bits
/// beyond the last byte that are not zero: each byte string has exactly one text.
pub fn decode(text: &str, len: usize) -> Result<Vec<u8>, ParseError> {
    let mut bytes = vec![0; len];
    decode_into(text, &mut bytes)?;
    Ok(bytes)
}

/// [`decode`] into an array, without allocating for the result.
pub(crate) fn decode_array<const N: usize>(text: &str) -> Result<[u8; N], ParseError> {
    let mut bytes = [0; N];
    decode_into(text, &mut bytes)?;
    Ok(bytes)
}

/// Number of characters that `len` bytes take.
pub const fn encoded_len(len: usize) -> usize {
    (len * 8).div_ceil(5)
}

fn decode_into(text: &str, bytes: &mut [u8]) -> Result<(), ParseError> {
    let expected = encoded_len(bytes.len());
    let found = text.len();
    if found != expected {
        let fault = format!("expected {expected} characters, found {found}");
        return Err(ParseError(fault));
    }
    let mut digits = text.as_bytes().to_vec();
    digits.reverse();
    let Err(partial) = ENCODING.decode_mut(&digits, bytes) else {
        return Ok(());
    };
    let at = found - 1 - partial.error.position;
    Err(ParseError(match partial.error.kind {
        DecodeKind::Trailing => "first character is too large for the length".to_owned(),
        _ => format!("character {at} is not one of {ALPHABET}"),
    }))
}

/// Digits in order of value; ASCII order too, so texts of one length sort as their values.
const ALPHABET: &str = "0123456789abcdfghijklmnpqrsvwxyz";

static ENCODING: LazyLock<Encoding> = LazyLock::new(|| {
    let mut spec = Specification::new();
    spec.symbols.push_str(ALPHABET);
    spec.bit_order = BitOrder::LeastSignificantFirst;
    spec.encoding()
        .expect("32 distinct ASCII symbols are an encoding")
});
