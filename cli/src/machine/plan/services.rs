//! Plans the steps that install, update and remove the services, their program, their user and their configuration.
//!
//! [`NODE`] runs the node, [`FOLLOWER`] keeps the keys in nix.conf current, and [`PUSHER`] pushes queued builds. The
//! Debian package brings the program and the first two units. Without it, `install` writes those and copies the
//! program, with garbage collector roots for its libraries. Units that the operator has written are never changed.

use std::collections::BTreeSet;
use std::path::Path;

use attic_node_core::auto_push::policy::packages_only;
use toml::Value;

use crate::machine::config_text::{self, COPIES, EXCLUDE, SIZE_CAP, with_setting};
use crate::machine::hook::{self, HookKindConstants};
use crate::machine::job_log;
use crate::machine::observe::MachineSnapshot;
use crate::machine::offline::node_config;
use crate::machine::service::{
    CONFIG, COPIED_PROGRAM, DATA_DIR, DATA_DROP_IN, GC_ROOTS, NIX_GROUP, PACKAGED_PROGRAM, USER,
};
use crate::machine::service_manager::ServiceManager::{self, Launchd, Systemd};
use crate::machine::setup::{MachineSetup, ServiceGoal};
use crate::machine::step::SetupStep;
use crate::machine::system_state::ServicesState;
use crate::machine::unit::{self, FOLLOWER, NODE, PUSHER, ServiceUnit};

/// The steps that come before the edit of nix.conf, so that all that it names exists by then. The goal `Running` brings
/// the services' files up to date and starts the services. `Updated` only rewrites the files, and starts nothing.
pub(super) fn set_up(
    observed: &MachineSnapshot,
    current: &MachineSetup,
    desired: &MachineSetup,
) -> Vec<SetupStep> {
    let services = &observed.system.services;
    let mut steps = write_config(observed, current, desired);
    let Some(manager) = services.manager else {
        return steps;
    };
    let data = &observed.system.data;
    let units = UnitPlanner { observed, manager };
    let updates_files = matches!(
        desired.service,
        Some(ServiceGoal::Running | ServiceGoal::Updated)
    );
    if desired.service == Some(ServiceGoal::Running) {
        steps.extend(copy_program(services));
        steps.extend(add_user(services, manager));
        // `moved_to` is a data directory that the operator has chosen instead of `DATA_DIR`.
        if data.is_empty {
            steps.extend(data.moved_to.clone().map(SetupStep::CreateDataDir));
        }
        let drop_in = unit::drop_in(data, desired.forbids_proc_mounts);
        steps.extend(units.set_data_drop_in(drop_in));
    }
    // Any step so far has changed the configuration, program or account, so the services must restart.
    let needs_restart = !steps.is_empty();
    let mut restarts_pusher = needs_restart;
    // The node reads this file whenever it needs it, and the pusher as it starts.
    if let Some(is_on) = desired.packages_only
        && current.packages_only != Some(is_on)
    {
        restarts_pusher = true;
        steps.push(SetupStep::write(
            packages_only::FILE,
            format!("{is_on}\n"),
            0o644,
        ));
    }
    // Starting the node starts the pusher too, so the pusher is stopped or rewritten first. `pusher` is its cache.
    if current.pusher.is_some() && desired.pusher.is_none() {
        steps.extend(units.stop(&PUSHER));
    }
    let has_new_filter = desired.push_filter != current.push_filter;
    let is_pusher_due = updates_files || desired.pusher != current.pusher || has_new_filter;
    if is_pusher_due && let Some(cache) = &desired.pusher {
        let filter = &desired.push_filter;
        let text = unit::pusher_text(manager, program(services), cache, filter, data);
        let written = units.write(&PUSHER, text);
        if has_new_filter && written.is_empty() {
            steps.push(SetupStep::LeaveToOperator(format!(
                "{} was written by hand: add {} to its command",
                PUSHER.file(manager).display(),
                desired.push_filter.to_words().join(" ")
            )));
        }
        restarts_pusher |= !written.is_empty();
        steps.extend(written);
    }
    if updates_files {
        let start = desired.service == Some(ServiceGoal::Running);
        steps.extend(units.set_up_node(start, needs_restart));
    }
    if is_pusher_due && desired.pusher.is_some() && desired.service != Some(ServiceGoal::Updated) {
        steps.extend(units.start(&PUSHER, restarts_pusher));
        if let Some(parent) = &data.foreign_parent {
            steps.push(SetupStep::LeaveToOperator(format!("builds cannot be queued below {}, which belongs to another user: give it to root or move the data, and run this command again", parent.display())));
        }
    }
    steps
}

