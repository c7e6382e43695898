//! Which caches a node may read and write.
//!
//! A right is a cache name with wildcards, as in attic's tokens. One glob match checks both whether a right covers a
//! cache and whether a delegated right is within its parent. For the latter, the inner pattern is treated as text, so
//! its `*` only matches a `*` of the outer pattern, which then also matches any expansion. There are no false
//! positives, but a subset that needs several outer patterns together is rejected.

use std::fmt::{Display, Formatter, Result as FmtResult};
use std::str::FromStr;

use attic_store::{CacheName, debug_as_display, serde_as_text};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::bounded;

/// A node's cache permissions. Neither right implies the other.
///
/// **Shape**: two sets of at most [`Scopes::PATTERNS_MAX`] patterns, ordered. Default is no right
/// at all. [`Scopes::is_keyless`] travels as the read pattern `-no-key`, which matches no cache name.
/// So does [`CachePattern::PUBLIC`]. Version 0.10.0 wrote pairs of read patterns, `NAME` and `--NAME`, beside that one.
/// They give no right.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "RawScopes", into = "RawScopes")]
pub struct Scopes {
    read: Vec<CachePattern>,
    write: Vec<CachePattern>,
    is_keyless: bool,
}

impl Scopes {
    pub const PATTERNS_MAX: usize = 16;

    /// Creates scopes, ignoring order and duplicates.
    pub fn new(
        mut read: Vec<CachePattern>,
        mut write: Vec<CachePattern>,
    ) -> Result<Self, ScopesError> {
        for patterns in [&mut read, &mut write] {
            patterns.sort_unstable();
            patterns.dedup();
            if patterns.len() > Self::PATTERNS_MAX {
                return Err(ScopesError::Count(patterns.len()));
            }
        }
        let is_keyless = read.contains(&CachePattern::no_key());
        read.retain(|pattern| *pattern != CachePattern::no_key());
        let pairs: Vec<_> = read
            .iter()
            .filter_map(|name| Some([name.clone(), name.mark()?]))
            .filter(|[_, mark]| read.contains(mark))
            .flatten()
            .collect();
        read.retain(|pattern| !pairs.contains(pattern));
        Ok(Self {
            read,
            write,
            is_keyless,
        })
    }

    /// The same scopes for a node that gets no signing key.
    ///
    /// **Errors**: the flag is encoded as a read pattern, and the limit on read patterns is reached.
    pub fn keyless(mut self) -> Result<Self, ScopesError> {
        self.read.push(CachePattern::no_key());
        Self::new(self.read, self.write)
    }

    /// Whether the node gets no cache's signing key, so that other members have to sign the paths that it pushes.
    pub fn is_keyless(&self) -> bool {
        self.is_keyless
    }

    /// Reads every cache, writes none.
    pub fn read_all() -> Self {
        Self {
            read: vec![CachePattern::any()],
            ..Self::default()
        }
    }

    /// Reads and writes every cache.
    pub fn all() -> Self {
        Self {
            read: vec![CachePattern::any()],
            write: vec![CachePattern::any()],
            ..Self::default()
        }
    }

    /// The read patterns, sorted.
    pub fn read(&self) -> &[CachePattern] {
        &self.read
    }

    /// The write patterns, sorted.
    pub fn write(&self) -> &[CachePattern] {
        &self.write
    }

    /// Whether the node may read a cache with this original name. Its writers may.
    pub fn may_read(&self, cache: &CacheName, is_public: bool) -> bool {
        self.may_decrypt(cache) || (is_public && self.read.iter().any(CachePattern::is_public))
    }

    pub fn may_write(&self, cache: &CacheName) -> bool {
        self.write.iter().any(|pattern| pattern.matches(cache))
    }

    /// Whether the node may have the signing key of `cache`.
    pub fn may_sign(&self, cache: &CacheName) -> bool {
        !self.is_keyless && self.may_write(cache)
    }

