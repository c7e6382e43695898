//! The node as a service of systemd or launchd.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{env, fs};

use attic_store::CacheName;
use rustix::process::geteuid;

use crate::exit::{CliError, Result};
use crate::files::{self, Readers};
use crate::system::changes::{Changes, output_of};
use crate::system::conf::SystemConf;
use crate::system::offline::node_config;
use crate::system::service_manager::ServiceManager;
use crate::ui::unix_now;

pub(crate) const CONFIG: &str = "/etc/attic-node/config.toml";
pub(crate) const DATA_DIR: &str = "/var/lib/attic-node";
/// The unit and the plist name it to the node.
pub(crate) const GUEST_SOCKET: &str = if cfg!(target_os = "macos") {
    "/var/run/attic-node.sock"
} else {
    "/run/attic-node/guest.sock"
};

impl ServiceManager {
    /// Sets up whatever the package has not, and starts the node.
    pub(crate) fn install(self, changes: &Changes, is_offline: bool) -> Result<()> {
        let mut is_changed = write_config(changes, is_offline)?;
        // The service cannot run a program in a home directory.
        if !exists(PACKAGED_UNIT) {
            let program = env::current_exe()
                .and_then(fs::read)
                .map_err(CliError::file("read", NAME))?;
            is_changed |= changes.write(PROGRAM, &program, 0o755)?;
        }
        match self {
            ServiceManager::Systemd => install_unit(changes, is_changed),
            ServiceManager::Launchd => install_job(changes, is_changed),
        }
    }

    /// Stops the node, and removes the files that [`ServiceManager::install`] wrote and nobody
    /// changed.
    pub(crate) fn uninstall(self, changes: &Changes) -> Result<()> {
        match self {
            ServiceManager::Systemd if unit_is("is-enabled") || unit_is("is-active") => {
                changes.run(&format!("systemctl disable --quiet --now {NAME}"))?
            }
            ServiceManager::Launchd => {
                for job in [FOLLOWER, NAME]
                    .into_iter()
                    .filter(|job| is_job_loaded(job))
                {
                    changes.run(&format!("launchctl bootout system/{job}"))?;
                }
            }
            ServiceManager::Systemd => {}
        }
        if is_nix_user() {
            changes.run(&format!("gpasswd --delete {NAME} {NIX_GROUP}"))?;
        }
        let (file, follower, our_mark) = match self {
            ServiceManager::Systemd => (UNIT, FOLLOWER_UNIT, HEADER),
            ServiceManager::Launchd => (PLIST, FOLLOWER_PLIST, PROGRAM),
        };
        if fs::read_to_string(follower).is_ok_and(|text| text.contains(our_mark)) {
            changes.remove(follower)?;
        }
        if fs::read_to_string(file).is_ok_and(|text| text.contains(our_mark)) {
            changes.remove(file)?;
            changes.remove(PROGRAM)?;
            if self == ServiceManager::Systemd {
                changes.run("systemctl daemon-reload")?;
            }
        }
        if !exists(PACKAGED_UNIT)
            && fs::read_to_string(CONFIG).is_ok_and(|text| node_config(&text, false) == CONFIG_TEXT)
        {
            changes.remove(CONFIG)?;
        } else if exists(CONFIG) {
            write_config(changes, false)?;
        }
        Ok(())
    }
}

/// Deletes the data, and the user who owned it unless the package needs that one.
pub(crate) fn purge(changes: &Changes) -> Result<()> {
    save_cluster_key(changes)?;
    changes.remove(DATA_DIR)?;
    if !exists(PACKAGED_UNIT) && output_of(&format!("id {NAME}")).is_some() {
        changes.run(&format!("userdel {NAME}"))?;
    }
    Ok(())
}

/// Copies the node's backup, or else its cluster key, to where `debian/postrm` puts it too.
pub(crate) fn save_cluster_key(changes: &Changes) -> Result<()> {
    let read = |name| fs::read(format!("{DATA_DIR}/cluster/{name}"));
    let Ok(key) = read("cluster.key") else {
        return Ok(());
    };
    let backup = read("backup").unwrap_or(key);
    let file = format!("/var/backups/attic-node-cluster-{}", unix_now());
    if changes.step(format_args!("write {file}")) {
        files::write_secret(file.as_ref(), &backup, Readers::Owner)
            .map_err(CliError::file("write", &file))?;
    }
    changes.ui.note(format_args!(
        "The cluster's key is kept in {file}, for `attic-node cluster restore`."
    ));
    Ok(())
}

/// The program that the services run.
pub(crate) fn program() -> &'static str {
    if exists(PACKAGED_UNIT) {
        "/usr/bin/attic-node"
    } else {
        PROGRAM
    }
}

pub(crate) fn is_installed() -> bool {
    exists(CONFIG) && [PACKAGED_UNIT, UNIT, PLIST].into_iter().any(exists)
}

/// Whether the module for NixOS or nix-darwin has set the service up, so that `install` cannot.
pub(crate) fn is_from_module() -> bool {
    exists(CONFIG) && matches!(SystemConf::find(), SystemConf::Managed)
}

/// How the module has Nix use a cache. A key in the configuration would stay after its end.
pub(crate) fn follow_advice(cache: &CacheName) -> String {
    format!("add \"{cache}\" to `services.attic-node.followCaches`, and rebuild")
}

pub(crate) fn owns(data_dir: &Path) -> bool {
    data_dir == Path::new(DATA_DIR) && is_installed()
}

