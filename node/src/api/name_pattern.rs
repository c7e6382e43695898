//! Patterns for the names of store paths, as in `nix-store.exclude` and `--exclude`.

use std::fmt;
use std::str::FromStr;

use attic_p2p::membership::scopes::glob;
use attic_store::{StorePath, StorePathHash};
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// A pattern that matches some name of a store path.
///
/// **Shape**: letters, digits and `+-._?=`, which stand for themselves, and `*` for any characters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct NamePattern(String);

/// The text matches no name, or begins with the hash of a path.
#[derive(Debug, Error)]
#[error(
    "it can match no path: wanted one name without /nix/store/ and hash, of letters, digits, +-._?= and *"
)]
pub struct NamePatternError;

impl NamePattern {
    /// Whether it matches the whole name of the path.
    pub fn matches(&self, path: &StorePath) -> bool {
        glob(self.0.as_bytes(), path.name().as_bytes())
    }
}

impl FromStr for NamePattern {
    type Err = NamePatternError;

    fn from_str(text: &str) -> Result<NamePattern, NamePatternError> {
        let pattern = text.trim();
        let first_word = pattern.split(['-', '*']).next().unwrap_or_default();
        let example = format!("{:032}-{}", 0, pattern.replace('*', "x"));
        if example.parse::<StorePath>().is_err() || first_word.parse::<StorePathHash>().is_ok() {
            return Err(NamePatternError);
        }
        Ok(NamePattern(pattern.to_owned()))
    }
}

impl TryFrom<String> for NamePattern {
    type Error = NamePatternError;

    fn try_from(text: String) -> Result<NamePattern, NamePatternError> {
        text.parse()
    }
}

impl fmt::Display for NamePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
