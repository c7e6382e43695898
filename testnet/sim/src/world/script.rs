//! Executes a scenario's steps.

use std::time::Duration;

use attic_p2p::replica::Event;

use crate::agenda::Note;
use crate::content::ThingIndex;
use crate::host::State;
use crate::index::Index;
use crate::mutant::Mutant;
use crate::scenario::units::Hosts;
use crate::scenario::{Scale, Scenario, Verb};
use crate::tally::Heal;
use crate::world::{Happening, Timer, World};

/// Progress and deadlines of a scenario.
#[derive(Debug)]
pub(crate) struct Script {
    pub(crate) scale: Scale,
    /// Time of the last action scheduled so far.
    pub(crate) last_act: Duration,
    /// Time allowed to settle after `last_act`.
    pub(crate) patience: Duration,
    pub(crate) linger: Duration,
}

impl Script {
    pub(crate) fn deadline(&self) -> Duration {
        self.last_act + self.patience + self.linger
    }
}

/// A scripted action.
#[derive(Clone, Debug)]
pub(crate) enum Act {
    Step(Box<Verb>),
    Push { by: Index, size: u64 },
    Want { by: Index, things: Vec<ThingIndex> },
    Remove { by: Index },
    Start(Index),
    Crash { who: Index, power: bool },
    Wake { who: Index, slept: Duration },
}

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
        self.agenda.at(at, Happening::Act(act));
    }

    pub(crate) fn act_out(&mut self, act: Act) {
        self.oracle.settled_at = None;
        match act {
            Act::Step(step) => {
                self.note(Note::Step, [0; 3]);
                self.act_out_step(*step);
            }
            Act::Push { by, size } => {
                let thing = self.content.make(&self.credentials, &mut self.random, size);
                if self.hosts[by].is_running() {
                    self.push(by, thing);
                    if self.cluster.copies > 1 {
                        self.set_timer(by, COPY_AFTER, Timer::Replicate(thing));
                    }
                }
            }
            Act::Want { by, things } => {
                for thing in things {
                    self.want(by, thing);
                }
            }
            Act::Remove { by } => self.remove_any(by),
            Act::Start(who) => self.start(who),
            Act::Crash { who, power } => self.crash(who, power),
            Act::Wake { who, slept } => self.wake_up(who, slept),
        }
    }

    fn act_out_step(&mut self, verb: Verb) {
        let (now, scale) = (self.now(), self.script.scale);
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
                let things = Vec::from_iter(0..world.content.things.len());
                world.tally.ordered(at, by, &things);
                world.act_at(at, Act::Want { by, things });
            }),
            Verb::Remove { by, paths, within } => {
                for (at, by) in self.turns(by, paths.at(scale), within.at(scale).0) {
                    self.act_at(at, Act::Remove { by });
                }
            }
            Verb::Partition { side, one_way } => self.put_up_walls(side, one_way),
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
                world.seek_all(who);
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
            Verb::Network(weather) => self.links.weather = weather,
            Verb::Measure {} => {
                let traffic = self.hosts.iter().map(|host| host.traffic).collect();
                self.tally.measure_from(now, traffic);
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
        let (now, each) = (self.now(), within / (count.max(1) as u32));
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
        match full {
            true => self.abandon_flights(who),
            false => self.begin_more(who),
        }
    }

    fn put_up_walls(&mut self, side: Hosts, one_way: bool) {
        let side = self.select(side);
        for from in &side {
            for to in 0..self.hosts.len() {
                if !side.contains(&to) {
                    self.links.set_wall(*from, to, true);
                    self.links.set_wall(to, *from, !one_way);
                }
            }
        }
        self.notice_walls();
    }

    fn heal(&mut self) {
        self.links.tear_down_walls();
        let (at, missing) = (self.now(), self.missing_bytes());
        let base = self.hosts.iter().map(|host| host.traffic).collect();
        self.tally.heal = Some(Heal { at, missing, base });
        self.find_each_other();
    }

    /// Starts a host, with its clock as it is.
    pub(crate) fn start(&mut self, who: Index) {
        if self.hosts[who].state != State::Down {
            return;
        }
        if self.is(Mutant::StartsFromOldView) && self.hosts[who].life > 0 {
            self.hosts[who].restore_image();
        }
        if self.is(Mutant::ForgetsRemovals) {
            let store = &mut self.hosts[who].store;
            store.rows.extend(store.held.iter().copied());
        }
        let seed = self.random.bits();
        self.hosts[who].boot(&self.credentials, seed);
        let life = self.hosts[who].life;
        self.note(Note::Boot, [who as u64, life, 0]);
        self.oracle_view(who);
        self.drive_replica(who, Event::Tick);
        self.look_at_everything(who);
        self.seek_all(who);
        if !self.hosts[who].manner.is_honest() {
            self.set_timer(who, MISCHIEF_AFTER, Timer::Mischief);
        }
        self.begin_more(who);
    }

    pub(crate) fn crash(&mut self, who: Index, power: bool) {
        if self.hosts[who].state == State::Down {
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
        self.fall_away(who, power);
    }

    fn fall_asleep(&mut self, who: Index, span: Option<Duration>) {
        if !self.hosts[who].is_running() {
            return;
        }
        self.hosts[who].state = State::Asleep;
        self.fall_away(who, true);
        if let Some(slept) = span {
            self.act_at(self.now() + slept, Act::Wake { who, slept });
        }
    }

    /// Resumes a host; all missed work is due immediately.
    fn wake_up(&mut self, who: Index, slept: Duration) {
        if self.hosts[who].state != State::Asleep {
            return;
        }
        let now = self.now();
        let host = &mut self.hosts[who];
        host.state = State::Running;
        host.clock.slept += slept;
        host.gossip.round_planned = false;
        host.sweeping = false;
        for envelope in host.inbox.drain(..) {
            self.agenda.at(now, Happening::Arrived(Box::new(envelope)));
        }
        self.drive_replica(who, Event::Tick);
        for thing in self.hosts[who].flights.keys().copied().collect::<Vec<_>>() {
            self.drive_fetch(who, thing, attic_p2p::fetch::Event::Tick);
        }
        self.sweep(who);
        for (other, session) in self.hosts[who].links.clone() {
            self.plan_notice(who, other, session, NOTICE_AFTER_SLEEP);
        }
        self.seek_all(who);
        if !self.hosts[who].manner.is_honest() {
            self.set_timer(who, MISCHIEF_AFTER, Timer::Mischief);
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
        let (things, shown) = (&self.content.things, &self.hosts[by].shown);
        let candidates = (0..things.len()).filter(|thing| shown.contains(&things[*thing].hash));
        let candidates: Vec<ThingIndex> = candidates.collect();
        if !candidates.is_empty() && self.hosts[by].is_running() {
            let chosen = self.random.below(candidates.len() as u64) as usize;
            self.remove(by, candidates[chosen]);
        }
    }
}

const COPY_AFTER: Duration = Duration::from_secs(1);
const MISCHIEF_AFTER: Duration = Duration::from_millis(300);
const NOTICE_AFTER_SLEEP: Duration = Duration::from_secs(5);
/// Downtime of a host during churn.
const CHURN_AWAY: Duration = Duration::from_secs(30);
