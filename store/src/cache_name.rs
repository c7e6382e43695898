//! The validated name of a binary cache, as it appears in URLs.

use std::fmt;
use std::str::FromStr;

use crate::text_form::{ParseError, debug_as_display, serde_as_text};

/// The name of a cache: one segment of its URL.
///
/// **Shape** a letter or digit, then up to 49 of `[A-Za-z0-9-_+]`. The cache server attic has the same rule, so names
/// are portable. Serialised as this text.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CacheName(Box<str>);

impl CacheName {
    /// Maximum length in bytes (names are ASCII).
    pub const LEN_MAX: usize = 50;

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for CacheName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl AsRef<str> for CacheName {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl FromStr for CacheName {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Self, ParseError> {
        let len = text.len();
        let max = Self::LEN_MAX;
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '+');
        let fault = if len == 0 || len > max {
            format!("has {len} characters, not 1 to {max}")
        } else if !text.starts_with(|c: char| c.is_ascii_alphanumeric()) {
            "does not begin with a letter or digit".to_owned()
        } else if let Some(found) = text.chars().find(|c| !is_allowed(*c)) {
            format!("contains {found:?}")
        } else {
            return Ok(Self(text.into()));
        };
        Err(ParseError(format!("cache name {fault}")))
    }
}

debug_as_display!(CacheName);
serde_as_text!(CacheName, "a cache name");
