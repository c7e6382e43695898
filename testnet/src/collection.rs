//! Simulates keepers garbage-collecting a shared bucket under faults, in virtual time.
//!
//! A [`Setting`] selects the faults. [`run`] executes the schedule of one seed, stops all faults,
//! and returns measurements and violations in an [`Outcome`]. Runs are deterministic.
//!
//! The directories, signed logs, journals, plans, writers and collectors are the real code of
//! `attic-p2p`. Their environment is modelled: a bucket that loses responses and applies requests
//! late, log replication, and the request order of a node's drivers (`writing`, `collecting`).
//!
//! `oracle` checks two invariants:
//!
//! - at all times, the bucket has all chunks of every live record marked durable, through one of
//!   the references in its journals;
//! - soon after faults stop, every pack is referenced by a live record, and every live record whose
//!   data some member holds is durable.

use std::collections::BTreeSet;
use std::time::Duration;
use std::{fmt, thread};

use attic_p2p::journal::JOURNALS;
use attic_p2p::record::Record;

use crate::collection::bucket::{Bucket, Request};
use crate::collection::member::{Member, State};
use crate::collection::oracle::Truth;
use crate::seed::Seed;
use crate::sim::agenda::Agenda;
use crate::sim::charter::{Charter, EPOCH};

pub use crate::collection::oracle::Violation;
pub use crate::collection::setting::{Mutant, SETTINGS, Setting};

mod bucket;
mod collecting;
mod member;
mod oracle;
mod setting;
mod steps;
mod writing;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The seed of the schedule.
    pub seed: u64,
    /// A hash of all events.
    pub trace: [u8; 32],
    /// Event counts.
    pub counts: Counts,
    /// Violated invariants.
    pub violations: Vec<Violation>,
}

/// Event counts of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Records marked durable.
    pub durable: u64,
    /// Packs that were deleted.
    pub deleted: u64,
    /// Packs that were condemned and saved.
    pub saved: u64,
    /// Requests whose answer was lost.
    pub lost: u64,
    /// Keeper crashes.
    pub crashes: u64,
    /// Records rewritten out of sparse packs.
    pub rewritten: u64,
    /// Keepers restored from the bucket.
    pub restored: u64,
}

impl Counts {
    /// Sums the counts of several runs.
    pub fn sum(of: impl IntoIterator<Item = Counts>) -> Counts {
        of.into_iter().fold(Counts::default(), |sum, one| Counts {
            durable: sum.durable + one.durable,
            deleted: sum.deleted + one.deleted,
            saved: sum.saved + one.saved,
            lost: sum.lost + one.lost,
            crashes: sum.crashes + one.crashes,
            rewritten: sum.rewritten + one.rewritten,
            restored: sum.restored + one.restored,
        })
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Counts {
            durable,
            deleted,
            saved,
            lost,
            crashes,
            rewritten,
            restored,
        } = self;
        write!(
            f,
            "{durable} records made durable, {rewritten} written anew, {deleted} packs deleted, {saved} saved, \
             {lost} answers lost, {crashes} crashes, {restored} keepers restored"
        )
    }
}

/// Runs one schedule.
pub fn run(setting: &Setting, seed: u64, mutant: Option<Mutant>) -> Outcome {
    let mut world = World::new(setting, seed, mutant);
    world.make_trouble();
    if world.truth.violations.is_empty() {
        world.settle();
    }
    Outcome {
        seed,
        trace: *world.trace.finalize().as_bytes(),
        counts: world.counts,
        violations: world.truth.violations,
    }
}

/// Runs `seeds` schedules in parallel, starting at seed `first`. Outcomes are ordered by seed.
pub fn run_seeds(
    setting: &Setting,
    first: u64,
    seeds: u64,
    mutant: Option<Mutant>,
    threads: usize,
) -> Vec<Outcome> {
    let threads = threads.max(1) as u64;
    let mut outcomes: Vec<Outcome> = thread::scope(|scope| {
        let workers = (0..threads).map(|thread| {
            let own = (first + thread..first + seeds).step_by(threads as usize);
            scope.spawn(move || {
                own.map(|seed| run(setting, seed, mutant))
                    .collect::<Vec<_>>()
            })
        });
        let workers: Vec<_> = workers.collect();
        let joined = workers.into_iter().map(|worker| worker.join());
        joined
            .flat_map(|outcomes| outcomes.expect("a run does not panic"))
            .collect()
    });
    outcomes.sort_by_key(|outcome| outcome.seed);
    outcomes
}

/// Index into `World::members`.
type Index = usize;
/// Index into `World::things`.
type ThingIndex = usize;
/// A chunk, by its number.
type Chunk = u32;

/// A path and the chunks that its NAR is cut into.
struct Thing {
    record: attic_p2p::record::PathRecord,
    chunks: Vec<Chunk>,
}

