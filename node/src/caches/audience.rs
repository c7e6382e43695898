//! Decides who may see a store path: everybody, or only the readers of the private caches that have had it. No I/O.
//!
//! [`PrivacyChecker`](super::privacy::PrivacyChecker) gathers the [`AudienceInputs`] for [`decide_audience`]. No other
//! code decides whether a path is private. If the result is [`Audience::Unknown`], each caller has its own rule:
//!
//! - When this node lets other cluster members fetch from its Nix store, it neither serves nor advertises the path.
//! - Lookups, replies and delta transfers name it only to members that may read all private caches that this node may.
//! - Fetching it from a member's Nix store, or claiming its build, goes ahead: the member that has the path decides.
//! - An automatic push queries members that may know. Without a reply, only a CI job's own builds are sent.
//! - A CI job that has the path signed here has checked it already. It is refused only if the logs or store are unread.

use attic_p2p::ids::CacheId;
use attic_p2p::record::CacheConfig;
use attic_store::CacheName;
use serde::{Deserialize, Serialize};

/// A private cache, which may no longer exist.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct PrivateCacheId {
    /// The name that the cache was founded under, by which members' access rights refer to it.
    pub(crate) name: CacheName,
    /// `None` for a cache that exists only on this node, and that no member may read.
    pub(crate) id: Option<CacheId>,
}

impl PrivateCacheId {
    pub(crate) fn from_config(id: CacheId, config: &CacheConfig) -> Self {
        Self {
            name: config.genesis.name.clone(),
            id: Some(id),
        }
    }

    /// Stands for all private caches of other teams. Only their keys are known, and no member may read them.
    pub(crate) fn foreign() -> Self {
        Self {
            name: FOREIGN_NAME.parse().expect("a valid name"),
            id: None,
        }
    }

    pub(crate) fn is_foreign(&self) -> bool {
        self.id.is_none() && self.name.as_str() == FOREIGN_NAME
    }
}

const FOREIGN_NAME: &str = "caches-of-other-teams";

/// What this node knows about a path's privacy.
#[derive(Clone, Debug, Default)]
pub(crate) struct AudienceInputs {
    /// Whether a public cache has these contents now, or a key like that of cache.nixos.org has signed them. A tenant's
    /// cache does not count, since a tenant can push any path. Nor does a signature of this cluster's public caches,
    /// because their keys also sign unpublished paths that members serve from their Nix stores.
    pub(crate) is_published: bool,
    /// The private caches that have the path, or ever had it.
    pub(crate) stored_in: Vec<PrivateCacheId>,
    /// The tenants' caches that have had the path, but that Nix here does not trust. `decide_audience` ignores them.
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
    // A signature is weaker evidence: a private cache's key may sign any path that a member serves from its Nix store.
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
