//! Plans the edit of nix.conf, and of the record of our lines from which `install` restores those that were lost.

use std::path::{Path, PathBuf};

use attic_node_core::nix_conf::installed::RECORD;

use crate::machine::conf::Scope;
use crate::machine::hook::{self, Hook, HookKind};
use crate::machine::netrc_file::{self, NetrcFile};
use crate::machine::observe::Observed;
use crate::machine::setup::Setup;
use crate::machine::step::{ConfEdit, Step};
use crate::machine::unit::NODE;
use crate::machine::{allowed_users, blocks, new_caches};
use crate::nix_conf::{NixConf, node_url};

pub(super) struct HookChange<'a> {
    pub(super) kind: &'static HookKind,
    pub(super) script: PathBuf,
    pub(super) present: &'a Hook,
    pub(super) wanted: &'a Hook,
}

impl HookChange<'_> {
    fn write_lines(&self, conf: &mut NixConf) {
        let HookKind {
            setting,
            more_lines,
            ..
        } = self.kind;
        let lines = format!("{setting} = {}\n{more_lines}", self.script.display());
        conf.set_last_settings(&self.kind.block, &lines);
    }
}

/// Returns the steps for the record of the lines, and those for nix.conf. The record goes first, or a
/// line that a killed command has taken out would count as lost.
pub(super) fn edit(
    observed: &Observed,
    present: &Setup,
    wanted: &Setup,
    hooks: &[HookChange],
) -> (Vec<Step>, Vec<Step>) {
    let Some(path) = observed.scope.conf_file() else {
        return (Vec::new(), Vec::new());
    };
    let mut conf = observed.conf();
    set_caches(&mut conf, present, wanted);
    set_hooks(&mut conf, present, wanted, hooks);
    name_netrc(&mut conf, present, wanted);
    match wanted.needs_daemon {
        Some(true) if observed.facts.is_service_excluded => allowed_users::add_service(&mut conf),
        Some(false) => allowed_users::remove_service(&mut conf),
        Some(true) | None => {}
    }
    let mut recording = Vec::new();
    if matches!(observed.scope, Scope::System(_)) {
        set_defaults(&mut conf, present, wanted);
        recording = write_record(observed, record(observed, &conf, wanted, hooks));
    }
    let mut steps = Vec::new();
    if conf.render().as_deref() != observed.bytes(path) {
        // Nix caches narinfos for a month, with the signatures that they had then. They are cleared first: the node has
        // the new keys already, and after a kill behind the edit the next run would see no change.
        steps.extend(forget_narinfos(present, wanted));
        steps.push(write(observed, path, &mut conf));
    }
    let warnings = conf.warnings().iter();
    steps.extend(warnings.map(|warning| Step::Warn(format!("{}: {warning}", path.display()))));
    (recording, steps)
}

/// The lines that the service expects in Nix's settings; `None` if there are none.
fn record(
    observed: &Observed,
    conf: &NixConf,
    wanted: &Setup,
    hooks: &[HookChange],
) -> Option<Vec<u8>> {
    if wanted.new_caches.is_none() && !observed.facts.services.of(&NODE).is_enabled {
        return None;
    }
    let mut record = NixConf::parse(Some(""));
    let mut caches = wanted.lost_caches.clone();
    for cache in wanted.caches.iter().filter(|cache| cache.is_whole()) {
        caches.retain(|(name, lost)| !cache.is(name, &lost.url));
        caches.push((cache.name.clone(), cache.substituter.clone()));
    }
    caches.sort_by(|one, other| (&one.0, &one.1.url).cmp(&(&other.0, &other.1.url)));
    for (name, substituter) in &caches {
        record.add(name, substituter);
    }
    blocks::set_defaults(&mut record, wanted.is_offline);
    for hook in hooks {
        if hook.wanted.is_wanted() && hook.kind.script_name != hook::JOB.script_name {
            hook.write_lines(&mut record);
        }
    }
    if allowed_users::has_service(conf) {
        allowed_users::add_service(&mut record);
    }
    let mut text = record.render().filter(|text| !text.is_empty())?;
    if let Some(other) = &observed.facts.chained_hook
        && wanted.push_hook.is_wanted()
    {
        text.extend(format!("{} = {other}\n", hook::SETTING).into_bytes());
    }
    Some(text)
}