/// Files that root creates in the service's directory would keep the service from starting.
pub(crate) fn refuse_root_in(data_dir: &Path) -> Result<()> {
    let is_roots = data_dir.metadata().is_ok_and(|dir| dir.uid() == 0);
    if geteuid().is_root() && owns(data_dir) && !is_roots {
        Err(CliError::Incomplete(format!(
            "{DATA_DIR} belongs to the service: start it with `attic-node install`, or use `sudo -u {NAME}`"
        )))
    } else {
        Ok(())
    }
}

/// Returns whether the node's configuration has changed.
pub(crate) fn write_config(changes: &Changes, is_offline: bool) -> Result<bool> {
    let text = if exists(CONFIG) {
        fs::read_to_string(CONFIG).map_err(CliError::file("read", CONFIG))?
    } else {
        CONFIG_TEXT.to_owned()
    };
    let wanted = node_config(&text, is_offline);
    if wanted != text {
        changes.step(if is_offline {
            "make cache.nixos.org, which Nix cannot reach, an upstream of the node"
        } else {
            "let Nix ask cache.nixos.org itself again"
        });
    }
    changes.write(CONFIG, wanted.as_bytes(), 0o644)
}

fn install_unit(changes: &Changes, mut is_changed: bool) -> Result<()> {
    if output_of(&format!("id {NAME}")).is_none() {
        changes.run(&format!(
            "useradd --system --user-group --home-dir {DATA_DIR} --shell /bin/false {NAME}"
        ))?;
    }
    if !is_nix_user() && output_of(&format!("getent group {NIX_GROUP}")).is_some() {
        changes.run(&format!("usermod --append --groups {NIX_GROUP} {NAME}"))?;
        is_changed = true;
    }
    let mut has_new_unit = false;
    for (file, text) in [(UNIT, UNIT_TEXT), (FOLLOWER_UNIT, FOLLOWER_UNIT_TEXT)] {
        let unit = [HEADER, &text.replace("/usr/bin/attic-node", PROGRAM)].concat();
        // A unit that the administrator wrote stays.
        let is_foreign = fs::read_to_string(file).is_ok_and(|text| !text.starts_with(HEADER));
        has_new_unit |=
            !exists(PACKAGED_UNIT) && !is_foreign && changes.write(file, unit.as_bytes(), 0o644)?;
    }
    if has_new_unit {
        changes.run("systemctl daemon-reload")?;
        is_changed = true;
    }
    if !unit_is("is-enabled") {
        changes.run(&format!("systemctl enable --quiet {NAME}"))?;
    }
    if is_changed || !unit_is("is-active") {
        let restarted = changes.run(&format!("systemctl restart {NAME}"));
        return restarted.inspect_err(|_| {
            let log = format!("journalctl --identifier {NAME} --lines=2 --output=cat");
            changes
                .ui
                .notes(output_of(&log).unwrap_or_default().lines());
        });
    }
    Ok(())
}

fn install_job(changes: &Changes, is_changed: bool) -> Result<()> {
    if !exists(DATA_DIR) {
        changes.run(&format!("install -d -m 700 -o daemon {DATA_DIR}"))?;
    }
    let jobs = [
        (
            NAME,
            PLIST,
            include_str!("../../packaging/attic-node.plist"),
        ),
        (
            FOLLOWER,
            FOLLOWER_PLIST,
            include_str!("../../packaging/attic-node-follow.plist"),
        ),
    ];
    for (job, file, plist) in jobs {
        // launchd reads a file only when it loads the job.
        if changes.write(file, plist.as_bytes(), 0o644)? && is_job_loaded(job) {
            changes.run(&format!("launchctl bootout system/{job}"))?;
        }
        if !is_job_loaded(job) {
            changes.run(&format!("launchctl bootstrap system {file}"))?;
        } else if is_changed {
            changes.run(&format!("launchctl kickstart -k system/{job}"))?;
        }
    }
    Ok(())
}

fn is_nix_user() -> bool {
    output_of(&format!("id -Gn {NAME}"))
        .is_some_and(|groups| groups.split(' ').any(|group| group == NIX_GROUP))
}

fn unit_is(question: &str) -> bool {
    output_of(&format!("systemctl {question} {NAME}")).is_some()
}

pub(super) fn is_job_loaded(job: &str) -> bool {
    output_of(&format!("launchctl print system/{job}")).is_some()
}

fn exists(path: &str) -> bool {
    Path::new(path).exists()
}

/// The name of the unit and of its user.
const NAME: &str = "attic-node";
const FOLLOWER: &str = "attic-node-follow";
/// On Debian only this group reaches the Nix daemon.
const NIX_GROUP: &str = "nix-users";
const PROGRAM: &str = "/usr/local/bin/attic-node";
const PACKAGED_UNIT: &str = "/lib/systemd/system/attic-node.service";
const UNIT: &str = "/etc/systemd/system/attic-node.service";
const PLIST: &str = "/Library/LaunchDaemons/attic-node.plist";
const FOLLOWER_UNIT: &str = "/etc/systemd/system/attic-node-follow.service";
const FOLLOWER_PLIST: &str = "/Library/LaunchDaemons/attic-node-follow.plist";
pub(super) const HEADER: &str =
    "# Written by `attic-node install`. Change it with `systemctl edit attic-node`.\n";
const UNIT_TEXT: &str = include_str!("../../packaging/attic-node.service");
const FOLLOWER_UNIT_TEXT: &str = include_str!("../../packaging/attic-node-follow.service");
const CONFIG_TEXT: &str = include_str!("../../packaging/config.toml");
