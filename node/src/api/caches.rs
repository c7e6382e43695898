//! Admin API types for caches, their settings and their signing keys.

use std::fmt::{Debug, Formatter, Result as FmtResult};

use attic_store::CacheName;
use serde::{Deserialize, Serialize};

use crate::api::defaults::{is_default, yes};

/// One cache and its settings. It never contains a secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheView {
    /// The cache's name: the first segment of its URLs.
    pub name: CacheName,
    /// Whether reading needs no token, unless [`CacheView::needs_token`] is set.
    pub public: bool,
    /// Whether this public cache needs a token, because the request came over https or through a proxy. Only in the
    /// responses to `GET caches/{name}` and `GET about`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub needs_token: bool,
    /// The priority in `nix-cache-info`; Nix queries lower values first.
    pub priority: i32,
    pub store_dir: String,
    /// Public key that new paths are signed with, `name:base64`.
    pub public_key: String,
    /// Keys from before a rotation or import, newest first. Still valid for verification.
    pub old_public_keys: Vec<String>,
    /// Retired keys, which no client may trust any more. They are filled in only in the list of all caches.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ended_keys: Vec<String>,
    /// Pushing clients leave out paths with a valid signature of one of these keys, since another cache serves those.
    pub skip_signed_by: Vec<String>,
    /// More keys to skip, known by name only. Attic's client skips paths with a signature under one
    /// of these names, valid or not.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub upstream_key_names: Vec<String>,
    /// Clients also push the paths they would otherwise skip.
    pub cache_everything: bool,
    /// When not empty, a path is accepted only with a valid signature of one of these keys.
    pub require_signed_by: Vec<String>,
    /// Whether the cache is shared with the members that may read it. A private cache is invisible to the others.
    #[serde(default)]
    pub shared: bool,
    /// The shared cache's original name, if that name is taken on this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub founded_as: Option<CacheName>,
    /// In the response to [`CacheCreateRequest`]: why the cache stayed local although the node is in a
    /// cluster and the request did not ask for a local cache.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unshared_because: Option<String>,
    /// The [`CacheView::old_public_keys`] that expire.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retiring_keys: Vec<RetiringKey>,
    /// How long a path is retained after its last push or read.
    #[serde(default)]
    pub retention_period: RetentionPeriod,
    /// Whether a path keeps its references alive. If not, each path expires on its own, and clients
    /// may find incomplete closures.
    #[serde(default = "yes")]
    pub keep_references: bool,
    /// Whether the cache belongs to a tenant. Such a cache affects only the machines that use it.
    #[serde(default)]
    pub tenant: bool,
    /// Whether it is a team cache: installed machines use it by themselves, and visitors need a token.
    #[serde(default)]
    pub team: bool,
    /// Whether it was a team cache, and so still needs a token from visitors.
    #[serde(default, skip_serializing_if = "is_default")]
    pub was_team: bool,
    /// Whether this member has set its own keys to skip, and does not follow the cache's owner in that.
    #[serde(default, skip_serializing_if = "is_default")]
    pub own_skip_list: bool,
    /// The same for `cache_everything`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub own_cache_everything: bool,
    /// Limit on the cache's NAR bytes, before deduplication; absent if unlimited. Set per node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<u64>,
}

impl CacheView {
    /// Whether Nix can read the cache without a token, at the address from which this view came.
    pub fn is_open(&self) -> bool {
        self.public && !self.needs_token
    }

    /// Whether the cache needs a token over https and through a proxy, even if it is public. A node's configuration can
    /// open it all the same.
    pub fn is_closed_to_visitors(&self) -> bool {
        self.team || self.was_team || is_first_cache(self.founded_as.as_ref().unwrap_or(&self.name))
    }
}

/// The cache with which every node starts.
pub(crate) const FIRST_CACHE: &str = "main";

/// Whether this is the cache with which a node has started, also if joining a cluster has renamed it.
pub(crate) fn is_first_cache(name: &CacheName) -> bool {
    let Some(suffix) = name.as_str().strip_prefix(FIRST_CACHE) else {
        return false;
    };
    let is_cache_id = |text: &str| {
        matches!(text.len(), 8 | 16 | 32) && text.bytes().all(|digit| digit.is_ascii_hexdigit())
    };
    // A cache may be renamed more than once, so only the first addition counts.
    let addition = suffix
        .strip_prefix('-')
        .and_then(|rest| rest.split('-').next());
    suffix.is_empty() || addition.is_some_and(|text| text.starts_with("local") || is_cache_id(text))
}

/// How long an unused path is retained.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum RetentionPeriod {
    /// Use `gc.default-retention-period`; for a shared cache, that of the node that created it.
    #[default]
    Global,
    /// A period in seconds; 0 means forever.
    Period(u64),
}

/// An old key that will be dropped, along with its signatures.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetiringKey {
    /// `name:base64`.
    pub key: String,
    /// When the key is dropped.
    pub until: u64,
}

/// Creates a cache. Omitted fields take their defaults.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CacheCreateRequest {
    pub name: CacheName,
    /// Settings that differ from the defaults.
    #[serde(default)]
    pub settings: CachePatch,
    /// Sign with this key instead of a fresh one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<KeyImport>,
}

/// Changes settings of a cache: only the fields that are present.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CachePatch {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub priority: Option<i32>,
    /// See [`CacheView::store_dir`]. Refused once the cache holds a path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store_dir: Option<String>,
    /// Replaces [`CacheView::skip_signed_by`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skip_signed_by: Option<Vec<String>>,
    /// Replaces [`CacheView::upstream_key_names`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upstream_key_names: Option<Vec<String>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache_everything: Option<bool>,
    /// Replaces [`CacheView::require_signed_by`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub require_signed_by: Option<Vec<String>>,
    /// See [`CacheView::shared`]. If omitted, an existing cache is unchanged, and a new cache in a cluster is shared if
    /// the node may write that name. Sharing cannot be undone, and `public` cannot be changed afterwards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shared: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention_period: Option<RetentionPeriod>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_references: Option<bool>,
    /// See [`CacheView::tenant`]. A token that may create only some names cannot choose: its caches are a tenant's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<bool>,
    /// See [`CacheView::team`]. Only the admin token may set it, and in a cluster only on an administrator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub team: Option<bool>,
    /// See [`CacheView::quota`]; 0 lifts it. Any node of a cluster may change its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<u64>,
}

/// A secret signing key in Nix's text form, `name:base64(64 bytes)`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyImport {
    /// The key. `Debug` does not show it.
    pub secret_key: String,
    /// How long the previous key and its signatures are retained; forever if omitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_old_seconds: Option<u64>,
}

/// Ends an old key of a cache: `POST caches/{name}/key/retire`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRetire {
    /// The public key, or its name.
    pub key: String,
}

/// Switches to a new signing key and re-signs all existing paths.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeyRotate {
    /// How long the previous key and its signatures are retained; 30 days if omitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_old_seconds: Option<u64>,
}

impl Debug for KeyImport {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        f.debug_struct("KeyImport").finish_non_exhaustive()
    }
}