fn write_record(observed: &Observed, text: Option<Vec<u8>>) -> Vec<Step> {
    match text {
        _ if text.as_deref() == observed.bytes(RECORD) => Vec::new(),
        Some(text) => vec![Step::write(RECORD, String::from_utf8_lossy(&text), 0o644)],
        None => vec![
            Step::Remove(RECORD.into()),
            Step::RemoveIfEmpty(new_caches::DIR.into()),
        ],
    }
}

fn set_caches(conf: &mut NixConf, present: &Setup, wanted: &Setup) {
    for cache in &present.caches {
        if !wanted.has(cache) {
            conf.remove(&cache.name, &cache.substituter.url);
        }
    }
    for cache in &wanted.caches {
        if !present.caches.contains(cache) {
            conf.add(&cache.name, &cache.substituter);
        }
    }
    if wanted.job_caches != present.job_caches {
        blocks::set_job_caches(conf, &wanted.job_caches);
    }
}

fn set_hooks(conf: &mut NixConf, present: &Setup, wanted: &Setup, hooks: &[HookChange]) {
    if let Some(script) = &present.queue_hook
        && wanted.queue_hook.is_none()
    {
        conf.remove_setting(hook::SETTING, script);
    }
    for hook in hooks.iter().filter(|hook| hook.wanted != hook.present) {
        if !hook.wanted.is_set {
            conf.set_settings(&hook.kind.block, None);
            conf.remove_setting(hook.kind.setting, &hook.script.display().to_string());
        } else if !hook.present.is_set || hook.present.is_lost {
            hook.write_lines(conf);
        }
    }
}

fn name_netrc(conf: &mut NixConf, present: &Setup, wanted: &Setup) {
    for (old, new) in present.netrcs.iter().zip(&wanted.netrcs) {
        if matches!(new.file, NetrcFile::Beside(_)) && new.is_named != old.is_named {
            let line = format!("netrc-file = {}\n", new.file.path().display());
            conf.set_settings(&netrc_file::BLOCK, new.is_named.then_some(&line));
        }
    }
}

fn set_defaults(conf: &mut NixConf, present: &Setup, wanted: &Setup) {
    let is_due = (wanted.has_current_defaults && !present.has_current_defaults)
        || wanted.is_offline != present.is_offline
        || wanted.caches.is_empty() != present.caches.is_empty()
        || (wanted.caches.is_empty() && wanted.job_caches != present.job_caches);
    if is_due {
        blocks::set_defaults(conf, wanted.is_offline);
    }
}

fn forget_narinfos(present: &Setup, wanted: &Setup) -> Option<Step> {
    let mut nodes = Vec::new();
    for cache in &wanted.caches {
        let substituter = &cache.substituter;
        if present
            .caches
            .iter()
            .all(|old| old.substituter != *substituter)
        {
            nodes.push(node_url(&substituter.url).to_owned());
        }
    }
    nodes.dedup();
    (!nodes.is_empty()).then_some(Step::ForgetNarinfos(nodes))
}

/// The step that writes `conf`. In a container image, a file replaces the link for as long as it has our lines.
fn write(observed: &Observed, path: &Path, conf: &mut NixConf) -> Step {
    let link = observed.facts.conf_link.as_deref();
    if link.is_some() {
        blocks::set_former_link(conf, link);
    } else if let Some(target) = blocks::former_link(conf) {
        let mut bare = conf.clone();
        blocks::set_former_link(&mut bare, None);
        if bare.render().as_deref() == observed.bytes(&target) {
            let path = path.to_owned();
            return Step::Link { path, target };
        }
        if !bare.has_blocks() {
            *conf = bare;
        }
    }
    Step::EditConf(ConfEdit {
        path: path.to_owned(),
        old: observed.bytes(path).map(<[u8]>::to_vec),
        new: conf.render(),
        replaces_link: link.is_some(),
        is_of_user: matches!(observed.scope, Scope::User(_)),
    })
}
