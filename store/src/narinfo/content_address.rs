//! Content addresses, which derive a store path from its contents.

use std::fmt;
use std::str::FromStr;

use data_encoding::HEXLOWER_PERMISSIVE;

use crate::base64;
use crate::nixbase32;
use crate::text_form::{ParseError, serde_as_text};

/// A content address, well-formed but not checked against any contents.
///
/// **Shape** `text:sha256:<hash>` or `fixed:[r:|git:]<algorithm>:<hash>`, algorithm one of md5, sha1, sha256, sha512,
/// blake3. Reads hashes in Nix base 32, hex or base64, always prints Nix base 32. Serialised as this text.
///
/// **Source** `src/libstore/content-address.cc` in Nix.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ContentAddress(Box<str>);

impl ContentAddress {
    /// The canonical text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ContentAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for ContentAddress {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let invalid = |fault| ParseError(format!("content address {fault}"));
        let no_method = || invalid("begins with neither text: nor fixed:");
        let (method, hash) = split_method(text).ok_or_else(no_method)?;
        let (algorithm, digits) = hash.split_once(':').unwrap_or_default();
        let len = match hash_len(algorithm) {
            Some(len) if method != "text:" || algorithm == "sha256" => len,
            _ => return Err(invalid("has no hash algorithm known for its method")),
        };
        let bytes = decode(digits, len).ok_or_else(|| invalid("has no well-formed hash"))?;
        let digits = nixbase32::encode(&bytes);
        Ok(Self(format!("{method}{algorithm}:{digits}").into()))
    }
}

serde_as_text!(ContentAddress, "a content address");

/// Splits off the method, which says what was hashed: a text, a NAR (`r:`), a Git object or a flat file.
fn split_method(text: &str) -> Option<(&'static str, &str)> {
    let methods = ["text:", "fixed:r:", "fixed:git:", "fixed:"];
    methods
        .into_iter()
        .find_map(|method| Some((method, text.strip_prefix(method)?)))
}

fn hash_len(algorithm: &str) -> Option<usize> {
    match algorithm {
        "md5" => Some(16),
        "sha1" => Some(20),
        "sha256" | "blake3" => Some(32),
        "sha512" => Some(64),
        _ => None,
    }
}

/// Decodes a hash, inferring the encoding from its length.
fn decode(digits: &str, len: usize) -> Option<Vec<u8>> {
    let bytes = if digits.len() == len * 2 {
        HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).ok()?
    } else if digits.len() == nixbase32::encoded_len(len) {
        nixbase32::decode(digits, len).ok()?
    } else {
        base64::decode(digits)?
    };
    (bytes.len() == len).then_some(bytes)
}
