//! Executes a scenario's steps.

use std::time::Duration;

use attic_p2p::replica::ReplicaEvent;

use crate::content::NarIndex;
use crate::event_queue::TraceEventKind;
use crate::host::HostRunState;
use crate::index::HostIndex;
use crate::measurements::PartitionHeal;
use crate::mutant::Mutant;
use crate::scenario::units::HostSelection;
use crate::scenario::{Scenario, StepAction};
use crate::script::ScriptedAction;
use crate::world::{HostTimer, SimulatedWorld, WorldEvent};

impl SimulatedWorld {
    pub(crate) fn schedule_steps(&mut self, scenario: &Scenario) {
        for step in &scenario.steps {
            let at = step.at.at(self.script.scale).0;
            self.schedule_action(at, ScriptedAction::Step(Box::new(step.verb.clone())));
        }
    }

    fn schedule_action(&mut self, at: Duration, act: ScriptedAction) {
        self.script.last_action_at = self.script.last_action_at.max(at);
        self.events.at(at, WorldEvent::Act(act));
    }

    pub(crate) fn perform(&mut self, act: ScriptedAction) {
        self.oracle.settled_at = None;
        match act {
            ScriptedAction::Step(step) => {
                self.trace_event(TraceEventKind::Step, [0; 3]);
                self.perform_step(*step);
            }
            ScriptedAction::Push { by, size } => {
                let nar = self
                    .content
                    .create_path(&self.credentials, &mut self.random, size);
                if self.hosts[by].is_running() {
                    self.push(by, nar);
                    if self.cluster.copies > 1 {
                        self.set_timer(by, COPY_AFTER, HostTimer::Replicate(nar));
                    }
                }
            }
            ScriptedAction::Want { by, nars } => {
                for nar in nars {
                    self.request_path(by, nar);
                }
            }
            ScriptedAction::Remove { by } => self.remove_any(by),
            ScriptedAction::Start(who) => self.start(who),
            ScriptedAction::Crash { who, power } => self.crash(who, power),
            ScriptedAction::Wake { who, slept } => self.wake_up(who, slept),
        }
    }

    fn perform_step(&mut self, action: StepAction) {
        let now = self.now();
        let scale = self.script.scale;
        match action {
            StepAction::Push {
                by,
                paths,
                size,
                within,
            } => {
                let size = size.at(scale).0;
                for (at, by) in self.turns(by, paths.at(scale), within.at(scale).0) {
                    self.schedule_action(at, ScriptedAction::Push { by, size });
                }
            }
            StepAction::Fetch { by, within } => self.for_each_host(by, |world, by| {
                let nanos = world.random.below(within.0.as_nanos() as u64 + 1);
                let at = now + Duration::from_nanos(nanos);
                let nars: Vec<_> = (0..world.content.nars.len()).collect();
                world.measurements.record_fetch_request(at, by, &nars);
                world.schedule_action(at, ScriptedAction::Want { by, nars });
            }),
            StepAction::Remove { by, paths, within } => {
                for (at, by) in self.turns(by, paths.at(scale), within.at(scale).0) {
                    self.schedule_action(at, ScriptedAction::Remove { by });
                }
            }
            StepAction::Partition { side, one_way } => self.partition(side, one_way),
            StepAction::Heal {} => self.heal(),
            StepAction::Crash { who, power } => {
                self.for_each_host(who, |world, who| world.crash(who, power))
            }
            StepAction::Start { who } => self.for_each_host(who, SimulatedWorld::start),
            StepAction::Image { who } => {
                self.for_each_host(who, |world, who| world.hosts[who].take_image())
            }
            StepAction::Restore { who } => self.for_each_host(who, SimulatedWorld::restore),
            StepAction::Fill { who } => {
                self.for_each_host(who, |world, who| world.fill_disk(who, true))
            }
            StepAction::Space { who } => {
                self.for_each_host(who, |world, who| world.fill_disk(who, false))
            }
            StepAction::Sleep { who, span } => self.for_each_host(who, |world, who| {
                world.fall_asleep(who, span.map(|span| span.at(scale).0));
            }),
            StepAction::Clock { who, ahead, behind } => self.for_each_host(who, |world, who| {
                let skew = ahead.0.as_millis() as i64 - behind.0.as_millis() as i64;
                world.hosts[who].clock.skew = skew;
                world.schedule_dials(who);
            }),
            StepAction::Revoke { who, by } => {
                if let Some(&by) = self.select(by).first() {
                    self.for_each_host(who, |world, who| world.revoke(by, who));
                }
            }
            StepAction::Churn {
                who,
                per_minute,
                span,
            } => self.plan_churn(who, per_minute, now + span.at(scale).0),
            StepAction::Network(conditions) => self.links.conditions = conditions,
            StepAction::Measure {} => {
                let traffic = self.hosts.iter().map(|host| host.traffic).collect();
                self.measurements.measure_from(now, traffic);
            }
        }
    }

