//! Decides which paths of this machine's Nix store are offered, and to which members. Does no I/O. A path's
//! [`Audience`] narrows that: one that a private cache has had is only for that cache's readers.

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_p2p::ids::CacheId;
use attic_p2p::membership::scopes::glob;
use attic_store::{PublicKey, StorePath, StorePathHash};
use serde::{Deserialize, Serialize};

use crate::api::diagnosis::PathOfferStatus;
use crate::caches::audience::Audience;
use crate::caches::{Cache, samples};
use crate::config::NixStoreConfig;
use crate::nix_store::entry::{CatalogEntry, parse_store_path};

/// The members that may fetch a path and know of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum OfferScope {
    AllMembers,
    ReadersOf(CacheId),
}

impl OfferScope {
    pub(crate) fn covers(self, cache: Option<CacheId>) -> bool {
        self == Self::AllMembers || cache.map(Self::ReadersOf) == Some(self)
    }
}

/// Offers a path to all members if one of `nix-store.public-keys` has signed it, and to a cache's readers if that
/// cache's key has. Local builds go to the readers of `nix-store.local-builds-cache`, if this node has its secret key.
#[derive(Clone, PartialEq)]
pub(super) struct OfferRules {
    config: NixStoreConfig,
    /// The keys of the cluster's caches (those with a `shared_as` id). A public cache's old keys count until expiry.
    cache_keys: Vec<(PublicKey, OfferScope)>,
    /// If there are any, a build is shared only with a signature by one of them.
    required_keys: Vec<PublicKey>,
    /// The members to whom local builds are offered, if they are shared.
    pub(super) local_builds: Option<OfferScope>,
}

impl OfferRules {
    /// `now` is in seconds since 1970.
    pub(super) fn new<'a>(
        config: NixStoreConfig,
        shares_builds: bool,
        caches: impl IntoIterator<Item = &'a Arc<Cache>>,
        now: u64,
    ) -> Self {
        let mut rules = Self {
            config,
            cache_keys: Vec::new(),
            required_keys: Vec::new(),
            local_builds: None,
        };
        for cache in caches {
            let Some(scope) = cache.settings.shared_as.map(OfferScope::ReadersOf) else {
                continue;
            };
            let keys = if cache.settings.public {
                cache.valid_keys(now)
            } else {
                cache.own_keys.keys().to_vec()
            };
            let scoped_keys = keys.into_iter().map(|key| (key, scope));
            rules.cache_keys.extend(scoped_keys);
            if shares_builds
                && rules.config.local_builds_cache == cache.name
                && cache.secret.is_some()
            {
                rules.local_builds = Some(scope);
                rules.required_keys = cache.settings.require_signed_by.clone();
            }
        }
        rules
    }

    /// Returns the path and the members that it is offered to, if any. It compares only the names of keys. Signatures
    /// are verified when a member requests the path, since verifying those of an entire store would take minutes.
    pub(super) fn apply(
        &self,
        entry: &CatalogEntry,
        audience_of: impl FnOnce(&StorePathHash, &[&str]) -> Audience,
    ) -> Option<(StorePath, BTreeSet<OfferScope>)> {
        let key_names = entry.key_names();
        let has_signed = |key: &PublicKey| key_names.contains(&key.name());
        let signing_keys = self.cache_keys.iter().filter(|(key, _)| has_signed(key));
        let mut scopes: BTreeSet<OfferScope> = signing_keys.map(|(_, scope)| *scope).collect();
        if self.config.public_keys.iter().any(has_signed) {
            scopes.insert(OfferScope::AllMembers);
        }
        let required = &self.required_keys;
        let has_required_signature = required.is_empty() || required.iter().any(has_signed);
        if has_required_signature && self.is_local_build(entry) {
            scopes.extend(self.local_builds);
        }
        if scopes.is_empty() {
            return None;
        }
        let path = parse_store_path(&entry.path)?;
        if is_withheld_by_name(&self.config, path.name()) {
            return None;
        }
        let audience = audience_of(path.hash(), &key_names);
        scopes.retain(|scope| match scope {
            OfferScope::AllMembers => audience == Audience::Everybody,
            OfferScope::ReadersOf(cache) => audience.includes(*cache),
        });
        if scopes.contains(&OfferScope::AllMembers) {
            scopes = BTreeSet::from([OfferScope::AllMembers]);
        }
        (!scopes.is_empty()).then_some((path, scopes))
    }

    /// Why [`OfferRules::apply`] does not offer a path that is not private. `is_added` means as by `nix-store --add`.
    pub(super) fn reason_not_offered(&self, entry: &CatalogEntry) -> PathOfferStatus {
        let name = parse_store_path(&entry.path)
            .map(|path| path.name().to_owned())
            .unwrap_or_default();
        let key_names = entry.owned_key_names();
        let is_download = entry.built_here && !entry.content_address.is_empty();
        let is_added =
            !entry.built_here && key_names.is_empty() && !entry.content_address.is_empty();
        if is_excluded(&self.config, &name) {
            PathOfferStatus::Excluded
        } else if !self.config.share_sources && (is_download || is_added || is_source(&name)) {
            PathOfferStatus::Source
        } else if entry.built_here {
            PathOfferStatus::LocalBuild
        } else {
            PathOfferStatus::UnknownKeys(key_names)
        }
    }

    /// Whether the path is a local build. Nix also marks a download, even of a private repository, as built here, but
    /// gives it a content address.
    pub(super) fn is_local_build(&self, entry: &CatalogEntry) -> bool {
        entry.built_here && (entry.content_address.is_empty() || self.config.share_sources)
    }
}

/// Whether a path is not offered because of its name. Sources may be private code, so they need `share-sources`.
pub(super) fn is_withheld_by_name(config: &NixStoreConfig, name: &str) -> bool {
    is_excluded(config, name) || (!config.share_sources && is_source(name))
}

/// Whether the name matches `nix-store.exclude`, or is that of a derivation or of the node's self-test path.
fn is_excluded(config: &NixStoreConfig, name: &str) -> bool {
    let configured = config.exclude.iter().map(String::as_str);
    let mut patterns = configured.chain(["*.drv", samples::SAMPLE_NAME]);
    patterns.any(|pattern| glob(pattern.as_bytes(), name.as_bytes()))
}

fn is_source(name: &str) -> bool {
    let mut patterns = SOURCE_PATTERNS.iter();
    patterns.any(|pattern| glob(pattern.as_bytes(), name.as_bytes()))
}

const SOURCE_PATTERNS: [&str; 7] = [
    "source", "*-source", "*.tar", "*.tar.*", "*.tgz", "*.zip", "*.patch",
];
