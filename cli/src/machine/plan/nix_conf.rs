//! Plans the edit of our blocks in nix.conf, and of the record, which has a copy of them. The node reports a line that
//! is lost from nix.conf, and `attic-node install` restores it.

use std::path::{Path, PathBuf};

use attic_node_core::config::nix_conf::installed::RECORD;

use crate::machine::conf::ConfScope;
use crate::machine::hook::{self, HookKindConstants, HookState};
use crate::machine::netrc_file::{self, NetrcFile};
use crate::machine::observe::MachineSnapshot;
use crate::machine::setup::MachineSetup;
use crate::machine::step::{ConfEdit, SetupStep};
use crate::machine::unit::NODE;
use crate::machine::{allowed_users, blocks};
use crate::nix_conf::{NixConf, node_url};

pub(super) struct HookChange<'a> {
    pub(super) kind: &'static HookKindConstants,
    pub(super) script: PathBuf,
    pub(super) current: &'a HookState,
    pub(super) desired: &'a HookState,
}

impl HookChange<'_> {
    fn write_lines(&self, conf: &mut NixConf) {
        let setting = self.kind.setting;
        let more_lines = self.kind.more_lines;
        let lines = format!("{setting} = {}\n{more_lines}", self.script.display());
        conf.set_last_settings(&self.kind.block, &lines);
    }
}

/// Returns the steps that update the record, and those that update nix.conf. The former must run first: if this program
/// were killed in between, a line that it had removed from nix.conf on purpose would otherwise count as lost.
pub(super) fn edit(
    observed: &MachineSnapshot,
    current: &MachineSetup,
    desired: &MachineSetup,
    hooks: &[HookChange],
) -> (Vec<SetupStep>, Vec<SetupStep>) {
    let Some(path) = observed.scope.conf_file() else {
        return (Vec::new(), Vec::new());
    };
    let mut conf = observed.conf();
    set_caches(&mut conf, current, desired);
    set_hooks(&mut conf, current, desired, hooks);
    set_netrc_file(&mut conf, current, desired);
    // If the node's service needs the Nix daemon and `allowed-users` excludes its account, the account is added there.
    match desired.needs_daemon {
        Some(true) if observed.system.is_service_excluded => allowed_users::add_service(&mut conf),
        Some(false) => allowed_users::remove_service(&mut conf),
        Some(true) | None => {}
    }
    let mut recording = Vec::new();
    if matches!(observed.scope, ConfScope::System(_)) {
        set_defaults(&mut conf, current, desired);
        recording = write_record(observed, render_record(observed, &conf, desired, hooks));
    }
    let mut steps = Vec::new();
    if conf.render().as_deref() != observed.bytes(path) {
        // Nix caches narinfos for a month, with the signatures that they had then. They are cleared first: the node has
        // the new keys already, and if this run were killed after the edit, the next would see no change.
        steps.extend(forget_narinfos(current, desired));
        steps.push(write_step(observed, path, &mut conf));
    }
    let warnings = conf.warnings().iter();
    steps.extend(warnings.map(|warning| SetupStep::Warn(format!("{}: {warning}", path.display()))));
    (recording, steps)
}

/// The record's text; `None` if it is empty, or `install` has not run. Lost caches and hooks stay in it, so that they
/// can be restored. A CI job's temporary lines are left out, as is a cache that lacks its URL or key (`is_complete`).
fn render_record(
    observed: &MachineSnapshot,
    conf: &NixConf,
    desired: &MachineSetup,
    hooks: &[HookChange],
) -> Option<Vec<u8>> {
    // `install` leaves two traces: the node's enabled service, and `new_caches`, the choice about future caches.
    if desired.new_caches.is_none() && !observed.system.services.of(&NODE).is_enabled {
        return None;
    }
    let mut record = NixConf::parse(Some(""));
    let mut caches = desired.lost_caches.clone();
    for cache in desired.caches.iter().filter(|cache| cache.is_complete()) {
        caches.retain(|(name, lost)| !cache.matches(name, &lost.url));
        caches.push((cache.name.clone(), cache.substituter.clone()));
    }
    caches.sort_by(|one, other| (&one.0, &one.1.url).cmp(&(&other.0, &other.1.url)));
    for (name, substituter) in &caches {
        record.add(name, substituter);
    }
    blocks::set_defaults(&mut record, desired.is_offline);
    for hook in hooks {
        if hook.desired.is_desired() && hook.kind.script_name != hook::JOB.script_name {
            hook.write_lines(&mut record);
        }
    }
    if allowed_users::has_service(conf) {
        allowed_users::add_service(&mut record);
    }
    let mut text = record.render().filter(|text| !text.is_empty())?;
    // The operator's own hook, which calls ours, is recorded too, so that ours does not count as lost.
    if let Some(other) = &observed.system.chained_hook
        && desired.push_hook.is_desired()
    {
        text.extend(format!("{} = {other}\n", hook::SETTING).into_bytes());
    }
    Some(text)
}

