//! Takes a snapshot of a machine's files and system state, and derives its current [`MachineSetup`] from that.
//!
//! [`RECORD`] is a saved copy of our lines in nix.conf. A cache or hook that is only there is *lost*: something else,
//! such as a Nix upgrade, has removed it.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use attic_node_core::auto_push::policy::packages_only;
use attic_node_core::config::nix_conf::installed::RECORD;
use attic_node_core::config::nix_conf::syntax::lines;

use crate::exit::{CliError, Result};
use crate::files;
use crate::machine::build_hook::{self, BuildHookSetup};
use crate::machine::conf::ConfScope;
use crate::machine::hook::{self, HookKindConstants, HookState};
use crate::machine::netrc::Netrc;
use crate::machine::netrc_file::{self, DETERMINATE_CONFIG, NetrcFile};
use crate::machine::new_caches::{self, NewCachePolicy};
use crate::machine::service::{CONFIG, DATA_DROP_IN};
use crate::machine::setup::{MachineSetup, NetrcTokens, UsedCache};
use crate::machine::system_state::SystemState;
use crate::machine::{blocks, offline, unit};
use crate::nix_conf::NixConf;

/// The input from which the steps to a desired setup are planned, without further I/O.
pub(super) struct MachineSnapshot {
    pub(super) scope: ConfScope,
    pub(super) system: SystemState,
    /// The contents of our files, where they exist.
    files: BTreeMap<PathBuf, Vec<u8>>,
}

impl MachineSnapshot {
    pub(super) fn take(scope: ConfScope) -> Result<Self> {
        let system = SystemState::gather(&scope);
        Self::read(scope, system, files::read)
    }

    pub(super) fn read(
        scope: ConfScope,
        system: SystemState,
        read: impl Fn(&Path) -> io::Result<Option<Vec<u8>>>,
    ) -> Result<Self> {
        let mut observed = Self {
            scope,
            system,
            files: BTreeMap::new(),
        };
        for path in observed.paths() {
            if let Some(contents) = read(&path).map_err(CliError::file("read", &path))? {
                observed.files.insert(path, contents);
            }
        }
        // If we have replaced a link at nix.conf by a file, the plan needs the link's target to restore it.
        if let Some(target) = blocks::former_link(&observed.conf())
            && let Ok(Some(contents)) = read(&target)
        {
            observed.files.insert(target, contents);
        }
        Ok(observed)
    }

    fn paths(&self) -> Vec<PathBuf> {
        let mut paths: Vec<PathBuf> = self.system.netrcs.iter().map(NetrcFile::path).collect();
        if let Some(conf) = self.scope.conf_file() {
            paths.extend([conf.to_owned(), hook::JOB.script_path(conf)]);
        }
        if self.system.netrcs.contains(&NetrcFile::Determinate) {
            paths.push(DETERMINATE_CONFIG.into());
        }
        if let ConfScope::System(conf) = &self.scope {
            let hooks = [hook::PUSH, build_hook::KIND];
            paths.extend(hooks.map(|kind| kind.script_path(conf.path())));
            paths.extend([CONFIG, build_hook::DROP_IN, DATA_DROP_IN].map(PathBuf::from));
            paths.extend([new_caches::FILE, RECORD, packages_only::FILE].map(PathBuf::from));
            if let Some(manager) = self.system.services.manager {
                paths.extend(unit::ALL.map(|unit| unit.file(manager)));
            }
        }
        paths
    }

    pub(super) fn bytes(&self, path: impl AsRef<Path>) -> Option<&[u8]> {
        self.files.get(path.as_ref()).map(Vec::as_slice)
    }

    pub(super) fn text(&self, path: impl AsRef<Path>) -> Option<String> {
        Some(String::from_utf8_lossy(self.bytes(path)?).into_owned())
    }

    pub(super) fn conf(&self) -> NixConf {
        NixConf::parse(self.scope.conf_file().and_then(|path| self.bytes(path)))
    }

    pub(super) fn netrc(&self, file: &NetrcFile) -> Netrc {
        Netrc(self.bytes(file.path()).map(<[u8]>::to_vec))
    }

