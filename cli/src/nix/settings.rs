//! Reads Nix's effective settings, and finds out whether a substituter in a `nix.conf` is really used.
//!
//! Another setting may override it, and the daemon accepts most settings only from trusted users. Both cases are
//! detected by running Nix.

use std::collections::BTreeSet;

use attic_node_core::config::nix_conf::{assignments, is_trusted_substituter, parse_key};
use attic_store::signature::TrustedKeys;

use crate::nix::program::{NixRunError, QUERY_TIMEOUT, nix, output_within};
use crate::nix_conf::{Substituter, is_same_cache};

/// Whether Nix uses a substituter that was written into a `nix.conf` of the user, and if not, why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SubstituterStatus {
    Used,
    /// Nix does not read the setting, or replaces it by another.
    Overridden,
    /// Nix uses no substituter at all, because of `substitute = false` at this location.
    Disabled(String),
    /// The daemon does not trust the user, and follows only its own settings.
    Untrusted,
    /// The system configuration lists the substituter too, but the daemon has not restarted since.
    Outdated,
}

/// Checks the user's settings, `ours`, and then what the daemon refuses of them. Refused keys are harmless if the
/// system has them too. If it also has a refused URL, the daemon was started before that was added.
pub(crate) fn substituter_status(
    ours: &NixSettings,
    substituter: &Substituter,
) -> Result<SubstituterStatus, NixRunError> {
    if !ours.has_url_and_keys(substituter) {
        return Ok(SubstituterStatus::Overridden);
    }
    if let Some(location) = ours.disabled_at() {
        return Ok(SubstituterStatus::Disabled(location));
    }
    let refused = refused_settings(&[])?;
    let is_refused = |url: &str| refused.split('\'').any(|quoted| quoted == url);
    let refuses_url = ours.spellings(&substituter.url).all(is_refused);
    if !refuses_url && !refused.contains("'trusted-public-keys'") {
        return Ok(SubstituterStatus::Used);
    }
    Ok(match NixSettings::of_system() {
        Ok(own) if !refuses_url && own.has_keys_of(substituter) => SubstituterStatus::Used,
        Ok(own) if own.has_url_and_keys(substituter) => SubstituterStatus::Outdated,
        Ok(_) | Err(_) => SubstituterStatus::Untrusted,
    })
}

/// Whether a daemon downloads for this user and would ignore the user's `netrc-file`, as it does for untrusted users.
pub(crate) fn is_netrc_ignored_by_daemon() -> bool {
    refused_settings(&["--option", "netrc-file", "/dev/null"])
        .is_ok_and(|refused| refused.contains("'netrc-file'"))
}

/// The locations in Nix's configuration that name this substituter.
pub(crate) fn locations_of(url: &str) -> Vec<String> {
    let mut found = assignments(&["substituters", "binary-caches"]);
    found.retain(|found| found.value.iter().any(|word| is_same_cache(word, url)));
    found.into_iter().map(|found| found.location).collect()
}

#[derive(Clone, Debug, Default)]
pub(crate) struct NixSettings {
    text: String,
    /// On a machine without a network, `nix` prints `substitute = false` whatever is configured.
    has_no_network: bool,
}

impl NixSettings {
    /// The settings as Nix reads them for this user.
    pub(crate) fn of_user() -> Result<Self, NixRunError> {
        Self::read(&[])
    }

    /// The settings that apply to all users.
    pub(crate) fn of_system() -> Result<Self, NixRunError> {
        Self::read(&[NO_USER_FILES, NO_VARIABLE])
    }

    /// The settings that result if the system's nix.conf is in `dir`, and there is no other.
    pub(crate) fn of_conf_dir(dir: &str) -> Result<Self, NixRunError> {
        Self::read(&[("NIX_CONF_DIR", dir), NO_USER_FILES, NO_VARIABLE])
    }

    pub(crate) fn from_pairs(pairs: &[(String, String)]) -> Self {
        let line =
            |(name, value): &(String, String)| format!("{name} = {}\n", value.replace('\n', " "));
        Self {
            text: pairs.iter().map(line).collect(),
            has_no_network: false,
        }
    }

