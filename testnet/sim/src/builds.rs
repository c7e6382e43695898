//! Simulates machines whose Nix builds the same graph of derivations, and which split the work by claiming builds.
//!
//! Claims and waiters are the node's real code. Nix, the hook and the network are modelled.

use std::time::Duration;

use attic_p2p::builds::claims::{BuildClaim, ClaimReport, ClaimStage, LEASE};
use attic_p2p::control::REQUEST_DEADLINE;
use attic_p2p::ids::NodeId;
use attic_p2p::time::UnixMillis;

use crate::builds::graph::DerivationGraph;
use crate::builds::machine::{BuildMachine, CACHE};
use crate::event_queue::EventQueue;
use crate::seed::TestRng;

mod graph;
mod machine;

pub use self::machine::{Mutant, WAIT_MAX};

/// The fault of the last machine. That machine runs builds only with the first three variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MachineFault {
    /// Nothing.
    None,
    /// Its node restarts now and then, and a tenth of all messages is lost or late.
    Restarts,
    /// It falls asleep for good, in the middle of its work.
    FallsAsleep,
    /// It never replies, like a member of an older version.
    Silent,
    /// It claims every build, for ever.
    ClaimsAll,
    /// It claims every build, and drops the claims every few seconds.
    Flaps,
    /// It says that it has built everything.
    OffersAll,
}

/// The measurements of one run, over the machines without a fault.
#[derive(Debug)]
pub struct BuildRunResult {
    /// The size of the graph.
    pub derivations: usize,
    /// Builds on all machines.
    pub builds: usize,
    /// The time that the slowest machine needs by itself.
    pub alone: Duration,
    /// The time that the slowest machine took; `None` if one never finished.
    pub together: Option<Duration>,
    /// The longest that a derivation was postponed without a break.
    pub longest_wait: Duration,
    /// The most proposals of one machine that waited the whole time for objections.
    pub slow_proposals: usize,
    /// Whether no report was sent any more, some time after the last build.
    pub is_quiet: bool,
}

/// Runs one schedule.
pub fn run(seed: u64, fault: MachineFault, mutant: Option<Mutant>) -> BuildRunResult {
    let mut random = TestRng::new(seed);
    let graph = DerivationGraph::random(&mut random);
    let machines = (0..3 + random.below(3)).map(|_| BuildMachine::new(&mut random, mutant));
    let mut world = BuildSimulation {
        machines: machines.collect(),
        events: EventQueue::default(),
        asleep_at: UnixMillis(1000 + random.below(8000)),
        last_report: UnixMillis(0),
        random,
        graph,
        fault,
    };
    world.events.at(Duration::ZERO, BuildSimEvent::Step);
    let mut end = TIME_MAX;
    while let Some(event) = world.events.next(end) {
        world.handle(event);
        if end == TIME_MAX
            && world
                .healthy_machines()
                .all(|machine| machine.took.is_some())
        {
            end = world.events.now() + 4 * LEASE;
        }
    }
    let healthy = || world.healthy_machines();
    BuildRunResult {
        derivations: world.graph.len(),
        builds: world.machines.iter().map(|machine| machine.builds).sum(),
        alone: healthy()
            .map(|machine| world.graph.time_with_slots(machine.slots))
            .max()
            .unwrap_or_default(),
        together: healthy().try_fold(Duration::ZERO, |most, machine| {
            Some(most.max(machine.took?))
        }),
        longest_wait: healthy()
            .map(|machine| machine.longest_wait)
            .max()
            .unwrap_or_default(),
        slow_proposals: healthy()
            .map(|machine| machine.slow_proposals)
            .max()
            .unwrap_or(0),
        is_quiet: world.now().since(world.last_report) >= LEASE,
    }
}

struct BuildSimulation {
    random: TestRng,
    graph: DerivationGraph,
    machines: Vec<BuildMachine>,
    events: EventQueue<BuildSimEvent>,
    fault: MachineFault,
    asleep_at: UnixMillis,
    /// The time of the last report by a machine without a fault.
    last_report: UnixMillis,
}

enum BuildSimEvent {
    Step,
    Report {
        from: usize,
        to: usize,
        report: ClaimReport,
    },
    Reply {
        from: usize,
        to: usize,
        reply: Option<ClaimReport>,
    },
}

impl BuildSimulation {
    fn now(&self) -> UnixMillis {
        UnixMillis(0).plus(self.events.now())
    }

    fn healthy_machines(&self) -> impl Iterator<Item = &BuildMachine> {
        let faulty = usize::from(self.fault != MachineFault::None);
        self.machines[..self.machines.len() - faulty].iter()
    }