/// The steps that come after the edit of nix.conf, which remove what it no longer names. Only `Running` has replaced
/// the copied program, so only it may drop the roots of the old program's libraries.
pub(super) fn take_down(
    observed: &MachineSnapshot,
    current: &MachineSetup,
    desired: &MachineSetup,
) -> Vec<SetupStep> {
    let services = &observed.system.services;
    let mut steps = Vec::new();
    if let Some(manager) = services.manager {
        let units = UnitPlanner { observed, manager };
        if current.pusher.is_some() && desired.pusher.is_none() {
            steps.extend(units.remove(&[PUSHER]));
        }
        let start = desired.service == Some(ServiceGoal::Running);
        match desired.service {
            Some(ServiceGoal::Removed | ServiceGoal::Purged) => steps.extend(units.remove_node()),
            Some(ServiceGoal::Running | ServiceGoal::Updated) if services.is_packaged => {
                steps.extend(units.switch_to_package(start));
            }
            Some(ServiceGoal::Running) => {
                steps.extend(remove_roots(services, &services.needed_paths))
            }
            Some(ServiceGoal::Updated) | None => {}
        }
    }
    // The choice to share builds is part of the node's data, so its limit stays for as long as that does.
    if desired.service == Some(ServiceGoal::Purged) && current.packages_only.is_some() {
        steps.extend(SetupStep::remove_with_dir(packages_only::FILE));
    }
    if matches!(
        desired.service,
        Some(ServiceGoal::Removed | ServiceGoal::Purged)
    ) {
        let is_purge = desired.service == Some(ServiceGoal::Purged);
        steps.extend(remove_config(observed, is_purge));
    }
    if desired.service == Some(ServiceGoal::Purged) {
        steps.extend(purge(observed));
    }
    steps
}

/// A hook's script, with the program and the queue that the services get.
pub(super) fn updated_script(
    observed: &MachineSnapshot,
    desired: &MachineSetup,
    kind: &HookKindConstants,
    script: &str,
) -> String {
    let mut script = script.to_owned();
    if !matches!(
        desired.service,
        Some(ServiceGoal::Running | ServiceGoal::Updated)
    ) {
        return script;
    }
    if observed.system.services.is_packaged {
        script = script.replace(COPIED_PROGRAM, PACKAGED_PROGRAM);
    }
    if kind.script_name == hook::PUSH.script_name {
        script = hook::with_queue(&script, &observed.system.data.queue);
    }
    script
}

/// Removes the service's data and account. Saves the cluster's key first, and keeps files that the configuration names.
fn purge(observed: &MachineSnapshot) -> Vec<SetupStep> {
    let services = &observed.system.services;
    let data = &observed.system.data;
    let mut steps = Vec::new();
    if services.has_data_dir || services.manager.is_none() {
        let kept = data.named_files.clone();
        steps.extend([SetupStep::SaveClusterKey, SetupStep::Purge { kept }]);
    }
    if services.manager == Some(Launchd) {
        steps.extend(job_log::follower_logs().map(SetupStep::Remove));
    }
    for file in &data.named_files {
        let warning = format!("{} stays, since {CONFIG} names it", file.display());
        steps.push(SetupStep::Warn(warning));
    }
    // Data that was moved elsewhere stays. The account stays with its files, or until the package itself is purged.
    if let Some(dir) = &data.moved_to
        && !data.is_empty
    {
        steps.push(SetupStep::LeaveToOperator(format!(
            "the service is removed, but its paths and keys stay in {}, which may hold other \
             files too: delete them yourself",
            dir.display()
        )));
    } else if let Some(file) = &data.owned_file {
        // The next system user would get the same number, and with it the file.
        let warning = format!("the user {USER} stays, since it owns {}", file.display());
        steps.push(SetupStep::Warn(warning));
    } else if services.has_user && !services.is_packaged && data.named_files.is_empty() {
        steps.push(SetupStep::run(format!("userdel {USER}")));
    }
    steps
}

