//! Builds the shell commands that change the system-wide Nix configuration.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};

use rustix::process::geteuid;

use crate::nix_conf::NixConf;
use crate::nix_conf::sources::system_conf_dir;
use crate::nix_conf::syntax::{Line, lines};
use crate::shell::quote;
use crate::system::daemon;

/// Location of the system-wide settings.
pub(crate) enum SystemConf {
    /// Generated from a system configuration, as on NixOS.
    Managed,
    File(ConfFile),
}

/// A file of settings that the daemon reads when it starts.
pub(crate) struct ConfFile(PathBuf);

impl SystemConf {
    pub(crate) fn find() -> SystemConf {
        let dir = system_conf_dir();
        let mut file = dir.join("nix.conf");
        let is_generated = |file: &Path| {
            file.canonicalize()
                .is_ok_and(|real| real.starts_with("/nix/store"))
        };
        if is_generated(&file) || Path::new("/etc/NIXOS").exists() {
            return SystemConf::Managed;
        }
        // Some installers overwrite `nix.conf`, and have it include a file for the owner's settings.
        let text = fs::read(&file).unwrap_or_default();
        let includes_custom = |line: Line| {
            line.included()
                .is_some_and(|file| file.ends_with(CUSTOM_FILE))
        };
        if lines(&text).any(includes_custom) {
            file = dir.join(CUSTOM_FILE);
        }
        if is_generated(&file) {
            SystemConf::Managed
        } else {
            SystemConf::File(ConfFile(file))
        }
    }
}

impl ConfFile {
    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    /// The path of a file in the same directory.
    pub(crate) fn beside(&self, name: &str) -> String {
        self.0.with_file_name(name).display().to_string()
    }

    pub(crate) fn read(&self) -> NixConf {
        NixConf::parse(fs::read(&self.0).ok())
    }

    /// The command that appends these lines and restarts the daemon, if there is one.
    pub(crate) fn command(&self, lines: &str) -> String {
        let lines = Vec::from_iter(lines.lines().map(quote)).join(" ");
        let file = quote(&self.0.display().to_string());
        let add = format!("printf '%s\\n' '' {lines} | {}tee -a {file}", sudo());
        match (daemon::is_there(), restart_command()) {
            (false, _) => add,
            (true, Some(restart)) => format!("{add} && {restart}"),
            (true, None) => format!("{add}; then stop nix-daemon and start it again"),
        }
    }
}

/// The command that restarts the daemon; `None` without a known service manager.
pub(crate) fn restart_command() -> Option<String> {
    daemon::restart_command().map(|command| format!("{}{command}", sudo()))
}

/// The prefix this user needs to run a command as root.
pub(crate) fn sudo() -> &'static str {
    if geteuid().is_root() { "" } else { "sudo " }
}

/// The invoking user, when running as root through `sudo`.
pub(crate) fn sudo_user() -> Option<String> {
    let user = env::var("SUDO_USER").ok()?;
    (geteuid().is_root() && user != "root").then_some(user)
}

const CUSTOM_FILE: &str = "nix.custom.conf";
