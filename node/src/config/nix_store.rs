//! Section `[nix-store]`.

use std::path::PathBuf;

use attic_store::{CacheName, PublicKey};

use super::{ConfigError, Layers, value};

/// Section `[nix-store]`; [`super::keys::KEYS`] explains each key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NixStoreConfig {
    /// `None` leaves the choice to `attic-node share`.
    pub share: Option<bool>,
    /// Whether to substitute from the stores of members.
    pub take: bool,
    /// Paths that one of these has signed are offered to all members, and taken from them.
    pub public_keys: Vec<PublicKey>,
    /// Patterns of names.
    pub exclude: Vec<String>,
    /// Whether sources are offered.
    pub share_sources: bool,
    /// The cache that signs local builds, if they are offered.
    pub local_builds: Option<CacheName>,
    /// Whether taken paths are stored.
    pub keep_copies: bool,
    /// A shell command.
    pub pause_when: Option<String>,
    /// The directory that holds `nix/store`.
    pub root: PathBuf,
}

impl Layers {
    pub(super) fn nix_store(&self) -> Result<NixStoreConfig, ConfigError> {
        let switch = |name| self.parse(name, value::switch);
        let cache = self.parse("nix-store.local-builds-cache", value::cache_name)?;
        Ok(NixStoreConfig {
            share: self.optional("nix-store.share", value::switch)?,
            take: switch("nix-store.take")?,
            public_keys: self.list("nix-store.public-keys", value::public_key)?,
            exclude: self.list("nix-store.exclude", |text| match text.contains('/') {
                true => Err("a name without /nix/store/ and hash, as \"secret-*\"".to_owned()),
                false => Ok(text.trim().to_owned()),
            })?,
            share_sources: switch("nix-store.share-sources")?,
            local_builds: switch("nix-store.share-local-builds")?.then_some(cache),
            keep_copies: switch("nix-store.keep-copies")?,
            pause_when: self.optional("nix-store.pause-when", |text| Ok(text.to_owned()))?,
            root: self.parse("nix-store.root", |text| self.path(text))?,
        })
    }
}
