//! Hashes as types that cannot be mistaken for one another.
//!
//! [`NarHash`] covers the uncompressed NAR and [`FileHash`] the transferred file (compressed or not); both are SHA-256
//! in Nix's text forms. [`ChunkId`] is BLAKE3 over an uncompressed chunk.

use std::fmt;
use std::str::FromStr;

use data_encoding::{BASE64, HEXLOWER, HEXLOWER_PERMISSIVE};

use crate::base64;
use crate::nixbase32;
use crate::sha256::Sha256;
use crate::text_form::{byte_accessors, debug_as_display, serde_as_text_or_bytes};

macro_rules! sha256_newtype {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        ///
        /// **Shape** 32 bytes; text is `sha256:` and 52 characters of Nix base 32. Parses `sha256:` followed by Nix
        /// base 32, hex or base64, and SRI `sha256-<base64>`. In postcard 32 bytes, in JSON the text.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name([u8; 32]);

        impl $name {
            pub fn of(data: &[u8]) -> Self {
                Self(Sha256::of(data))
            }

            /// 52 characters of Nix base 32, without `sha256:`: the form in file names.
            pub fn nix32(&self) -> String {
                nixbase32::encode(&self.0)
            }

            /// Reads the form [`nix32`](Self::nix32) writes.
            pub fn from_nix32(text: &str) -> Result<Self, HashError> {
                decode_nix32(text).map(Self)
            }

            /// SRI form: `sha256-` and 44 characters of base64.
            pub fn sri(&self) -> String {
                format!("sha256-{}", BASE64.encode(&self.0))
            }

            /// 64 lower-case hex characters.
            pub fn hex(&self) -> String {
                HEXLOWER.encode(&self.0)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("sha256:")?;
                f.write_str(&self.nix32())
            }
        }

        impl FromStr for $name {
            type Err = HashError;

            fn from_str(text: &str) -> Result<Self, HashError> {
                parse_sha256(text).map(Self)
            }
        }

        byte_accessors!($name, 32);
        debug_as_display!($name);
        serde_as_text_or_bytes!($name, 32);
    };
}

sha256_newtype! {
    /// SHA-256 of a plain NAR: the identity of contents.
    NarHash
}

sha256_newtype! {
    /// SHA-256 of a NAR as transferred, after compression.
    FileHash
}

/// BLAKE3 of a plain chunk.
///
/// **Shape** 32 bytes; text is 64 lower-case hex characters, and only that is parsed. In postcard 32 bytes, in JSON the
/// text.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChunkId([u8; 32]);

impl ChunkId {
    pub fn of(data: &[u8]) -> Self {
        Self(*blake3::hash(data).as_bytes())
    }
}

impl fmt::Display for ChunkId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}

impl FromStr for ChunkId {
    type Err = HashError;

    fn from_str(text: &str) -> Result<Self, HashError> {
        check_len(text, 64)?;
        expect_32_bytes(HEXLOWER.decode(text.as_bytes()).ok(), "hex").map(Self)
    }
}

byte_accessors!(ChunkId, 32);
debug_as_display!(ChunkId);
serde_as_text_or_bytes!(ChunkId, 32);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("hash {0}")]
pub struct HashError(String);

fn parse_sha256(text: &str) -> Result<[u8; 32], HashError> {
    if let Some(digits) = text.strip_prefix("sha256-") {
        return decode_base64(digits);
    }
    let no_prefix = || HashError("does not start with sha256: or sha256-".to_owned());
    let digits = text.strip_prefix("sha256:").ok_or_else(no_prefix)?;
    match digits.len() {
        52 => decode_nix32(digits),
        64 => expect_32_bytes(HEXLOWER_PERMISSIVE.decode(digits.as_bytes()).ok(), "hex"),
        _ => decode_base64(digits),
    }
}

fn decode_base64(digits: &str) -> Result<[u8; 32], HashError> {
    check_len(digits, 44)?;
    expect_32_bytes(base64::decode(digits), "base64")
}

/// Requires that decoding succeeded and produced exactly 32 bytes.
fn expect_32_bytes(bytes: Option<Vec<u8>>, form: &'static str) -> Result<[u8; 32], HashError> {
    bytes
        .and_then(|bytes| bytes.try_into().ok())
        .ok_or_else(|| HashError(format!("is not {form}")))
}

fn decode_nix32(digits: &str) -> Result<[u8; 32], HashError> {
    nixbase32::decode_array(digits)
        .map_err(|error| HashError(format!("is not Nix base 32: {error}")))
}

fn check_len(digits: &str, expected: usize) -> Result<(), HashError> {
    match digits.len() {
        len if len == expected => Ok(()),
        len => Err(HashError(format!(
            "has {len} digits, which no form of a 32-byte hash has"
        ))),
    }
}
