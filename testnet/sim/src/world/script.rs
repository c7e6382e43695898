//! Executes a scenario's steps.

use std::time::Duration;

use attic_p2p::replica::ReplicaEvent;

use crate::content::NarIndex;
use crate::event_queue::Note;
use crate::host::HostState;
use crate::index::Index;
use crate::measurements::Heal;
use crate::mutant::Mutant;
use crate::scenario::units::Hosts;
use crate::scenario::{Scenario, Verb};
use crate::script::Act;
use crate::world::{Timer, World, WorldEvent};

impl World {
    /// Schedules a scenario's steps.
    pub(crate) fn plan(&mut self, scenario: &Scenario) {
        for step in &scenario.steps {
            let at = step.at.at(self.script.scale).0;
            self.act_at(at, Act::Step(Box::new(step.verb.clone())));
        }
    }

    fn act_at(&mut self, at: Duration, act: Act) {
        self.script.last_act = self.script.last_act.max(at);
        self.events.at(at, WorldEvent::Act(act));
    }

    pub(crate) fn perform(&mut self, act: Act) {
        self.oracle.settled_at = None;
        match act {
            Act::Step(step) => {
                self.note(Note::Step, [0; 3]);
                self.perform_step(*step);
            }
            Act::Push { by, size } => {
                let nar = self.content.make(&self.credentials, &mut self.random, size);
                if self.hosts[by].is_running() {
                    self.push(by, nar);
                    if self.cluster.copies > 1 {
                        self.set_timer(by, COPY_AFTER, Timer::Replicate(nar));
                    }
                }
            }
            Act::Want { by, nars } => {
                for nar in nars {
                    self.want(by, nar);
                }
            }
            Act::Remove { by } => self.remove_any(by),
            Act::Start(who) => self.start(who),
            Act::Crash { who, power } => self.crash(who, power),
            Act::Wake { who, slept } => self.wake_up(who, slept),
        }
    }

    fn perform_step(&mut self, verb: Verb) {
        let now = self.now();
        let scale = self.script.scale;
        match verb {
            Verb::Push {
                by,
                paths,
                size,
                within,
            } => {
                let size = size.at(scale).0;
                for (at, by) in self.turns(by, paths.at(scale), within.at(scale).0) {
                    self.act_at(at, Act::Push { by, size });
                }
            }
            Verb::Fetch { by, within } => self.each(by, |world, by| {
                let nanos = world.random.below(within.0.as_nanos() as u64 + 1);
                let at = now + Duration::from_nanos(nanos);
                let nars: Vec<_> = (0..world.content.nars.len()).collect();
                world.measurements.ordered(at, by, &nars);
                world.act_at(at, Act::Want { by, nars });
            }),
            Verb::Remove { by, paths, within } => {
                for (at, by) in self.turns(by, paths.at(scale), within.at(scale).0) {
                    self.act_at(at, Act::Remove { by });
                }
            }
            Verb::Partition { side, one_way } => self.partition(side, one_way),
            Verb::Heal {} => self.heal(),
            Verb::Crash { who, power } => self.each(who, |world, who| world.crash(who, power)),
            Verb::Start { who } => self.each(who, World::start),
            Verb::Image { who } => self.each(who, |world, who| world.hosts[who].take_image()),
            Verb::Restore { who } => self.each(who, World::restore),
            Verb::Fill { who } => self.each(who, |world, who| world.fill_disk(who, true)),
            Verb::Space { who } => self.each(who, |world, who| world.fill_disk(who, false)),
            Verb::Sleep { who, span } => self.each(who, |world, who| {
                world.fall_asleep(who, span.map(|span| span.at(scale).0));
            }),
            Verb::Clock { who, ahead, behind } => self.each(who, |world, who| {
                let skew = ahead.0.as_millis() as i64 - behind.0.as_millis() as i64;
                world.hosts[who].clock.skew = skew;
                world.schedule_dials(who);
            }),
            Verb::Revoke { who, by } => {
                if let Some(&by) = self.select(by).first() {
                    self.each(who, |world, who| world.revoke(by, who));
                }
            }
            Verb::Churn {
                who,
                per_minute,
                span,
            } => self.plan_churn(who, per_minute, now + span.at(scale).0),
            Verb::Network(conditions) => self.links.conditions = conditions,
            Verb::Measure {} => {
                let traffic = self.hosts.iter().map(|host| host.traffic).collect();
                self.measurements.measure_from(now, traffic);
            }
        }
    }

