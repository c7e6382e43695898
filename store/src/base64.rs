//! Canonical base64: each byte string has exactly one encoding.

use data_encoding::BASE64;

/// Decodes padded base64.
///
/// `BASE64` accepts concatenated padded strings. Here padding must end the input, so a key, hash or
/// signature has only one encoding.
pub(crate) fn decode(digits: &str) -> Option<Vec<u8>> {
    if digits.trim_end_matches('=').contains('=') {
        return None;
    }
    BASE64.decode(digits.as_bytes()).ok()
}
