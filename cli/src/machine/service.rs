//! The paths and accounts of the service, and whether `install`, the Debian package or the module set it up.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use attic_node_core::api::advice::add_to_module;
use attic_node_core::config;
use attic_node_core::config::data_dir::DataDir;
use attic_node_core::config::nix_conf::syntax::lines;
use attic_node_core::config::nix_conf::system_conf_dir;
use attic_node_core::sys::service_manager::is_launchd;
use attic_node_core::sys::text::decode;
use attic_store::CacheName;
use rustix::process::geteuid;

use crate::exit::{CliError, Result};
use crate::machine::changes::output_of;
use crate::machine::conf::{ConfScope, DaemonConfFile, is_generated};
use crate::machine::config_text;
use crate::nix::roots::QUEUE_ROOTS;

/// The program that the services run.
pub(crate) fn program() -> &'static str {
    if is_packaged() {
        PACKAGED_PROGRAM
    } else {
        COPIED_PROGRAM
    }
}

pub(crate) fn is_installed() -> bool {
    exists(CONFIG) && UNITS.into_iter().any(exists)
}

/// Whether the module for NixOS or nix-darwin has set the service up, so that `install` cannot.
/// With `nix.enable = false`, the module generates its own configuration but not Nix's.
pub(crate) fn is_from_module() -> bool {
    is_generated(CONFIG.as_ref()) || (exists(CONFIG) && DaemonConfFile::find().is_none())
}

/// The settings for commands that set the service or its hooks up. These are the module's, if there
/// is one, even where nix.conf can be edited.
pub(crate) fn scope() -> ConfScope {
    if is_from_module() {
        return ConfScope::Generated;
    }
    ConfScope::of_system()
}

pub(crate) fn is_set_up() -> bool {
    is_installed() || is_from_module()
}

/// Whether `file` is the service's configuration, by any of its names.
pub(crate) fn is_config(file: &Path) -> bool {
    let real = |file: &Path| file.canonicalize().ok();
    file == Path::new(CONFIG) || real(file).is_some_and(|file| real(CONFIG.as_ref()) == Some(file))
}

/// The hint for using a cache under the module.
pub(crate) fn follow_advice(cache: &CacheName, is_public: bool) -> String {
    add_to_module(&format!("\"{cache}\""), is_public)
}

/// The command that adds an `!include` of [`MODULE_LINES`] to nix.conf, if the module needs one and it is missing.
pub(crate) fn missing_include() -> Option<String> {
    let conf = DaemonConfFile::find()?;
    let includes = |file: &Path| {
        let text = fs::read(file).unwrap_or_default();
        let is_of_module = |file: &str| Path::new(file) == Path::new(MODULE_LINES);
        lines(&text).any(|line| line.included().is_some_and(is_of_module))
    };
    let is_included = includes(conf.path()) || includes(&system_conf_dir().join("nix.conf"));
    let is_missing = is_from_module() && exists(MODULE_LINES) && !is_included;
    is_missing.then(|| conf.command(&format!("!include {MODULE_LINES}")))
}

/// The text of the service's configuration, which is empty if there is none.
///
/// **Errors**: if it is not text. [`Context::for_service`](crate::context::Context::for_service) checks that before a
/// command changes the service, so other callers may ignore it.
pub(crate) fn read_config() -> Result<String> {
    let bytes = fs::read(CONFIG).unwrap_or_default();
    decode(&bytes)
        .map_err(io::Error::other)
        .map_err(CliError::file("read", CONFIG))
}

/// The data directory that the service's configuration names, or else the one that it used last.
pub(crate) fn data_dir() -> PathBuf {
    let named = config_text::data_dir(&read_config().unwrap_or_default());
    if let Some(dir) = named.and_then(|dir| configured_path(&dir)) {
        return dir;
    }
    let usual = dir_in_drop_in().unwrap_or_else(|| DATA_DIR.into());
    // A node changes its store directory whenever it starts or stops, so the newer one was used last.
    let used_at = |dir: &Path| DataDir::new(dir).store().metadata()?.modified();
    if used_at(NESTED_DIR.as_ref()).ok() > used_at(&usual).ok() {
        return NESTED_DIR.into();
    }
    usual
}

/// The directories in which the service has run, as far as they can be known.
pub(super) fn former_data_dirs() -> Vec<PathBuf> {
    let mut dirs = vec![DATA_DIR.into(), NESTED_DIR.into()];
    dirs.extend(dir_in_drop_in());
    dirs.retain(|dir| has_node(dir));
    dirs
}