    fn select(&mut self, hosts: HostSelection) -> Vec<HostIndex> {
        hosts.select_from(self.hosts.len(), &mut self.random)
    }

    fn for_each_host(
        &mut self,
        hosts: HostSelection,
        act: impl Fn(&mut SimulatedWorld, HostIndex),
    ) {
        for who in self.select(hosts) {
            act(self, who);
        }
    }

    /// `count` moments from now on, evenly over `within`, at which the hosts take turns.
    fn turns(
        &mut self,
        hosts: HostSelection,
        count: usize,
        within: Duration,
    ) -> Vec<(Duration, HostIndex)> {
        let now = self.now();
        let each = within / (count.max(1) as u32);
        let times = (0..count as u32).map(|number| now + each * number);
        times.zip(self.select(hosts).into_iter().cycle()).collect()
    }

    fn restore(&mut self, who: HostIndex) {
        self.crash(who, true);
        self.hosts[who].restore_image();
        if self.has_mutant(Mutant::WritesBeforeAsking) {
            self.write_too_early(who);
        }
        self.start(who);
    }

    fn fill_disk(&mut self, who: HostIndex, full: bool) {
        if let Some(disk) = self.hosts[who].log() {
            disk.full.set(full);
        }
        if full {
            self.abandon_downloads(who)
        } else {
            self.begin_more_downloads(who)
        }
    }

    fn partition(&mut self, side: HostSelection, one_way: bool) {
        let side = self.select(side);
        for from in &side {
            for to in 0..self.hosts.len() {
                if !side.contains(&to) {
                    self.links.set_blocked(*from, to, true);
                    self.links.set_blocked(to, *from, !one_way);
                }
            }
        }
        self.notice_partition();
    }

    fn heal(&mut self) {
        self.links.unblock_all();
        let at = self.now();
        let missing = self.missing_bytes();
        let base = self.hosts.iter().map(|host| host.traffic).collect();
        self.measurements.heal = Some(PartitionHeal { at, missing, base });
        self.reconnect_all();
    }

    /// Starts a host, with its clock as it is.
    pub(crate) fn start(&mut self, who: HostIndex) {
        if self.hosts[who].state != HostRunState::Down {
            return;
        }
        if self.has_mutant(Mutant::StartsFromOldView) && self.hosts[who].incarnation > 0 {
            self.hosts[who].restore_image();
        }
        if self.has_mutant(Mutant::ForgetsRemovals) {
            let store = &mut self.hosts[who].store;
            store.rows.extend(store.complete.iter().copied());
        }
        let seed = self.random.bits();
        self.hosts[who].boot(&self.credentials, seed);
        let incarnation = self.hosts[who].incarnation;
        self.trace_event(TraceEventKind::Boot, [who as u64, incarnation, 0]);
        self.check_logs_never_shrink(who);
        self.drive_replica(who, ReplicaEvent::Tick);
        self.refresh_paths(who);
        self.schedule_dials(who);
        if !self.hosts[who].behaviour.is_honest() {
            self.set_timer(who, MISBEHAVE_AFTER, HostTimer::Misbehave);
        }
        self.begin_more_downloads(who);
    }

