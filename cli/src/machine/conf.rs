//! Locates the nix.conf that a command is to change, and builds the shell commands with which a person can change it.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};

use attic_node_core::config::nix_conf::syntax::{NixConfLine, lines};
use attic_node_core::config::nix_conf::system_conf_dir;
use rustix::process::geteuid;

use crate::machine::daemon;
use crate::nix_conf::NixConf;
use crate::shell::quote;

/// Which nix.conf a command changes, and so what else it may set up.
#[derive(Clone, Debug)]
pub(crate) enum ConfScope {
    /// The system's nix.conf, with hooks and services.
    System(DaemonConfFile),
    /// A system whose nix.conf is generated, as on NixOS, so that only the access tokens in Nix's netrc can change.
    Generated,
    /// A file that a generated nix.conf includes, such as [`FOLLOWED_FILE`].
    Included(PathBuf),
    /// The nix.conf of one user.
    User(PathBuf),
}

impl ConfScope {
    pub(crate) fn of_system() -> Self {
        DaemonConfFile::find().map_or(Self::Generated, Self::System)
    }

    pub(crate) fn conf_file(&self) -> Option<&Path> {
        match self {
            Self::System(file) => Some(file.path()),
            Self::Included(path) | Self::User(path) => Some(path),
            Self::Generated => None,
        }
    }

    /// Reads the file without the lock that commands take to change it. A file that cannot be read counts as missing.
    pub(crate) fn read(&self) -> NixConf {
        NixConf::parse(self.conf_file().and_then(|path| fs::read(path).ok()))
    }
}

/// A file of settings that the daemon reads when it starts.
#[derive(Clone, Debug)]
pub(crate) struct DaemonConfFile(pub(super) PathBuf);

impl DaemonConfFile {
    /// The file for system-wide settings. `None` if they are generated from a system configuration, as on NixOS.
    pub(crate) fn find() -> Option<Self> {
        let dir = system_conf_dir();
        let mut file = dir.join("nix.conf");
        if is_generated(&file) || Path::new("/etc/NIXOS").exists() {
            return None;
        }
        // Some installers overwrite `nix.conf`, and have it include a file for the operator's settings.
        let text = fs::read(&file).unwrap_or_default();
        let is_custom = |file: &str| file.ends_with(CUSTOM_FILE);
        let includes_custom = |line: NixConfLine| line.included().is_some_and(is_custom);
        if lines(&text).any(includes_custom) {
            file = dir.join(CUSTOM_FILE);
        }
        (!is_generated(&file)).then_some(Self(file))
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) fn read(&self) -> NixConf {
        NixConf::parse(fs::read(&self.0).ok())
    }

    /// The command that appends these lines and restarts the daemon, if there is one.
    pub(crate) fn command(&self, lines: &str) -> String {
        let lines = lines.lines().map(quote).collect::<Vec<_>>().join(" ");
        let file = quote(&self.0.display().to_string());
        let add = format!("printf '%s\\n' '' {lines} | {}tee -a {file}", sudo());
        match (daemon::is_there(), restart_command()) {
            (false, _) => add,
            (true, Some(restart)) => format!("{add} && {restart}"),
            (true, None) => format!("{add}; then stop nix-daemon and start it again"),
        }
    }
}

/// Whether a tool generates the file, so that a change would not last.
pub(super) fn is_generated(file: &Path) -> bool {
    let real = file.canonicalize();
    real.is_ok_and(|real| real.starts_with("/nix/store")) && container_image_link(file).is_none()
}

/// The link's target, if `file` is a link into the store as in Nix's container images. Unlike on NixOS, nothing
/// regenerates such a link, so it may be replaced by a file.
pub(super) fn container_image_link(file: &Path) -> Option<PathBuf> {
    let target = file.read_link().ok()?;
    let is_of_image = target.starts_with("/nix/store") && target.ends_with("etc/nix/nix.conf");
    is_of_image.then_some(target)
}

/// The command that restarts the daemon; `None` without a known service manager.
pub(crate) fn restart_command() -> Option<String> {
    daemon::restart_command().map(|command| format!("{}{command}", sudo()))
}

/// The prefix this user needs to run a command as root.
fn sudo() -> &'static str {
    if geteuid().is_root() { "" } else { "sudo " }
}

/// The invoking user, when running as root through `sudo`.
pub(crate) fn sudo_user() -> Option<String> {
    let user = env::var("SUDO_USER").ok()?;
    (geteuid().is_root() && user != "root").then_some(user)
}

/// The file with the caches' current keys, which `attic-node follow` maintains under the NixOS and nix-darwin modules.
pub(crate) const FOLLOWED_FILE: &str = "/var/lib/attic-node-follow/nix.conf";
const CUSTOM_FILE: &str = "nix.custom.conf";
