//! Decides which paths of the Nix store are offered, and to which members. Pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_p2p::ids::CacheId;
use attic_p2p::membership::scopes::glob;
use attic_store::{PublicKey, StorePath};
use serde::{Deserialize, Serialize};

use crate::api::diagnosis::StoreOffer;
use crate::caches::{Cache, samples};
use crate::config::NixStoreConfig;
use crate::nix_store::entry::{Entry, store_path};

/// The members that may fetch a path and know of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Scope {
    AllMembers,
    ReadersOf(CacheId),
}

impl Scope {
    pub(crate) fn covers(self, cache: Option<CacheId>) -> bool {
        self == Scope::AllMembers || cache.map(Scope::ReadersOf) == Some(self)
    }
}

#[derive(Clone, PartialEq)]
pub(super) struct Rules {
    config: NixStoreConfig,
    /// The scope is `None` for a cache that the cluster does not have.
    private_keys: Vec<(PublicKey, Option<Scope>)>,
    /// The valid keys of the cluster's public caches.
    public_cache_keys: Vec<(PublicKey, Scope)>,
    pub(super) local_builds: Option<Scope>,
}

impl Rules {
    /// `now` is in seconds since 1970.
    pub(super) fn new<'a>(
        config: &NixStoreConfig,
        shares_builds: bool,
        caches: impl IntoIterator<Item = &'a Arc<Cache>>,
        now: u64,
    ) -> Rules {
        let mut rules = Rules {
            config: config.clone(),
            private_keys: Vec::new(),
            public_cache_keys: Vec::new(),
            local_builds: None,
        };
        for cache in caches {
            let scope = cache.settings.shared_as.map(Scope::ReadersOf);
            if !cache.settings.public {
                rules
                    .private_keys
                    .extend(cache.own_keys.keys().iter().map(|key| (key.clone(), scope)));
            } else if let Some(scope) = scope {
                let keys = cache.valid_keys(now).into_iter();
                rules.public_cache_keys.extend(keys.map(|key| (key, scope)));
            }
            if shares_builds && config.local_builds_cache == cache.name && cache.secret.is_some() {
                rules.local_builds = scope;
            }
        }
        rules
    }

    /// Goes by the names of keys. Signatures are checked when a member asks for the path, since
    /// checking those of a whole store would take minutes.
    pub(super) fn apply(&self, entry: &Entry) -> Option<(StorePath, BTreeSet<Scope>)> {
        let signers = entry
            .signatures
            .split(' ')
            .filter_map(|text| text.split_once(':'));
        let has_signed = |key: &PublicKey| signers.clone().any(|(name, _)| name == key.name());
        let scopes = match self.private_keys.iter().find(|(key, _)| has_signed(key)) {
            Some((_, scope)) => BTreeSet::from([(*scope)?]),
            None if self.config.public_keys.iter().any(has_signed) => {
                BTreeSet::from([Scope::AllMembers])
            }
            None => {
                let mut scopes: BTreeSet<Scope> = self
                    .public_cache_keys
                    .iter()
                    .filter(|(key, _)| has_signed(key))
                    .map(|(_, scope)| *scope)
                    .collect();
                if let Some(scope) = self.local_builds
                    && self.is_local_build(entry)
                {
                    scopes.insert(scope);
                }
                scopes
            }
        };
        if scopes.is_empty() {
            return None;
        }
        let path = store_path(&entry.path)?;
        (!withholds(&self.config, path.name())).then_some((path, scopes))
    }

    /// Why [`Rules::apply`] offers nothing, or not to the readers of the cache in question.
    pub(super) fn reason(&self, entry: &Entry) -> StoreOffer {
        let name = store_path(&entry.path)
            .map(|path| path.name().to_owned())
            .unwrap_or_default();
        let signers = entry.signers();
        let is_private = self
            .private_keys
            .iter()
            .any(|(key, _)| signers.iter().any(|signer| signer == key.name()));
        let is_download = entry.built_here && !entry.content_address.is_empty();
        let is_added = !entry.built_here && signers.is_empty() && !entry.content_address.is_empty();
        if is_private || is_excluded(&self.config, &name) {
            StoreOffer::Excluded
        } else if !self.config.share_sources && (is_download || is_added || is_source(&name)) {
            StoreOffer::Source
        } else if entry.built_here {
            StoreOffer::LocalBuild
        } else {
            StoreOffer::UnknownKeys(signers)
        }
    }

    /// A download, also of a private repository, is "built here" too, and has a content address.
    pub(super) fn is_local_build(&self, entry: &Entry) -> bool {
        entry.built_here && (entry.content_address.is_empty() || self.config.share_sources)
    }
}

/// Whether a path is not offered because of its name.
pub(super) fn withholds(config: &NixStoreConfig, name: &str) -> bool {
    is_excluded(config, name) || (!config.share_sources && is_source(name))
}

fn is_excluded(config: &NixStoreConfig, name: &str) -> bool {
    let mut patterns = config
        .exclude
        .iter()
        .map(String::as_str)
        .chain(["*.drv", samples::NAME]);
    patterns.any(|pattern| glob(pattern.as_bytes(), name.as_bytes()))
}

fn is_source(name: &str) -> bool {
    SOURCES
        .iter()
        .any(|pattern| glob(pattern.as_bytes(), name.as_bytes()))
}

const SOURCES: [&str; 7] = [
    "source", "*-source", "*.tar", "*.tar.*", "*.tgz", "*.zip", "*.patch",
];
