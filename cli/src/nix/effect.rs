//! Whether a setting in a `nix.conf` has an effect.
//!
//! Another setting may override it, and the daemon accepts most settings only from trusted users.
//! Both cases are detected by running Nix.

use std::env;
use std::path::PathBuf;

use super::LocalStore;
use crate::nix::program::{nix, nix_command, stdout_of};
use crate::nix_conf::Substituter;

/// The effect of a substituter that was written into a `nix.conf` of the user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    Used,
    /// Nix does not read the setting, or replaces it by another.
    Overruled,
    /// The daemon does not trust the user, and follows only its own settings.
    Untrusted,
    /// The system configuration lists the substituter too, but the daemon has not restarted since.
    Outdated,
    /// Nix could not be queried.
    Unknown,
}

pub(crate) fn effect(substituter: &Substituter) -> Effect {
    let Some(ours) = Settings::ask(&[]) else {
        return Effect::Unknown;
    };
    if !ours.name(substituter) {
        return Effect::Overruled;
    }
    let Some(refused) = refused_settings() else {
        return Effect::Unknown;
    };
    let refuses_url = refused.contains(&format!("'{}'", substituter.url));
    if !refuses_url && !refused.contains("'trusted-public-keys'") {
        return Effect::Used;
    }
    let without_user = [("NIX_USER_CONF_FILES", "/dev/null"), ("NIX_CONFIG", "")];
    match Settings::ask(&without_user) {
        Some(own) if !refuses_url && own.trust(substituter) => Effect::Used,
        Some(own) if own.name(substituter) => Effect::Outdated,
        Some(_) | None => Effect::Untrusted,
    }
}

/// Whether any of Nix's settings names this substituter.
pub(crate) fn is_substituter(url: &str) -> bool {
    Settings::ask(&[]).is_some_and(|settings| settings.has("substituters", url))
}

pub(crate) fn system_conf_dir() -> PathBuf {
    let set = env::var_os("NIX_CONF_DIR").filter(|dir| !dir.is_empty());
    set.map_or_else(|| "/etc/nix".into(), PathBuf::from)
}

/// The value of a setting, as Nix reads it for this user.
pub(crate) fn setting(name: &str) -> Option<String> {
    Settings::ask(&[])?.get(name).map(str::to_owned)
}

/// The settings as Nix prints them.
#[derive(Default)]
pub(crate) struct Settings(String);

impl Settings {
    pub(crate) fn ask(environment: &[(&str, &str)]) -> Option<Settings> {
        let variables = environment.iter().copied();
        stdout_of(nix("nix-command").arg("show-config").envs(variables)).map(Settings)
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        let mut lines = self.0.lines().filter_map(|line| line.split_once(" = "));
        lines.find_map(|(found, value)| (found == name).then_some(value))
    }

    pub(crate) fn has(&self, name: &str, wanted: &str) -> bool {
        let mut words = self.get(name).unwrap_or_default().split(' ');
        words.any(|word| bare(word) == bare(wanted))
    }

    /// Whether the settings list the substituter and all its keys.
    fn name(&self, substituter: &Substituter) -> bool {
        self.has("substituters", &substituter.url) && self.trust(substituter)
    }

    fn trust(&self, substituter: &Substituter) -> bool {
        let mut keys = substituter.public_keys.iter();
        keys.all(|key| self.has("trusted-public-keys", key))
    }
}

/// The daemon's messages about settings it ignores from this user; empty without a daemon.
///
/// **Source**: `ClientSettings::apply` in Nix's `daemon.cc`. Any query makes the client send its
/// settings.
fn refused_settings() -> Option<String> {
    let store_dir = LocalStore::system().store_dir;
    let output = nix_command("nix-store")
        // Before 2.24, messages about keys are logged at debug level.
        .args(["-vvv", "--check-validity", "--print-invalid"])
        .arg(format!("{store_dir}/{}-x", "0".repeat(32)))
        .output();
    let output = output.ok().filter(|output| output.status.success())?;
    let text = String::from_utf8_lossy(&output.stderr);
    let refused = text.lines().filter(|line| line.contains("ignoring"));
    Some(refused.collect::<Vec<_>>().join("\n"))
}

fn bare(url: &str) -> &str {
    url.strip_suffix('/').unwrap_or(url)
}