/// The directory for which `install` has written [`DATA_DROP_IN`], with systemd's quoting undone.
pub(super) fn dir_in_drop_in() -> Option<PathBuf> {
    let text = fs::read_to_string(DATA_DROP_IN).ok()?;
    let word = text
        .lines()
        .find_map(|line| line.strip_prefix("ReadWritePaths="))?;
    let Some(quoted) = word.strip_prefix('"') else {
        return Some(word.into());
    };
    let text = quoted.strip_suffix('"')?.replace("%%", "%");
    Some(text.replace("\\\"", "\"").replace("\\\\", "\\").into())
}

/// Whether a node has ever run in `dir`.
pub(crate) fn has_node(dir: &Path) -> bool {
    DataDir::new(dir).admin_token().exists()
}

pub(crate) fn is_unreadable(dir: &Path) -> bool {
    dir.read_dir()
        .is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
}

/// A path of the configuration as the service reads it, which runs in `/`.
pub(super) fn configured_path(text: &str) -> Option<PathBuf> {
    let path = config::path(text, Some(DATA_DIR.as_ref())).ok()?;
    Some(Path::new("/").join(path))
}

/// The directory in which the hook of `install --push` queues builds for the pusher service.
pub(crate) fn queue() -> PathBuf {
    DataDir::new(data_dir()).queue()
}

/// The directory of the garbage collector roots that protect queued builds until they are pushed.
pub(super) fn queue_roots() -> PathBuf {
    Path::new(GC_ROOTS).with_file_name(QUEUE_ROOTS)
}

pub(crate) fn is_service_data_dir(dir: &Path) -> bool {
    is_installed() && dir == data_dir()
}

/// Refuses to run as root in the service's data directory: files of root would keep the service from starting.
pub(crate) fn refuse_root_in(data_dir: &Path) -> Result<()> {
    let is_roots = data_dir.metadata().is_ok_and(|dir| dir.uid() == 0);
    if geteuid().is_root() && is_service_data_dir(data_dir) && !is_roots {
        Err(CliError::Incomplete(format!(
            "{} belongs to the service: start it with `attic-node install`, or use `sudo -u {}`",
            data_dir.display(),
            account()
        )))
    } else {
        Ok(())
    }
}

/// The account that runs the node and the pusher.
pub(super) fn account() -> &'static str {
    if is_launchd() { "daemon" } else { USER }
}

/// The socket for users without a token. The systemd unit and the launchd plist pass this path to the node.
pub(crate) fn guest_socket() -> PathBuf {
    PathBuf::from(if is_launchd() {
        "/var/run/attic-node.sock"
    } else {
        "/run/attic-node/guest.sock"
    })
}

/// The home directory of an account, given by name or id.
pub(crate) fn home_of(user: &str) -> Option<PathBuf> {
    if user.contains(' ') {
        return None;
    }
    // macOS has no getent. The entries of `id -P` have more fields, but also end with the home and the shell.
    let entry = output_of(&format!("getent passwd -- {user}"))
        .or_else(|| output_of(&format!("id -P -- {user}")))?;
    entry.rsplit(':').nth(1).map(PathBuf::from)
}

pub(super) fn is_packaged() -> bool {
    exists(PACKAGED_UNIT)
}

fn exists(path: &str) -> bool {
    Path::new(path).exists()
}

pub(crate) const CONFIG: &str = "/etc/attic-node/config.toml";
/// The lines for Nix that the module writes, for a nix.conf that it does not generate.
const MODULE_LINES: &str = "/etc/attic-node/nix.conf";
/// The service's home, and its usual data directory.
pub(crate) const DATA_DIR: &str = "/var/lib/attic-node";
/// The data directory that earlier releases used if the configuration named none.
const NESTED_DIR: &str = "/var/lib/attic-node/.local/share/attic-node";
pub(super) const USER: &str = "attic-node";
/// On Debian only this group reaches the Nix daemon.
pub(super) const NIX_GROUP: &str = "nix-users";
pub(super) const PACKAGED_PROGRAM: &str = "/usr/bin/attic-node";
/// Where `install` copies the program if there is no package. The service cannot run one in a home directory.
pub(crate) const COPIED_PROGRAM: &str = "/usr/local/bin/attic-node";
/// Links that keep the libraries of [`COPIED_PROGRAM`] from Nix's garbage collector.
pub(crate) const GC_ROOTS: &str = "/nix/var/nix/gcroots/attic-node";
/// The drop-in for a moved data directory or a container. It is not in the node's unit, which may be the package's.
pub(super) const DATA_DROP_IN: &str =
    "/etc/systemd/system/attic-node.service.d/attic-node-data.conf";
const PACKAGED_UNIT: &str = "/lib/systemd/system/attic-node.service";
const UNITS: [&str; 3] = [
    PACKAGED_UNIT,
    "/etc/systemd/system/attic-node.service",
    "/Library/LaunchDaemons/attic-node.plist",
];
