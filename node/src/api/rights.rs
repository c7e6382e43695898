//! The rights that a token grants on each cache. They are encoded as in the JWTs of attic, whose tokens work here too.

use std::fmt::{Formatter, Result as FmtResult};

use attic_p2p::membership::scopes::CachePattern;
use attic_store::CacheName;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::api::defaults::is_default;

/// Rights on one cache. No right implies another.
///
/// **Shape** in a token: `{"r":1,"w":1}`; an absent or 0 flag denies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rights {
    #[serde(rename = "r", with = "flag", skip_serializing_if = "is_default")]
    pub pull: bool,
    /// Add paths.
    #[serde(rename = "w", with = "flag", skip_serializing_if = "is_default")]
    pub push: bool,
    /// Remove paths.
    #[serde(rename = "d", with = "flag", skip_serializing_if = "is_default")]
    pub delete: bool,
    #[serde(rename = "cc", with = "flag", skip_serializing_if = "is_default")]
    pub create: bool,
    /// Change settings other than retention.
    #[serde(rename = "cr", with = "flag", skip_serializing_if = "is_default")]
    pub configure: bool,
    /// Change retention.
    #[serde(rename = "cq", with = "flag", skip_serializing_if = "is_default")]
    pub configure_retention: bool,
    #[serde(rename = "cd", with = "flag", skip_serializing_if = "is_default")]
    pub destroy: bool,
    /// Set and remove pins. attic has no such right.
    #[serde(with = "flag", skip_serializing_if = "is_default")]
    pub pin: bool,
}

impl Rights {
    pub const ALL: Rights = Rights::uniform(true);

    pub const NONE: Rights = Rights::uniform(false);

    pub const PULL: Rights = Rights {
        pull: true,
        ..Rights::NONE
    };

    const fn uniform(granted: bool) -> Self {
        Self {
            pull: granted,
            push: granted,
            delete: granted,
            create: granted,
            configure: granted,
            configure_retention: granted,
            destroy: granted,
            pin: granted,
        }
    }

    pub fn has_any(self) -> bool {
        self != Self::default()
    }

    pub fn or(self, other: Self) -> Self {
        self.combined(other, |one, other| one || other)
    }

    pub fn and(self, other: Self) -> Self {
        self.combined(other, |one, other| one && other)
    }

    fn combined(self, other: Self, with: impl Fn(bool, bool) -> bool) -> Self {
        Self {
            pull: with(self.pull, other.pull),
            push: with(self.push, other.push),
            delete: with(self.delete, other.delete),
            create: with(self.create, other.create),
            configure: with(self.configure, other.configure),
            configure_retention: with(self.configure_retention, other.configure_retention),
            destroy: with(self.destroy, other.destroy),
            pin: with(self.pin, other.pin),
        }
    }
}

/// Rights for caches by name or pattern.
///
/// An exact name match applies, else the first matching pattern. Entries are never combined.
///
/// **Shape** in a token: an ordered map from pattern to [`Rights`]; at most [`CacheRights::LEN_MAX`] entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CacheRights(Vec<(CachePattern, Rights)>);

impl CacheRights {
    pub const LEN_MAX: usize = 256;

    /// Builds a list in which rights add up, as a user expects, although a lookup uses only one entry: each pattern
    /// also gets the rights of all wider patterns. Returns `None` for too many entries.
    pub fn cumulative(entries: impl IntoIterator<Item = (CachePattern, Rights)>) -> Option<Self> {
        let entries: Vec<_> = entries.into_iter().collect();
        let total = |pattern: &CachePattern| {
            let wider = entries.iter().filter(|(wide, _)| pattern.is_within(wide));
            wider.fold(Rights::default(), |sum, (_, rights)| sum.or(*rights))
        };
        let mut sorted: Vec<(CachePattern, Rights)> = Vec::new();
        for (pattern, _) in &entries {
            if sorted.iter().any(|(known, _)| known == pattern) {
                continue;
            }
            // Narrower patterns go first, because the first match wins.
            let first_wider = sorted.iter().position(|(wide, _)| pattern.is_within(wide));
            let index = first_wider.unwrap_or(sorted.len());
            sorted.insert(index, (pattern.clone(), total(pattern)));
        }
        (sorted.len() <= Self::LEN_MAX).then_some(Self(sorted))
    }

    pub fn for_cache(&self, cache: &CacheName) -> Rights {
        let mut entries = self.0.iter();
        let exact = entries.find(|(pattern, _)| pattern.as_str() == cache.as_str());
        let first_match = || self.0.iter().find(|(pattern, _)| pattern.matches(cache));
        let entry = exact.or_else(first_match);
        entry.map_or(Rights::default(), |(_, rights)| *rights)
    }