    fn may_sign_any(&self) -> bool {
        !self.is_keyless && !self.write.is_empty()
    }

    /// Whether the node may decrypt what is published about `cache` if that is private. Its writers need to as well.
    pub fn may_decrypt(&self, cache: &CacheName) -> bool {
        self.read.iter().any(|pattern| pattern.matches(cache)) || self.may_write(cache)
    }

    /// Whether the node may read, write and sign for every cache, present or future.
    pub fn covers_all(&self) -> bool {
        !self.is_keyless && self.write.contains(&CachePattern::any())
    }

    /// Scopes that allow all that either allows. A right with too many patterns becomes `*`.
    pub fn union(&self, other: &Self) -> Self {
        let may_sign = self.may_sign_any() || other.may_sign_any();
        let is_keyless = (self.is_keyless || other.is_keyless) && !may_sign;
        let join = |one: &[CachePattern], other: &[CachePattern], len_max: usize| {
            let mut all = [one, other].concat();
            all.sort_unstable();
            all.dedup();
            if all.len() > len_max || all.contains(&CachePattern::any()) {
                all = vec![CachePattern::any()];
            }
            all
        };
        let reads_max = Self::PATTERNS_MAX - usize::from(is_keyless);
        Self {
            read: join(&self.read, &other.read, reads_max),
            write: join(&self.write, &other.write, Self::PATTERNS_MAX),
            is_keyless,
        }
    }

    /// Whether `outer` allows everything that these scopes allow.
    ///
    /// Conservative: each pattern must be within a single pattern of `outer`.
    pub fn is_within(&self, outer: &Self) -> bool {
        let covers = |outer: &[CachePattern], own: &CachePattern| {
            outer.iter().any(|wide| own.is_within(wide))
        };
        self.read.iter().all(|own| covers(&outer.read, own))
            && self.write.iter().all(|own| covers(&outer.write, own))
            && !(outer.is_keyless && self.may_sign_any())
    }
}

#[derive(Serialize, Deserialize)]
struct RawScopes {
    #[serde(deserialize_with = "bounded::list::<_, _, { Scopes::PATTERNS_MAX }>")]
    read: Vec<CachePattern>,
    #[serde(deserialize_with = "bounded::list::<_, _, { Scopes::PATTERNS_MAX }>")]
    write: Vec<CachePattern>,
}

impl TryFrom<RawScopes> for Scopes {
    type Error = ScopesError;

    fn try_from(raw: RawScopes) -> Result<Self, ScopesError> {
        Self::new(raw.read, raw.write)
    }
}

impl From<Scopes> for RawScopes {
    fn from(scopes: Scopes) -> Self {
        let mut read = scopes.read;
        if scopes.is_keyless {
            read.push(CachePattern::no_key());
        }
        read.sort_unstable();
        read.dedup();
        Self {
            read,
            write: scopes.write,
        }
    }
}

/// A cache name in which `*` matches zero or more characters.
///
/// **Shape**: 1 to [`CacheName::LEN_MAX`] of `[A-Za-z0-9-_+*]`. Serialised as this text.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CachePattern(Box<str>);

impl CachePattern {
    /// As a right to read, this stands for the public caches, later ones too. It matches no cache's name.
    pub const PUBLIC: &str = "-public";

    pub fn any() -> Self {
        Self("*".into())
    }

    fn no_key() -> Self {
        Self("-no-key".into())
    }

    pub fn is_public(&self) -> bool {
        self.as_str() == Self::PUBLIC
    }