    fn read(environment: &[(&str, &str)]) -> Result<Self, NixRunError> {
        let mut command = nix("nix-command");
        command.arg("show-config").envs(environment.iter().copied());
        let output = output_within(&mut command, QUERY_TIMEOUT)?;
        Ok(Self {
            text: String::from_utf8_lossy_owned(output.stdout),
            has_no_network: String::from_utf8_lossy(&output.stderr).contains("Internet access"),
        })
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        let mut lines = self.text.lines().filter_map(|line| line.split_once(" = "));
        lines.find_map(|(found, value)| (found == name).then_some(value))
    }

    pub(crate) fn substituters(&self) -> impl Iterator<Item = &str> {
        self.list("substituters")
    }

    pub(crate) fn has_substituter(&self, url: &str) -> bool {
        self.spellings(url).next().is_some()
    }

    pub(crate) fn has_key(&self, key: &str) -> bool {
        let parsed = parse_key(key);
        self.list("trusted-public-keys")
            .any(|word| word == key || (parsed.is_some() && parse_key(word) == parsed))
    }

    /// The keys whose signatures Nix accepts. It keeps only the first key of each name.
    pub(crate) fn trusted_keys(&self) -> TrustedKeys {
        let mut names = BTreeSet::new();
        self.list("trusted-public-keys")
            .filter(|key| names.insert(key.split(':').next()))
            .filter_map(parse_key)
            .collect()
    }

    /// Whether Nix takes paths from this substituter without a trusted signature.
    ///
    /// **Source**: `tryNext` in Nix's `substitution-goal.cc`.
    pub(crate) fn skips_signatures(&self, url: &str) -> bool {
        self.get("require-sigs") == Some("false") || self.spellings(url).any(is_trusted_substituter)
    }

    pub(crate) fn list(&self, name: &str) -> impl Iterator<Item = &str> {
        self.get(name).unwrap_or_default().split_ascii_whitespace()
    }

    /// The configured substituters that are the same cache as `url`.
    fn spellings(&self, url: &str) -> impl Iterator<Item = &str> {
        self.substituters()
            .filter(move |word| is_same_cache(word, url))
    }

    fn has_url_and_keys(&self, substituter: &Substituter) -> bool {
        self.has_substituter(&substituter.url) && self.has_keys_of(substituter)
    }

    fn has_keys_of(&self, substituter: &Substituter) -> bool {
        let mut keys = substituter.writable_keys().into_iter();
        keys.all(|key| self.has_key(key))
    }

    /// Whether the `nix` command switches substituters off only because this machine has no network.
    pub(crate) fn is_offline(&self) -> bool {
        self.get("substitute") == Some("false") && self.disabled_at().is_none()
    }

    /// Where substituters are switched off, if they are.
    pub(crate) fn disabled_at(&self) -> Option<String> {
        self.get("substitute").filter(|value| *value == "false")?;
        let last = assignments(&["substitute", "build-use-substitutes"]).pop();
        match last.filter(|last| matches!(&*last.value.concat(), "false" | "no" | "0")) {
            Some(last) => Some(last.location),
            None if self.has_no_network => None,
            None => Some("its configuration".to_owned()),
        }
    }
}

/// The daemon's messages about settings it ignores from this user; empty without a daemon.
///
/// **Source**: `ClientSettings::apply` in Nix's `daemon.cc`. A client sends its settings as it connects.
fn refused_settings(options: &[&str]) -> Result<String, NixRunError> {
    let mut command = nix("nix-command");
    // Before 2.24, messages about keys are logged at debug level.
    command.args(["--debug", "store", "ping"]).args(options);
    let output = output_within(&mut command, QUERY_TIMEOUT)?;
    let text = String::from_utf8_lossy(&output.stderr);
    // Lix writes the word with a capital.
    let refused = text
        .lines()
        .filter(|line| line.to_lowercase().contains("ignoring"));
    Ok(refused.collect::<Vec<_>>().join("\n"))
}

const NO_USER_FILES: (&str, &str) = ("NIX_USER_CONF_FILES", "/dev/null");
const NO_VARIABLE: (&str, &str) = ("NIX_CONFIG", "");
