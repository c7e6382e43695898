//! Plans the steps that install, update and remove the services, their program, their user and their configuration.

use std::collections::BTreeSet;
use std::path::Path;

use crate::machine::config_text::with_setting;
use crate::machine::facts::Services;
use crate::machine::hook::{self, HookKind};
use crate::machine::job_log;
use crate::machine::observe::Observed;
use crate::machine::offline::node_config;
use crate::machine::service::{
    CONFIG, COPY, DATA_DIR, DATA_DROP_IN, NIX_GROUP, PACKAGED_PROGRAM, ROOTS, USER,
};
use crate::machine::service_manager::ServiceManager::{self, Launchd, Systemd};
use crate::machine::setup::{Service, Setup};
use crate::machine::step::Step;
use crate::machine::unit::{self, FOLLOWER, NODE, PUSHER, Unit};

/// The steps that come before Nix's settings.
pub(super) fn set_up(observed: &Observed, present: &Setup, wanted: &Setup) -> Vec<Step> {
    let facts = &observed.facts.services;
    let mut steps = write_config(observed, present, wanted);
    let Some(manager) = facts.manager else {
        return steps;
    };
    let data = &observed.facts.data;
    let units = Units { observed, manager };
    let is_updated = matches!(wanted.service, Some(Service::Running | Service::Updated));
    if wanted.service == Some(Service::Running) {
        steps.extend(copy_program(facts));
        steps.extend(add_user(facts, manager));
        if data.is_empty {
            steps.extend(data.moved_to.clone().map(Step::CreateDataDir));
        }
        steps.extend(units.set_data_drop_in(unit::data_drop_in(data)));
    }
    let has_new_input = !steps.is_empty();
    // The pusher is stopped or changed first, since it starts with the node.
    if present.pusher.is_some() && wanted.pusher.is_none() {
        steps.extend(units.stop(&PUSHER));
    }
    let has_new_filter = wanted.push_filter != present.push_filter;
    let is_pusher_due = is_updated || wanted.pusher != present.pusher || has_new_filter;
    let mut is_changed = has_new_input;
    if is_pusher_due && let Some(cache) = &wanted.pusher {
        let text = unit::pusher_text(manager, program(facts), cache, &wanted.push_filter, data);
        let written = units.write(&PUSHER, text);
        if has_new_filter && written.is_empty() {
            steps.push(Step::LeaveToOwner(format!(
                "{} was written by hand: add {} to its command",
                PUSHER.file(manager).display(),
                wanted.push_filter.to_words().join(" ")
            )));
        }
        is_changed |= !written.is_empty();
        steps.extend(written);
    }
    if is_updated {
        let start = wanted.service == Some(Service::Running);
        steps.extend(units.set_up_node(start, has_new_input));
    }
    if is_pusher_due && wanted.pusher.is_some() && wanted.service != Some(Service::Updated) {
        steps.extend(units.start(&PUSHER, is_changed));
        if let Some(parent) = &data.foreign_parent {
            steps.push(Step::LeaveToOwner(format!("builds cannot be queued below {}, which belongs to another user: give it to root or move the data, and run this command again", parent.display())));
        }
    }
    steps
}

/// The steps that come after Nix's settings.
pub(super) fn take_down(observed: &Observed, present: &Setup, wanted: &Setup) -> Vec<Step> {
    let facts = &observed.facts.services;
    let mut steps = Vec::new();
    if let Some(manager) = facts.manager {
        let units = Units { observed, manager };
        if present.pusher.is_some() && wanted.pusher.is_none() {
            steps.extend(units.remove(&[PUSHER]));
        }
        match wanted.service {
            Some(Service::Removed | Service::Purged) => steps.extend(units.remove_node()),
            Some(Service::Running | Service::Updated) if facts.is_packaged => {
                steps.extend(units.give_way_to_package(wanted.service == Some(Service::Running)));
            }
            Some(Service::Running) => steps.extend(remove_roots(facts, &facts.needed_paths)),
            Some(Service::Updated) | None => {}
        }
    }
    if matches!(wanted.service, Some(Service::Removed | Service::Purged)) {
        steps.extend(remove_config(observed));
    }
    if wanted.service == Some(Service::Purged) {
        steps.extend(purge(observed));
    }
    steps
}

/// A hook's script, with the program and the queue that the services get.
pub(super) fn updated_script(
    observed: &Observed,
    wanted: &Setup,
    kind: &HookKind,
    script: &str,
) -> String {
    let mut script = script.to_owned();
    if !matches!(wanted.service, Some(Service::Running | Service::Updated)) {
        return script;
    }
    if observed.facts.services.is_packaged {
        script = script.replace(COPY, PACKAGED_PROGRAM);
    }
    if kind.script_name == hook::PUSH.script_name {
        script = hook::with_queue(&script, &observed.facts.data.queue);
    }
    script
}

