//! A property test of the machine's setup under random commands, changes of the node, manual edits, and kills.

use std::collections::BTreeSet;
use std::path::Path;

use attic_store::CacheName;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::world::{CONF, NETRC, STORE, World};
use crate::machine::build_hook::BuildHook;
use crate::machine::caches::NodeCaches;
use crate::machine::hook::Hook;
use crate::machine::netrc::Login;
use crate::machine::setup::{Service, Setup};
use crate::machine::step::Step;
use crate::nix_conf::Substituter;

#[derive(Clone, Copy, Debug)]
enum Verb {
    Install { push: bool, follows: Option<bool> },
    Uninstall,
    Use(usize),
    Unuse(usize),
    BuildOnce { is_on: bool, has_variable: bool },
    StartJob(usize),
    FinishJob,
    Follow,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    /// With a number, the first try is killed after that many steps.
    Run(Verb, Option<usize>),
    Create,
    Destroy(usize),
    Rotate(usize),
    Retire(usize),
    ListenOn(u16),
    /// The owner adds a line after that many.
    Edit(usize),
}

impl Verb {
    /// The number of times that the command locks the machine.
    fn phases(self) -> usize {
        if matches!(self, Verb::Install { .. } | Verb::Uninstall) {
            2
        } else {
            1
        }
    }

    fn change(self, phase: usize, node: &NodeCaches, wanted: &mut Setup) {
        let cache = |index: usize| &node.caches[index % node.caches.len()];
        let is_abandoned = |_: &str| true;
        match (self, phase) {
            (Verb::Install { .. }, 0) => wanted.service = Some(Service::Running),
            (Verb::Install { push, follows }, _) => {
                node.correct(wanted, is_abandoned);
                node.install(wanted, STORE, wanted.new_caches.is_none(), follows);
                if push {
                    wanted.push_hook = Hook::running("push".to_owned());
                    wanted.pusher = Some(cache(0).name.clone());
                }
            }
            (Verb::Uninstall, 0) => {
                wanted.clear_nix();
                wanted.netrcs[0].set(Login::Machine, HOST, None);
            }
            (Verb::Uninstall, _) => wanted.service = Some(Service::Purged),
            (Verb::Use(index), _) => {
                wanted.use_cache(&cache(index).name, &cache(index).substituter);
                wanted.has_current_defaults = true;
                node.correct(wanted, is_abandoned);
                wanted.netrcs[0].set(Login::Machine, HOST, Some("of-the-machine"));
            }
            (Verb::Unuse(index), _) => {
                for url in wanted.urls(&cache(index).name) {
                    wanted.unuse_cache(&cache(index).name, &url);
                }
            }
            (Verb::BuildOnce { is_on: false, .. }, _) => wanted.build_hook = BuildHook::default(),
            (Verb::BuildOnce { has_variable, .. }, _) => {
                let hook = Hook::running("build".to_owned());
                wanted.build_hook = BuildHook { hook, has_variable };
            }
            (Verb::StartJob(index), _) => {
                wanted.job_caches = job_caches(index);
                wanted.job_hook = Hook::running("job".to_owned());
                wanted.netrcs[0].set(Login::Job, HOST, Some("of-the-job"));
            }
            (Verb::FinishJob, _) => wanted.end_job(),
            (Verb::Follow, _) => {
                node.correct(wanted, is_abandoned);
                node.follow(wanted, STORE);
            }
        }
    }
}

fn job_caches(last: usize) -> Vec<Substituter> {
    let cache = |index| Substituter {
        url: format!("https://ci.example/job{index}"),
        public_keys: vec![format!("job{index}:AAAA")],
    };
    (0..=last).map(cache).collect()
}

/// A simulated machine, and what its operator expects of it.
struct Trial {
    world: World,
    /// nix.conf as it would be without us.
    own_lines: Vec<String>,
    agreed: BTreeSet<CacheName>,
    is_installed: bool,
    follows: bool,
    job: Option<usize>,
    made: usize,
}

impl Trial {
    fn happen(&mut self, event: Event) {
        let count = self.world.node.caches.len();
        self.made += 1;
        match event {
            Event::Run(verb, killed_after) => {
                if let Some(steps) = killed_after {
                    self.run(verb, steps);
                }
                self.run_to_end(verb);
                self.expect(verb);
            }
            Event::Create => {
                self.world.create(&format!("cache{}", self.made));
                if self.follows {
                    self.agreed
                        .insert(self.world.node.caches[count].name.clone());
                }
            }
            Event::Destroy(index) if index % count != 0 => {
                self.agreed
                    .remove(&self.world.node.caches.remove(index % count).name);
            }
            Event::Destroy(_) => {}
            Event::Rotate(index) => self.world.rotate(index % count),
            Event::Retire(index) => self.world.retire(index % count),
            Event::ListenOn(port) => self.world.listen_on(port),
            Event::Edit(position) => self.edit(position),
        }
        self.run_to_end(Verb::Follow);
    }

    /// Returns the steps that were taken.
    fn run(&mut self, verb: Verb, steps_max: usize) -> Vec<Step> {
        let mut taken = Vec::new();
        for phase in 0..verb.phases() {
            let world = &self.world;
            let steps = world.plan(|wanted| verb.change(phase, &world.node, wanted));
            let is_of_service = matches!(
                (verb, phase),
                (Verb::Install { .. }, 0) | (Verb::Uninstall, 1)
            );
            for step in steps {
                if taken.len() == steps_max {
                    return taken;
                }
                if !(is_of_service && matches!(step, Step::RestartDaemon(_))) {
                    self.world.take(&step);
                    taken.push(step);
                }
            }
        }
        taken
    }

