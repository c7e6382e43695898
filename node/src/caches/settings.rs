//! The settings of one cache on this node, and their file format.

use std::time::Duration;

use attic_p2p::ids::{CacheId, ClusterId};
use attic_store::liveness::ExpiryProtectionScope;
use attic_store::{CacheName, PublicKey, StoreDir};
use serde::{Deserialize, Deserializer, Serialize};

use crate::api::text;
use crate::config::keys::NIXOS_KEY;
use crate::sys::clock::unix_now;

/// Settings as they are in `caches/<name>.toml`, which omits the fields that are `None`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub(crate) struct CacheSettings {
    pub(crate) public: bool,
    /// Nix queries caches with lower values first. It parses the value as an `i32`.
    #[serde(deserialize_with = "read_priority")]
    pub(crate) priority: i32,
    pub(crate) store_dir: StoreDir,
    /// Clients do not push paths that one of these keys has signed, unless `cache_everything` is set.
    pub(crate) skip_signed_by: Vec<PublicKey>,
    /// Like `skip_signed_by`, for keys that are known only by name.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) upstream_key_names: Vec<String>,
    pub(crate) cache_everything: bool,
    /// Whether the two lists of keys to skip follow the cluster. If it is `None`, they do while they have their defaults.
    pub(crate) follows_skip_list: Option<bool>,
    /// The same for `cache_everything`.
    pub(crate) follows_cache_everything: Option<bool>,
    /// If this is not empty, a pushed path needs a signature by one of these keys.
    pub(crate) require_signed_by: Vec<PublicKey>,
    /// The previous keys that are still valid, newest last.
    pub(crate) old_public_keys: Vec<PublicKey>,
    /// The key with which other members sign, if this node does not manage the secret key itself.
    pub(crate) public_key: Option<PublicKey>,
    /// The cluster-wide id; `None` for a local cache.
    #[serde(skip_serializing_if = "Option::is_none", with = "optional_text")]
    pub(crate) shared_as: Option<CacheId>,
    /// The shared cache's original name, if that name is taken here.
    pub(crate) founded_as: Option<CacheName>,
    /// The cache's identity in a cluster that this node has left. If the cache is shared again, this stays set until
    /// its stored paths have been compared with the cluster's.
    pub(crate) left: Option<FormerClusterCache>,
    /// Seconds an unused path is retained, 0 for forever; the node's default if absent.
    pub(crate) retention_period: Option<u64>,
    /// Whether a used path keeps its references alive. Only written if false.
    #[serde(skip_serializing_if = "bool::clone")]
    pub(crate) keep_references: bool,
    /// Whether the cache is a tenant's. Only written if true, since older releases refuse the field.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) tenant: bool,
    /// Whether it is marked as a team cache. Once this is not `None`, visitors need a token.
    pub(crate) team: Option<bool>,
    /// Bytes of NAR that the cache may have on this node.
    pub(crate) quota: Option<u64>,
    /// When this node first saw the retention period. Expiry waits until members had time to report their reads.
    pub(crate) period_seen: Option<SeenRetentionPeriod>,
    /// The old keys that expire, and expired ones whose signatures may still be stored.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) retiring: Vec<KeyRetirement>,
    /// Present until re-signing with the most recently received key has finished.
    pub(crate) signing: Option<PendingResigning>,
}

/// Marks that this node has received a new signing key, and has not signed all stored paths with it yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct PendingResigning {
    /// The keys that this node signed with before, newest last. Their paths may still need a newer signature.
    pub(crate) held_keys: Vec<PublicKey>,
}

/// A retention period and when this node first saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct SeenRetentionPeriod {
    pub(crate) seconds: u64,
    /// Seconds since 1970.
    pub(crate) at: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct FormerClusterCache {
    #[serde(with = "text")]
    pub(crate) cluster: ClusterId,
    #[serde(with = "text")]
    pub(crate) cache: CacheId,
    /// When the node left. Earlier versions did not record it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) at: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct KeyRetirement {
    pub(crate) key: PublicKey,
    /// Seconds since 1970.
    pub(crate) until: u64,
}

/// Earlier versions allowed priorities too large for Nix; these become the maximum.
fn read_priority<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i32, D::Error> {
    let priority = i64::deserialize(deserializer)?;
    Ok(priority.try_into().unwrap_or(i32::MAX))
}

mod optional_text {
    use attic_p2p::ids::CacheId;
    use serde::{Deserializer, Serialize, Serializer};

    use crate::api::text;

    pub(super) fn serialize<S: Serializer>(id: &Option<CacheId>, to: S) -> Result<S::Ok, S::Error> {
        id.map(|id| id.to_string()).serialize(to)
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(d: D) -> Result<Option<CacheId>, D::Error> {
        text::deserialize(d).map(Some)
    }
}

impl Default for CacheSettings {
    fn default() -> Self {
        Self {
            public: true,
            priority: DEFAULT_PRIORITY,
            store_dir: StoreDir::default(),
            skip_signed_by: vec![NIXOS_KEY.parse().expect("a well-formed key")],
            upstream_key_names: Vec::new(),
            cache_everything: false,
            follows_skip_list: None,
            follows_cache_everything: None,
            require_signed_by: Vec::new(),
            old_public_keys: Vec::new(),
            public_key: None,
            shared_as: None,
            founded_as: None,
            left: None,
            retention_period: None,
            keep_references: true,
            tenant: false,
            team: None,
            quota: None,
            period_seen: None,
            retiring: Vec::new(),
            signing: None,
        }
    }
}

/// Lower than cache.nixos.org's 40, so Nix queries this node first.
const DEFAULT_PRIORITY: i32 = 30;

/// Longer periods are clamped so time arithmetic cannot overflow.
const RETENTION_MAX: Duration = Duration::from_hours(1000 * 365 * 24);
pub(crate) const KEYS_MAX: usize = 64;

impl CacheSettings {
    pub(crate) fn expired_keys(&self, now: u64) -> Vec<PublicKey> {
        let due = self.retiring.iter().filter(|old| old.until <= now);
        due.map(|old| old.key.clone()).collect()
    }

    /// Whether this node has its own lists of keys to skip, which the cluster's do not replace.
    pub(crate) fn has_own_skip_list(&self) -> bool {
        let is_default = self.skip_signed_by == Self::default().skip_signed_by
            && self.upstream_key_names.is_empty();
        !self.follows_skip_list.unwrap_or(is_default)
    }

    pub(crate) fn has_own_cache_everything(&self) -> bool {
        !self
            .follows_cache_everything
            .unwrap_or(!self.cache_everything)
    }

    /// Makes the cache local when the node leaves `cluster`.
    pub(super) fn leave(&mut self, cluster: ClusterId) {
        let cache = self.shared_as.take();
        // If the node leaves again before it has caught up, the time of its first departure still applies.
        let at = self.left.map_or(Some(unix_now()), |left| left.at);
        self.left = cache
            .map(|cache| FormerClusterCache { cluster, cache, at })
            .or(self.left);
        self.founded_as = None;
        self.signing = None;
        self.period_seen = None;
    }

    /// How long an unused path is retained; `None` for forever.
    pub(crate) fn retention(&self, default: Duration) -> Option<Duration> {
        let period = self.retention_period.map_or(default, Duration::from_secs);
        (!period.is_zero()).then_some(period.min(RETENTION_MAX))
    }

    /// Whether using a path retains its closure or only the path.
    pub(crate) fn scope(&self) -> ExpiryProtectionScope {
        if self.keep_references {
            ExpiryProtectionScope::Closure
        } else {
            ExpiryProtectionScope::Path
        }
    }
}