fn purge(observed: &Observed) -> Vec<Step> {
    let facts = &observed.facts.services;
    let data = &observed.facts.data;
    let mut steps = Vec::new();
    if facts.has_data_dir || facts.manager.is_none() {
        let kept = data.named_files.clone();
        steps.extend([Step::SaveClusterKey, Step::Purge { kept }]);
    }
    if facts.manager == Some(Launchd) {
        steps.extend(job_log::of_follower().map(Step::Remove));
    }
    for file in &data.named_files {
        steps.push(Step::Warn(format!(
            "{} stays, since {CONFIG} names it",
            file.display()
        )));
    }
    // The account is kept if its files remain, and for the package until that is purged itself.
    if let Some(dir) = &data.moved_to
        && !data.is_empty
    {
        steps.push(Step::LeaveToOwner(format!(
            "the service is removed, but its paths and keys stay in {}, which may hold other \
             files too: delete them yourself",
            dir.display()
        )));
    } else if facts.has_user && !facts.is_packaged && data.named_files.is_empty() {
        steps.push(Step::run(format!("userdel {USER}")));
    }
    steps
}

struct Units<'a> {
    observed: &'a Observed,
    manager: ServiceManager,
}

impl Units<'_> {
    fn facts(&self) -> &Services {
        &self.observed.facts.services
    }

    fn has_written(&self, unit: &Unit) -> bool {
        let text = self.observed.text(unit.file(self.manager));
        text.is_some_and(|text| unit::is_ours(self.manager, &text))
    }

    fn set_data_drop_in(&self, text: Option<String>) -> Vec<Step> {
        if self.manager == Launchd || text == self.observed.text(DATA_DROP_IN) {
            return Vec::new();
        }
        let file = Path::new(DATA_DROP_IN);
        let mut steps = match text {
            Some(text) => vec![Step::write(file, text, 0o644)],
            None => vec![
                Step::Remove(file.into()),
                Step::RemoveIfEmpty(file.with_file_name("")),
            ],
        };
        steps.push(Step::run(RELOAD));
        steps
    }

    fn set_up_node(&self, start: bool, has_new_input: bool) -> Vec<Step> {
        let mut steps = Vec::new();
        if self.facts().is_packaged && self.has_written(&NODE) {
            return steps;
        }
        let mut is_changed = has_new_input;
        for unit in [NODE, FOLLOWER] {
            let mut written = Vec::new();
            if !self.facts().is_packaged {
                written = self.write(&unit, unit.text(self.manager, COPY));
            }
            let is_new = !written.is_empty();
            steps.extend(written);
            is_changed |= is_new;
            if start && self.manager == Launchd {
                steps.extend(self.start(&unit, has_new_input || is_new));
            }
        }
        // systemd starts the `follow` service together with the node.
        if start && self.manager == Systemd {
            steps.extend(self.start(&NODE, is_changed));
        }
        steps
    }

    fn write(&self, unit: &Unit, text: String) -> Vec<Step> {
        let file = unit.file(self.manager);
        let is_needed = match self.observed.text(&file) {
            Some(old) => old != text && self.has_written(unit),
            None => true,
        };
        if !is_needed {
            return Vec::new();
        }
        let mut steps = vec![Step::write(file, text, 0o644)];
        if self.manager == Systemd {
            steps.push(Step::run(RELOAD));
        }
        steps
    }

    fn start(&self, unit: &Unit, is_changed: bool) -> Vec<Step> {
        let name = unit.name;
        let state = self.facts().of(unit);
        let is_due = is_changed || state.is_stale || !state.is_active;
        let mut steps = Vec::new();
        match self.manager {
            Systemd => {
                if is_due && self.facts().needs_reload {
                    steps.push(Step::run(RELOAD));
                }
                if !state.is_enabled {
                    steps.push(Step::run(format!("systemctl enable --quiet {name}")));
                }
                if is_due {
                    steps.push(Step::Restart(name));
                }
            }
            // launchd reads a file only when it loads the job.
            Launchd if is_due => {
                steps.extend(self.stop(unit));
                let file = unit.file(Launchd);
                steps.push(Step::run(format!(
                    "launchctl bootstrap system {}",
                    file.display()
                )));
                // launchd may put off a job that it has only loaded.
                steps.push(Step::run(format!("launchctl kickstart system/{name}")));
            }
            Launchd => {}
        }
        steps
    }

    fn stop(&self, unit: &Unit) -> Option<Step> {
        let name = unit.name;
        let state = self.facts().of(unit);
        match self.manager {
            Systemd if state.is_enabled || state.is_active => {
                Some(Step::run(format!("systemctl disable --quiet --now {name}")))
            }
            Launchd if state.is_active => Some(Step::Unload(name)),
            Systemd | Launchd => None,
        }
    }

    fn remove(&self, units: &[Unit]) -> Vec<Step> {
        let mut steps: Vec<Step> = units
            .iter()
            .filter(|unit| self.has_written(unit))
            .map(|unit| Step::Remove(unit.file(self.manager)))
            .collect();
        if !steps.is_empty() && self.manager == Systemd {
            steps.push(Step::run(RELOAD));
        }
        steps
    }

    fn remove_node(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        if self.manager == Launchd {
            steps.extend(self.stop(&FOLLOWER));
        }
        steps.extend(self.stop(&NODE));
        steps.extend(self.set_data_drop_in(None));
        if self.facts().is_nix_user == Some(true) {
            steps.push(Step::run(format!("gpasswd --delete {USER} {NIX_GROUP}")));
        }
        steps.extend(self.remove_own_files());
        steps
    }

    /// Removes the copied program, its roots and the units. The node's unit goes last: it shows that the copy is ours.
    fn remove_own_files(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        if self.has_written(&NODE) && self.facts().is_copy_current.is_some() {
            steps.push(Step::Remove(COPY.into()));
        }
        steps.extend(remove_roots(self.facts(), &BTreeSet::new()));
        steps.extend(self.remove(&[FOLLOWER, NODE]));
        steps
    }

    /// Removes the units and the copied program of an earlier `install`, which would hide those of the package.
    fn give_way_to_package(&self, start: bool) -> Vec<Step> {
        if !self.has_written(&NODE) {
            return Vec::new();
        }
        let mut steps = self.remove_own_files();
        if start || self.facts().of(&NODE).is_enabled {
            steps.push(Step::run(format!(
                "systemctl reenable --quiet {}",
                NODE.name
            )));
        }
        if start {
            steps.push(Step::Restart(NODE.name));
        }
        steps
    }
}

