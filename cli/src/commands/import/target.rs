//! Prepares the node's cache into which a cache of attic is imported, without making any path readable to more people.
//! The cache gets attic's signing key if possible, so that clients go on trusting it.

use attic_node_core::api::{
    CacheCreateRequest, CachePatch, CacheView, ErrorKind, KeyImport, PeerState, RetentionPeriod,
};
use attic_store::signature::PublicKey;

use crate::commands::import::ImportRun;
use crate::exit::{CliError, Result};
use crate::format::span;
use crate::import::attic::AtticCache;
use crate::show::caveats::{after_caveats, show_caveats};

/// State of the node's cache that an attic cache is imported into.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TargetCacheState {
    /// Missing; will be created.
    New,
    /// Has no paths on any member; receives attic's key and settings.
    Empty,
    /// Exists; keeps its key and settings.
    Existing,
}

impl TargetCacheState {
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Empty => "empty so far",
            Self::Existing => "there",
        }
    }
}

impl ImportRun<'_> {
    /// Ensures that the cache exists, with attic's key and settings unless it is already in use. `known` are the public
    /// keys to which attic's names of upstream keys may refer.
    ///
    /// **Errors**: [`CliError::Incomplete`] if the node's cache cannot take attic's paths.
    pub(super) async fn prepare(
        &self,
        cache: &AtticCache,
        known: &[PublicKey],
    ) -> Result<TargetCacheState> {
        let mut settings = cache.settings(known);
        let target = match self.client.cache(&cache.name).await {
            Err(error) if error.is(ErrorKind::NoSuchCache) => TargetCacheState::New,
            view => {
                let view = view?;
                settings.public = Some(cache.public && view.public);
                self.choose_target(cache, &view).await?
            }
        };
        if target != TargetCacheState::Existing {
            if !self.options.dry_run {
                self.set_up(cache, target, &settings).await?;
            }
            self.print_settings(cache, &settings);
        }
        Ok(target)
    }

    async fn choose_target(
        &self,
        cache: &AtticCache,
        view: &CacheView,
    ) -> Result<TargetCacheState> {
        let has_key = view.public_key == cache.key.public().to_string();
        let target = if !has_key && self.is_empty(view).await? {
            TargetCacheState::Empty
        } else {
            TargetCacheState::Existing
        };
        self.check_visibility(cache, view, target)?;
        if target == TargetCacheState::Existing && !has_key {
            self.check_other_key(cache, view)?;
        }
        Ok(target)
    }

    /// Whether the cache has no paths on any member. Fails if the node is too far behind the members to know.
    async fn is_empty(&self, view: &CacheView) -> Result<bool> {
        let mut peers = Vec::new();
        if view.shared {
            peers = self.client.peers().await?;
            peers.retain(|peer| !peer.temporary && !matches!(peer.state, PeerState::Left { .. }));
        }
        if !self.client.is_cache_empty(&view.name).await? {
            return Ok(false);
        }
        let mut connected = peers
            .iter()
            .filter(|peer| peer.state == PeerState::Connected);
        let has_caught_up = connected.any(|peer| peer.behind == Some(0));
        if !peers.is_empty() && !has_caught_up {
            return Err(CliError::Incomplete(NOT_CAUGHT_UP.to_owned()));
        }
        Ok(true)
    }

    /// Fails if a private cache of attic would end up in a public one. Only an empty, unshared cache is made private.
    fn check_visibility(
        &self,
        cache: &AtticCache,
        view: &CacheView,
        target: TargetCacheState,
    ) -> Result<()> {
        let name = &cache.name;
        if cache.public == view.public {
            return Ok(());
        }
        if cache.public {
            self.ui.warn(format_args!(
                "cache {name} is public in attic, and stays private here: its clients need a token"
            ));
            return Ok(());
        }
        let hint = if view.shared {
            "a cluster's cache stays public, so import it under another name (see docs/guides/from-attic.md)".to_owned()
        } else if target == TargetCacheState::Existing {
            format!("first run `attic-node cache configure {name} --private`")
        } else {
            self.ui.warn(format_args!(
                "the import makes cache {name} private, as it is in attic: a Nix that uses it then \
                 needs a token, which `attic-node use {name} --system` sets up"
            ));
            return Ok(());
        };
        Err(CliError::Incomplete(format!(
            "it is private in attic and public here, where everybody could read its paths; {hint}"
        )))
    }

    /// Fails if the cache has another key with the name of attic's, since attic's signatures would then look forged.
    fn check_other_key(&self, cache: &AtticCache, view: &CacheView) -> Result<()> {
        let attic_key = cache.key.public().to_string();
        let name = format!("{}:", cache.key.name());
        let mut keys = view.old_public_keys.iter().chain([&view.public_key]);
        if keys.any(|key| key.starts_with(&name) && *key != attic_key) {
            return Err(CliError::Incomplete(OTHER_KEY.to_owned()));
        }
        if !view.old_public_keys.contains(&attic_key) {
            self.ui.warn(format_args!(
                "cache {} has paths here and a key of its own, and keeps its settings: imported \
                 paths also carry attic's signature, but paths pushed later will not",
                cache.name
            ));
        }
        Ok(())
    }

    async fn set_up(
        &self,
        cache: &AtticCache,
        target: TargetCacheState,
        settings: &CachePatch,
    ) -> Result<()> {
        let name = &cache.name;
        let key = KeyImport {
            secret_key: cache.key.to_text(),
            keep_old_seconds: None,
        };
        if target == TargetCacheState::Empty {
            self.client.patch_cache(name, settings).await?;
            show_caveats(self.ui, &self.client.import_key(name, &key).await?.caveats);
            return Ok(());
        }
        let create = CacheCreateRequest {
            name: name.clone(),
            settings: settings.clone(),
            key: Some(key),
        };
        let view = after_caveats(self.ui, self.client.create_cache(&create).await?);
        if let Some(why) = view.unshared_because {
            self.ui.warn(format_args!(
                "cache {name} is on this node only, because {why}"
            ));
        }
        Ok(())
    }

    fn print_settings(&self, cache: &AtticCache, settings: &CachePatch) {
        let AtticCache { name, priority, .. } = cache;
        let verb = if self.options.dry_run {
            "would get"
        } else {
            "gets"
        };
        let visibility = if settings.public == Some(true) {
            "public"
        } else {
            "private"
        };
        let retention = match cache.retention_period {
            RetentionPeriod::Global => "the node's default retention period".to_owned(),
            RetentionPeriod::Period(0) => "no retention period".to_owned(),
            RetentionPeriod::Period(seconds) => format!("a retention period of {}", span(seconds)),
        };
        self.ui.note(format_args!(
            "The {visibility} cache \"{name}\" {verb} attic's key, priority {priority}, and {retention}"
        ));
        if *priority >= NIXOS_PRIORITY {
            self.ui.warn(format_args!(
                "with priority {priority}, Nix prefers cache.nixos.org ({NIXOS_PRIORITY}) to {name}, also for \
                 paths that the node has; `attic-node cache configure {name} --priority 30` puts the node first"
            ));
        }
        if let Some(names) = &settings.upstream_key_names
            && !names.is_empty()
        {
            self.ui.warn(format_args!(
                "attic knows only the names of upstream keys, so signatures cannot be checked: pushes to {name} leave out all \
                 paths with a signature by {}; `cache configure {name} --skip-signed-by KEY` sets a whole key",
                names.join(" or "),
            ));
        }
    }
}

const NIXOS_PRIORITY: i32 = 40;
const OTHER_KEY: &str = "the node's cache of this name has paths, and another key of the same name";
const NOT_CAUGHT_UP: &str = "it is empty here, but other members may have paths: repeat the import when this node has caught up with one (see `attic-node peers`)";
