//! Nix store paths.
//!
//! A [`StorePath`] is the base name `<hash>-<name>`. Its [`StoreDir`] is added only in text
//! exchanged with Nix. Caches look paths up by the hash part alone, the [`StorePathHash`].

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

use crate::frame::checksum;
use crate::nixbase32;
use crate::text_form::{byte_accessors, debug_as_display, serde_as_text, serde_as_text_or_bytes};

/// The hash part of a store path, used to look up its narinfo.
///
/// **Shape** 20 bytes; text is 32 characters of Nix base 32, lower case. In postcard 20 bytes, in
/// JSON the text. Orders as its text does, which is not the order of its bytes.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct StorePathHash([u8; 20]);

impl StorePathHash {
    /// The hash that sorts right before this one, if any. A listing that starts after it begins with this hash.
    pub fn predecessor(mut self) -> Option<Self> {
        let lowest = self.0.iter().position(|byte| *byte > 0)?;
        self.0[..lowest].fill(u8::MAX);
        self.0[lowest] -= 1;
        Some(self)
    }
}

impl Ord for StorePathHash {
    /// The text encodes a little-endian number, so the last byte is the most significant.
    fn cmp(&self, other: &Self) -> Ordering {
        let number = |hash: &Self| {
            let [a, b, c, d, high @ ..] = hash.0;
            (u128::from_le_bytes(high), u32::from_le_bytes([a, b, c, d]))
        };
        number(self).cmp(&number(other))
    }
}

impl PartialOrd for StorePathHash {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Display for StorePathHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&nixbase32::encode(&self.0))
    }
}

impl FromStr for StorePathHash {
    type Err = StorePathError;

    fn from_str(text: &str) -> Result<Self, StorePathError> {
        nixbase32::decode_array(text)
            .map(Self)
            .map_err(|error| StorePathError(format!("hash part of store path: {error}")))
    }
}

byte_accessors!(StorePathHash, 20);
debug_as_display!(StorePathHash);
serde_as_text_or_bytes!(StorePathHash, 20);

/// A store path without its directory: `<hash>-<name>`.
///
/// **Shape** the hash part, `-`, and a name of 1 to 211 characters of `[0-9A-Za-z+-._?=]` that is
/// not `.` or `..` and does not begin with `.-` or `..-`. Serialised as this text everywhere.
/// Orders as its text does, which is the order Nix writes references in.
///
/// **Source** `src/libstore/path.cc` in Nix.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StorePath {
    hash: StorePathHash,
    name: Box<str>,
}

impl StorePath {
    pub fn new(hash: StorePathHash, name: &str) -> Result<Self, StorePathError> {
        check_name(name)?;
        Ok(Self {
            hash,
            name: name.into(),
        })
    }

    pub fn hash(&self) -> &StorePathHash {
        &self.hash
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// A hash of the name without version numbers. It is equal for all versions of one output of a package, such as
    /// `gcc-13.2-lib` and `gcc-14.1-lib`.
    pub fn family(&self) -> u64 {
        let is_version = |word: &&str| word.starts_with(|first: char| first.is_ascii_digit());
        let words = self.name.split('-').filter(|word| !is_version(word));
        checksum(words.collect::<String>().as_bytes())
    }

    /// Reads a full path: `store_dir`, `/` and a base name, nothing below it.
    pub fn parse_full(store_dir: &StoreDir, text: &str) -> Result<Self, StorePathError> {
        text.strip_prefix(store_dir.as_str())
            .and_then(|rest| rest.strip_prefix('/'))
            .ok_or_else(|| StorePathError(format!("store path is not in {store_dir}")))?
            .parse()
    }

    /// The full path below `store_dir`.
    pub fn full(&self, store_dir: &StoreDir) -> String {
        format!("{store_dir}/{self}")
    }
}

impl fmt::Display for StorePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.hash, self.name)
    }
}

impl FromStr for StorePath {
    type Err = StorePathError;

    fn from_str(text: &str) -> Result<Self, StorePathError> {
        if text.contains('/') {
            return Err(StorePathError("store path's base name contains /".into()));
        }
        let no_dash = || StorePathError("store path has no - after its hash part".into());
        let (hash, name) = text.split_once('-').ok_or_else(no_dash)?;
        Self::new(hash.parse()?, name)
    }
}

debug_as_display!(StorePath);
serde_as_text!(StorePath, "a store path's base name");

/// The store directory, almost always `/nix/store`.
///
/// **Shape** an absolute path of at most 1024 bytes in normal form: no empty, `.` or `..`
/// component, no trailing `/`, no control character. Serialised as this text.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StoreDir(Box<str>);

impl StoreDir {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Default for StoreDir {
    fn default() -> Self {
        Self("/nix/store".into())
    }
}

impl fmt::Display for StoreDir {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for StoreDir {
    type Err = StorePathError;

    fn from_str(text: &str) -> Result<Self, StorePathError> {
        let is_name = |part: &str| !matches!(part, "" | "." | "..");
        let is_normal = text.starts_with('/') && text[1..].split('/').all(is_name);
        if !is_normal || text.len() > DIR_LEN_MAX || text.contains(char::is_control) {
            let fault = "store directory is not an absolute path in normal form";
            return Err(StorePathError(fault.into()));
        }
        Ok(Self(text.into()))
    }
}

debug_as_display!(StoreDir);
serde_as_text!(StoreDir, "an absolute directory");

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct StorePathError(String);

fn check_name(name: &str) -> Result<(), StorePathError> {
    let fault = if name.is_empty() || name.len() > NAME_LEN_MAX {
        format!("has {} characters, not 1 to {NAME_LEN_MAX}", name.len())
    } else if let Some(found) = name.chars().find(|c| !is_name_character(*c)) {
        format!("contains {found:?}")
    } else if matches!(name.split('-').next(), Some("." | "..")) {
        "begins with . or .. as a word".to_owned()
    } else {
        return Ok(());
    };
    Err(StorePathError(format!("store path's name {fault}")))
}

fn is_name_character(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '+' | '-' | '.' | '_' | '?' | '=')
}

/// A base name is a file name of at most 255 bytes, and builders append `.lock` and the like to it.
const NAME_LEN_MAX: usize = 211;

const DIR_LEN_MAX: usize = 1024;