struct UnitPlanner<'a> {
    observed: &'a MachineSnapshot,
    manager: ServiceManager,
}

impl UnitPlanner<'_> {
    fn services(&self) -> &ServicesState {
        &self.observed.system.services
    }

    /// Whether the unit's file was written by `install`, and not by the operator or the package.
    fn has_written(&self, unit: &ServiceUnit) -> bool {
        let text = self.observed.text(unit.file(self.manager));
        text.is_some_and(|text| unit::is_ours(self.manager, &text))
    }

    /// Writes or removes the systemd drop-in that fits the node's sandbox to its data directory and its container.
    fn set_data_drop_in(&self, text: Option<String>) -> Vec<SetupStep> {
        if self.manager == Launchd || text == self.observed.text(DATA_DROP_IN) {
            return Vec::new();
        }
        set_drop_in(DATA_DROP_IN, text)
    }

    /// Writes the units of the node and the follower. With `start`, also starts them, or restarts them after a change.
    fn set_up_node(&self, start: bool, needs_restart: bool) -> Vec<SetupStep> {
        let mut steps = Vec::new();
        // The units of an earlier `install` hide the package's. `switch_to_package` removes them and starts the node.
        if self.services().is_packaged && self.has_written(&NODE) {
            return steps;
        }
        let mut is_any_changed = needs_restart;
        for unit in [NODE, FOLLOWER] {
            let mut written = Vec::new();
            if !self.services().is_packaged {
                written = self.write(&unit, unit.text(self.manager, COPIED_PROGRAM));
            }
            let is_written = !written.is_empty();
            steps.extend(written);
            is_any_changed |= is_written;
            if start && self.manager == Launchd {
                steps.extend(self.start(&unit, needs_restart || is_written));
            }
        }
        // systemd starts the `follow` service together with the node.
        if start && self.manager == Systemd {
            steps.extend(self.start(&NODE, is_any_changed));
        }
        steps
    }

    /// Writes a unit if it is missing, or is ours and differs. Returns no steps otherwise.
    fn write(&self, unit: &ServiceUnit, text: String) -> Vec<SetupStep> {
        let file = unit.file(self.manager);
        let is_needed = match self.observed.text(&file) {
            Some(old) => old != text && self.has_written(unit),
            None => true,
        };
        if !is_needed {
            return Vec::new();
        }
        let mut steps = vec![SetupStep::write(file, text, 0o644)];
        if self.manager == Systemd {
            steps.push(SetupStep::run(RELOAD));
        }
        steps
    }

    /// Enables a unit, and restarts it if it is stopped, `is_changed`, or has missed an earlier change (`is_stale`).
    fn start(&self, unit: &ServiceUnit, is_changed: bool) -> Vec<SetupStep> {
        let name = unit.name;
        let state = self.services().of(unit);
        let is_due = is_changed || state.is_stale || !state.is_active;
        let mut steps = Vec::new();
        match self.manager {
            Systemd => {
                if is_due && self.services().needs_reload {
                    steps.push(SetupStep::run(RELOAD));
                }
                if !state.is_enabled {
                    steps.push(SetupStep::run(format!("systemctl enable --quiet {name}")));
                }
                if is_due {
                    steps.push(SetupStep::Restart(name));
                }
            }
            // launchd reads a file only when it loads the job.
            Launchd if is_due => {
                steps.extend(self.stop(unit));
                let file = unit.file(Launchd);
                let line = format!("launchctl bootstrap system {}", file.display());
                steps.push(SetupStep::run(line));
                // launchd may put off a job that it has only loaded.
                steps.push(SetupStep::run(format!("launchctl kickstart system/{name}")));
            }
            Launchd => {}
        }
        steps
    }

    fn stop(&self, unit: &ServiceUnit) -> Option<SetupStep> {
        let name = unit.name;
        let state = self.services().of(unit);
        match self.manager {
            Systemd if state.is_enabled || state.is_active => Some(SetupStep::run(format!(
                "systemctl disable --quiet --now {name}"
            ))),
            Launchd if state.is_active => Some(SetupStep::Unload(name)),
            Systemd | Launchd => None,
        }
    }

    fn remove(&self, units: &[ServiceUnit]) -> Vec<SetupStep> {
        let mut steps: Vec<SetupStep> = units
            .iter()
            .filter(|unit| self.has_written(unit))
            .map(|unit| SetupStep::Remove(unit.file(self.manager)))
            .collect();
        if !steps.is_empty() && self.manager == Systemd {
            steps.push(SetupStep::run(RELOAD));
        }
        steps
    }

    fn remove_node(&self) -> Vec<SetupStep> {
        let mut steps = Vec::new();
        if self.manager == Launchd {
            steps.extend(self.stop(&FOLLOWER));
        }
        steps.extend(self.stop(&NODE));
        steps.extend(self.set_data_drop_in(None));
        if self.services().is_nix_user == Some(true) {
            let line = format!("gpasswd --delete {USER} {NIX_GROUP}");
            steps.push(SetupStep::run(line));
        }
        if self.services().runs_from_copy {
            // This may be the machine's only copy, which the next `install` needs.
            steps.extend(self.remove(&[FOLLOWER, NODE]));
        } else {
            steps.extend(self.remove_own_files());
        }
        steps
    }

    /// Removes the copied program, its roots and the units. The node's unit goes last: it shows that the copy is ours.
    fn remove_own_files(&self) -> Vec<SetupStep> {
        let mut steps = Vec::new();
        // `is_copy_current` is `None` if there is no copy.
        if self.has_written(&NODE) && self.services().is_copy_current.is_some() {
            steps.push(SetupStep::Remove(COPIED_PROGRAM.into()));
        }
        steps.extend(remove_roots(self.services(), &BTreeSet::new()));
        steps.extend(self.remove(&[FOLLOWER, NODE]));
        steps
    }

    /// Removes the units and the copied program of an earlier `install`, which would hide those of the package.
    fn switch_to_package(&self, start: bool) -> Vec<SetupStep> {
        if !self.has_written(&NODE) {
            return Vec::new();
        }
        let mut steps = self.remove_own_files();
        if start || self.services().of(&NODE).is_enabled {
            let line = format!("systemctl reenable --quiet {}", NODE.name);
            steps.push(SetupStep::run(line));
        }
        if start {
            steps.push(SetupStep::Restart(NODE.name));
        }
        steps
    }
}

