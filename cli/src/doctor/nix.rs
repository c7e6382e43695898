//! The checks of `doctor` for this machine's Nix: its version, its settings, and a real substitution.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use attic_node_core::api::CacheView;
use attic_node_core::api::inspect::Severity::{Error, Warning};
use attic_node_core::api::inspect::{Problem, ProblemKind};
use attic_node_core::config::nix_conf::{assignments, system_conf_dir};

use crate::doctor::overrides;
use crate::machine::conf::DaemonConfFile;
use crate::machine::{build_hook, daemon, hook, service};
use crate::nix::program::{NixRunError, nix_command, output_within, version_text};
use crate::nix::settings::{NixSettings, SubstituterStatus, substituter_status};
use crate::nix_conf::Substituter;

/// The problems of Nix itself, and of its settings for each cache.
pub(super) fn examine<'a>(
    settings: &Result<NixSettings, NixRunError>,
    caches: impl Iterator<Item = (&'a CacheView, Substituter)>,
) -> Vec<Problem> {
    let mut problems = Vec::from_iter(check_version());
    let settings = match settings {
        Ok(settings) => settings,
        Err(NixRunError::Start(_)) => {
            let hint = "Install Nix, or put it on PATH.";
            return vec![Error.of("Nix is not installed", "", hint)];
        }
        // A Nix that is too old does not have the command that prints its settings.
        Err(_) if !problems.is_empty() => return problems,
        Err(error) => {
            let title = "Nix cannot read its settings";
            let hint = "Correct what Nix names.";
            return vec![Error.of(title, error.to_string(), hint)];
        }
    };
    for (cache, substituter) in caches {
        match check_cache(settings, cache, &substituter) {
            Err(error @ NixRunError::TimedOut { .. }) => {
                let title = "The Nix daemon does not answer";
                problems.push(Error.of(title, error.to_string(), "Restart nix-daemon."));
                break;
            }
            // Other errors are ignored: the substitution that follows shows them, with a hint.
            problem => problems.extend(problem.ok().flatten()),
        }
    }
    problems.dedup();
    problems
}

/// Checks that Nix can run its configured hooks, since it fails every build otherwise.
pub(super) fn missing_hooks(settings: &NixSettings) -> Vec<Problem> {
    let mut problems = Vec::new();
    for setting in ["pre-build-hook", hook::SETTING, build_hook::SETTING] {
        let value = settings.get(setting).unwrap_or_default();
        // Only the build hook takes arguments. attic-node's own is checked in `build_once`, with a better hint.
        let program = match setting {
            build_hook::SETTING if build_hook::script_in_use().is_some() => continue,
            build_hook::SETTING => value.split(' ').next().unwrap_or(value),
            _ => value,
        };
        if let Some(fault) = why_unusable(program.as_ref())
            && let Some(line) = assignments(&[setting]).pop()
        {
            let title = format!("Nix fails every build, as its {setting} {fault}");
            let is_own = hook::is_of_install(program) && !service::is_from_module();
            let hint = if is_own && !Path::new(program).exists() {
                "Run `sudo attic-node install`.".to_owned()
            } else {
                format!(
                    "Mend that file. Or change the setting in {}, and restart nix-daemon.",
                    place_to_edit(&line.location)
                )
            };
            problems.push(Error.of(title, program, hint));
        }
    }
    problems
}

/// Where to change the setting at `location`. On NixOS and nix-darwin, the system's nix.conf cannot be edited.
fn place_to_edit(location: &str) -> &str {
    if Path::new(location).starts_with(system_conf_dir()) && DaemonConfFile::find().is_none() {
        return "the system's configuration (`nix.settings`)";
    }
    location
}

/// Why `program` cannot run; `None` if it can, or if this user cannot tell, as for a name on the daemon's `PATH`.
fn why_unusable(program: &Path) -> Option<&'static str> {
    let is_missing =
        |file: &Path| file.is_absolute() && file.try_exists().is_ok_and(|exists| !exists);
    if !program.is_absolute() {
        return None;
    }
    if is_missing(program) {
        return Some("is missing");
    }
    let metadata = program.metadata().ok()?;
    if !metadata.is_file() || metadata.mode() & 0o111 == 0 {
        return Some("is not executable");
    }
    let mut start = Vec::new();
    let file = File::open(program).ok()?;
    file.take(256).read_to_end(&mut start).ok()?;
    let start = String::from_utf8_lossy(&start);
    let interpreter = start.strip_prefix("#!")?.split_whitespace().next()?;
    is_missing(interpreter.as_ref()).then_some("names an interpreter that is missing")
}

