//! Chooses the netrc file through which Nix gets a token for private caches, and registers that file if necessary with
//! Determinate Nix, which generates its own netrc.

use std::fs;
use std::path::{Path, PathBuf};

use attic_node_core::config::nix_conf::syntax::is_value;
use attic_node_core::config::nix_conf::system_conf_dir;
use serde_json::{Value, json};

use crate::files;
use crate::machine::home;
use crate::machine::netrc::Netrc;
use crate::nix::settings::NixSettings;
use crate::nix_conf::SettingsBlockKind;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum NetrcFile {
    /// The file that `netrc-file` names.
    Named(PathBuf),
    /// A file next to this user's nix.conf, which names it for as long as it contains a token.
    BesideUserConf(PathBuf),
    /// Determinate Nix rewrites its netrc, and merges the files that its configuration lists into it.
    Determinate,
}

impl NetrcFile {
    pub(super) fn of(settings: &NixSettings) -> Self {
        let default = || system_conf_dir().join("netrc");
        let path = settings
            .get("netrc-file")
            .map_or_else(default, PathBuf::from);
        let own = home::nix_conf().map(Self::BesideUserConf);
        match own.filter(|own| own.path() == path) {
            Some(own) => own,
            None if path == Path::new(DETERMINATE_NETRC) => Self::Determinate,
            None => Self::Named(path),
        }
    }

    /// Returns this file if it is writable, or else one beside the user's nix.conf. Nix reads only one netrc file, so
    /// it is pointed at another only if this one is missing, and thus has no credentials that Nix would lose.
    pub(super) fn writable(self, own_conf: Option<&Path>) -> Option<Self> {
        if files::is_writable(&self.path()) {
            return Some(self);
        }
        let is_missing = matches!(&self, Self::Named(path) if !path.exists());
        if !is_missing {
            return None;
        }
        let own = Self::BesideUserConf(own_conf?.to_owned());
        own.path().to_str().is_some_and(is_value).then_some(own)
    }

    pub(super) fn path(&self) -> PathBuf {
        match self {
            Self::Named(path) => path.clone(),
            Self::BesideUserConf(conf) => conf.with_file_name(OWN_NAME),
            Self::Determinate => Path::new(DETERMINATE_CONFIG).with_file_name(OWN_NAME),
        }
    }
}

/// Whether Determinate Nix has yet to merge one of our tokens into its netrc.
pub(crate) fn is_merge_pending(settings: &NixSettings) -> bool {
    if NetrcFile::of(settings) != NetrcFile::Determinate {
        return false;
    }
    let source = Netrc(fs::read(NetrcFile::Determinate.path()).ok());
    let merged = fs::read_to_string(DETERMINATE_NETRC).unwrap_or_default();
    let tokens = source.entries();
    tokens.values().any(|token| !merged.contains(token))
}

/// Whether this configuration of Determinate Nix has our file among the sources of its netrc.
pub(super) fn is_source_in(config: Option<&[u8]>) -> bool {
    let config: Value = serde_json::from_slice(config.unwrap_or_default()).unwrap_or_default();
    let sources = config["authentication"]["additionalNetrcSources"].as_array();
    sources.is_some_and(|sources| sources.contains(&json!(NetrcFile::Determinate.path())))
}

/// The configuration with or without our file among those sources; `None` if it has another shape.
pub(super) fn with_source(config: Option<&[u8]>, is_source: bool) -> Option<String> {
    let mut config: Value = serde_json::from_slice(config.unwrap_or(b"{}")).ok()?;
    let authentication = config
        .as_object_mut()?
        .entry("authentication")
        .or_insert(json!({}))
        .as_object_mut()?;
    let sources = authentication
        .entry("additionalNetrcSources")
        .or_insert(json!([]))
        .as_array_mut()?;
    let ours = json!(NetrcFile::Determinate.path());
    sources.retain(|source| *source != ours);
    if is_source {
        sources.insert(0, ours);
    }
    Some(format!("{config:#}\n"))
}

const OWN_NAME: &str = "attic-node.netrc";
/// The block of nix.conf that names a [`NetrcFile::BesideUserConf`] file.
pub(super) const BLOCK: SettingsBlockKind = SettingsBlockKind {
    name: "(token)",
    is_ours: |line| line.starts_with("netrc-file = ") && line.ends_with(OWN_NAME),
};
const DETERMINATE_NETRC: &str = "/nix/var/determinate/netrc";
pub(super) const DETERMINATE_CONFIG: &str = "/etc/determinate/config.json";
