//! Generates and reads the systemd units and launchd plists of the three services: the node, `follow` and the pusher.

use std::fs;
use std::path::{Path, PathBuf};

use attic_node_core::config::nix_conf::system_conf_dir;
use attic_store::CacheName;
use rustix::process::geteuid;

use crate::machine::changes::output_of;
use crate::machine::config_text::excluded_names;
use crate::machine::data::DataDirState;
use crate::machine::hook::{self, ForeignHook};
use crate::machine::service::{COPIED_PROGRAM, PACKAGED_PROGRAM, read_config};
use crate::machine::service_manager::ServiceManager;
use crate::nix::settings::NixSettings;
use crate::path_filter::FilterArgs;

pub(super) struct ServiceUnit {
    pub(super) name: &'static str,
    for_systemd: &'static str,
    for_launchd: &'static str,
}

impl ServiceUnit {
    /// Where `install` writes it.
    pub(super) fn file(&self, manager: ServiceManager) -> PathBuf {
        let name = self.name;
        PathBuf::from(match manager {
            ServiceManager::Systemd => format!("/etc/systemd/system/{name}.service"),
            ServiceManager::Launchd => format!("/Library/LaunchDaemons/{name}.plist"),
        })
    }

    /// The file for a service that runs `program`. For [`PUSHER`], see [`pusher_text`].
    pub(super) fn text(&self, manager: ServiceManager, program: &str) -> String {
        let name = self.name;
        let text = match manager {
            ServiceManager::Systemd => format!(
                "{MARK} Change it with `systemctl edit {name}`.\n{}",
                self.for_systemd
            ),
            ServiceManager::Launchd => self.for_launchd.to_owned(),
        };
        text.replace(PACKAGED_PROGRAM, program)
            .replace("@PROGRAM@", program)
    }
}

/// Fills the template of [`PUSHER`] with the cache, the filter's options and the queue's directory.
pub(super) fn pusher_text(
    manager: ServiceManager,
    program: &str,
    cache: &CacheName,
    filter: &FilterArgs,
    data: &DataDirState,
) -> String {
    let mut words = vec![cache.to_string()];
    words.extend(filter.to_words());
    let separator = match manager {
        ServiceManager::Systemd => " ",
        ServiceManager::Launchd => "</string>\n    <string>",
    };
    let text = PUSHER
        .text(manager, program)
        .replace("@CACHE@", &words.join(separator));
    match manager {
        ServiceManager::Systemd => {
            let access = data.moved_to.as_deref().map(access_to).unwrap_or_default();
            text.replace(USUAL_QUEUE, &quote_for_unit(&data.queue).replace('$', "$$")) + &access
        }
        ServiceManager::Launchd => {
            let queue = data.queue.display().to_string();
            let escaped = queue.replace('&', "&amp;").replace('<', "&lt;");
            text.replace(USUAL_QUEUE, &escaped)
        }
    }
}

/// The text of [`DATA_DROP_IN`](super::service::DATA_DROP_IN), if the node's sandbox does not fit the machine: the data
/// is outside its home, or it cannot have a `/proc` of its own.
pub(super) fn drop_in(data: &DataDirState, forbids_proc_mounts: bool) -> Option<String> {
    let mut text = String::new();
    if let Some(dir) = &data.moved_to {
        text += &format!("{MARK} It follows `data-dir`.\n{}", access_to(dir));
        if data.is_link {
            // systemd refuses a state directory that is a link, so the setting is cleared.
            text += "StateDirectory=\n";
        }
    }
    if forbids_proc_mounts {
        text += &format!("{MARK} This container forbids new mounts of /proc.\n{WITHOUT_OWN_PROC}");
    }
    (!text.is_empty()).then_some(text)
}

/// Whether this is a container in which systemd cannot mount a new `/proc` for a service, as in LXC without nesting.
/// Only root can find that out.
pub(crate) fn forbids_proc_mounts() -> bool {
    let runs = |options: &str| {
        let line = format!("systemd-run --quiet --collect --service-type=oneshot{options} true");
        output_of(&line).is_some()
    };
    geteuid().is_root()
        && output_of("systemd-detect-virt --container").is_some()
        && !runs(
            " -p ProtectControlGroups=true -p ProtectKernelTunables=true -p ProtectProc=invisible",
        )
        && runs("")
}

