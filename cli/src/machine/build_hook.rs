//! Works out how this machine's Nix can be made to call the build hook of `build-once`, and whether it does.

use std::fs;
use std::path::{Path, PathBuf};

use attic_node_core::config::nix_conf::assignments;

use crate::exit::{CliError, Result};
use crate::machine::hook::{HookKindConstants, HookState};
use crate::machine::service_manager::ServiceManager;
use crate::machine::{daemon, proxy, service};
use crate::nix::program::version_text;
use crate::nix::settings::NixSettings;
use crate::nix_conf::SettingsBlockKind;
use crate::shell::quote;

/// The build hook's script and settings on a machine. The default value means that `build-once` is off.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct BuildHookSetup {
    pub(super) hook: HookState,
    /// Whether the daemon gets the setting in `NIX_CONFIG`: Nix 2.25 to 2.33 ignore it in the system's nix.conf.
    pub(super) has_variable: bool,
}

impl BuildHookSetup {
    /// Whether the hook was turned on, but something else has removed its lines from nix.conf.
    pub(crate) fn is_lost(&self) -> bool {
        self.hook.is_lost
    }

    /// Builds the setup for the installed Nix, and changes nothing. Fails if this Nix cannot use the hook safely.
    pub(crate) fn for_this_nix() -> Result<Self> {
        refuse_if(
            version_text().is_some_and(|text| text.contains("Lix")),
            "this is Lix, which has deprecated build hooks and changed their protocol",
        )?;
        refuse_if(
            !daemon::is_there() || daemon::restart_command().is_none(),
            "it needs a Nix daemon that systemd or launchd runs",
        )?;
        let mut lines = assignments(&[SETTING]).into_iter();
        if let Some(other) = lines.find(|line| !is_ours(&line.value.join(" "))) {
            let location = &other.location;
            return Err(refusal(&format!(
                "Nix runs only one {SETTING}, and has another: remove it from {location}"
            )));
        }
        let default = effective_hook("")?;
        // If a test value in nix.conf leaves the hook unchanged, this Nix ignores the setting there.
        let needs_variable = effective_hook(&format!("{SETTING} = /bin/sh\n"))? == default;
        refuse_if(
            needs_variable && ServiceManager::find() != Some(ServiceManager::Systemd),
            "this version of Nix ignores the build-hook in nix.conf: upgrade to Nix 2.34 or later",
        )?;
        let variable = proxy::daemon_environment().and_then(|mut all| all.remove("NIX_CONFIG"));
        refuse_if(
            variable.is_some() && !has_variable() && needs_variable,
            "this version of Nix takes its hook only from the daemon's NIX_CONFIG, which is in use: move those settings to nix.conf",
        )?;
        // Our script relays to Nix's own hook, so it needs a command line for that which survives an upgrade of Nix.
        let mut nix_hook: Vec<_> = default.split_whitespace().map(str::to_owned).collect();
        let program = nix_hook
            .first_mut()
            .filter(|program| Path::new(program).is_absolute() && Path::new(program).exists())
            .ok_or_else(|| refusal(&format!("Nix's own hook, `{default}`, is missing")))?;
        *program = stable_path(Path::new(program)).display().to_string();
        let words: Vec<String> = nix_hook.iter().map(|word| quote(word)).collect();
        let script = SCRIPT
            .replace("@PROGRAM@", service::program())
            .replace("@NIX_HOOK@", &words.join(" "));
        Ok(Self {
            hook: HookState::running(script),
            has_variable: needs_variable,
        })
    }
}

/// The text of [`DROP_IN`], the systemd file that gives the daemon the setting in `NIX_CONFIG`.
pub(super) fn drop_in(script: &Path) -> String {
    let script = script.display();
    format!("# {SIGNATURE}\n[Service]\nEnvironment=\"NIX_CONFIG={SETTING} = {script}\"\n")
}

/// Whether Nix is set to call the hook. Only the command `attic-node doctor` tests whether Nix really calls it.
pub(crate) fn is_on() -> bool {
    script_in_use().is_some() || has_variable()
}

/// The script that nix.conf names.
pub(crate) fn script_in_use() -> Option<String> {
    let lines = assignments(&[SETTING]).into_iter();
    let values = lines.map(|line| line.value.join(" "));
    values.rev().find(|script| is_ours(script))
}

pub(crate) fn has_variable() -> bool {
    Path::new(DROP_IN).exists()
}

fn is_ours(script: &str) -> bool {
    script.ends_with(SCRIPT_NAME)
}

/// The hook that Nix runs if the system's nix.conf is `text`.
fn effective_hook(text: &str) -> Result<String> {
    let dir = tempfile::tempdir().map_err(CliError::file("make", "a temporary directory"))?;
    let file = dir.path().join("nix.conf");
    fs::write(&file, text).map_err(CliError::file("write", &file))?;
    let settings = NixSettings::of_conf_dir(&dir.path().display().to_string());
    let settings = settings.map_err(CliError::NixSettings)?;
    Ok(settings.get(SETTING).unwrap_or_default().to_owned())
}

/// Prefers a program's link in the default profile, since the program itself is collected after Nix is upgraded.
fn stable_path(program: &Path) -> PathBuf {
    let in_package = program
        .strip_prefix("/nix/store")
        .map(|in_store| in_store.iter().skip(1).collect::<PathBuf>());
    let link = in_package
        .ok()
        .map(|relative| Path::new("/nix/var/nix/profiles/default").join(relative));
    link.filter(|link| link.exists())
        .unwrap_or_else(|| program.to_owned())
}

fn refuse_if(condition: bool, reason: &str) -> Result<()> {
    if condition {
        Err(refusal(reason))
    } else {
        Ok(())
    }
}

fn refusal(reason: &str) -> CliError {
    CliError::BuildOnceUnsupported(reason.to_owned())
}

pub(crate) const SETTING: &str = "build-hook";
const SCRIPT: &str = include_str!("../../packaging/build-hook.sh");
const SCRIPT_NAME: &str = "attic-node-build-hook";
const SIGNATURE: &str = "Written by `attic-node build-once on`.";
/// It sorts first, so that a `NIX_CONFIG` which somebody sets later wins.
pub(super) const DROP_IN: &str = "/etc/systemd/system/nix-daemon.service.d/00-attic-node.conf";
/// Nix offers a postponed build to the hook again after this many seconds. The default of 5 slows short builds down.
const POLL_LINE: &str = "build-poll-interval = 1\n";
pub(super) const KIND: HookKindConstants = HookKindConstants {
    setting: SETTING,
    script_name: SCRIPT_NAME,
    block: SettingsBlockKind {
        name: "--build-once",
        is_ours: |line| {
            line == POLL_LINE.trim_end() || (line.starts_with(SETTING) && is_ours(line))
        },
    },
    more_lines: POLL_LINE,
};