    /// The pattern that marks this one as a public cache's name. `None` if that would be too long.
    fn mark(&self) -> Option<Self> {
        format!("--{self}").parse().ok()
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn matches(&self, cache: &CacheName) -> bool {
        glob(self.0.as_bytes(), cache.as_str().as_bytes())
    }

    /// Whether `outer` matches every name that this pattern matches.
    pub fn is_within(&self, outer: &Self) -> bool {
        if self.is_public() {
            return outer.is_public() || *outer == Self::any();
        }
        glob(outer.0.as_bytes(), self.0.as_bytes())
    }
}

/// Whether `text` is `pattern` with each `*` replaced by some bytes.
///
/// After a mismatch only the last star has to grow, so this takes `pattern × text` steps at most.
pub fn glob(pattern: &[u8], text: &[u8]) -> bool {
    let mut p = 0;
    let mut t = 0;
    // After the last star: where the pattern continues, and where the text that the star has not swallowed begins.
    let mut retry = None;
    while t < text.len() {
        match pattern.get(p) {
            Some(b'*') => {
                retry = Some((p + 1, t));
                p += 1;
            }
            Some(byte) if *byte == text[t] => {
                p += 1;
                t += 1;
            }
            _ => match retry {
                Some((after_star, swallowed)) => {
                    retry = Some((after_star, swallowed + 1));
                    p = after_star;
                    t = swallowed + 1;
                }
                None => return false,
            },
        }
    }
    pattern[p..].iter().all(|byte| *byte == b'*')
}

impl Display for CachePattern {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        f.write_str(&self.0)
    }
}

impl FromStr for CachePattern {
    type Err = ScopesError;

    fn from_str(text: &str) -> Result<Self, ScopesError> {
        if text.is_empty() || text.len() > CacheName::LEN_MAX {
            return Err(ScopesError::Length(text.len()));
        }
        let is_invalid =
            |c: &char| !c.is_ascii_alphanumeric() && !matches!(c, '-' | '_' | '+' | '*');
        match text.chars().find(is_invalid) {
            Some(found) => Err(ScopesError::Character(found)),
            None => Ok(Self(text.into())),
        }
    }
}

debug_as_display!(CachePattern);
serde_as_text!(CachePattern, "a string");