/// The sections that let a unit wait for this directory and write it, and nothing more.
fn access_to(dir: &Path) -> String {
    let name = quote_for_unit(dir);
    let mut text =
        format!("\n[Unit]\nRequiresMountsFor={name}\n\n[Service]\nReadWritePaths={name}\n");
    if HIDDEN_DIRS.iter().any(|hidden| dir.starts_with(hidden)) {
        // Unlike `ProtectHome=true`, `tmpfs` lets a bind mount through. All else in the homes stays hidden.
        text += &format!("ProtectHome=tmpfs\nBindPaths={name}\n");
    }
    text
}

/// A path as one word of a unit. **Source**: systemd.syntax(7), and "Specifiers" in systemd.unit(5).
fn quote_for_unit(path: &Path) -> String {
    let text = path.display().to_string();
    let is_plain = |c: char| c.is_alphanumeric() || "/-_.".contains(c);
    if text.chars().all(is_plain) {
        return text;
    }
    let escaped = text
        .replace('\\', "\\\\")
        .replace('"', "\\\"")
        .replace('%', "%%");
    format!("\"{escaped}\"")
}

/// Whether `install` has written this file. One that the operator wrote or masked stays as it is.
pub(super) fn is_ours(manager: ServiceManager, text: &str) -> bool {
    match manager {
        ServiceManager::Systemd => text.starts_with(MARK),
        ServiceManager::Launchd => text.contains(COPIED_PROGRAM),
    }
}

/// The pusher's cache, if Nix with these settings runs our hook, directly or through the operator's own.
pub(crate) fn pushed_cache(settings: &NixSettings) -> Option<CacheName> {
    if hook::in_use(settings).is_none() {
        ForeignHook::find(settings, &system_conf_dir().join("nix.conf"))
            .filter(|other| other.is_chained)?;
    }
    pusher_cache()
}

pub(crate) fn pusher_cache() -> Option<CacheName> {
    cache_in(&read_pusher()?)
}

/// The paths that the service does not push.
pub(crate) fn push_filter() -> FilterArgs {
    let mut filter = filter_in(&read_pusher().unwrap_or_default());
    let config = read_config().unwrap_or_default();
    filter.add_names(excluded_names(&config));
    filter
}

fn read_pusher() -> Option<String> {
    fs::read_to_string(PUSHER.file(ServiceManager::find()?)).ok()
}

/// The cache in a file of [`PUSHER`], whose command is `queue run CACHE`.
pub(super) fn cache_in(text: &str) -> Option<CacheName> {
    let text = text.replace("<string>", " ").replace("</string>", " ");
    let words: Vec<&str> = text.split_whitespace().collect();
    let command = words
        .windows(3)
        .find(|words| words[..2] == ["queue", "run"])?;
    command[2].parse().ok()
}

/// The filter in a file of [`PUSHER`]. The Nix modules put its words in quotes.
pub(super) fn filter_in(text: &str) -> FilterArgs {
    let text = text.replace("&apos;", " ");
    FilterArgs::from_words(text.split([' ', '\n', '\'', '<', '>']))
}

pub(super) fn is_job_loaded(job: &str) -> bool {
    output_of(&format!("launchctl print system/{job}")).is_some()
}

/// What `ProtectHome` and `PrivateTmp` hide.
const HIDDEN_DIRS: [&str; 5] = ["/home", "/root", "/run/user", "/tmp", "/var/tmp"];
/// The queue's path as it appears in the templates of [`PUSHER`].
const USUAL_QUEUE: &str = "/var/lib/attic-node/queue";
/// Turns off the settings for each of which systemd mounts a new `/proc`.
const WITHOUT_OWN_PROC: &str =
    "[Service]\nProtectControlGroups=false\nProtectKernelTunables=false\nProtectProc=default\n";
const MARK: &str = "# Written by `attic-node install`.";

pub(super) const NODE: ServiceUnit = ServiceUnit {
    name: "attic-node",
    for_systemd: include_str!("../../packaging/attic-node.service"),
    for_launchd: include_str!("../../packaging/attic-node.plist"),
};
pub(super) const FOLLOWER: ServiceUnit = ServiceUnit {
    name: "attic-node-follow",
    for_systemd: include_str!("../../packaging/attic-node-follow.service"),
    for_launchd: include_str!("../../packaging/attic-node-follow.plist"),
};
pub(super) const PUSHER: ServiceUnit = ServiceUnit {
    name: "attic-node-push",
    for_systemd: include_str!("../../packaging/attic-node-push.service.in"),
    for_launchd: include_str!("../../packaging/attic-node-push.plist.in"),
};
pub(super) const ALL: [ServiceUnit; 3] = [NODE, FOLLOWER, PUSHER];
