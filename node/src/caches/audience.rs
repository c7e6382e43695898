//! Decides who may see a store path: everybody, or only the readers of the private caches that have had it. No I/O.
//!
//! [`PrivacyChecker`](super::privacy::PrivacyChecker) gathers the [`AudienceInputs`] for [`decide_audience`]. No other
//! code decides whether a path is private. Each caller has its own rule for an unknown audience:
//!
//! | caller | for [`Audience::Unknown`] |
//! |---|---|
//! | paths that this node offers to cluster members from its Nix store, and summaries of them | leaves the path out |
//! | lookups, replies to members, bases for delta compression | names it only to members that read all private caches that this node may read |
//! | a path that a member offers, a claim to be building a path | proceeds: the member that shares the store decides |
//! | automatic pushes | queries members that may know. Without a reply, only a CI job's own builds are sent |
//! | signing for a CI job | signs, since the job has checked already; refuses after a read error |

use attic_p2p::ids::CacheId;
use attic_p2p::record::CacheConfig;
use attic_store::CacheName;
use serde::{Deserialize, Serialize};

/// A private cache, which may no longer exist.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct PrivateCacheId {
    /// The name that rights refer to.
    pub(crate) name: CacheName,
    /// `None` for a cache that exists only on this node, and that no member may read.
    pub(crate) id: Option<CacheId>,
}

impl PrivateCacheId {
    /// Describes the cluster's cache with this id and configuration.
    pub(crate) fn from_config(id: CacheId, config: &CacheConfig) -> Self {
        Self {
            name: config.genesis.name.clone(),
            id: Some(id),
        }
    }
}

/// What this node knows about a path's privacy.
#[derive(Clone, Debug, Default)]
pub(crate) struct AudienceInputs {
    /// Whether a public cache has these contents now, or a key like that of cache.nixos.org has signed them. The cache
    /// of a *tenant* (a user outside the team) does not count. Nor do our public caches' signatures, because their keys
    /// also sign paths that members only offer from their Nix stores.
    pub(crate) is_published: bool,
    /// The private caches that have the path, or ever had it.
    pub(crate) stored_in: Vec<PrivateCacheId>,
    /// The tenants' caches that have had the path, but that this machine does not use. They do not make it private.
    pub(crate) in_tenant_caches: Vec<PrivateCacheId>,
    /// The private caches that have signed the path, even with a key that is retired.
    pub(crate) signed_by: Vec<PrivateCacheId>,
    pub(crate) unknown_cause: Option<UnknownAudienceCause>,
}

/// Why a node may not know of a private cache that has a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UnknownAudienceCause {
    /// The node may be entitled to a private cache whose key no administrator has granted it yet.
    MissingReadKey,
    /// The node has not read its cluster's logs yet, which say what paths other members have pushed.
    LogsNotRead,
    /// The node's store cannot be read.
    StoreUnreadable,
}

/// Who may see a path, and learn that it exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Audience {
    Everybody,
    /// Only the readers of one of these caches. The list is never empty.
    ReadersOf(Vec<PrivateCacheId>),
    Unknown(UnknownAudienceCause),
}

pub(crate) fn decide_audience(inputs: AudienceInputs) -> Audience {
    if inputs.is_published {
        return Audience::Everybody;
    }
    // Having stored the path outranks having signed it, since a private cache may sign all that a Nix store shares.
    if !inputs.stored_in.is_empty() {
        return Audience::ReadersOf(inputs.stored_in);
    }
    if !inputs.signed_by.is_empty() {
        return Audience::ReadersOf(inputs.signed_by);
    }
    match inputs.unknown_cause {
        Some(unknown_cause) => Audience::Unknown(unknown_cause),
        None => Audience::Everybody,
    }
}

impl Audience {
    /// Whether all readers of a cluster's cache may see the path.
    pub(crate) fn includes(&self, cache: CacheId) -> bool {
        match self {
            Self::Everybody => true,
            Self::ReadersOf(caches) => caches.iter().any(|private| private.id == Some(cache)),
            Self::Unknown(_) => false,
        }
    }

    /// Whether the path is known to be private, and the readers of this cache may not see it.
    pub(crate) fn excludes(&self, cache: CacheId) -> bool {
        matches!(self, Self::ReadersOf(_)) && !self.includes(cache)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn caches(names: &str) -> Vec<PrivateCacheId> {
        let cache = |name: &str| PrivateCacheId {
            name: name.parse().unwrap(),
            id: None,
        };
        names.split_whitespace().map(cache).collect()
    }

    #[test]
    fn only_a_published_path_or_complete_inputs_make_a_path_public() {
        let readers = |names| Audience::ReadersOf(caches(names));
        let key = Some(UnknownAudienceCause::MissingReadKey);
        for (is_published, stored_in, signed_by, unknown_cause, expected) in [
            (false, "", "", None, Audience::Everybody),
            (
                false,
                "",
                "",
                key,
                Audience::Unknown(UnknownAudienceCause::MissingReadKey),
            ),
            (false, "team ops", "", None, readers("team ops")),
            (false, "team", "", key, readers("team")),
            (false, "", "ops", None, readers("ops")),
            (false, "", "ops", key, readers("ops")),
            (false, "team", "ops", None, readers("team")),
            (true, "team", "ops", None, Audience::Everybody),
            (true, "", "", key, Audience::Everybody),
        ] {
            let inputs = AudienceInputs {
                is_published,
                stored_in: caches(stored_in),
                in_tenant_caches: caches("alice-app"),
                signed_by: caches(signed_by),
                unknown_cause,
            };
            assert_eq!(decide_audience(inputs.clone()), expected, "{inputs:?}");
        }
    }
}