    /// Derives the current setup. Services, their hooks and `RECORD` exist only if `scope` is the system's nix.conf.
    pub(super) fn setup(&self) -> MachineSetup {
        let conf = self.conf();
        let netrcs = self.system.netrcs.iter();
        let setup = MachineSetup {
            caches: caches_in(&conf),
            netrcs: netrcs.map(|file| self.tokens(file, &conf)).collect(),
            job_caches: blocks::job_caches(&conf),
            job_hook: self.hook(&hook::JOB, &conf),
            ..MachineSetup::default()
        };
        let ConfScope::System(file) = &self.scope else {
            return setup;
        };
        // Our upstream is in the node's configuration if removing it would change the text.
        let has_upstream = self
            .text(CONFIG)
            .is_some_and(|text| offline::node_config(&text, false) != text);
        // The node's configuration records the offline mode even while nix.conf has no cache.
        let is_offline = has_upstream || blocks::is_offline(&conf);
        let mut with_defaults = conf.clone();
        blocks::set_defaults(&mut with_defaults, is_offline);
        let manager = self.system.services.manager;
        let pusher = manager.and_then(|manager| self.text(unit::PUSHER.file(manager)));
        let record = NixConf::parse(self.bytes(RECORD));
        let mut lost_caches = record.substituters();
        lost_caches.retain(|(name, lost)| {
            let mut complete = setup.caches.iter().filter(|cache| cache.is_complete());
            !complete.any(|cache| cache.matches(name, &lost.url))
        });
        let mut push_hook = self.hook(&hook::PUSH, &conf);
        // Older versions wrote no `RECORD`, so the hook is also lost if it is unset but its script and service exist.
        push_hook.is_lost |= !push_hook.is_set && push_hook.script.is_some() && pusher.is_some();
        MachineSetup {
            lost_caches,
            has_current_defaults: with_defaults.render() == conf.render(),
            is_offline,
            has_upstream,
            push_hook,
            push_filter: pusher.as_deref().map(unit::filter_in).unwrap_or_default(),
            packages_only: self.bytes(packages_only::FILE).map(packages_only::parse),
            pusher: pusher.and_then(|text| unit::cache_in(&text)),
            queue_hook: self.queue_hook(file.path()),
            build_hook: BuildHookSetup {
                hook: self.hook(&build_hook::KIND, &conf),
                // This drop-in sets the hook in the daemon's `NIX_CONFIG`, as some Nix versions ignore it in nix.conf.
                has_variable: self.bytes(build_hook::DROP_IN).is_some(),
            },
            new_caches: self
                .text(new_caches::FILE)
                .and_then(|text| NewCachePolicy::parse(&text)),
            ..setup
        }
    }

    fn hook(&self, kind: &HookKindConstants, conf: &NixConf) -> HookState {
        let Some(file) = self.scope.conf_file() else {
            return HookState::default();
        };
        let script = kind.script_path(file);
        let value = script.display().to_string();
        let is_set = conf.has_setting(kind.setting, &value);
        let has_accompanying_settings = lines(kind.more_lines.as_bytes()).all(|line| {
            line.setting()
                .is_none_or(|(name, value)| conf.has_setting(name, &value.join(" ")))
        });
        let is_recorded = NixConf::parse(self.bytes(RECORD)).has_setting(kind.setting, &value);
        HookState {
            script: self.text(&script),
            is_set,
            is_lost: is_recorded && !(is_set && has_accompanying_settings),
        }
    }

    /// The post-build-hook, if it is a script from `attic-node queue hook` that the operator has set up by hand.
    fn queue_hook(&self, conf: &Path) -> Option<String> {
        let script = self.system.queue_hook.clone()?;
        let own = [hook::PUSH, hook::JOB].map(|kind| kind.script_path(conf));
        (!own.contains(&PathBuf::from(&script))).then_some(script)
    }

    /// The access tokens in a netrc file, and whether Nix or Determinate Nix is configured to read it (`is_named`).
    fn tokens(&self, file: &NetrcFile, conf: &NixConf) -> NetrcTokens {
        NetrcTokens {
            file: file.clone(),
            entries: self.netrc(file).entries(),
            is_named: match file {
                NetrcFile::Named(_) => true,
                NetrcFile::BesideUserConf(_) => !conf.settings(&netrc_file::BLOCK).is_empty(),
                NetrcFile::Determinate => netrc_file::is_source_in(self.bytes(DETERMINATE_CONFIG)),
            },
        }
    }
}

fn caches_in(conf: &NixConf) -> Vec<UsedCache> {
    let mut caches = Vec::new();
    for (name, substituter) in conf.substituters() {
        caches.push(UsedCache {
            // The lines are tidy if writing them again would change nothing.
            is_tidy: !conf.clone().add(&name, &substituter),
            name,
            substituter,
        });
    }
    caches
}
