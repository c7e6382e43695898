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

/// The error for a pattern that can match no name, or that begins with the hash of a path.
#[derive(Debug, Error)]
#[error(
    "it can match no path: wanted one name without /nix/store/ and hash, of letters, digits, +-._?= and *; a pattern is no regular expression"
)]
pub struct NamePatternError;

impl NamePattern {
    pub fn regex_like(&self) -> Option<RegexLikePattern> {
        RegexLikePattern::detect(&self.0)
    }

    /// Whether it matches the whole name of the path.
    pub fn matches(&self, path: &StorePath) -> bool {
        glob(self.0.as_bytes(), path.name().as_bytes())
    }
}

/// A pattern that was probably written as a regular expression. Its text is the warning about it.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error(
    "'{0}' looks like a regular expression, but only * is special in a pattern: it stands for any characters, and .** for a dot and any characters"
)]
pub struct RegexLikePattern(String);

impl RegexLikePattern {
    pub fn detect(pattern: &str) -> Option<Self> {
        let is_regex = pattern.starts_with(['^', '-'])
            || pattern.ends_with('$')
            || ["\\.", ".+"].iter().any(|part| pattern.contains(part))
            // With a `=`, a `?` begins the query of a URL.
            || (pattern.contains('?') && !pattern.contains('='))
            || has_regex_wildcard(pattern);
        is_regex.then(|| Self(pattern.to_owned()))
    }
}

/// Whether a `.*` in the pattern is that of a regular expression. It is not if there is another `*` (`*.tar.*`), or if
/// its dot continues a file name or a version (`app.tar.*`, `python3.*`).
fn has_regex_wildcard(pattern: &str) -> bool {
    let Some((before, after)) = pattern.split_once(".*") else {
        return false;
    };
    let has_own_star = pattern.replace(".*", "").contains('*');
    let word = before.rsplit(['-', '_', '/', ':']).next().unwrap_or(before);
    let is_part_of_name = word.contains('.') || word.ends_with(|c: char| c.is_ascii_digit());
    !has_own_star && (!is_part_of_name || after.contains(".*"))
}

impl FromStr for NamePattern {
    type Err = NamePatternError;

    fn from_str(text: &str) -> Result<Self, NamePatternError> {
        let pattern = text.trim();
        let first_word = pattern.split(['-', '*']).next().unwrap_or_default();
        // The pattern can match something if a name made from it is valid in a store path, here with a dummy hash.
        let example = format!("{:032}-{}", 0, pattern.replace('*', "x"));
        if example.parse::<StorePath>().is_err() || first_word.parse::<StorePathHash>().is_ok() {
            return Err(NamePatternError);
        }
        Ok(Self(pattern.to_owned()))
    }
}

impl TryFrom<String> for NamePattern {
    type Error = NamePatternError;

    fn try_from(text: String) -> Result<Self, NamePatternError> {
        text.parse()
    }
}

impl fmt::Display for NamePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_regular_expression_is_distinguished_from_a_pattern() {
        for regex in [
            ".*",
            ".*-vendor",
            ".*docker-image.*",
            "docker-image-.*",
            "secret.*",
            "python3.*-env.*",
            "secret-.+",
            ".*.iso",
            "secrets?",
            "-source",
            "refs/heads/.*",
            "^v1\\.0$",
        ] {
            assert!(RegexLikePattern::detect(regex).is_some(), "{regex}");
        }
        for plain in [
            "*",
            "*.tar.*",
            "app.tar.*",
            "python3.*",
            "linux-6.*-modules",
            "secret.**",
            "gtk+3-*",
            "get?id=*",
            "source",
        ] {
            assert_eq!(RegexLikePattern::detect(plain), None, "{plain}");
        }
    }
}
