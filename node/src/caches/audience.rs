//! Decides who may see a store path: everybody, or only the readers of the private caches that have had it. No I/O.
//!
//! [`PrivacyChecker`](super::privacy::PrivacyChecker) gathers the [`AudienceInputs`] for [`decide_audience`]. No other
//! code decides whether a path is private. Each caller has its own rule for an unknown audience:
//!
//! | caller | for [`Audience::Unknown`] |
//! |---|---|
//! | filters, and paths offered from the Nix store | leaves the path out |
//! | lookups, replies to members, bases of deltas | names it only to members that read all private caches that this node may read |
//! | a path that a member offers, the claim of a build | proceeds: the member that shares the store decides |
//! | unattended pushes | queries members that may know. Without a reply, only a CI job's own builds are sent |
//! | signing for a CI job | signs, since the job has checked already; refuses after a read error |

use attic_p2p::ids::CacheId;
use attic_p2p::record::CacheConfig;
use attic_store::CacheName;
use serde::{Deserialize, Serialize};

/// A private cache, which may no longer exist.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct PrivateCache {
    /// The name that rights refer to.
    pub(crate) name: CacheName,
    /// `None` for a cache that exists only on this node, and that no member may read.
    pub(crate) id: Option<CacheId>,
}

impl PrivateCache {
    /// Describes the cluster's cache with this id and configuration.
    pub(crate) fn logged(id: CacheId, config: &CacheConfig) -> PrivateCache {
        PrivateCache {
            name: config.genesis.name.clone(),
            id: Some(id),
        }
    }
}

/// What this node knows about a path's privacy.
#[derive(Clone, Debug, Default)]
pub(crate) struct PathFacts {
    /// Whether a public cache that is not a tenant's has these contents now, or a key like that of cache.nixos.org
    /// has signed them. A public cache's signature is not enough, since every shared build gets one.
    pub(crate) is_published: bool,
    /// The private caches that have the path, or ever had it.
    pub(crate) held_by: Vec<PrivateCache>,
    /// Likewise, the tenants' caches that this machine does not use. They do not make the path private.
    pub(crate) held_by_tenants: Vec<PrivateCache>,
    /// The private caches that have signed the path, even with a key that is retired.
    pub(crate) signed_by: Vec<PrivateCache>,
    pub(crate) missing: Option<Missing>,
}

/// Why a node may not know of a private cache that has a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Missing {
    /// The node may be entitled to a private cache whose key no administrator has granted it yet.
    Key,
    /// The node has not read its cluster's logs yet.
    Logs,
    /// The node's store cannot be read.
    Store,
}

/// Who may see a path, and learn that it exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Audience {
    Everybody,
    /// Only the readers of one of these caches. The list is never empty.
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

    /// Whether the path is known to be private, and the readers of this cache may not see it.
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
