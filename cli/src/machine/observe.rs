//! Takes a snapshot of a machine's files and system state, and derives its current [`Setup`] from that.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use attic_node_core::nix_conf::installed::RECORD;
use attic_node_core::nix_conf::syntax::lines;

use crate::exit::{CliError, Result};
use crate::files;
use crate::machine::build_hook::{self, BuildHook};
use crate::machine::conf::Scope;
use crate::machine::facts::Facts;
use crate::machine::hook::{self, Hook, HookKind};
use crate::machine::netrc::Netrc;
use crate::machine::netrc_file::{self, DETERMINATE_CONFIG, NetrcFile};
use crate::machine::new_caches::{self, NewCaches};
use crate::machine::service::{CONFIG, DATA_DROP_IN};
use crate::machine::setup::{Setup, Tokens, UsedCache};
use crate::machine::{blocks, offline, unit};
use crate::nix_conf::NixConf;

/// All that a plan depends on.
pub(super) struct Observed {
    pub(super) scope: Scope,
    pub(super) facts: Facts,
    /// The contents of our files, where they exist.
    files: BTreeMap<PathBuf, Vec<u8>>,
}

impl Observed {
    pub(super) fn now(scope: Scope) -> Result<Observed> {
        let facts = Facts::gather(&scope);
        Observed::read(scope, facts, files::read)
    }

    pub(super) fn read(
        scope: Scope,
        facts: Facts,
        read: impl Fn(&Path) -> io::Result<Option<Vec<u8>>>,
    ) -> Result<Observed> {
        let mut observed = Observed {
            scope,
            facts,
            files: BTreeMap::new(),
        };
        for path in observed.paths() {
            if let Some(contents) = read(&path).map_err(CliError::file("read", &path))? {
                observed.files.insert(path, contents);
            }
        }
        if let Some(target) = blocks::former_link(&observed.conf())
            && let Ok(Some(contents)) = read(&target)
        {
            observed.files.insert(target, contents);
        }
        Ok(observed)
    }

    fn paths(&self) -> Vec<PathBuf> {
        let mut paths: Vec<PathBuf> = self.facts.netrcs.iter().map(NetrcFile::path).collect();
        paths.extend(self.scope.conf_file().map(Path::to_owned));
        paths.extend(
            self.scope
                .conf_file()
                .map(|conf| hook::JOB.script_beside(conf)),
        );
        if self.facts.netrcs.contains(&NetrcFile::Determinate) {
            paths.push(DETERMINATE_CONFIG.into());
        }
        if let Scope::System(conf) = &self.scope {
            let hooks = [hook::PUSH, build_hook::KIND];
            paths.extend(hooks.map(|kind| kind.script_beside(conf.path())));
            paths.extend([CONFIG, build_hook::DROP_IN, DATA_DROP_IN].map(PathBuf::from));
            paths.extend([new_caches::FILE, RECORD].map(PathBuf::from));
            if let Some(manager) = self.facts.services.manager {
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

    pub(super) fn setup(&self) -> Setup {
        let conf = self.conf();
        let netrcs = self.facts.netrcs.iter();
        let setup = Setup {
            caches: caches_in(&conf),
            netrcs: netrcs.map(|file| self.tokens(file, &conf)).collect(),
            job_caches: blocks::job_caches(&conf),
            job_hook: self.hook(&hook::JOB, &conf),
            ..Setup::default()
        };
        let Scope::System(file) = &self.scope else {
            return setup;
        };
        let has_upstream = self
            .text(CONFIG)
            .is_some_and(|text| offline::node_config(&text, false) != text);
        // The node's configuration records the offline mode even while nix.conf has no cache.
        let is_offline = has_upstream || blocks::is_offline(&conf);
        let mut with_defaults = conf.clone();
        blocks::set_defaults(&mut with_defaults, is_offline);
        let manager = self.facts.services.manager;
        let pusher = manager.and_then(|manager| self.text(unit::PUSHER.file(manager)));
        let record = NixConf::parse(self.bytes(RECORD));
        let mut lost_caches = record.substituters();
        lost_caches.retain(|(name, lost)| {
            let mut whole = setup.caches.iter().filter(|cache| cache.is_whole());
            !whole.any(|cache| cache.is(name, &lost.url))
        });
        let mut push_hook = self.hook(&hook::PUSH, &conf);
        // Released versions kept no record of the lines, so a lost hook is inferred from its script and its service.
        push_hook.is_lost |= !push_hook.is_set && push_hook.script.is_some() && pusher.is_some();
        Setup {
            lost_caches,
            has_current_defaults: with_defaults.render() == conf.render(),
            is_offline,
            has_upstream,
            push_hook,
            push_filter: pusher.as_deref().map(unit::filter_in).unwrap_or_default(),
            pusher: pusher.and_then(|text| unit::cache_in(&text)),
            queue_hook: self.queue_hook(file.path()),
            build_hook: BuildHook {
                hook: self.hook(&build_hook::KIND, &conf),
                has_variable: self.bytes(build_hook::DROP_IN).is_some(),
            },
            new_caches: self
                .text(new_caches::FILE)
                .and_then(|text| NewCaches::parse(&text)),
            ..setup
        }
    }

    fn hook(&self, kind: &HookKind, conf: &NixConf) -> Hook {
        let Some(file) = self.scope.conf_file() else {
            return Hook::default();
        };
        let script = kind.script_beside(file);
        let value = script.display().to_string();
        let is_set = conf.has_setting(kind.setting, &value);
        let has_more_lines = lines(kind.more_lines.as_bytes()).all(|line| {
            line.setting()
                .is_none_or(|(name, value)| conf.has_setting(name, &value.join(" ")))
        });
        let is_recorded = NixConf::parse(self.bytes(RECORD)).has_setting(kind.setting, &value);
        Hook {
            script: self.text(&script),
            is_set,
            is_lost: is_recorded && !(is_set && has_more_lines),
        }
    }

    fn queue_hook(&self, conf: &Path) -> Option<String> {
        let script = self.facts.queue_hook.clone()?;
        let own = [hook::PUSH, hook::JOB].map(|kind| kind.script_beside(conf));
        if own.contains(&PathBuf::from(&script)) {
            return None;
        }
        Some(script)
    }

    fn tokens(&self, file: &NetrcFile, conf: &NixConf) -> Tokens {
        Tokens {
            file: file.clone(),
            entries: self.netrc(file).entries(),
            is_named: match file {
                NetrcFile::Named(_) => true,
                NetrcFile::Beside(_) => !conf.settings(&netrc_file::BLOCK).is_empty(),
                NetrcFile::Determinate => netrc_file::is_source_in(self.bytes(DETERMINATE_CONFIG)),
            },
        }
    }
}

fn caches_in(conf: &NixConf) -> Vec<UsedCache> {
    let mut caches = Vec::new();
    for (name, substituter) in conf.substituters() {
        caches.push(UsedCache {
            is_tidy: !conf.clone().add(&name, &substituter),
            name,
            substituter,
        });
    }
    caches
}