/// Writes a drop-in of systemd, or removes it if there is no `text`.
pub(super) fn set_drop_in(file: &str, text: Option<String>) -> Vec<SetupStep> {
    let mut steps = match text {
        Some(text) => vec![SetupStep::write(file, text, 0o644)],
        None => SetupStep::remove_with_dir(file),
    };
    steps.push(SetupStep::run(RELOAD));
    steps
}

fn program(services: &ServicesState) -> &'static str {
    if services.is_packaged {
        PACKAGED_PROGRAM
    } else {
        COPIED_PROGRAM
    }
}

/// Creates config.toml if the node is to run, and edits the settings that options name (`None` changes nothing). With
/// `has_upstream`, the node queries cache.nixos.org in place of Nix, on a machine without internet.
fn write_config(
    observed: &MachineSnapshot,
    current: &MachineSetup,
    desired: &MachineSetup,
) -> Vec<SetupStep> {
    let old = observed.text(CONFIG);
    if desired.has_upstream == current.has_upstream
        && desired.copies.is_none()
        && desired.size_cap.is_none()
        && desired.exclude.is_empty()
        && (old.is_some() || desired.service != Some(ServiceGoal::Running))
    {
        return Vec::new();
    }
    let base = old.as_deref().unwrap_or(CONFIG_TEXT);
    let mut text = node_config(base, desired.has_upstream);
    let mut steps = Vec::new();
    if text != base {
        steps.push(SetupStep::Explain(if desired.has_upstream {
            "make cache.nixos.org, which Nix cannot reach, an upstream of the node"
        } else {
            "let Nix ask cache.nixos.org itself again"
        }));
    }
    let mut names = config_text::excluded_names(&text);
    for name in &desired.exclude {
        if !names.contains(name) {
            names.push(name.clone());
        }
    }
    for ((table, key), value) in [
        (COPIES, desired.copies.clone().map(Value::from)),
        (SIZE_CAP, desired.size_cap.clone().map(Value::from)),
        (EXCLUDE, (!desired.exclude.is_empty()).then(|| names.into())),
    ] {
        let Some(value) = value else { continue };
        match with_setting(&text, (table, key), &value) {
            Some(edited) => text = edited,
            None => steps.push(SetupStep::LeaveToOperator(format!(
                "set {table}.{key} to {value} in {CONFIG}, and run this command again"
            ))),
        }
    }
    if old.as_ref() != Some(&text) {
        steps.push(SetupStep::write(CONFIG, text, 0o644));
    }
    steps
}