fn write_record(observed: &MachineSnapshot, text: Option<Vec<u8>>) -> Vec<SetupStep> {
    match text {
        _ if text.as_deref() == observed.bytes(RECORD) => Vec::new(),
        Some(text) => {
            let text = String::from_utf8_lossy(&text);
            vec![SetupStep::write(RECORD, text, 0o644)]
        }
        None => SetupStep::remove_with_dir(RECORD),
    }
}

fn set_caches(conf: &mut NixConf, current: &MachineSetup, desired: &MachineSetup) {
    for cache in &current.caches {
        if !desired.has(cache) {
            conf.remove(&cache.name, &cache.substituter.url);
        }
    }
    for cache in &desired.caches {
        if !current.caches.contains(cache) {
            conf.add(&cache.name, &cache.substituter);
        }
    }
    if desired.job_caches != current.job_caches {
        blocks::set_job_caches(conf, &desired.job_caches);
    }
}

/// Adds and removes our hooks' lines. `queue_hook` is a script that the operator names by hand, so it is never added.
fn set_hooks(
    conf: &mut NixConf,
    current: &MachineSetup,
    desired: &MachineSetup,
    hooks: &[HookChange],
) {
    if let Some(script) = &current.queue_hook
        && desired.queue_hook.is_none()
    {
        conf.remove_setting(hook::SETTING, script);
    }
    for hook in hooks.iter().filter(|hook| hook.desired != hook.current) {
        if !hook.desired.is_set {
            conf.set_settings(&hook.kind.block, None);
            conf.remove_setting(hook.kind.setting, &hook.script.display().to_string());
        } else if !hook.current.is_set || hook.current.is_lost {
            hook.write_lines(conf);
        }
    }
}

/// Points `netrc-file` to the netrc next to the user's nix.conf while that has tokens for private caches (`is_named`).
fn set_netrc_file(conf: &mut NixConf, current: &MachineSetup, desired: &MachineSetup) {
    for (old, new) in current.netrcs.iter().zip(&desired.netrcs) {
        if matches!(new.file, NetrcFile::BesideUserConf(_)) && new.is_named != old.is_named {
            let line = format!("netrc-file = {}\n", new.file.path().display());
            conf.set_settings(&netrc_file::BLOCK, new.is_named.then_some(&line));
        }
    }
}

/// Rewrites the block of settings that all caches need, such as a short time for which Nix remembers a miss. That is
/// due if an outdated block is to be updated, `is_offline` changes, or the first cache comes or the last one goes.
/// Without regular caches, the block comes and goes with those of a CI job.
fn set_defaults(conf: &mut NixConf, current: &MachineSetup, desired: &MachineSetup) {
    let is_due = (desired.has_current_defaults && !current.has_current_defaults)
        || desired.is_offline != current.is_offline
        || desired.caches.is_empty() != current.caches.is_empty()
        || (desired.caches.is_empty() && desired.job_caches != current.job_caches);
    if is_due {
        blocks::set_defaults(conf, desired.is_offline);
    }
}

/// Clears Nix's cached narinfos for each node that has a cache which is new, or has a new URL or new keys.
fn forget_narinfos(current: &MachineSetup, desired: &MachineSetup) -> Option<SetupStep> {
    let mut nodes = Vec::new();
    for cache in &desired.caches {
        let substituter = &cache.substituter;
        let mut old = current.caches.iter();
        if old.all(|old| old.substituter != *substituter) {
            nodes.push(node_url(&substituter.url).to_owned());
        }
    }
    nodes.dedup();
    (!nodes.is_empty()).then_some(SetupStep::ForgetNarinfos(nodes))
}

/// The step that writes `conf`. In container images nix.conf is a symlink into the read-only store, so a file replaces
/// it and notes its target (`former_link`). The link is restored once the file, without that note, equals the target.
fn write_step(observed: &MachineSnapshot, path: &Path, conf: &mut NixConf) -> SetupStep {
    let link = observed.system.conf_link.as_deref();
    if link.is_some() {
        blocks::set_former_link(conf, link);
    } else if let Some(target) = blocks::former_link(conf) {
        let mut bare = conf.clone();
        blocks::set_former_link(&mut bare, None);
        if bare.render().as_deref() == observed.bytes(&target) {
            let path = path.to_owned();
            return SetupStep::Link { path, target };
        }
        // If none of our lines remain, the note goes too, although the file differs from the target.
        if !bare.has_blocks() {
            *conf = bare;
        }
    }
    SetupStep::EditConf(ConfEdit {
        path: path.to_owned(),
        old: observed.bytes(path).map(<[u8]>::to_vec),
        new: conf.render(),
        replaces_link: link.is_some(),
        is_of_user: matches!(observed.scope, ConfScope::User(_)),
    })
}