fn check_version() -> Option<Problem> {
    let text = version_text()?;
    let version = text.lines().next()?.rsplit(' ').next()?;
    let mut numbers = version
        .split(|c: char| !c.is_ascii_digit())
        .map_while(|number| number.parse::<u32>().ok());
    let is_old = (numbers.next()?, numbers.next()?) < (2, 4);
    let hint = "Upgrade to Nix 2.4 or later, or put the cache's key into `trusted-public-keys`.";
    let title = format!("Nix {version} is too old for extra-trusted-public-keys");
    is_old.then(|| Warning.of(title, "", hint))
}

/// Returns the first obstacle to using the cache. An outdated key or daemon ranks last, since Nix may still work.
fn check_cache(
    settings: &NixSettings,
    cache: &CacheView,
    substituter: &Substituter,
) -> Result<Option<Problem>, NixRunError> {
    let name = &cache.name;
    if let Some(hint) = substituter.key_error() {
        let title = format!("Nix cannot trust the key of \"{name}\"");
        return Ok(Some(Error.of(title, "", hint)));
    }
    // `Overridden` means that Nix's settings lack the URL or a key. Untrusted keys are left out, so it means the URL.
    let mut trusted = substituter.clone();
    trusted.public_keys.retain(|key| settings.has_key(key));
    let is_stale = || DaemonConfFile::find().is_some_and(|file| daemon::predates(file.path()));
    let error = |title: &str| Some(Error.of(title, "", setup_hint(cache)));
    let warning = |title: &str| Some(Warning.of(title, "", setup_hint(cache)));
    Ok(match substituter_status(settings, &trusted)? {
        SubstituterStatus::Disabled(location) => {
            let hint = format!(
                "Remove `substitute = false` from {}.",
                place_to_edit(&location)
            );
            Some(Error.of("Nix is set to use no cache at all", "", hint))
        }
        SubstituterStatus::Overridden => Some(missing_substituter(cache, substituter)),
        _ if trusted.public_keys.is_empty() && !settings.skips_signatures(&substituter.url) => {
            check_key_trusted(settings, cache, substituter)
        }
        SubstituterStatus::Untrusted => error(&format!(
            "The Nix daemon ignores \"{name}\", because this user is not in its trusted-users"
        )),
        SubstituterStatus::Outdated => error(STALE_DAEMON_TITLE),
        _ if trusted.public_keys.first() != substituter.public_keys.first() => {
            check_key_trusted(settings, cache, substituter)
        }
        _ if is_stale() => warning(STALE_DAEMON_TITLE),
        SubstituterStatus::Used => None,
    })
}

pub(super) fn missing_substituter(cache: &CacheView, substituter: &Substituter) -> Problem {
    let title = format!("Nix is not set to use {}", substituter.url);
    Error.of(title, "", enable_cache_hint(cache, substituter))
}

/// The problem if Nix does not trust the current key of a cache.
pub(super) fn check_key_trusted(
    settings: &NixSettings,
    cache: &CacheView,
    substituter: &Substituter,
) -> Option<Problem> {
    let name = &cache.name;
    let keys = &substituter.public_keys;
    let trusted = keys.iter().position(|key| settings.has_key(key));
    if trusted == Some(0) || settings.skips_signatures(&substituter.url) {
        return None;
    }
    let hint = enable_cache_hint(cache, substituter);
    if trusted.is_some() {
        let title = format!("The key of \"{name}\" has changed, and Nix trusts only an older one");
        return Some(Warning.of(title, "", hint));
    }
    let title = format!("Nix does not trust the key of \"{name}\": it is missing, or has changed");
    let problem = Error.of(title, "", hint);
    Some(problem.with_kind(ProblemKind::UntrustedKey))
}