#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ScopesError {
    #[error("{0} cache patterns, not at most {max}", max = Scopes::PATTERNS_MAX)]
    Count(usize),
    /// A pattern is empty or longer than a cache name.
    #[error("cache pattern has {0} characters, not 1 to {max}", max = CacheName::LEN_MAX)]
    Length(usize),
    /// A character outside `[A-Za-z0-9-_+*]`.
    #[error("cache pattern contains {0:?}")]
    Character(char),
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn pattern(text: &str) -> CachePattern {
        text.parse().unwrap()
    }

    fn scopes(read: &[&str], write: &[&str]) -> Scopes {
        let parse = |texts: &[&str]| texts.iter().map(|text| pattern(text)).collect();
        Scopes::new(parse(read), parse(write)).unwrap()
    }

    #[test]
    fn a_star_stands_for_any_characters() {
        for (text, cache, matches) in [
            ("*", "x", true),
            ("main", "main", true),
            ("main", "main2", false),
            ("main*", "main", true),
            ("team-*", "team-a", true),
            ("team-*", "tea", false),
            ("*-a", "team-a", true),
            ("*-a", "team-a-b", false),
            ("a*b*c", "aXbYbZc", true),
            ("a*b*c", "aXbYbZ", false),
            ("**", "x", true),
        ] {
            let cache = cache.parse().unwrap();
            assert_eq!(pattern(text).matches(&cache), matches, "{text} {cache}");
        }
    }

    #[test]
    fn patterns_are_cache_names_with_stars() {
        let long = "x".repeat(51);
        for text in ["", "a b", "a/b", "a?", "ü", &*long] {
            assert!(text.parse::<CachePattern>().is_err(), "{text}");
        }
    }

    #[test]
    fn rights_handed_on_stay_within() {
        for (inner, outer, is_within) in [
            (scopes(&[], &[]), scopes(&[], &[]), true),
            (scopes(&["a"], &[]), scopes(&["*"], &[]), true),
            (scopes(&["a", "b"], &[]), scopes(&["a"], &[]), false),
            (scopes(&["*"], &[]), scopes(&["a", "b*"], &[]), false),
            (scopes(&["b-*"], &[]), scopes(&["b*"], &[]), true),
            (scopes(&["b*"], &[]), scopes(&["b-*"], &[]), false),
            (scopes(&[], &["a"]), scopes(&["a"], &[]), false),
            (scopes(&["a"], &[]), scopes(&[], &["a"]), false),
            (scopes(&["*"], &["m"]), scopes(&["*"], &["m*"]), true),
        ] {
            assert_eq!(inner.is_within(&outer), is_within, "{inner:?} {outer:?}");
        }
    }

    #[test]
    fn order_and_repetition_mean_nothing() {
        assert_eq!(scopes(&["b", "a", "b"], &[]), scopes(&["a", "b"], &[]));
    }

    #[test]
    fn lists_are_bounded_when_made_and_when_read() {
        let many: Vec<CachePattern> = (0..17).map(|i| pattern(&format!("c{i}"))).collect();
        let error = Scopes::new(many.clone(), Vec::new());
        assert_eq!(error, Err(ScopesError::Count(17)));
        let wire = postcard::to_vec(&(many, Vec::<CachePattern>::new())).unwrap();
        assert!(postcard::from_bytes::<Scopes>(&wire).is_err());
    }

    proptest! {
        #[test]
        fn within_never_widens(inner in "[ab*]{1,6}", outer in "[ab*]{1,6}", name in "[ab]{1,6}") {
            let inner = pattern(&inner);
            let outer = pattern(&outer);
            let name = name.parse().unwrap();
            if inner.is_within(&outer) && inner.matches(&name) {
                prop_assert!(outer.matches(&name));
            }
        }

        #[test]
        fn encodings_read_back(read in prop::collection::vec("[a-z*]{1,9}", 0..=16)) {
            let read = read.iter().map(|text| pattern(text)).collect();
            let scopes = Scopes::new(read, vec![CachePattern::any()]).unwrap();
            let wire = postcard::to_vec(&scopes).unwrap();
            prop_assert_eq!(postcard::from_bytes::<Scopes>(&wire), Ok(scopes));
        }
    }

    #[test]
    fn keyless_scopes_are_a_pattern_to_older_versions() {
        let keyless = Scopes::all().keyless().unwrap();
        let bytes = postcard::to_vec(&keyless).unwrap();
        let lists: (Vec<&str>, Vec<&str>) = postcard::from_bytes(&bytes).unwrap();
        assert_eq!(lists, (vec!["*", "-no-key"], vec!["*"]));
        assert_eq!(postcard::from_bytes(&bytes), Ok(keyless));
    }

    #[test]
    fn the_names_that_0_10_0_wrote_beside_the_public_caches_give_no_right() {
        let lists = (vec!["--main", "-public", "main"], vec!["team"]);
        let public: Scopes = postcard::from_bytes(&postcard::to_vec(&lists).unwrap()).unwrap();
        assert_eq!(public, scopes(&["-public"], &["team"]));
        for (cache, is_public, expected) in [
            ("main", true, true),
            ("later", true, true),
            ("team", false, true),
            ("vault", false, false),
            ("main", false, false),
        ] {
            let may_read = public.may_read(&cache.parse().unwrap(), is_public);
            assert_eq!(may_read, expected, "{cache}");
        }
        assert!(public.is_within(&Scopes::all()));
        assert!(!public.is_within(&scopes(&["*-public"], &["*"])));
    }

    #[test]
    fn neither_delegation_nor_renewal_gives_keyless_scopes_the_key() {
        let keyless = Scopes::all().keyless().unwrap();
        assert!(keyless.is_within(&Scopes::all()));
        assert!(!Scopes::all().is_within(&keyless));
        assert_eq!(Scopes::read_all().union(&keyless), keyless);
        assert_eq!(Scopes::all().union(&keyless), Scopes::all());
    }
}
