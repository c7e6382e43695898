//! A simulated machine for the tests of `machine`: files, systemd, a Nix daemon, and a node with caches.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use attic_node_core::config::nix_conf::syntax::lines;
use attic_store::CacheName;

use crate::machine::build_hook::DROP_IN;
use crate::machine::caches::{NodeCache, NodeCaches};
use crate::machine::conf::{ConfScope, DaemonConfFile};
use crate::machine::netrc_file::NetrcFile;
use crate::machine::observe::MachineSnapshot;
use crate::machine::plan::plan;
use crate::machine::service::{COPIED_PROGRAM, GC_ROOTS};
use crate::machine::service_manager::ServiceManager;
use crate::machine::setup::MachineSetup;
use crate::machine::step::SetupStep;
use crate::machine::system_state::{DaemonState, SystemState};
use crate::machine::unit;
use crate::nix_conf::Substituter;

pub(super) const CONF: &str = "/etc/nix/nix.conf";
pub(super) const NETRC: &str = "/etc/nix/netrc";
pub(super) const STORE: &str = "/nix/store";

pub(super) struct FakeMachine {
    pub(super) files: BTreeMap<PathBuf, Vec<u8>>,
    pub(super) system: SystemState,
    /// The nix.conf that the daemon has read.
    pub(super) loaded: Vec<u8>,
    pub(super) node: NodeCaches,
    keys_made: u32,
}

impl FakeMachine {
    pub(super) fn new(conf: &str) -> Self {
        let mut system = SystemState {
            daemon: Some(DaemonState {
                restart_command: Some("systemctl restart nix-daemon".to_owned()),
                is_stale: false,
            }),
            netrcs: vec![NetrcFile::Named(NETRC.into())],
            ..SystemState::default()
        };
        system.services.manager = Some(ServiceManager::Systemd);
        let mut world = Self {
            files: BTreeMap::from([(CONF.into(), conf.into())]),
            system,
            loaded: conf.into(),
            node: NodeCaches {
                endpoint: "http://127.0.0.1:7745".parse().unwrap(),
                caches: Vec::new(),
                is_complete: true,
                renamed: Vec::new(),
            },
            keys_made: 0,
        };
        world.create("main");
        world
    }

    pub(super) fn create(&mut self, name: &str) {
        let name: CacheName = name.parse().unwrap();
        let substituter = Substituter {
            url: self.node.endpoint.cache_url(&name).unwrap(),
            public_keys: vec![self.new_key(&name)],
        };
        self.node.caches.push(NodeCache {
            is_team_cache: name.as_str() == "main",
            name,
            substituter,
            is_public: true,
            is_shared: true,
            is_tenant_cache: false,
            store_dir: STORE.to_owned(),
            ended_keys: Vec::new(),
        });
    }

    pub(super) fn rotate(&mut self, index: usize) {
        let name = self.node.caches[index].name.clone();
        let key = self.new_key(&name);
        self.node.caches[index]
            .substituter
            .public_keys
            .insert(0, key);
    }

    pub(super) fn retire(&mut self, index: usize) {
        let cache = &mut self.node.caches[index];
        cache
            .ended_keys
            .extend(cache.substituter.public_keys.split_off(1));
    }

    pub(super) fn listen_on(&mut self, port: u16) {
        self.node.endpoint = format!("http://127.0.0.1:{port}").parse().unwrap();
        for cache in &mut self.node.caches {
            cache.substituter.url = self.node.endpoint.cache_url(&cache.name).unwrap();
        }
    }

    fn new_key(&mut self, name: &CacheName) -> String {
        self.keys_made += 1;
        format!("{name}-{:08x}:AAAA", self.keys_made)
    }

    pub(super) fn text(&self, path: &str) -> String {
        String::from_utf8(self.files[Path::new(path)].clone()).unwrap()
    }

    /// The words of a list that the daemon has read.
    pub(super) fn loaded_words(&self, setting: &str) -> BTreeSet<String> {
        words(&self.loaded, setting)
    }

