//! The identifier of a pack, on disk or in a bucket.

use std::fmt;
use std::str::FromStr;

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

use crate::text_form::{ParseError, byte_accessors, debug_as_display};

/// The name of a pack: random, never derived from content, never reused.
///
/// **Shape**: 16 bytes; 32 lower-case hex digits as text.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PackId([u8; 16]);

byte_accessors!(PackId, 16);
debug_as_display!(PackId);

impl fmt::Display for PackId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}

impl FromStr for PackId {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let bytes = HEXLOWER.decode(text.as_bytes()).unwrap_or_default();
        let invalid = |_| ParseError("pack id is not 32 lower-case hex digits".to_owned());
        bytes.try_into().map(Self).map_err(invalid)
    }
}
