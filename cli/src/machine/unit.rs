//! The three services, as files of systemd or launchd.

use std::fs;
use std::path::PathBuf;

use attic_store::CacheName;

use crate::machine::changes::output_of;
use crate::machine::hook;
use crate::machine::service::{COPY, PACKAGED_PROGRAM};
use crate::machine::service_manager::ServiceManager;
use crate::nix::effect::Settings;

pub(super) struct Unit {
    pub(super) name: &'static str,
    for_systemd: &'static str,
    for_launchd: &'static str,
}

impl Unit {
    /// Where `install` writes it.
    pub(super) fn file(&self, manager: ServiceManager) -> PathBuf {
        let name = self.name;
        PathBuf::from(match manager {
            ServiceManager::Systemd => format!("/etc/systemd/system/{name}.service"),
            ServiceManager::Launchd => format!("/Library/LaunchDaemons/{name}.plist"),
        })
    }

    /// The file for a service that runs `program`. That of [`PUSHER`] still has `@CACHE@`.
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

/// Whether `install` has written this file. One that the owner wrote or masked stays as it is.
pub(super) fn is_ours(manager: ServiceManager, text: &str) -> bool {
    match manager {
        ServiceManager::Systemd => text.starts_with(MARK),
        ServiceManager::Launchd => text.contains(COPY),
    }
}

/// The cache that a Nix with these settings has its builds pushed to.
pub(crate) fn pushed_cache(settings: &Settings) -> Option<CacheName> {
    hook::in_use(settings)?;
    let file = PUSHER.file(ServiceManager::find()?);
    cache_in(&fs::read_to_string(file).ok()?)
}

/// The cache in a file of [`PUSHER`].
pub(super) fn cache_in(text: &str) -> Option<CacheName> {
    let text = text.replace("<string>", " ").replace("</string>", " ");
    let words: Vec<&str> = text.split_whitespace().collect();
    let command = words
        .windows(3)
        .find(|words| words[..2] == ["queue", "run"])?;
    command[2].parse().ok()
}

pub(super) fn is_job_loaded(job: &str) -> bool {
    output_of(&format!("launchctl print system/{job}")).is_some()
}

const MARK: &str = "# Written by `attic-node install`.";

pub(super) const NODE: Unit = Unit {
    name: "attic-node",
    for_systemd: include_str!("../../packaging/attic-node.service"),
    for_launchd: include_str!("../../packaging/attic-node.plist"),
};
pub(super) const FOLLOWER: Unit = Unit {
    name: "attic-node-follow",
    for_systemd: include_str!("../../packaging/attic-node-follow.service"),
    for_launchd: include_str!("../../packaging/attic-node-follow.plist"),
};
pub(super) const PUSHER: Unit = Unit {
    name: "attic-node-push",
    for_systemd: include_str!("../../packaging/attic-node-push.service.in"),
    for_launchd: include_str!("../../packaging/attic-node-push.plist.in"),
};
pub(super) const ALL: [Unit; 3] = [NODE, FOLLOWER, PUSHER];