/// Removes the configuration. If the operator has changed it or it is the package's, only our upstream is taken out.
/// A purge does not count the settings of `install` as changes.
fn remove_config(observed: &MachineSnapshot, is_purge: bool) -> Vec<SetupStep> {
    let Some(old) = observed.text(CONFIG) else {
        return Vec::new();
    };
    let mut text = node_config(&old, false);
    if is_purge && has_only_install_settings(&text) {
        CONFIG_TEXT.clone_into(&mut text);
    }
    if text == CONFIG_TEXT && !observed.system.services.is_packaged {
        SetupStep::remove_with_dir(CONFIG)
    } else if text != old {
        vec![SetupStep::write(CONFIG, text, 0o644)]
    } else {
        Vec::new()
    }
}

/// Whether `text` is the default configuration with the edits of `install`, which were made in either order.
fn has_only_install_settings(text: &str) -> bool {
    // Each `install` appends its tables, so they may have any order.
    let mut keys = [COPIES, SIZE_CAP, EXCLUDE];
    keys.sort_by_key(|(table, _)| text.find(&format!("\n[{table}]")));
    let mut edited = CONFIG_TEXT.to_owned();
    for key in keys {
        if let Some(value) = config_text::value(text, key) {
            edited = with_setting(&edited, key, &value).unwrap_or_default();
        }
    }
    edited == text
}

fn copy_program(services: &ServicesState) -> Vec<SetupStep> {
    if services.is_packaged {
        return Vec::new();
    }
    let mut steps = Vec::new();
    for name in services.needed_paths.difference(&services.roots) {
        steps.push(SetupStep::Link {
            path: Path::new(GC_ROOTS).join(name),
            target: Path::new("/nix/store").join(name),
        });
    }
    if services.is_copy_current != Some(true) {
        steps.push(SetupStep::CopyProgram(COPIED_PROGRAM.into()));
    }
    steps
}

fn remove_roots(services: &ServicesState, kept: &BTreeSet<String>) -> Vec<SetupStep> {
    if kept.is_empty() && !services.roots.is_empty() {
        return vec![SetupStep::Remove(GC_ROOTS.into())];
    }
    let unneeded = services.roots.difference(kept);
    unneeded
        .map(|name| SetupStep::Remove(Path::new(GC_ROOTS).join(name)))
        .collect()
}

/// Adds the service's user, also to Debian's group for access to the Nix daemon, if any. macOS uses the user `daemon`.
fn add_user(services: &ServicesState, manager: ServiceManager) -> Vec<SetupStep> {
    let mut lines = Vec::new();
    if manager == Launchd {
        if !services.has_data_dir {
            lines.push(format!("install -d -m 700 -o daemon {DATA_DIR}"));
        }
    } else {
        if !services.has_user {
            lines.push(format!(
                "useradd --system --user-group --home-dir {DATA_DIR} --shell /bin/false {USER}"
            ));
        }
        if services.is_nix_user == Some(false) {
            lines.push(format!("usermod --append --groups {NIX_GROUP} {USER}"));
        }
    }
    lines.into_iter().map(SetupStep::Run).collect()
}

pub(super) const RELOAD: &str = "systemctl daemon-reload";
const CONFIG_TEXT: &str = include_str!("../../../packaging/config.toml");
