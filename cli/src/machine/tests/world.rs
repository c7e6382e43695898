//! A simulated machine for the tests of `machine`: files, systemd, a Nix daemon, and a node with caches.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use attic_node_core::nix_conf::syntax::lines;
use attic_store::CacheName;

use crate::machine::build_hook::DROP_IN;
use crate::machine::caches::{NodeCache, NodeCaches};
use crate::machine::conf::{ConfFile, Scope};
use crate::machine::facts::{DaemonFacts, Facts};
use crate::machine::netrc_file::NetrcFile;
use crate::machine::observe::Observed;
use crate::machine::plan::plan;
use crate::machine::service::{COPY, ROOTS};
use crate::machine::service_manager::ServiceManager;
use crate::machine::setup::Setup;
use crate::machine::step::Step;
use crate::machine::unit;
use crate::nix_conf::Substituter;

pub(super) const CONF: &str = "/etc/nix/nix.conf";
pub(super) const NETRC: &str = "/etc/nix/netrc";
pub(super) const STORE: &str = "/nix/store";

pub(super) struct World {
    pub(super) files: BTreeMap<PathBuf, Vec<u8>>,
    pub(super) facts: Facts,
    /// The nix.conf that the daemon has read.
    pub(super) loaded: Vec<u8>,
    pub(super) node: NodeCaches,
    keys_made: u32,
}

impl World {
    pub(super) fn new(conf: &str) -> World {
        let mut facts = Facts {
            daemon: Some(DaemonFacts {
                restart_command: Some("systemctl restart nix-daemon".to_owned()),
                is_stale: false,
            }),
            netrcs: vec![NetrcFile::Named(NETRC.into())],
            ..Facts::default()
        };
        facts.services.manager = Some(ServiceManager::Systemd);
        let mut world = World {
            files: BTreeMap::from([(CONF.into(), conf.into())]),
            facts,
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
            name,
            substituter,
            is_public: true,
            is_shared: true,
            is_tenants: false,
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

    pub(super) fn plan(&self, change: impl FnOnce(&mut Setup)) -> Vec<Step> {
        let scope = Scope::System(ConfFile(CONF.into()));
        let read = |path: &Path| Ok(self.files.get(path).cloned());
        let observed = Observed::read(scope, self.facts.clone(), read).unwrap();
        let mut wanted = observed.setup();
        change(&mut wanted);
        plan(&observed, &wanted)
    }

    pub(super) fn apply(&mut self, change: impl FnOnce(&mut Setup)) -> Vec<Step> {
        let steps = self.plan(change);
        for step in &steps {
            self.take(step);
        }
        steps
    }

    /// Panics if Nix would then call a hook that is missing.
    pub(super) fn take(&mut self, step: &Step) {
        match step {
            Step::Write { path, text, .. } => self.put(path, Some(text.clone().into())),
            Step::EditConf(edit) => {
                self.put(&edit.path, edit.new.clone());
                self.facts.conf_link = None;
            }
            Step::EditNetrc { path, contents, .. } => self.put(path, contents.clone()),
            Step::Link { path, target } if path.starts_with(ROOTS) => {
                let name = target.file_name().unwrap().display().to_string();
                self.facts.services.roots.insert(name);
            }
            Step::Link { path, target } => {
                self.put(path, self.files.get(target).cloned());
                self.facts.conf_link = Some(target.clone());
            }
            Step::CopyProgram(path) => self.put(path, Some(b"program".into())),
            Step::Remove(path) | Step::RemoveScript { path, .. } => {
                self.put(path, None);
                self.files.retain(|file, _| !file.starts_with(path));
                let roots = &mut self.facts.services.roots;
                roots.retain(|name| !Path::new(ROOTS).join(name).starts_with(path));
            }
            Step::Run(line) => self.run(line),
            Step::Restart(name) => {
                let unit = self.facts.services.units.entry(name).or_default();
                unit.is_active = true;
                unit.is_stale = false;
            }
            Step::RestartDaemon(_) => {
                self.loaded = self.files[Path::new(CONF)].clone();
                self.facts.daemon.as_mut().unwrap().is_stale = false;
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
            self.facts.daemon.as_mut().unwrap().is_stale = true;
        }
        if path == Path::new(COPY) {
            self.facts.services.is_copy_current = contents.as_ref().map(|_| true);
        }
        match contents {
            Some(contents) => self.files.insert(path.to_owned(), contents),
            None => self.files.remove(path),
        };
    }

    fn run(&mut self, line: &str) {
        let services = &mut self.facts.services;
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
