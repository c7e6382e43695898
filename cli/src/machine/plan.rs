//! Computes the ordered steps that take a machine from one [`MachineSetup`] to another. Does no I/O.

use self::nix_conf::HookChange;
use self::services::RELOAD;
use crate::machine::conf::ConfScope;
use crate::machine::hook::{self, HookKindConstants, HookState};
use crate::machine::observe::MachineSnapshot;
use crate::machine::service::queue_roots;
use crate::machine::setup::MachineSetup;
use crate::machine::step::SetupStep;
use crate::machine::{build_hook, new_caches};

mod netrc;
mod nix_conf;
mod services;

/// Files and services that Nix's settings name are created before them and removed after them, so Nix always works.
pub(super) fn plan(observed: &MachineSnapshot, desired: &MachineSetup) -> Vec<SetupStep> {
    let current = observed.setup();
    let hooks = hook_changes(observed, &current, desired);
    let mut steps = services::set_up(observed, &current, desired);
    for hook in &hooks {
        let update = |text: &str| services::updated_script(observed, desired, hook.kind, text);
        let text = hook.desired.script.as_deref().map(update);
        if let Some(text) = text
            && hook.current.script.as_ref() != Some(&text)
        {
            steps.push(SetupStep::write(&hook.script, text, 0o755));
        }
    }
    steps.extend(netrc::write(observed, &current, desired));

    // Nix's settings are in Determinate Nix's list of netrc files (`sources`), the daemon's environment and nix.conf.
    // `record` saves a copy of our nix.conf lines, so that they can be restored if something else removes them.
    let sources = netrc::name_in_determinate(observed, &current, desired);
    let variable = plan_hook_variable(observed, &current, desired);
    let (record, conf) = nix_conf::edit(observed, &current, desired, &hooks);
    let is_of_user = matches!(observed.scope, ConfScope::User(_));
    let affects_daemon = has_file_change(&sources)
        || netrc::has_source_change(&current, desired)
        || has_file_change(&variable)
        || (has_file_change(&conf) && !is_of_user);
    let has_systemd_reload = variable.contains(&SetupStep::run(RELOAD));
    steps.extend([record, sources, variable, conf].concat());

    steps.extend(netrc::remove(observed, &current, desired));
    steps.extend(record_new_caches(&current, desired));
    steps.extend(services::take_down(observed, &current, desired));
    // The Nix daemon reads its settings only when it starts. It is stale if it has missed an earlier change.
    if let Some(daemon) = &observed.system.daemon
        && (affects_daemon || daemon.is_stale)
    {
        if observed.system.services.needs_reload && !has_systemd_reload {
            steps.push(SetupStep::run(RELOAD));
        }
        steps.push(SetupStep::RestartDaemon(daemon.restart_command.clone()));
    }
    for hook in hooks {
        if hook.current.script.is_some() && hook.desired.script.is_none() {
            steps.push(SetupStep::RemoveScript {
                path: hook.script,
                setting: hook.kind.setting,
            });
        }
    }
    // Once nothing queues builds for a push, their garbage collector roots can go.
    if observed.system.services.has_queue_roots
        && current.is_queueing_builds()
        && !desired.is_queueing_builds()
    {
        steps.push(SetupStep::Remove(queue_roots()));
    }
    steps
}

fn hook_changes<'a>(
    observed: &MachineSnapshot,
    current: &'a MachineSetup,
    desired: &'a MachineSetup,
) -> Vec<HookChange<'a>> {
    let Some(conf) = observed.scope.conf_file() else {
        return Vec::new();
    };
    let change =
        |kind: &'static HookKindConstants, hook_of: fn(&MachineSetup) -> &HookState| HookChange {
            kind,
            script: kind.script_path(conf),
            current: hook_of(current),
            desired: hook_of(desired),
        };
    vec![
        change(&hook::PUSH, |setup| &setup.push_hook),
        change(&build_hook::KIND, |setup| &setup.build_hook.hook),
        change(&hook::JOB, |setup| &setup.job_hook),
    ]
}

/// Plans the systemd drop-in that sets the build hook in `NIX_CONFIG`, for versions of Nix that ignore it in nix.conf.
fn plan_hook_variable(
    observed: &MachineSnapshot,
    current: &MachineSetup,
    desired: &MachineSetup,
) -> Vec<SetupStep> {
    let ConfScope::System(conf) = &observed.scope else {
        return Vec::new();
    };
    let has_variable = desired.build_hook.has_variable;
    if has_variable == current.build_hook.has_variable {
        return Vec::new();
    }
    let text = build_hook::drop_in(&build_hook::KIND.script_path(conf.path()));
    services::set_drop_in(build_hook::DROP_IN, has_variable.then_some(text))
}

/// Saves whether Nix may use the cluster's future caches, and which caches have been seen.
fn record_new_caches(current: &MachineSetup, desired: &MachineSetup) -> Option<SetupStep> {
    if current.new_caches == desired.new_caches {
        return None;
    }
    Some(match &desired.new_caches {
        Some(new_caches) => SetupStep::write(new_caches::FILE, new_caches.render(), 0o644),
        None => SetupStep::Remove(new_caches::DIR.into()),
    })
}

fn has_file_change(steps: &[SetupStep]) -> bool {
    steps.iter().any(|step| {
        matches!(
            step,
            SetupStep::Write { .. }
                | SetupStep::EditConf(_)
                | SetupStep::Link { .. }
                | SetupStep::Remove(_)
        )
    })
}