/// The whole simulation state.
struct World {
    setting: Setting,
    mutant: Option<Mutant>,
    random: Seed,
    agenda: Agenda<Happening>,
    charter: Charter,
    members: Vec<Member>,
    things: Vec<Thing>,
    bucket: Bucket,
    truth: Truth,
    /// Members on one side of the partition.
    wall: BTreeSet<Index>,
    /// Whether fault injection has ended.
    is_quiet: bool,
    counts: Counts,
    trace: blake3::Hasher,
}

/// A scheduled event.
#[derive(Debug)]
enum Happening {
    /// A member pushes or removes a path.
    Act,
    /// Random pairs of members exchange logs.
    Exchange,
    /// A fault is injected.
    Trouble,
    /// A keeper's next step in making paths durable.
    Write { who: Index, life: u64 },
    /// A keeper's next collection step.
    Collect { who: Index, life: u64 },
    /// An unacknowledged request takes effect.
    Land(Request),
    /// A sleeping or crashed member returns.
    Back { who: Index },
    /// The partition heals.
    Heal,
}

impl World {
    fn new(setting: &Setting, seed: u64, mutant: Option<Mutant>) -> World {
        let charter = Charter::new(seed);
        let count = setting.keepers + setting.members;
        let members: Vec<Member> = (0..count)
            .map(|number| Member::new(&charter, setting, number))
            .collect();
        let mut world = World {
            setting: *setting,
            mutant,
            random: Seed::new(seed),
            agenda: Agenda::default(),
            truth: Truth::new(&charter),
            charter,
            members,
            things: Vec::new(),
            bucket: Bucket::default(),
            wall: BTreeSet::new(),
            is_quiet: false,
            counts: Counts::default(),
            trace: blake3::Hasher::new(),
        };
        for who in 0..count {
            world.set_clock(who);
            let certificate = world.members[who].certificate.clone();
            world.say(who, &[Record::Member(certificate)]);
        }
        let config = world.charter.config();
        world.say(0, &[config]);
        // Sync membership before any fault.
        world.exchange_all();
        for who in 0..count {
            world.start(who);
        }
        world
    }

    fn set_clock(&mut self, who: Index) {
        let most = self.setting.skew.as_secs();
        let skew = match most {
            0 => 0,
            _ => self.random.below(2 * most + 1) as i64 - most as i64,
        };
        self.members[who].skew_seconds = skew;
    }

    /// Time by the bucket's clock, in seconds since 1970.
    fn server_time(&self) -> u64 {
        EPOCH + self.agenda.now().as_secs()
    }

    /// Time by a member's own clock.
    fn own_time(&self, who: Index) -> u64 {
        let skew = self.members[who].skew_seconds;
        self.server_time().saturating_add_signed(skew)
    }

