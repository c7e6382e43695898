//! Decides who may see a path. Pure.
//!
//! [`Privacy`](super::privacy::Privacy) gathers the [`PathFacts`], and [`audience`] answers. No other
//! code decides whether a path is private. Each caller says what it does if the answer is unknown:
//!
//! | caller | for [`Audience::Unknown`] |
//! |---|---|
//! | filters, and paths offered from the Nix store | leaves the path out |
//! | look-ups, answers to members, bases of deltas | names it only to members that read all private caches that this node may read |
//! | a path that a member offers, the claim of a build | goes on: the owner of the store decides |
//! | unattended pushes | asks members that can tell. Without an answer, only what a CI job has made itself is sent |
//! | signing for a CI job | signs, since the job has asked already; not after a read error |

use attic_p2p::ids::CacheId;
use attic_p2p::record::CacheConfig;
use attic_store::CacheName;
use serde::{Deserialize, Serialize};

/// A private cache, which may no longer exist.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct PrivateCache {
    /// The name that rights refer to.
    pub(crate) name: CacheName,
    /// `None` for a cache of this node alone, which no member may read.
    pub(crate) id: Option<CacheId>,
}

impl PrivateCache {
    /// The cluster's cache with this id and configuration.
    pub(crate) fn logged(id: CacheId, config: &CacheConfig) -> PrivateCache {
        PrivateCache {
            name: config.genesis.name.clone(),
            id: Some(id),
        }
    }
}

/// What a node knows of a path.
#[derive(Clone, Debug, Default)]
pub(crate) struct PathFacts {
    /// A public cache that is no tenant's has these contents now, or a key like that of
    /// cache.nixos.org has signed them. A public cache's signature is not enough, since every shared
    /// build gets one.
    pub(crate) is_published: bool,
    /// The private caches that have the path, or ever had it.
    pub(crate) held_by: Vec<PrivateCache>,
    /// The same for tenants' caches that do not concern the machine. They make nothing private.
    pub(crate) held_by_tenants: Vec<PrivateCache>,
    /// The private caches that have signed it, also with a key that has ended.
    pub(crate) signed_by: Vec<PrivateCache>,
    pub(crate) missing: Option<Missing>,
}

/// Why a node may not know of a private cache that has a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Missing {
    /// It may have the right to a private cache whose key no administrator has granted it yet.
    Key,
    /// It has not read its cluster's logs yet.
    Logs,
    /// Its store cannot be read.
    Store,
}

/// Who may see a path, and learn that it exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Audience {
    Everybody,
    /// Whoever may read one of these caches. Never empty.
    ReadersOf(Vec<PrivateCache>),
    Unknown(Missing),
}

pub(crate) fn audience(facts: PathFacts) -> Audience {
    if facts.is_published {
        return Audience::Everybody;
    }
    // A push outranks a signature: a private cache may sign all builds that a machine shares.
    if !facts.held_by.is_empty() {
        return Audience::ReadersOf(facts.held_by);
    }
    if !facts.signed_by.is_empty() {
        return Audience::ReadersOf(facts.signed_by);
    }
    match facts.missing {
        Some(missing) => Audience::Unknown(missing),
        None => Audience::Everybody,
    }
}

impl Audience {
    /// Whether all readers of a cluster's cache may see the path.
    pub(crate) fn includes(&self, cache: CacheId) -> bool {
        match self {
            Audience::Everybody => true,
            Audience::ReadersOf(caches) => caches.iter().any(|private| private.id == Some(cache)),
            Audience::Unknown(_) => false,
        }
    }

    /// Whether the path is known to be private to other caches than this one.
    pub(crate) fn excludes(&self, cache: CacheId) -> bool {
        matches!(self, Audience::ReadersOf(_)) && !self.includes(cache)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caches(names: &str) -> Vec<PrivateCache> {
        let cache = |name: &str| PrivateCache {
            name: name.parse().unwrap(),
            id: None,
        };
        names.split_whitespace().map(cache).collect()
    }

    #[test]
    fn only_a_published_path_or_full_knowledge_makes_a_path_public() {
        let readers = |names| Audience::ReadersOf(caches(names));
        let key = Some(Missing::Key);
        for (is_published, held_by, signed_by, missing, expected) in [
            (false, "", "", None, Audience::Everybody),
            (false, "", "", key, Audience::Unknown(Missing::Key)),
            (false, "team ops", "", None, readers("team ops")),
            (false, "team", "", key, readers("team")),
            (false, "", "ops", None, readers("ops")),
            (false, "", "ops", key, readers("ops")),
            (false, "team", "ops", None, readers("team")),
            (true, "team", "ops", None, Audience::Everybody),
            (true, "", "", key, Audience::Everybody),
        ] {
            let facts = PathFacts {
                is_published,
                held_by: caches(held_by),
                held_by_tenants: caches("alice-app"),
                signed_by: caches(signed_by),
                missing,
            };
            assert_eq!(audience(facts.clone()), expected, "{facts:?}");
        }
    }
}