    pub(super) fn plan(&self, change: impl FnOnce(&mut MachineSetup)) -> Vec<SetupStep> {
        let scope = ConfScope::System(DaemonConfFile(CONF.into()));
        let read = |path: &Path| Ok(self.files.get(path).cloned());
        let observed = MachineSnapshot::read(scope, self.system.clone(), read).unwrap();
        let mut desired = observed.setup();
        change(&mut desired);
        plan(&observed, &desired)
    }

    pub(super) fn apply(&mut self, change: impl FnOnce(&mut MachineSetup)) -> Vec<SetupStep> {
        let steps = self.plan(change);
        for step in &steps {
            self.take(step);
        }
        steps
    }

    /// Panics if Nix would then call a hook that is missing.
    pub(super) fn take(&mut self, step: &SetupStep) {
        match step {
            SetupStep::Write { path, text, .. } => self.put(path, Some(text.clone().into())),
            SetupStep::EditConf(edit) => {
                self.put(&edit.path, edit.new.clone());
                self.system.conf_link = None;
            }
            SetupStep::EditNetrc { path, contents, .. } => self.put(path, contents.clone()),
            SetupStep::Link { path, target } if path.starts_with(GC_ROOTS) => {
                let name = target.file_name().unwrap().display().to_string();
                self.system.services.roots.insert(name);
            }
            SetupStep::Link { path, target } => {
                self.put(path, self.files.get(target).cloned());
                self.system.conf_link = Some(target.clone());
            }
            SetupStep::CopyProgram(path) => self.put(path, Some(b"program".into())),
            SetupStep::Remove(path) | SetupStep::RemoveScript { path, .. } => {
                self.put(path, None);
                self.files.retain(|file, _| !file.starts_with(path));
                let roots = &mut self.system.services.roots;
                roots.retain(|name| !Path::new(GC_ROOTS).join(name).starts_with(path));
            }
            SetupStep::Run(line) => self.run(line),
            SetupStep::Restart(name) => {
                let unit = self.system.services.units.entry(name).or_default();
                unit.is_active = true;
                unit.is_stale = false;
            }
            SetupStep::RestartDaemon(_) => {
                self.loaded = self.files[Path::new(CONF)].clone();
                self.system.daemon.as_mut().unwrap().is_stale = false;
            }
            _ => {}
        }
        for conf in [&self.loaded, &self.files[Path::new(CONF)]] {
            for hook in ["post-build-hook", "build-hook"]
                .map(|name| words(conf, name))
                .iter()
                .flatten()
            {
                assert!(
                    self.files.contains_key(Path::new(hook)),
                    "{hook} is missing after {step:?}"
                );
            }
        }
    }

    pub(super) fn put(&mut self, path: &Path, contents: Option<Vec<u8>>) {
        if path == Path::new(CONF) || (path == Path::new(DROP_IN) && contents.is_some()) {
            self.system.daemon.as_mut().unwrap().is_stale = true;
        }
        if path == Path::new(COPIED_PROGRAM) {
            self.system.services.is_copy_current = contents.as_ref().map(|_| true);
        }
        match contents {
            Some(contents) => self.files.insert(path.to_owned(), contents),
            None => self.files.remove(path),
        };
    }

    fn run(&mut self, line: &str) {
        let services = &mut self.system.services;
        let words: Vec<&str> = line.split(' ').collect();
        let named = unit::ALL
            .map(|unit| unit.name)
            .into_iter()
            .find(|name| words.last() == Some(name));
        match (&words[..], named) {
            (["useradd", ..], _) => services.has_user = true,
            (["userdel", ..], _) => services.has_user = false,
            (["systemctl", "enable" | "reenable", ..], Some(name)) => {
                services.units.entry(name).or_default().is_enabled = true;
            }
            (["systemctl", "disable", ..], Some(name)) => drop(services.units.remove(name)),
            _ => {}
        }
    }
}

fn words(conf: &[u8], setting: &str) -> BTreeSet<String> {
    let mut words = BTreeSet::new();
    for line in lines(conf) {
        if let Some((name, value)) = line.setting()
            && name == setting
        {
            words.extend(value.iter().cloned());
        }
    }
    words
}