    /// Returns a copy that grants only reading. Empty entries stay, because they hide later ones.
    pub fn only_pull(&self) -> Self {
        let mut narrowed = self.clone();
        for (_, rights) in &mut narrowed.0 {
            *rights = rights.and(Rights::PULL);
        }
        narrowed
    }

    /// The entries, in match order.
    pub fn entries(&self) -> &[(CachePattern, Rights)] {
        &self.0
    }
}

impl Serialize for CacheRights {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(pattern, rights)| (pattern, rights)))
    }
}

impl<'de> Deserialize<'de> for CacheRights {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(CacheRightsVisitor)
    }
}

struct CacheRightsVisitor;

impl<'de> Visitor<'de> for CacheRightsVisitor {
    type Value = CacheRights;

    fn expecting(&self, f: &mut Formatter<'_>) -> FmtResult {
        f.write_str("a map from patterns of cache names to rights")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<CacheRights, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = map.next_entry()? {
            if entries.len() == CacheRights::LEN_MAX {
                return Err(A::Error::custom("rights for too many caches"));
            }
            entries.push(entry);
        }
        Ok(CacheRights(entries))
    }
}

/// A boolean as attic writes it: 1 or 0.
mod flag {
    use serde::{Deserialize, Deserializer, Serializer};

    #[derive(Deserialize)]
    #[serde(untagged)]
    enum FlagEncoding {
        Number(u8),
        Truth(bool),
    }

    pub(crate) fn serialize<S: Serializer>(flag: &bool, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u8(u8::from(*flag))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<bool, D::Error> {
        Ok(match FlagEncoding::deserialize(from)? {
            // Only 1 grants the right.
            FlagEncoding::Number(number) => number == 1,
            FlagEncoding::Truth(flag) => flag,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rights(json: &str) -> CacheRights {
        serde_json::from_str(json).unwrap()
    }

    fn for_cache(rights: &CacheRights, cache: &str) -> String {
        let json = serde_json::to_string(&rights.for_cache(&cache.parse().unwrap()));
        json.unwrap()
    }

    /// Attic's order.
    #[test]
    fn the_exact_name_counts_then_the_first_pattern_and_nothing_adds_up() {
        let claim = r#"{"team-*":{"r":1},"*":{"w":1},"team-secret":{"d":1},"t*":{"cc":1}}"#;
        let claim = rights(claim);
        let rows = [
            ("team-a", r#"{"r":1}"#),
            ("team-secret", r#"{"d":1}"#),
            ("tea", r#"{"w":1}"#),
            ("other", r#"{"w":1}"#),
        ];
        for (cache, expected) in rows {
            assert_eq!(for_cache(&claim, cache), expected, "{cache}");
        }
        assert_eq!(for_cache(&rights("{}"), "any"), "{}");
        assert_eq!(
            for_cache(&rights(r#"{"a":{"r":0,"w":true}}"#), "a"),
            r#"{"w":1}"#
        );
    }

    #[test]
    fn a_claim_keeps_its_order_and_has_a_bound() {
        let text = r#"{"z*":{"r":1},"a*":{"r":1,"w":1},"*":{"cd":1}}"#;
        assert_eq!(serde_json::to_string(&rights(text)).unwrap(), text);
        let many = |len: usize| {
            let entries = (0..len).map(|number| format!("\"c{number}\":{{}}"));
            format!("{{{}}}", entries.collect::<Vec<_>>().join(","))
        };
        assert!(serde_json::from_str::<CacheRights>(&many(CacheRights::LEN_MAX)).is_ok());
        assert!(serde_json::from_str::<CacheRights>(&many(CacheRights::LEN_MAX + 1)).is_err());
        for wrong in [
            r#"{"a/b":{"r":1}}"#,
            r#"{"":{}}"#,
            r#"{"a":{"r":2000}}"#,
            "[]",
        ] {
            assert!(
                serde_json::from_str::<CacheRights>(wrong).is_err(),
                "{wrong}"
            );
        }
    }

    /// `--pull '*' --push 'team-*'` grants both on `team-a`, in either order.
    #[test]
    fn requested_rights_add_up() {
        let pull = r#"{"r":1}"#;
        let push = r#"{"w":1}"#;
        let entry = |pattern: &str, rights: &str| {
            (
                pattern.parse().unwrap(),
                serde_json::from_str(rights).unwrap(),
            )
        };
        let given = [
            entry("*", pull),
            entry("team-*", push),
            entry("team-a", r#"{"d":1}"#),
        ];
        let mut reversed = given.clone();
        reversed.reverse();
        for entries in [given, reversed] {
            let claim = CacheRights::cumulative(entries).unwrap();
            assert_eq!(for_cache(&claim, "team-a"), r#"{"r":1,"w":1,"d":1}"#);
            assert_eq!(for_cache(&claim, "team-b"), r#"{"r":1,"w":1}"#);
            assert_eq!(for_cache(&claim, "other"), pull);
        }
    }
}