    fn select(&mut self, hosts: Hosts) -> Vec<Index> {
        hosts.among(self.hosts.len(), &mut self.random)
    }

    fn each(&mut self, hosts: Hosts, act: impl Fn(&mut World, Index)) {
        for who in self.select(hosts) {
            act(self, who);
        }
    }

    /// `count` moments from now on, evenly over `within`, at which the hosts take turns.
    fn turns(&mut self, hosts: Hosts, count: usize, within: Duration) -> Vec<(Duration, Index)> {
        let now = self.now();
        let each = within / (count.max(1) as u32);
        let times = (0..count as u32).map(|number| now + each * number);
        times.zip(self.select(hosts).into_iter().cycle()).collect()
    }

    fn restore(&mut self, who: Index) {
        self.crash(who, true);
        self.hosts[who].restore_image();
        if self.is(Mutant::WritesBeforeAsking) {
            self.write_too_early(who);
        }
        self.start(who);
    }

    fn fill_disk(&mut self, who: Index, full: bool) {
        if let Some(disk) = self.hosts[who].log() {
            disk.full.set(full);
        }
        if full {
            self.abandon_downloads(who)
        } else {
            self.begin_more(who)
        }
    }

    fn partition(&mut self, side: Hosts, one_way: bool) {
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
        self.measurements.heal = Some(Heal { at, missing, base });
        self.reconnect_all();
    }

    /// Starts a host, with its clock as it is.
    pub(crate) fn start(&mut self, who: Index) {
        if self.hosts[who].state != HostState::Down {
            return;
        }
        if self.is(Mutant::StartsFromOldView) && self.hosts[who].incarnation > 0 {
            self.hosts[who].restore_image();
        }
        if self.is(Mutant::ForgetsRemovals) {
            let store = &mut self.hosts[who].store;
            store.rows.extend(store.held.iter().copied());
        }
        let seed = self.random.bits();
        self.hosts[who].boot(&self.credentials, seed);
        let incarnation = self.hosts[who].incarnation;
        self.note(Note::Boot, [who as u64, incarnation, 0]);
        self.oracle_view(who);
        self.drive_replica(who, ReplicaEvent::Tick);
        self.refresh_paths(who);
        self.schedule_dials(who);
        if !self.hosts[who].behaviour.is_honest() {
            self.set_timer(who, MISBEHAVE_AFTER, Timer::Misbehave);
        }
        self.begin_more(who);
    }

    pub(crate) fn crash(&mut self, who: Index, power: bool) {
        if self.hosts[who].state == HostState::Down {
            return;
        }
        self.note(Note::Down, [who as u64, power.into(), 0]);
        for other in self.hosts[who].links.keys().copied().collect::<Vec<_>>() {
            self.hosts[who].links.remove(&other);
            self.mesh_lost(who, other);
        }
        self.hosts[who].halt();
        if power && let Some(disk) = &mut self.hosts[who].disk {
            disk.lose_power(&mut self.random);
            self.oracle.floors.remove(&who);
        }
        self.disconnect_peers(who, power);
    }

    fn fall_asleep(&mut self, who: Index, span: Option<Duration>) {
        if !self.hosts[who].is_running() {
            return;
        }
        self.hosts[who].state = HostState::Asleep;
        self.disconnect_peers(who, true);
        if let Some(slept) = span {
            self.act_at(self.now() + slept, Act::Wake { who, slept });
        }
    }

    /// Resumes a host; all missed work is due immediately.
    fn wake_up(&mut self, who: Index, slept: Duration) {
        if self.hosts[who].state != HostState::Asleep {
            return;
        }
        let now = self.now();
        let host = &mut self.hosts[who];
        host.state = HostState::Running;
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
            self.plan_notice(who, other, session, NOTICE_AFTER_SLEEP);
        }
        self.schedule_dials(who);
        if !self.hosts[who].behaviour.is_honest() {
            self.set_timer(who, MISBEHAVE_AFTER, Timer::Misbehave);
        }
    }

    fn plan_churn(&mut self, who: Hosts, per_minute: f64, end: Duration) {
        let who = self.select(who);
        if who.is_empty() {
            return;
        }
        let each = Duration::from_secs(60).div_f64(per_minute * who.len() as f64);
        let mut at = self.now() + each / 2;
        while at < end {
            let who = who[self.random.below(who.len() as u64) as usize];
            let power = self.random.chance(0.5);
            self.act_at(at, Act::Crash { who, power });
            self.act_at(at + CHURN_AWAY, Act::Start(who));
            at += each;
        }
    }

    fn remove_any(&mut self, by: Index) {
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
