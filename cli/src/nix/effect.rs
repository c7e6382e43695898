//! Reads Nix's effective settings, and finds out whether a substituter in a `nix.conf` is really used.
//!
//! Another setting may override it, and the daemon accepts most settings only from trusted users. Both cases are
//! detected by running Nix.

use attic_node_core::nix_conf::{assignments, parse_key};

use crate::nix::program::{QUERY_TIMEOUT, RunError, nix, output_within};
use crate::nix_conf::{Substituter, is_same_cache};

/// Whether Nix uses a substituter that was written into a `nix.conf` of the user, and if not, why.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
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

pub(crate) fn effect(ours: &Settings, substituter: &Substituter) -> Result<Effect, RunError> {
    if !ours.name(substituter) {
        return Ok(Effect::Overridden);
    }
    if let Some(place) = ours.disabled_at() {
        return Ok(Effect::Disabled(place));
    }
    let refused = refused_settings(&[])?;
    let is_refused = |url: &str| refused.split('\'').any(|quoted| quoted == url);
    let refuses_url = ours.spellings(&substituter.url).all(is_refused);
    if !refuses_url && !refused.contains("'trusted-public-keys'") {
        return Ok(Effect::Used);
    }
    Ok(match Settings::of_system() {
        Ok(own) if !refuses_url && own.trust(substituter) => Effect::Used,
        Ok(own) if own.name(substituter) => Effect::Outdated,
        Ok(_) | Err(_) => Effect::Untrusted,
    })
}

/// Whether a daemon downloads for this user, and would ignore the user's `netrc-file`.
pub(crate) fn daemon_ignores_netrc() -> bool {
    refused_settings(&["--option", "netrc-file", "/dev/null"])
        .is_ok_and(|refused| refused.contains("'netrc-file'"))
}

/// The locations in Nix's configuration that name this substituter.
pub(crate) fn places_of(url: &str) -> Vec<String> {
    let mut found = assignments(&["substituters", "binary-caches"]);
    found.retain(|found| found.value.iter().any(|word| is_same_cache(word, url)));
    found.into_iter().map(|found| found.location).collect()
}

/// The settings as Nix prints them.
#[derive(Default)]
pub(crate) struct Settings {
    text: String,
    /// On a machine without a network, `nix` prints `substitute = false` whatever is configured.
    has_no_network: bool,
}

impl Settings {
    /// The settings as Nix reads them for this user.
    pub(crate) fn of_user() -> Result<Settings, RunError> {
        Settings::read(&[])
    }

    /// The settings that apply to all users.
    pub(crate) fn of_system() -> Result<Settings, RunError> {
        Settings::read(&[NO_USER_FILES, NO_VARIABLE])
    }

    /// The settings that result if the system's nix.conf is in `dir`, and there is no other.
    pub(crate) fn of_conf_dir(dir: &str) -> Result<Settings, RunError> {
        Settings::read(&[("NIX_CONF_DIR", dir), NO_USER_FILES, NO_VARIABLE])
    }

    /// The settings that Nix has sent to a hook.
    pub(crate) fn of_pairs(pairs: &[(String, String)]) -> Settings {
        let line =
            |(name, value): &(String, String)| format!("{name} = {}\n", value.replace('\n', " "));
        Settings {
            text: pairs.iter().map(line).collect(),
            has_no_network: false,
        }
    }

    fn read(environment: &[(&str, &str)]) -> Result<Settings, RunError> {
        let mut command = nix("nix-command");
        command.arg("show-config").envs(environment.iter().copied());
        let output = output_within(&mut command, QUERY_TIMEOUT)?;
        Ok(Settings {
            text: String::from_utf8_lossy(&output.stdout).into_owned(),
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
        let wanted = parse_key(key);
        self.list("trusted-public-keys")
            .any(|word| word == key || (wanted.is_some() && parse_key(word) == wanted))
    }

    /// Whether Nix takes paths from this substituter without a trusted signature.
    ///
    /// **Source**: `tryNext` in Nix's `substitution-goal.cc`.
    pub(crate) fn skips_signatures(&self, url: &str) -> bool {
        let is_trusted = |spelling: &str| {
            let (_, parameters) = spelling.split_once('?').unwrap_or_default();
            let mut parameters = parameters.split('&');
            parameters.any(|one| matches!(one, "trusted=1" | "trusted=true" | "trusted=yes"))
        };
        self.get("require-sigs") == Some("false") || self.spellings(url).any(is_trusted)
    }

    pub(crate) fn list(&self, name: &str) -> impl Iterator<Item = &str> {
        self.get(name).unwrap_or_default().split_ascii_whitespace()
    }

    /// The configured substituters that are the same cache as `url`.
    fn spellings(&self, url: &str) -> impl Iterator<Item = &str> {
        self.substituters()
            .filter(move |word| is_same_cache(word, url))
    }

    /// Whether the settings list the substituter and all its keys.
    fn name(&self, substituter: &Substituter) -> bool {
        self.has_substituter(&substituter.url) && self.trust(substituter)
    }

    fn trust(&self, substituter: &Substituter) -> bool {
        let mut keys = substituter.writable_keys().into_iter();
        keys.all(|key| self.has_key(key))
    }

    /// Where substituters are switched off, if they are.
    fn disabled_at(&self) -> Option<String> {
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
/// **Source**: `ClientSettings::apply` in Nix's `daemon.cc`. A client sends its settings as it
/// connects.
fn refused_settings(options: &[&str]) -> Result<String, RunError> {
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