fn program(facts: &Services) -> &'static str {
    if facts.is_packaged {
        PACKAGED_PROGRAM
    } else {
        COPY
    }
}

fn write_config(observed: &Observed, present: &Setup, wanted: &Setup) -> Vec<Step> {
    let old = observed.text(CONFIG);
    if wanted.has_upstream == present.has_upstream
        && wanted.copies.is_none()
        && wanted.size_cap.is_none()
        && (old.is_some() || wanted.service != Some(Service::Running))
    {
        return Vec::new();
    }
    let base = old.as_deref().unwrap_or(CONFIG_TEXT);
    let mut text = node_config(base, wanted.has_upstream);
    let mut steps = Vec::new();
    if text != base {
        steps.push(Step::Explain(if wanted.has_upstream {
            "make cache.nixos.org, which Nix cannot reach, an upstream of the node"
        } else {
            "let Nix ask cache.nixos.org itself again"
        }));
    }
    for (table, key, value) in [
        ("mesh", "copies", &wanted.copies),
        ("store", "size-cap", &wanted.size_cap),
    ] {
        let Some(value) = value else { continue };
        match with_setting(&text, (table, key), value) {
            Some(edited) => text = edited,
            None => steps.push(Step::LeaveToOwner(format!(
                "set {table}.{key} to \"{value}\" in {CONFIG}, and run this command again"
            ))),
        }
    }
    if old.as_ref() != Some(&text) {
        steps.push(Step::write(CONFIG, text, 0o644));
    }
    steps
}

/// Removes the configuration, unless the operator has changed it or it belongs to the package.
fn remove_config(observed: &Observed) -> Vec<Step> {
    let Some(old) = observed.text(CONFIG) else {
        return Vec::new();
    };
    let text = node_config(&old, false);
    if text == CONFIG_TEXT && !observed.facts.services.is_packaged {
        let dir = Path::new(CONFIG).with_file_name("");
        vec![Step::Remove(CONFIG.into()), Step::RemoveIfEmpty(dir)]
    } else if text != old {
        vec![Step::write(CONFIG, text, 0o644)]
    } else {
        Vec::new()
    }
}

fn copy_program(facts: &Services) -> Vec<Step> {
    if facts.is_packaged {
        return Vec::new();
    }
    let mut steps = Vec::new();
    for name in facts.needed_paths.difference(&facts.roots) {
        steps.push(Step::Link {
            path: Path::new(ROOTS).join(name),
            target: Path::new("/nix/store").join(name),
        });
    }
    if facts.is_copy_current != Some(true) {
        steps.push(Step::CopyProgram(COPY.into()));
    }
    steps
}

fn remove_roots(facts: &Services, kept: &BTreeSet<String>) -> Vec<Step> {
    if kept.is_empty() && !facts.roots.is_empty() {
        return vec![Step::Remove(ROOTS.into())];
    }
    let unneeded = facts.roots.difference(kept);
    unneeded
        .map(|name| Step::Remove(Path::new(ROOTS).join(name)))
        .collect()
}

fn add_user(facts: &Services, manager: ServiceManager) -> Vec<Step> {
    let mut lines = Vec::new();
    if manager == Launchd {
        if !facts.has_data_dir {
            lines.push(format!("install -d -m 700 -o daemon {DATA_DIR}"));
        }
    } else {
        if !facts.has_user {
            lines.push(format!(
                "useradd --system --user-group --home-dir {DATA_DIR} --shell /bin/false {USER}"
            ));
        }
        if facts.is_nix_user == Some(false) {
            lines.push(format!("usermod --append --groups {NIX_GROUP} {USER}"));
        }
    }
    lines.into_iter().map(Step::Run).collect()
}

pub(super) const RELOAD: &str = "systemctl daemon-reload";
const CONFIG_TEXT: &str = include_str!("../../../packaging/config.toml");
