//! A property test of the machine's setup under random commands, changes of the node, manual edits, and kills.

use std::collections::BTreeSet;
use std::path::Path;

use attic_store::CacheName;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::world::{CONF, FakeMachine, NETRC, STORE};
use crate::machine::build_hook::BuildHookSetup;
use crate::machine::caches::NodeCaches;
use crate::machine::hook::HookState;
use crate::machine::netrc::NetrcLogin;
use crate::machine::setup::{MachineSetup, ServiceGoal};
use crate::machine::step::SetupStep;
use crate::nix_conf::Substituter;

#[derive(Clone, Copy, Debug)]
enum SetupCommand {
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
enum MachineEvent {
    /// With a number, the first try is killed after that many steps.
    Run(SetupCommand, Option<usize>),
    Create,
    Destroy(usize),
    Rotate(usize),
    Retire(usize),
    ListenOn(u16),
    /// The owner adds a line after that many.
    Edit(usize),
}

impl SetupCommand {
    /// The number of times that the command locks the machine.
    fn phases(self) -> usize {
        if matches!(self, Self::Install { .. } | Self::Uninstall) {
            2
        } else {
            1
        }
    }

    fn change(self, phase: usize, node: &NodeCaches, desired: &mut MachineSetup) {
        let cache = |index: usize| &node.caches[index % node.caches.len()];
        let is_abandoned = |_: &str| true;
        match (self, phase) {
            (Self::Install { .. }, 0) => desired.service = Some(ServiceGoal::Running),
            (Self::Install { push, follows }, _) => {
                node.correct(desired, is_abandoned);
                let pushed = push.then_some(&cache(0).name);
                let is_first = desired.new_caches.is_none();
                node.install(desired, STORE, is_first, pushed, follows);
                if push {
                    desired.push_hook = HookState::running("push".to_owned());
                    desired.pusher = Some(cache(0).name.clone());
                }
            }
            (Self::Uninstall, 0) => {
                desired.clear_nix();
                desired.netrcs[0].set(NetrcLogin::Machine, HOST, None);
            }
            (Self::Uninstall, _) => desired.service = Some(ServiceGoal::Purged),
            (Self::Use(index), _) => {
                desired.use_cache(&cache(index).name, &cache(index).substituter);
                desired.has_current_defaults = true;
                node.correct(desired, is_abandoned);
                desired.netrcs[0].set(NetrcLogin::Machine, HOST, Some("of-the-machine"));
            }
            (Self::Unuse(index), _) => {
                for url in desired.urls(&cache(index).name) {
                    desired.unuse_cache(&cache(index).name, &url);
                }
            }
            (Self::BuildOnce { is_on: false, .. }, _) => {
                desired.build_hook = BuildHookSetup::default()
            }
            (Self::BuildOnce { has_variable, .. }, _) => {
                let hook = HookState::running("build".to_owned());
                desired.build_hook = BuildHookSetup { hook, has_variable };
            }
            (Self::StartJob(index), _) => {
                desired.job_caches = job_caches(index);
                desired.job_hook = HookState::running("job".to_owned());
                desired.netrcs[0].set(NetrcLogin::Job, HOST, Some("of-the-job"));
            }
            (Self::FinishJob, _) => desired.end_job(),
            (Self::Follow, _) => {
                node.correct(desired, is_abandoned);
                node.add_new_caches(desired, STORE);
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
struct SequenceRun {
    world: FakeMachine,
    /// nix.conf as it would be without us.
    own_lines: Vec<String>,
    agreed: BTreeSet<CacheName>,
    is_installed: bool,
    follows: bool,
    job: Option<usize>,
    made: usize,
}

impl SequenceRun {
    fn happen(&mut self, event: MachineEvent) {
        let count = self.world.node.caches.len();
        self.made += 1;
        match event {
            MachineEvent::Run(command, killed_after) => {
                if let Some(steps) = killed_after {
                    self.run(command, steps);
                }
                self.run_to_end(command);
                self.expect(command);
            }
            MachineEvent::Create => {
                self.world.create(&format!("cache{}", self.made));
                if self.follows {
                    self.agreed
                        .insert(self.world.node.caches[count].name.clone());
                }
            }
            MachineEvent::Destroy(index) if index % count != 0 => {
                self.agreed
                    .remove(&self.world.node.caches.remove(index % count).name);
            }
            MachineEvent::Destroy(_) => {}
            MachineEvent::Rotate(index) => self.world.rotate(index % count),
            MachineEvent::Retire(index) => self.world.retire(index % count),
            MachineEvent::ListenOn(port) => self.world.listen_on(port),
            MachineEvent::Edit(position) => self.edit(position),
        }
        self.run_to_end(SetupCommand::Follow);
    }

    /// Returns the steps that were taken.
    fn run(&mut self, command: SetupCommand, steps_max: usize) -> Vec<SetupStep> {
        let mut taken = Vec::new();
        for phase in 0..command.phases() {
            let world = &self.world;
            let steps = world.plan(|desired| command.change(phase, &world.node, desired));
            let is_of_service = matches!(
                (command, phase),
                (SetupCommand::Install { .. }, 0) | (SetupCommand::Uninstall, 1)
            );
            for step in steps {
                if taken.len() == steps_max {
                    return taken;
                }
                if !(is_of_service && matches!(step, SetupStep::RestartDaemon(_))) {
                    self.world.take(&step);
                    taken.push(step);
                }
            }
        }
        taken
    }

    fn run_to_end(&mut self, command: SetupCommand) {
        let steps = self.run(command, usize::MAX);
        let restarts = steps
            .iter()
            .filter(|step| matches!(step, SetupStep::RestartDaemon(_)));
        assert!(restarts.count() <= 1, "{steps:?}");
        assert_eq!(self.run(command, usize::MAX), [], "a second {command:?}");
    }

    fn expect(&mut self, command: SetupCommand) {
        let caches = &self.world.node.caches;
        let name = |index: usize| caches[index % caches.len()].name.clone();
        match command {
            SetupCommand::Install { push, follows } => {
                if push || !self.is_installed {
                    self.agreed.insert(name(0));
                }
                if !self.is_installed && follows == Some(true) {
                    self.agreed
                        .extend(caches.iter().map(|cache| cache.name.clone()));
                }
                self.is_installed = true;
                self.follows = follows.unwrap_or(self.follows);
            }
            SetupCommand::Uninstall => {
                self.agreed.clear();
                self.is_installed = false;
                self.follows = false;
            }
            SetupCommand::Use(index) => drop(self.agreed.insert(name(index))),
            SetupCommand::Unuse(index) => drop(self.agreed.remove(&name(index))),
            SetupCommand::StartJob(index) => self.job = Some(index),
            SetupCommand::FinishJob => self.job = None,
            SetupCommand::BuildOnce { .. } | SetupCommand::Follow => {}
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

fn event() -> impl Strategy<Value = MachineEvent> {
    let index = || 0..4usize;
    let command = prop_oneof![
        3 => any::<(bool, Option<bool>)>().prop_map(|(push, follows)| SetupCommand::Install { push, follows }),
        1 => Just(SetupCommand::Uninstall),
        2 => index().prop_map(SetupCommand::Use),
        2 => index().prop_map(SetupCommand::Unuse),
        2 => any::<(bool, bool)>().prop_map(|(is_on, has_variable)| SetupCommand::BuildOnce { is_on, has_variable }),
        1 => index().prop_map(SetupCommand::StartJob),
        1 => Just(SetupCommand::FinishJob),
        1 => Just(SetupCommand::Follow),
    ];
    prop_oneof![
        8 => (command, prop::option::of(0..16usize)).prop_map(|(command, kill)| MachineEvent::Run(command, kill)),
        2 => Just(MachineEvent::Create),
        1 => index().prop_map(MachineEvent::Destroy),
        2 => index().prop_map(MachineEvent::Rotate),
        2 => index().prop_map(MachineEvent::Retire),
        1 => (7000..7003u16).prop_map(MachineEvent::ListenOn),
        2 => (0..40usize).prop_map(MachineEvent::Edit),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn nix_trusts_what_the_operator_agreed_to_and_all_can_be_undone(
        conf in prop::sample::select(&["", "sandbox = true\n", "# mine\r\nmax-jobs = 2\r\n", "max-jobs = 2"][..]),
        netrc in prop::option::of(Just("machine example.org login me password mine")),
        events in prop::collection::vec(event(), 0..24),
    ) {
        let mut trial = SequenceRun {
            world: FakeMachine::new(conf),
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
        trial.run_to_end(SetupCommand::FinishJob);
        trial.run_to_end(SetupCommand::Uninstall);
        first.insert(CONF.into(), trial.own_lines.concat().into());
        prop_assert_eq!(trial.world.text(CONF), trial.own_lines.concat());
        prop_assert_eq!(trial.world.files, first);
    }
}

const HOST: &str = "127.0.0.1";