    fn run_to_end(&mut self, verb: Verb) {
        let steps = self.run(verb, usize::MAX);
        let restarts = steps
            .iter()
            .filter(|step| matches!(step, Step::RestartDaemon(_)));
        assert!(restarts.count() <= 1, "{steps:?}");
        assert_eq!(self.run(verb, usize::MAX), [], "a second {verb:?}");
    }

    fn expect(&mut self, verb: Verb) {
        let caches = &self.world.node.caches;
        let name = |index: usize| caches[index % caches.len()].name.clone();
        match verb {
            Verb::Install { follows, .. } => {
                if !self.is_installed {
                    self.agreed
                        .extend(caches.iter().map(|cache| cache.name.clone()));
                }
                self.is_installed = true;
                self.follows = follows.unwrap_or(self.follows);
            }
            Verb::Uninstall => {
                self.agreed.clear();
                self.is_installed = false;
                self.follows = false;
            }
            Verb::Use(index) => drop(self.agreed.insert(name(index))),
            Verb::Unuse(index) => drop(self.agreed.remove(&name(index))),
            Verb::StartJob(index) => self.job = Some(index),
            Verb::FinishJob => self.job = None,
            Verb::BuildOnce { .. } | Verb::Follow => {}
        }
    }

    /// Adds a line anywhere, also between our markers.
    fn edit(&mut self, position: usize) {
        let text = self.world.text(CONF);
        let mut lines: Vec<&str> = text.split_inclusive('\n').collect();
        let mut position = position % (lines.len() + 1);
        if self
            .own_lines
            .last()
            .is_some_and(|last| !last.ends_with('\n'))
        {
            position = 0;
        }
        let before = lines[..position]
            .iter()
            .filter(|line| self.is_own(line))
            .count();
        let line = format!("cores = {}\n", self.made);
        lines.insert(position, &line);
        self.world.put(Path::new(CONF), Some(lines.concat().into()));
        self.own_lines.insert(before, line);
    }

    fn is_own(&self, line: &str) -> bool {
        self.own_lines.iter().any(|own| own.trim() == line.trim())
    }

    fn check(&self) {
        let text = self.world.text(CONF);
        let kept = text.lines().filter(|line| self.is_own(line)).map(str::trim);
        assert!(
            kept.eq(self.own_lines.iter().map(|line| line.trim())),
            "{text}"
        );

        let caches = self.world.node.caches.iter();
        let mut used: Vec<Substituter> = caches
            .filter(|cache| self.agreed.contains(&cache.name))
            .map(|cache| cache.substituter.clone())
            .collect();
        used.extend(self.job.into_iter().flat_map(job_caches));
        let keys = used
            .iter()
            .flat_map(|cache| cache.public_keys.clone())
            .collect();
        assert_eq!(
            self.world.loaded_words("extra-trusted-public-keys"),
            keys,
            "{text}"
        );
        let urls = used.into_iter().map(|cache| cache.url).collect();
        assert_eq!(
            self.world.loaded_words("extra-substituters"),
            urls,
            "{text}"
        );
    }
}

fn event() -> impl Strategy<Value = Event> {
    let index = || 0..4usize;
    let verb = prop_oneof![
        3 => any::<(bool, Option<bool>)>().prop_map(|(push, follows)| Verb::Install { push, follows }),
        1 => Just(Verb::Uninstall),
        2 => index().prop_map(Verb::Use),
        2 => index().prop_map(Verb::Unuse),
        2 => any::<(bool, bool)>().prop_map(|(is_on, has_variable)| Verb::BuildOnce { is_on, has_variable }),
        1 => index().prop_map(Verb::StartJob),
        1 => Just(Verb::FinishJob),
        1 => Just(Verb::Follow),
    ];
    prop_oneof![
        8 => (verb, prop::option::of(0..16usize)).prop_map(|(verb, kill)| Event::Run(verb, kill)),
        2 => Just(Event::Create),
        1 => index().prop_map(Event::Destroy),
        2 => index().prop_map(Event::Rotate),
        2 => index().prop_map(Event::Retire),
        1 => (7000..7003u16).prop_map(Event::ListenOn),
        2 => (0..40usize).prop_map(Event::Edit),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn nix_trusts_what_the_owner_agreed_to_and_all_can_be_undone(
        conf in prop::sample::select(&["", "sandbox = true\n", "# mine\r\nmax-jobs = 2\r\n", "max-jobs = 2"][..]),
        netrc in prop::option::of(Just("machine example.org login me password mine")),
        events in prop::collection::vec(event(), 0..24),
    ) {
        let mut trial = Trial {
            world: World::new(conf),
            own_lines: conf.split_inclusive('\n').map(str::to_owned).collect(),
            agreed: BTreeSet::new(),
            is_installed: false,
            follows: false,
            job: None,
            made: 0,
        };
        trial.world.put(Path::new(NETRC), netrc.map(Into::into));
        let mut first = trial.world.files.clone();
        for event in events {
            trial.happen(event);
            trial.check();
        }
        trial.run_to_end(Verb::FinishJob);
        trial.run_to_end(Verb::Uninstall);
        first.insert(CONF.into(), trial.own_lines.concat().into());
        prop_assert_eq!(trial.world.text(CONF), trial.own_lines.concat());
        prop_assert_eq!(trial.world.files, first);
    }
}

const HOST: &str = "127.0.0.1";