    fn fault_of(&self, at: usize) -> MachineFault {
        match self.fault {
            _ if at + 1 < self.machines.len() => MachineFault::None,
            MachineFault::FallsAsleep if self.now() >= self.asleep_at => MachineFault::Silent,
            fault => fault,
        }
    }

    fn handle(&mut self, event: BuildSimEvent) {
        let now = self.now();
        match event {
            BuildSimEvent::Step => {
                (0..self.machines.len()).for_each(|at| self.step(at));
                self.events.after(STEP, BuildSimEvent::Step);
            }
            BuildSimEvent::Report { from, to, report } => {
                let sender = self.machines[from].id;
                self.machines[to].claims.receive(sender, report, now);
                let reply = self.report_of(to).filter(|_| !self.is_lost());
                let delay = reply.as_ref().map_or(REQUEST_DEADLINE, |_| self.delay());
                self.events.after(
                    delay,
                    BuildSimEvent::Reply {
                        from: to,
                        to: from,
                        reply,
                    },
                );
            }
            BuildSimEvent::Reply { from, to, reply } => {
                let sender = self.machines[from].id;
                self.machines[to].claims.record_reply(sender, reply, now);
            }
        }
    }

    fn step(&mut self, at: usize) {
        let now = self.now();
        let fault = self.fault_of(at);
        let me = self.machines[at].id;
        let audience: Vec<_> = self
            .machines
            .iter()
            .map(|machine| machine.id)
            .filter(|id| *id != me)
            .collect();
        let due = match fault {
            MachineFault::Restarts if self.random.chance(0.002) => {
                return self.machines[at].restart(now);
            }
            MachineFault::None | MachineFault::Restarts | MachineFault::FallsAsleep => {
                let fetched = self.machines[at].fetches_due(now);
                for (derivation, builder) in fetched {
                    let builder = self.number_of(builder);
                    let arrives = self.fault_of(builder) != MachineFault::Silent
                        && self.machines[builder].has(derivation);
                    self.machines[at].end_fetch(&self.graph, derivation, arrives);
                }
                self.machines[at].step(&self.graph, &audience, now);
                self.machines[at].claims.take_due_recipients(&audience, now)
            }
            MachineFault::ClaimsAll | MachineFault::Flaps | MachineFault::OffersAll
                if now.0.is_multiple_of(500) =>
            {
                audience
            }
            MachineFault::ClaimsAll
            | MachineFault::Flaps
            | MachineFault::OffersAll
            | MachineFault::Silent => Vec::new(),
        };
        for to in due {
            let from = at;
            let to = self.number_of(to);
            if fault == MachineFault::None {
                self.last_report = now;
            }
            match self.report_of(from).filter(|_| !self.is_lost()) {
                Some(report) => {
                    let delay = self.delay();
                    self.events
                        .after(delay, BuildSimEvent::Report { from, to, report });
                }
                None => self.events.after(
                    REQUEST_DEADLINE,
                    BuildSimEvent::Reply {
                        from: to,
                        to: from,
                        reply: None,
                    },
                ),
            }
        }
    }

    fn report_of(&self, at: usize) -> Option<ClaimReport> {
        let now = self.now();
        let lie = |stage, count| {
            let claim = |number| BuildClaim {
                build: self.graph.id(number),
                stage,
                millis: 5000,
            };
            ClaimReport {
                version: now.0,
                cache: Some(CACHE),
                claims: (0..count).map(claim).collect(),
            }
        };
        Some(match self.fault_of(at) {
            MachineFault::None | MachineFault::Restarts | MachineFault::FallsAsleep => {
                self.machines[at].claims.report(now)
            }
            MachineFault::Silent => return None,
            MachineFault::Flaps if now.0 % 8000 >= 6500 => lie(ClaimStage::Running, 0),
            MachineFault::ClaimsAll | MachineFault::Flaps => {
                lie(ClaimStage::Running, self.graph.len())
            }
            MachineFault::OffersAll => lie(ClaimStage::Built, self.graph.len()),
        })
    }

    fn number_of(&self, node: NodeId) -> usize {
        self.machines
            .iter()
            .position(|machine| machine.id == node)
            .expect("only machines send reports")
    }

    fn is_lost(&mut self) -> bool {
        self.fault == MachineFault::Restarts && self.random.chance(0.05)
    }

    fn delay(&mut self) -> Duration {
        let most = if self.is_lost() { 2000 } else { 15 };
        Duration::from_millis(1 + self.random.below(most))
    }
}

const STEP: Duration = Duration::from_millis(10);
const TIME_MAX: Duration = Duration::from_mins(10);
