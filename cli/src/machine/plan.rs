//! Computes the ordered steps that take a machine from one [`Setup`] to another. Does no I/O.

use std::path::Path;

use self::nix_conf::HookChange;
use self::services::RELOAD;
use crate::machine::conf::Scope;
use crate::machine::hook::{self, Hook, HookKind};
use crate::machine::observe::Observed;
use crate::machine::service::queue_roots;
use crate::machine::setup::Setup;
use crate::machine::step::Step;
use crate::machine::{build_hook, new_caches};

mod netrc;
mod nix_conf;
mod services;

/// Files and services that Nix's settings name are created before them and removed after them, so Nix always works.
pub(super) fn plan(observed: &Observed, wanted: &Setup) -> Vec<Step> {
    let present = observed.setup();
    let hooks = hooks(observed, &present, wanted);
    let mut steps = services::set_up(observed, &present, wanted);
    for hook in &hooks {
        let text = hook
            .wanted
            .script
            .as_ref()
            .map(|text| services::updated_script(observed, wanted, hook.kind, text));
        if let Some(text) = text
            && hook.present.script.as_ref() != Some(&text)
        {
            steps.push(Step::write(&hook.script, text, 0o755));
        }
    }
    steps.extend(netrc::write(observed, &present, wanted));

    let sources = netrc::name_in_determinate(observed, &present, wanted);
    let variable = hook_variable(observed, &present, wanted);
    let (record, conf) = nix_conf::edit(observed, &present, wanted, &hooks);
    let is_of_user = matches!(observed.scope, Scope::User(_));
    let is_changed = changes_a_file(&sources)
        || netrc::changes_a_source(&present, wanted)
        || changes_a_file(&variable)
        || (changes_a_file(&conf) && !is_of_user);
    let has_reload = variable.contains(&Step::run(RELOAD));
    steps.extend([record, sources, variable, conf].concat());

    steps.extend(netrc::remove(observed, &present, wanted));
    steps.extend(record_new_caches(&present, wanted));
    steps.extend(services::take_down(observed, &present, wanted));
    if let Some(daemon) = &observed.facts.daemon
        && (is_changed || daemon.is_stale)
    {
        if observed.facts.services.needs_reload && !has_reload {
            steps.push(Step::run(RELOAD));
        }
        steps.push(Step::RestartDaemon(daemon.restart_command.clone()));
    }
    for hook in hooks {
        if hook.present.script.is_some() && hook.wanted.script.is_none() {
            steps.push(Step::RemoveScript {
                path: hook.script,
                setting: hook.kind.setting,
            });
        }
    }
    if observed.facts.services.has_queue_roots && present.queues_builds() && !wanted.queues_builds()
    {
        steps.push(Step::Remove(queue_roots()));
    }
    steps
}

fn hooks<'a>(observed: &Observed, present: &'a Setup, wanted: &'a Setup) -> Vec<HookChange<'a>> {
    let Some(conf) = observed.scope.conf_file() else {
        return Vec::new();
    };
    let change = |kind: &'static HookKind, of: fn(&Setup) -> &Hook| HookChange {
        kind,
        script: kind.script_beside(conf),
        present: of(present),
        wanted: of(wanted),
    };
    vec![
        change(&hook::PUSH, |setup| &setup.push_hook),
        change(&build_hook::KIND, |setup| &setup.build_hook.hook),
        change(&hook::JOB, |setup| &setup.job_hook),
    ]
}

fn hook_variable(observed: &Observed, present: &Setup, wanted: &Setup) -> Vec<Step> {
    let Scope::System(conf) = &observed.scope else {
        return Vec::new();
    };
    let file = Path::new(build_hook::DROP_IN);
    match (
        present.build_hook.has_variable,
        wanted.build_hook.has_variable,
    ) {
        (false, true) => {
            let text = build_hook::drop_in(&build_hook::KIND.script_beside(conf.path()));
            vec![Step::write(file, text, 0o644), Step::run(RELOAD)]
        }
        (true, false) => vec![
            Step::Remove(file.to_owned()),
            Step::RemoveIfEmpty(file.with_file_name("")),
            Step::run(RELOAD),
        ],
        (false, false) | (true, true) => Vec::new(),
    }
}

fn record_new_caches(present: &Setup, wanted: &Setup) -> Option<Step> {
    if present.new_caches == wanted.new_caches {
        return None;
    }
    Some(match &wanted.new_caches {
        Some(new_caches) => Step::write(new_caches::FILE, new_caches.render(), 0o644),
        None => Step::Remove(new_caches::DIR.into()),
    })
}

fn changes_a_file(steps: &[Step]) -> bool {
    steps.iter().any(|step| {
        matches!(
            step,
            Step::Write { .. } | Step::EditConf(_) | Step::Link { .. } | Step::Remove(_)
        )
    })
}
