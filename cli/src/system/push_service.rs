//! The service that pushes the builds which the hook has queued.

use std::fs;
use std::path::Path;

use attic_store::CacheName;

use crate::exit::Result;
use crate::nix::effect::Settings;
use crate::system::changes::Changes;
use crate::system::hook;
use crate::system::service::{self, HEADER, is_job_loaded};
use crate::system::service_manager::ServiceManager;

pub(crate) const QUEUE: &str = "/var/lib/attic-node/queue";

/// Starts the service, in place of one for another cache.
pub(crate) fn install(manager: ServiceManager, changes: &Changes, cache: &CacheName) -> Result<()> {
    let fill = |text: &str| {
        text.replace("@PROGRAM@", service::program())
            .replace("@CACHE@", cache.as_str())
    };
    match manager {
        ServiceManager::Systemd => {
            let unit = HEADER.replace("edit attic-node", "edit attic-node-push")
                + &fill(include_str!("../../packaging/attic-node-push.service.in"));
            changes.write(UNIT, unit.as_bytes(), 0o644)?;
            changes.run(&format!("systemctl enable --quiet {NAME}"))?;
            changes.run(&format!("systemctl restart {NAME}"))
        }
        ServiceManager::Launchd => {
            uninstall(manager, changes)?;
            let plist = fill(include_str!("../../packaging/attic-node-push.plist.in"));
            changes.write(PLIST, plist.as_bytes(), 0o644)?;
            changes.run(&format!("launchctl bootstrap system {PLIST}"))
        }
    }
}

/// The cache that a Nix with these settings has its builds pushed to.
pub(crate) fn cache_of(settings: &Settings) -> Option<CacheName> {
    settings
        .get(hook::SETTING)
        .filter(|script| hook::is_ours(script))?;
    let text = fs::read_to_string(UNIT)
        .or_else(|_| fs::read_to_string(PLIST))
        .ok()?;
    let text = text.replace("<string>", " ").replace("</string>", " ");
    let words = Vec::from_iter(text.split_whitespace());
    let command = words
        .windows(3)
        .find(|words| words[..2] == ["queue", "run"])?;
    command[2].parse().ok()
}

pub(crate) fn uninstall(manager: ServiceManager, changes: &Changes) -> Result<()> {
    match manager {
        ServiceManager::Systemd if Path::new(UNIT).exists() => {
            changes.run(&format!("systemctl disable --quiet --now {NAME}"))?;
            changes.remove(UNIT)?;
            changes.run("systemctl daemon-reload")
        }
        ServiceManager::Systemd => Ok(()),
        ServiceManager::Launchd => {
            if is_job_loaded(NAME) {
                changes.run(&format!("launchctl bootout system/{NAME}"))?;
            }
            changes.remove(PLIST)
        }
    }
}

const NAME: &str = "attic-node-push";
const UNIT: &str = "/etc/systemd/system/attic-node-push.service";
const PLIST: &str = "/Library/LaunchDaemons/attic-node-push.plist";