    fn is(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    /// A random duration in `least..=most`.
    fn between(&mut self, least: Duration, most: Duration) -> Duration {
        let spread = (most - least).as_millis() as u64 + 1;
        least + Duration::from_millis(self.random.below(spread))
    }

    /// Runs the fault phase.
    fn make_trouble(&mut self) {
        self.agenda.after(ACT_EVERY, Happening::Act);
        self.agenda.after(TROUBLE_EVERY, Happening::Trouble);
        if let Some(every) = self.setting.exchange_every {
            self.agenda.after(every, Happening::Exchange);
        }
        self.happen_until(self.troubled());
    }

    /// Length of the fault phase, extended so that it continues after an outage.
    fn troubled(&self) -> Duration {
        TROUBLED + self.setting.outage
    }

    fn happen_until(&mut self, end: Duration) {
        while self.truth.violations.is_empty()
            && let Some(happening) = self.agenda.next(end)
        {
            let now = self.agenda.now().as_nanos() as u64;
            self.trace.update(&now.to_le_bytes());
            self.trace.update(format!("{happening:?}").as_bytes());
            self.happen(happening);
        }
    }

    fn happen(&mut self, happening: Happening) {
        match happening {
            Happening::Act => {
                if !self.is_quiet {
                    self.act();
                    let pause = self.between(ACT_EVERY / 4, ACT_EVERY * 2);
                    self.agenda.after(pause, Happening::Act);
                }
            }
            Happening::Exchange => {
                self.exchange_some();
                let every = match self.is_quiet {
                    true => Some(EXCHANGE_EVERY),
                    false => self.setting.exchange_every,
                };
                if let Some(every) = every {
                    self.agenda.after(every, Happening::Exchange);
                }
            }
            Happening::Trouble => {
                if !self.is_quiet {
                    self.trouble();
                    let pause = self.between(TROUBLE_EVERY / 4, TROUBLE_EVERY * 2);
                    self.agenda.after(pause, Happening::Trouble);
                }
            }
            Happening::Write { who, life } => {
                if self.is_at_work(who, life) {
                    self.go_on_writing(who);
                }
            }
            Happening::Collect { who, life } => {
                if self.is_at_work(who, life) {
                    self.go_on_collecting(who);
                }
            }
            Happening::Land(request) => self.land(request),
            Happening::Back { who } => self.come_back(who),
            Happening::Heal => self.wall.clear(),
        }
    }

    fn is_at_work(&self, who: Index, life: u64) -> bool {
        let member = &self.members[who];
        member.state == State::Up && member.life == life
    }

    /// A random member pushes a new path, pushes a path again, or removes a path.
    fn act(&mut self) {
        let who = self.random.below(self.members.len() as u64) as usize;
        if self.members[who].state != State::Up {
            return;
        }
        if self.members[who].is_liar {
            return self.lie(who);
        }
        let is_removal = self.random.chance(self.setting.removals);
        let is_again = self.random.chance(self.setting.again);
        if self.things.is_empty() || !(is_removal || is_again) {
            let thing = self.make_thing();
            self.push(who, thing);
        } else {
            let thing = self.random.below(self.things.len() as u64) as usize;
            match is_removal {
                true => self.remove(who, thing),
                false => self.push(who, thing),
            }
        }
    }

    /// Creates a path that may share chunks with other paths.
    fn make_thing(&mut self) -> ThingIndex {
        let number = self.things.len();
        let all = self.truth.chunks;
        let count = 1 + self.random.below(4);
        let mut chunks = BTreeSet::new();
        for _ in 0..count {
            let is_shared = all > 0 && self.random.chance(self.setting.shared);
            let chunk = match is_shared {
                true => self.random.below(all.into()) as Chunk,
                false => {
                    self.truth.chunks += 1;
                    self.truth.chunks - 1
                }
            };
            chunks.insert(chunk);
        }
        let record = self.charter.path(number, 1 << 20);
        self.things.push(Thing {
            record,
            chunks: chunks.into_iter().collect(),
        });
        number
    }

    fn push(&mut self, who: Index, thing: ThingIndex) {
        if !self.members[who].pretends {
            self.members[who].holds.insert(thing);
        }
        let record = self.things[thing].record.clone();
        self.say(who, &[Record::Path(record)]);
    }

    fn remove(&mut self, who: Index, thing: ThingIndex) {
        let record = &self.things[thing].record;
        let (cache, hash) = (record.cache, *record.info.path.hash());
        let dots = self.members[who].directory.dots(cache, hash);
        if !dots.is_empty() {
            self.say(who, &[setting::removal(dots)]);
        }
    }

    /// A member without write access removes others' paths and publishes forged paths.
    fn lie(&mut self, who: Index) {
        if !self.things.is_empty() {
            let thing = self.random.below(self.things.len() as u64) as usize;
            self.remove(who, thing);
        }
        let number = self.random.below(1000) as usize;
        let forged = self.charter.forged_path(number);
        self.say(who, &[Record::Path(forged)]);
    }

    /// Appends records to a member's log and to the oracle.
    fn say(&mut self, who: Index, records: &[Record]) {
        let clock = self.own_time(who) * 1000;
        let (first, segment) = self.members[who].write(clock, records);
        self.truth.hear(&segment, &self.things, first, records);
    }

    fn exchange_some(&mut self) {
        let count = self.members.len() as u64;
        for _ in 0..count {
            let from = self.random.below(count) as usize;
            let to = self.random.below(count) as usize;
            self.exchange(from, to);
        }
    }

    /// Exchanges logs until all connected members converge.
    fn exchange_all(&mut self) {
        let count = self.members.len();
        for _ in 0..count {
            for from in 0..count {
                for to in 0..count {
                    self.exchange(from, to);
                }
            }
        }
    }

    /// Gives `to` what `from` has, if they are connected.
    fn exchange(&mut self, from: Index, to: Index) {
        let are_up = [from, to]
            .iter()
            .all(|who| self.members[*who].state == State::Up);
        let is_parted = self.wall.contains(&from) != self.wall.contains(&to);
        let is_withheld = self.members[from].withholds && !self.is_quiet && to != 0;
        if from == to || !are_up || is_parted || is_withheld {
            return;
        }
        let segments = self.members[to].missing_from(&self.members[from]);
        self.members[to].take(&segments);
        // A keeper fetches what it may have to make durable.
        if self.members[to].keeper.is_some() {
            let holds = self.members[from].holds.clone();
            self.members[to].holds.extend(holds);
        }
    }

    fn trouble(&mut self) {
        let who = self.random.below(self.members.len() as u64) as usize;
        let setting = self.setting;
        if setting.partitions && self.random.chance(0.5) {
            let count = self.members.len() as u64;
            let side = 1 + self.random.below(count - 1);
            self.wall = (0..side)
                .map(|_| self.random.below(count) as usize)
                .collect();
            let span = self.between(Duration::from_secs(10), Duration::from_secs(300));
            self.agenda.after(span, Happening::Heal);
        }
        if setting.sleeps && self.members[who].state == State::Up {
            self.members[who].state = State::Asleep;
            let span = self.between(Duration::from_secs(20), 3 * setting.grace + SLEEP_LEAST);
            self.agenda.after(span, Happening::Back { who });
        }
        if setting.crashes > 0.0 && self.members[who].state == State::Up {
            self.crash(who);
        }
        if setting.deaths && who != 0 && self.random.chance(0.05) {
            self.members[who].state = State::Dead;
        }
        let is_keeper = self.members[who].keeper.is_some();
        if setting.losses && is_keeper && who != 0 && self.random.chance(0.2) {
            self.members[who].state = State::Dead;
            self.restore();
        }
    }

    /// Adds a keeper restored from the bucket.
    fn restore(&mut self) {
        let who = self.members.len();
        if who == MEMBERS_MAX {
            return;
        }
        let keys = self.bucket.keys(JOURNALS);
        let entries = keys.iter().filter_map(|key| self.bucket.entry(key));
        let segments = entries.flat_map(|entry| entry.segments.clone());
        let segments: Vec<Vec<u8>> = segments.collect();
        let member = Member::restored(&self.charter, who, segments);
        let certificate = member.certificate.clone();
        self.members.push(member);
        self.counts.restored += 1;
        self.set_clock(who);
        self.say(who, &[Record::Member(certificate)]);
        self.start(who);
    }

    /// Crashes a member, preserving its disk state.
    fn crash(&mut self, who: Index) {
        self.counts.crashes += 1;
        let member = &mut self.members[who];
        member.state = State::Down;
        member.life += 1;
        if let Some(keeper) = &mut member.keeper {
            keeper.forget();
        }
        let span = self.between(Duration::from_millis(100), Duration::from_secs(60));
        self.agenda.after(span, Happening::Back { who });
    }

    fn come_back(&mut self, who: Index) {
        match self.members[who].state {
            // Resume any suspended work.
            State::Asleep | State::Down => {
                self.members[who].state = State::Up;
                self.members[who].life += u64::from(self.members[who].keeper.is_some());
                self.start(who);
            }
            State::Up | State::Dead => {}
        }
    }

    fn start(&mut self, who: Index) {
        if self.members[who].keeper.is_none() {
            return;
        }
        let life = self.members[who].life;
        let soon = self.between(Duration::ZERO, Duration::from_secs(2));
        self.agenda.after(soon, Happening::Write { who, life });
        let later = self.between(Duration::ZERO, COLLECT_EVERY);
        self.agenda.after(later, Happening::Collect { who, life });
    }

    /// Stops all faults and lets keepers finish. Dead members are not revoked: collection must
    /// succeed regardless.
    fn settle(&mut self) {
        self.is_quiet = true;
        self.wall.clear();
        for who in 0..self.members.len() {
            self.members[who].skew_seconds = 0;
            self.come_back(who);
        }
        if self.setting.exchange_every.is_none() {
            self.agenda.after(Duration::ZERO, Happening::Exchange);
        }
        // Long enough for even never-referenced packs to age out.
        self.happen_until(self.troubled() + SETTLING);
        if self.truth.violations.is_empty() {
            self.forget_unheard();
            self.look_for_leaks();
        }
    }

    /// Drops from the oracle the segments of dead members that no survivor received, since no
    /// keeper can act on them.
    fn forget_unheard(&mut self) {
        let (gone, left): (Vec<&Member>, Vec<&Member>) =
            { self.members.iter() }.partition(|member| member.state == State::Dead);
        let heard = gone.into_iter().map(|member| {
            let seqs = left.iter().map(|other| other.directory.seq(member.node));
            (member.node, seqs.max().unwrap_or(0))
        });
        self.truth.forget_beyond(&self.charter, heard);
    }
}

const MEMBERS_MAX: usize = 12;
/// Length of the fault phase, excluding an outage.
const TROUBLED: Duration = Duration::from_secs(30 * 60);
/// Upper bound on the time to finish all work.
const SETTLING: Duration = Duration::from_secs(4 * 24 * 60 * 60);
/// Log exchange interval after the fault phase.
const EXCHANGE_EVERY: Duration = Duration::from_secs(10 * 60);
const ACT_EVERY: Duration = Duration::from_secs(15);
const TROUBLE_EVERY: Duration = Duration::from_secs(45);
const SLEEP_LEAST: Duration = Duration::from_secs(120);
/// Collection interval during the fault phase.
const COLLECT_EVERY: Duration = Duration::from_secs(40);