    pub(crate) fn crash(&mut self, who: HostIndex, power: bool) {
        if self.hosts[who].state == HostRunState::Down {
            return;
        }
        self.trace_event(TraceEventKind::Down, [who as u64, power.into(), 0]);
        for other in self.hosts[who].links.keys().copied().collect::<Vec<_>>() {
            self.hosts[who].links.remove(&other);
            self.mesh_on_disconnected(who, other);
        }
        self.hosts[who].halt();
        if power && let Some(disk) = &mut self.hosts[who].disk {
            disk.lose_power(&mut self.random);
            self.oracle.floors.remove(&who);
        }
        self.disconnect_peers(who, power);
    }

    fn fall_asleep(&mut self, who: HostIndex, span: Option<Duration>) {
        if !self.hosts[who].is_running() {
            return;
        }
        self.hosts[who].state = HostRunState::Asleep;
        self.disconnect_peers(who, true);
        if let Some(slept) = span {
            self.schedule_action(self.now() + slept, ScriptedAction::Wake { who, slept });
        }
    }

    /// Resumes a host; all missed work is due immediately.
    fn wake_up(&mut self, who: HostIndex, slept: Duration) {
        if self.hosts[who].state != HostRunState::Asleep {
            return;
        }
        let now = self.now();
        let host = &mut self.hosts[who];
        host.state = HostRunState::Running;
        host.clock.slept += slept;
        host.gossip.round_planned = false;
        host.sweeping = false;
        for envelope in host.inbox.drain(..) {
            self.events.at(now, WorldEvent::Arrived(Box::new(envelope)));
        }
        self.drive_replica(who, ReplicaEvent::Tick);
        for nar in self.hosts[who]
            .downloads
            .keys()
            .copied()
            .collect::<Vec<_>>()
        {
            self.drive_fetch(who, nar, attic_p2p::fetch::FetchEvent::Tick);
        }
        for id in self.hosts[who].open_requests.clone().into_keys() {
            self.check_request(who, id);
        }
        self.sweep(who);
        for (other, session) in self.hosts[who].links.clone() {
            self.schedule_loss_check(who, other, session, NOTICE_AFTER_SLEEP);
        }
        self.schedule_dials(who);
        if !self.hosts[who].behaviour.is_honest() {
            self.set_timer(who, MISBEHAVE_AFTER, HostTimer::Misbehave);
        }
    }

    fn plan_churn(&mut self, who: HostSelection, per_minute: f64, end: Duration) {
        let who = self.select(who);
        if who.is_empty() {
            return;
        }
        let each = Duration::from_secs(60).div_f64(per_minute * who.len() as f64);
        let mut at = self.now() + each / 2;
        while at < end {
            let who = who[self.random.below(who.len() as u64) as usize];
            let power = self.random.chance(0.5);
            self.schedule_action(at, ScriptedAction::Crash { who, power });
            self.schedule_action(at + CHURN_AWAY, ScriptedAction::Start(who));
            at += each;
        }
    }

    fn remove_any(&mut self, by: HostIndex) {
        let nars = &self.content.nars;
        let shown = &self.hosts[by].shown;
        let candidates: Vec<NarIndex> = (0..nars.len())
            .filter(|nar| shown.contains(&nars[*nar].hash))
            .collect();
        if !candidates.is_empty() && self.hosts[by].is_running() {
            let chosen = self.random.below(candidates.len() as u64) as usize;
            self.remove(by, candidates[chosen]);
        }
    }
}

const COPY_AFTER: Duration = Duration::from_secs(1);
const MISBEHAVE_AFTER: Duration = Duration::from_millis(300);
const NOTICE_AFTER_SLEEP: Duration = Duration::from_secs(5);
/// Downtime of a host during churn.
const CHURN_AWAY: Duration = Duration::from_secs(30);