/// Has Nix fetch the test path `path`. If that fails, the hint is chosen by the wording of Nix's error.
pub(super) fn substitute(cache: &CacheView, path: &str, options: &[&str]) -> Result<(), Problem> {
    let mut command = nix_command("nix-store");
    command.args(options);
    if daemon::is_there() && rustix::process::geteuid().is_root() {
        // Root would bypass the daemon, which all other users depend on.
        command.args(["--store", "daemon"]);
    }
    let Err(error) = output_within(command.args(["--realise", path]), SUBSTITUTE_TIMEOUT) else {
        return Ok(());
    };
    let name = &cache.name;
    let detail = error.to_string();
    let is_daemon_missing = detail.contains("daemon-socket")
        || detail.contains("not allowed to connect")
        || detail.contains("cannot open connection");
    let hint = if is_daemon_missing {
        "Start the Nix daemon. This user must be in its `allowed-users`, and on Debian in the group nix-users.".to_owned()
    } else if detail.contains("certificate") || detail.contains("SSL") {
        "Nix does not trust the node's certificate, and takes no --ca-file. Add it to the bundle that NIX_SSL_CERT_FILE or `ssl-cert-file` names, or to the system's. A Nix daemon has its own variables, and needs a restart.".to_owned()
    } else if matches!(error, NixRunError::TimedOut { .. }) {
        "Nix opens all of its substituters first: remove those that do not answer.".to_owned()
    } else if detail.contains("unable to download") && !detail.contains("HTTP error") {
        "Nix does not reach an address: check its proxy variables. A Nix daemon has its own."
            .to_owned()
    } else if detail.contains("HTTP error 5") || detail.contains("does not exist in binary cache") {
        "The node, or a proxy in front of it, does not deliver: see their messages.".to_owned()
    } else if cache.is_open() || detail.contains("signature") || service::is_from_module() {
        setup_hint(cache)
    } else if let Some(netrc) = assignments(&["netrc-file"]).pop()
        && !Path::new(&netrc.location).starts_with(system_conf_dir())
    {
        format!(
            "Nix needs a token for a private cache, and {} names a `netrc-file` of your own: remove that line, or store one there with `attic-node use {name}`.",
            netrc.location
        )
    } else {
        format!(
            "Nix needs a token for a private cache: `attic-node use {name}` stores one, or with a Nix daemon, `attic-node use {name} --system`."
        )
    };
    let title = format!("Nix did not substitute a test path from \"{name}\"");
    Err(Error.of(title, detail, hint))
}

/// The hint for a Nix that does not have the URL or the key of a cache.
pub(super) fn enable_cache_hint(cache: &CacheView, substituter: &Substituter) -> String {
    match overrides::suggested_edits(substituter) {
        Some(edits) => format!("A later line replaces the cache's settings: change {edits}."),
        None => setup_hint(cache),
    }
}

fn setup_hint(cache: &CacheView) -> String {
    let name = &cache.name;
    if let Some(command) = service::missing_include() {
        return format!("Have Nix read the lines of the module: {command}");
    }
    match DaemonConfFile::find() {
        _ if service::is_from_module() => {
            let advice = service::follow_advice(name, cache.public);
            format!("In the system's configuration, {advice}.")
        }
        None => format!(
            "Add the module that `attic-node use {name} --nixos` prints to the system's configuration."
        ),
        Some(_) if daemon::is_there() => {
            format!("Run `attic-node use {name} --system`.")
        }
        Some(_) => format!("Run `attic-node use {name}`."),
    }
}

const STALE_DAEMON_TITLE: &str = "The Nix daemon was not restarted after its nix.conf changed";
const SUBSTITUTE_TIMEOUT: Duration = Duration::from_secs(45);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files;

    #[test]
    fn a_hook_that_nix_cannot_run_is_named_with_its_fault() {
        let dir = tempfile::tempdir().unwrap();
        let hook = dir.path().join("hook");
        assert_eq!(why_unusable(&hook), Some("is missing"));
        assert_eq!(why_unusable(dir.path()), Some("is not executable"));
        assert_eq!(why_unusable("bare-name".as_ref()), None);
        for (text, mode, fault) in [
            ("#!/bin/sh\n", 0o700, None),
            ("#!/bin/sh\n", 0o600, Some("is not executable")),
            (
                "#! /nix/store/gone/bin/sh -e\n",
                0o700,
                Some("names an interpreter that is missing"),
            ),
        ] {
            let _ = std::fs::remove_file(&hook);
            files::write(&hook, text.as_bytes(), mode).unwrap();
            assert_eq!(why_unusable(&hook), fault, "{text}");
        }
    }
}
