//! Builds the shell commands that change the system-wide Nix configuration.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};

use rustix::process::geteuid;

use crate::nix::effect::system_conf_dir;
use crate::shell::quote;

/// Location of the system-wide settings.
pub(super) enum SystemConf {
    /// Generated from a system configuration, as on NixOS.
    Managed,
    /// In a file.
    File(ConfFile),
}

/// A file of settings that the daemon reads when it starts.
pub(super) struct ConfFile(PathBuf);

impl SystemConf {
    pub(super) fn find() -> SystemConf {
        let dir = system_conf_dir();
        let file = dir.join("nix.conf");
        let real = file.canonicalize().unwrap_or_else(|_| file.clone());
        if real.starts_with("/nix/store") {
            return SystemConf::Managed;
        }
        // Some installers overwrite `nix.conf`, and have it include a file for the owner's settings.
        let text = fs::read_to_string(&file).unwrap_or_default();
        SystemConf::File(ConfFile(match text.contains(CUSTOM_FILE) {
            true => dir.join(CUSTOM_FILE),
            false => file,
        }))
    }
}

impl ConfFile {
    /// The command that appends these lines and restarts the daemon, if there is one.
    pub(super) fn command(&self, lines: &str) -> String {
        let lines: Vec<String> = lines.lines().map(quote).collect();
        let add = format!(
            "printf '%s\\n' '' {} | {}tee -a {}",
            lines.join(" "),
            sudo(),
            quote(&self.0.display().to_string())
        );
        match (is_daemon_there(), restart_command()) {
            (false, _) => add,
            (true, Some(restart)) => format!("{add} && {restart}"),
            (true, None) => format!("{add}; then stop nix-daemon and start it again"),
        }
    }
}

/// The command that restarts the daemon; `None` without a known service manager.
pub(super) fn restart_command() -> Option<String> {
    let sudo = sudo();
    match cfg!(target_os = "macos") {
        true => Some(format!(
            "{sudo}launchctl kickstart -k system/org.nixos.nix-daemon"
        )),
        false if Path::new("/run/systemd/system").is_dir() => {
            Some(format!("{sudo}systemctl restart nix-daemon"))
        }
        false => None,
    }
}

fn is_daemon_there() -> bool {
    let socket = env::var_os("NIX_DAEMON_SOCKET_PATH").filter(|path| !path.is_empty());
    let socket = socket.map_or_else(|| SOCKET.into(), PathBuf::from);
    socket.exists()
}

/// The prefix this user needs to run a command as root.
pub(super) fn sudo() -> &'static str {
    match geteuid().is_root() {
        true => "",
        false => "sudo ",
    }
}

/// The invoking user, when running as root through `sudo`.
pub(super) fn sudo_user() -> Option<String> {
    let user = env::var("SUDO_USER").ok()?;
    (geteuid().is_root() && user != "root").then_some(user)
}

const CUSTOM_FILE: &str = "nix.custom.conf";
const SOCKET: &str = "/nix/var/nix/daemon-socket/socket";
