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
    /// Returns a suggested correction if the pattern was probably written as a regular expression.
    pub fn regex_like(&self) -> Option<RegexLikePattern> {
        RegexLikePattern::detect(&self.0)
    }

    /// Whether it matches the whole name of the path.
    pub fn matches(&self, path: &StorePath) -> bool {
        glob(self.0.as_bytes(), path.name().as_bytes())
    }
}

/// A pattern that was probably written as a regular expression. It stays valid, since it may be intended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegexLikePattern {
    written: String,
    /// The pattern that does what the regular expression would.
    pub(crate) suggestion: String,
}

impl RegexLikePattern {
    /// Returns the pattern with a suggested correction if it looks like a regular expression, and else `None`.
    pub fn detect(pattern: &str) -> Option<Self> {
        let mut suggestion = pattern
            .trim_start_matches('^')
            .trim_end_matches('$')
            .replace("\\.", ".");
        // `.*` is taken for a regular expression, unless the pattern has another `*` (`*.tar.*`), or has one `.*` whose
        // dot seems to continue a file name or a version (`app.tar.*`, `python3.*`).
        let has_own_star = pattern.replace(".*", "").contains('*');
        let (before, _) = pattern.split_once(".*").unwrap_or_default();
        let last_word = before.rsplit(['-', '_', '/', ':']).next().unwrap_or(before);
        let is_part_of_name =
            last_word.contains('.') || last_word.ends_with(|c: char| c.is_ascii_digit());
        if !has_own_star && (!is_part_of_name || pattern.matches(".*").count() > 1) {
            suggestion = suggestion.replace(".*", "*");
        }
        suggestion = suggestion.replace(".+", "*").replace(".?", "*");
        // In a regular expression, `?` makes the character before it optional. With a `=`, it begins a URL's query.
        while !suggestion.contains('=')
            && let Some((before, after)) = suggestion.split_once('?')
        {
            let before = before.strip_suffix(char::is_alphanumeric).unwrap_or(before);
            suggestion = format!("{before}*{after}");
        }
        // No name begins like this, but a regular expression also matches inside a name.
        if suggestion.starts_with('-') {
            suggestion.insert(0, '*');
        }
        let written = pattern.to_owned();
        (suggestion != written).then_some(Self {
            written,
            suggestion,
        })
    }
}

impl fmt::Display for RegexLikePattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            written,
            suggestion,
        } = self;
        write!(
            f,
            "'{written}' looks like a regular expression, but only * is special in a pattern: write '{suggestion}'"
        )
    }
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
        for (written, suggestion) in [
            (".*", "*"),
            (".*-vendor", "*-vendor"),
            (".*docker-image.*", "*docker-image*"),
            ("docker-image-.*", "docker-image-*"),
            ("secret.*", "secret*"),
            ("python3.*-env.*", "python3*-env*"),
            ("secret-.+", "secret-*"),
            (".*.iso", "*.iso"),
            ("secrets?", "secret*"),
            ("-source", "*-source"),
            ("refs/heads/.*", "refs/heads/*"),
            ("^v1\\.0$", "v1.0"),
        ] {
            let found = RegexLikePattern::detect(written).map(|found| found.suggestion);
            assert_eq!(found.as_deref(), Some(suggestion), "{written}");
            assert_eq!(RegexLikePattern::detect(suggestion), None, "{suggestion}");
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
