//! Simulates keepers garbage-collecting a shared bucket under faults, in virtual time.
//!
//! A [`FaultProfile`] selects the faults. [`run`] executes the schedule of one seed, stops all faults,
//! and returns measurements and violations in a [`CollectionRunResult`]. Runs are deterministic.
//!
//! The directories, signed logs, journals, plans, writers and collectors are the real code of
//! `attic-p2p`. Their environment is modelled: a bucket that loses responses and applies requests
//! late, log replication, and the request order of a node's drivers (`writing`, `collecting`).
//!
//! `checks` tests two invariants:
//!
//! - at all times, the bucket has all chunks of every live record marked durable, through one of
//!   the references in its journals;
//! - soon after faults stop, every pack is referenced by a live record, and every live record whose
//!   data some member holds is durable.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use attic_p2p::ids::RecordId;
use attic_p2p::journal::JOURNALS;
use attic_p2p::record::{PathRemovalRecord, Record, RemovalReason};

use crate::batch::in_parallel;
use crate::collection::bucket::{BucketMutation, SimulatedBucket};
use crate::collection::content::{ChunkNumber, ChunkedNar, NarIndex};
use crate::collection::member::{MemberPowerState, SimulatedMember};
use crate::collection::oracle::CollectionOracle;
use crate::credentials::{ClusterCredentials, EPOCH};
use crate::event_queue::EventQueue;
use crate::seed::TestRng;

pub use crate::collection::oracle::Violation;
pub use crate::collection::setting::{FaultProfile, Mutant, SETTINGS};

mod bucket;
mod checks;
mod collecting;
mod content;
mod member;
mod oracle;
mod requests;
mod setting;
mod steps;
mod writing;

/// The result of a run.
#[derive(Clone, Debug)]
pub struct CollectionRunResult {
    /// The seed of the schedule.
    pub seed: u64,
    /// A hash of all events.
    pub trace: [u8; 32],
    /// Event counts.
    pub counts: EventCounts,
    /// Violated invariants.
    pub violations: Vec<Violation>,
}

/// Event counts of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventCounts {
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

impl EventCounts {
    /// Sums the counts of several runs.
    pub fn sum(of: impl IntoIterator<Item = EventCounts>) -> EventCounts {
        of.into_iter()
            .fold(EventCounts::default(), |sum, one| EventCounts {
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

impl fmt::Display for EventCounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} records made durable, {} rewritten, {} packs deleted, {} saved, ",
            self.durable, self.rewritten, self.deleted, self.saved
        )?;
        write!(
            f,
            "{} answers lost, {} crashes, {} keepers restored",
            self.lost, self.crashes, self.restored
        )
    }
}

/// Runs one schedule.
pub fn run(setting: &FaultProfile, seed: u64, mutant: Option<Mutant>) -> CollectionRunResult {
    let mut world = CollectionSimulation::new(setting, seed, mutant);
    world.run_faults();
    if world.oracle.violations.is_empty() {
        world.run_without_faults();
    }
    CollectionRunResult {
        seed,
        trace: *world.trace.finalize().as_bytes(),
        counts: world.counts,
        violations: world.oracle.violations,
    }
}

/// Runs `seeds` schedules in parallel, starting at seed `first`. Outcomes are ordered by seed.
pub fn run_seeds(
    setting: &FaultProfile,
    first: u64,
    seeds: u64,
    mutant: Option<Mutant>,
    threads: usize,
) -> Vec<CollectionRunResult> {
    let one = |seed| run(setting, seed, mutant);
    in_parallel(first..first + seeds, threads, one)
}

/// Index into `CollectionSimulation::members`.
type MemberIndex = usize;

/// The whole simulation state.
struct CollectionSimulation {
    setting: FaultProfile,
    mutant: Option<Mutant>,
    random: TestRng,
    events: EventQueue<CollectionEvent>,
    credentials: ClusterCredentials,
    members: Vec<SimulatedMember>,
    nars: Vec<ChunkedNar>,
    bucket: SimulatedBucket,
    oracle: CollectionOracle,
    /// Members on one side of the partition.
    partition: BTreeSet<MemberIndex>,
    /// Whether fault injection has ended.
    is_quiet: bool,
    counts: EventCounts,
    trace: blake3::Hasher,
}

#[derive(Debug)]
enum CollectionEvent {
    /// A member pushes or removes a path.
    Act,
    /// Random pairs of members exchange logs.
    Exchange,
    /// A fault is injected.
    Fault,
    /// A keeper's next step in making paths durable.
    Write { who: MemberIndex, incarnation: u64 },
    /// A keeper's next collection step.
    Collect { who: MemberIndex, incarnation: u64 },
    /// An unacknowledged request takes effect.
    Apply(BucketMutation),
    /// A sleeping or crashed member returns.
    Back { who: MemberIndex },
    /// The partition heals.
    Heal,
}

impl CollectionSimulation {
    fn new(setting: &FaultProfile, seed: u64, mutant: Option<Mutant>) -> CollectionSimulation {
        let credentials = ClusterCredentials::new(seed);
        let count = setting.keepers + setting.members;
        let members: Vec<SimulatedMember> = (0..count)
            .map(|number| SimulatedMember::new(&credentials, setting, number))
            .collect();
        let mut world = CollectionSimulation {
            setting: *setting,
            mutant,
            random: TestRng::new(seed),
            events: EventQueue::default(),
            oracle: CollectionOracle::new(&credentials),
            credentials,
            members,
            nars: Vec::new(),
            bucket: SimulatedBucket::default(),
            partition: BTreeSet::new(),
            is_quiet: false,
            counts: EventCounts::default(),
            trace: blake3::Hasher::new(),
        };
        for who in 0..count {
            world.initialise_member(who);
        }
        world.publish(0, world.credentials.config());
        // Sync membership before any fault.
        world.exchange_all();
        for who in 0..count {
            world.start(who);
        }
        world
    }

    /// Sets a new member's clock and publishes its certificate.
    fn initialise_member(&mut self, who: MemberIndex) {
        let most = self.setting.skew.as_secs();
        let skew = match most {
            0 => 0,
            _ => self.random.below(2 * most + 1) as i64 - most as i64,
        };
        self.members[who].skew_seconds = skew;
        self.publish(who, Record::Member(self.members[who].certificate.clone()));
    }

    /// Time by the bucket's clock, in seconds since 1970.
    fn server_time(&self) -> u64 {
        EPOCH + self.events.now().as_secs()
    }

    /// Time by a member's own clock.
    fn own_time(&self, who: MemberIndex) -> u64 {
        let skew = self.members[who].skew_seconds;
        self.server_time().saturating_add_signed(skew)
    }

    fn has_mutant(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    /// A random duration in `least..=most`.
    fn random_duration(&mut self, least: Duration, most: Duration) -> Duration {
        let spread = (most - least).as_millis() as u64 + 1;
        least + Duration::from_millis(self.random.below(spread))
    }

    /// Runs the fault phase.
    fn run_faults(&mut self) {
        self.events.after(ACT_EVERY, CollectionEvent::Act);
        self.events.after(FAULT_EVERY, CollectionEvent::Fault);
        if let Some(every) = self.setting.exchange_every {
            self.events.after(every, CollectionEvent::Exchange);
        }
        self.run_until(self.fault_phase());
    }

    /// Length of the fault phase, extended so that it continues after an outage.
    fn fault_phase(&self) -> Duration {
        FAULT_PHASE + self.setting.outage
    }

    fn run_until(&mut self, end: Duration) {
        while self.oracle.violations.is_empty()
            && let Some(event) = self.events.next(end)
        {
            let now = self.events.now().as_nanos() as u64;
            self.trace.update(&now.to_le_bytes());
            self.trace.update(format!("{event:?}").as_bytes());
            self.handle(event);
        }
    }

    fn handle(&mut self, event: CollectionEvent) {
        match event {
            CollectionEvent::Act | CollectionEvent::Fault if self.is_quiet => {}
            CollectionEvent::Act => {
                self.push_or_remove();
                let pause = self.random_duration(ACT_EVERY / 4, ACT_EVERY * 2);
                self.events.after(pause, CollectionEvent::Act);
            }
            CollectionEvent::Exchange => {
                self.exchange_some();
                let quiet = self.is_quiet.then_some(EXCHANGE_EVERY);
                if let Some(every) = quiet.or(self.setting.exchange_every) {
                    self.events.after(every, CollectionEvent::Exchange);
                }
            }
            CollectionEvent::Fault => {
                self.inject_fault();
                let pause = self.random_duration(FAULT_EVERY / 4, FAULT_EVERY * 2);
                self.events.after(pause, CollectionEvent::Fault);
            }
            CollectionEvent::Write { who, incarnation }
            | CollectionEvent::Collect { who, incarnation }
                if self.members[who].state != MemberPowerState::Up
                    || self.members[who].incarnation != incarnation => {}
            CollectionEvent::Write { who, .. } => self.continue_writing(who),
            CollectionEvent::Collect { who, .. } => self.continue_collecting(who),
            CollectionEvent::Apply(request) => self.apply(request),
            CollectionEvent::Back { who } => self.resume_member(who),
            CollectionEvent::Heal => self.partition.clear(),
        }
    }

    /// A random member pushes a new path, pushes a path again, or removes a path.
    fn push_or_remove(&mut self) {
        let who = self.random.below(self.members.len() as u64) as usize;
        if self.members[who].state != MemberPowerState::Up {
            return;
        }
        if self.members[who].is_liar {
            return self.forge_records(who);
        }
        let is_removal = self.random.chance(self.setting.removals);
        let is_again = self.random.chance(self.setting.repushes);
        if self.nars.is_empty() || !(is_removal || is_again) {
            let nar = self.make_nar();
            self.push(who, nar);
        } else {
            let nar = self.random.below(self.nars.len() as u64) as usize;
            if is_removal {
                self.remove(who, nar)
            } else {
                self.push(who, nar)
            }
        }
    }

    /// Creates a path that may share chunks with other paths.
    fn make_nar(&mut self) -> NarIndex {
        let number = self.nars.len();
        let all = self.oracle.chunks;
        let count = 1 + self.random.below(4);
        let mut chunks = BTreeSet::new();
        for _ in 0..count {
            if all > 0 && self.random.chance(self.setting.shared) {
                chunks.insert(self.random.below(all.into()) as ChunkNumber);
            } else {
                chunks.insert(self.oracle.chunks);
                self.oracle.chunks += 1;
            }
        }
        let record = self.credentials.path(number, 1 << 20);
        self.nars.push(ChunkedNar { record, chunks });
        number
    }

    fn push(&mut self, who: MemberIndex, nar: NarIndex) {
        if !self.members[who].pretends {
            self.members[who].stored_nars.insert(nar);
        }
        let dot = self.publish(who, Record::Path(self.nars[nar].record.clone()));
        self.oracle.nars.insert(dot, nar);
    }

    fn remove(&mut self, who: MemberIndex, nar: NarIndex) {
        let record = &self.nars[nar].record;
        let cache = record.cache;
        let hash = *record.info.path.hash();
        let dots = self.members[who].directory.live_dots(cache, hash);
        if !dots.is_empty() {
            let reason = RemovalReason::Removed;
            self.publish(who, Record::Remove(PathRemovalRecord { dots, reason }));
        }
    }

    /// A member without write access removes others' paths and publishes forged paths.
    fn forge_records(&mut self, who: MemberIndex) {
        if !self.nars.is_empty() {
            let nar = self.random.below(self.nars.len() as u64) as usize;
            self.remove(who, nar);
        }
        let number = self.random.below(1000) as usize;
        self.publish(who, Record::Path(self.credentials.forged_path(number)));
    }

    /// Appends a record to a member's log and to the oracle.
    fn publish(&mut self, who: MemberIndex, record: Record) -> RecordId {
        let clock = self.own_time(who) * 1000;
        let segment = self.members[who].write(clock, &record);
        let taken = self
            .oracle
            .directory
            .add_segment(&segment, &mut self.oracle.log);
        taken.expect("all dependencies were published");
        let entry = segment.entries().next().expect("one record");
        entry.dot(segment.head().node)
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

    /// Replicates the logs of `from` to `to`, if they are connected.
    fn exchange(&mut self, from: MemberIndex, to: MemberIndex) {
        let are_up = [from, to].map(|who| self.members[who].state) == [MemberPowerState::Up; 2];
        let is_partitioned = self.partition.contains(&from) != self.partition.contains(&to);
        let is_withheld = self.members[from].withholds && !self.is_quiet && to != 0;
        if from == to || !are_up || is_partitioned || is_withheld {
            return;
        }
        let segments =
            self.members[from].segments_after(|node| self.members[to].directory.seq(node));
        self.members[to].apply_segments(&segments);
        // A keeper fetches the paths that it may have to make durable.
        if self.members[to].keeper.is_some() {
            let stored_nars = self.members[from].stored_nars.clone();
            self.members[to].stored_nars.extend(stored_nars);
        }
    }

    fn inject_fault(&mut self) {
        let who = self.random.below(self.members.len() as u64) as usize;
        let setting = self.setting;
        if setting.partitions && self.random.chance(0.5) {
            let count = self.members.len() as u64;
            let side = 1 + self.random.below(count - 1);
            self.partition = (0..side)
                .map(|_| self.random.below(count) as usize)
                .collect();
            let span = self.random_duration(Duration::from_secs(10), Duration::from_mins(5));
            self.events.after(span, CollectionEvent::Heal);
        }
        if setting.sleeps && self.members[who].state == MemberPowerState::Up {
            self.members[who].state = MemberPowerState::Asleep;
            let span =
                self.random_duration(Duration::from_secs(20), 3 * setting.grace + SLEEP_LEAST);
            self.events.after(span, CollectionEvent::Back { who });
        }
        if setting.crashes > 0.0 && self.members[who].state == MemberPowerState::Up {
            self.crash(who);
        }
        if setting.deaths && who != 0 && self.random.chance(0.05) {
            self.members[who].state = MemberPowerState::Dead;
        }
        let is_keeper = self.members[who].keeper.is_some();
        if setting.losses && is_keeper && who != 0 && self.random.chance(0.2) {
            self.members[who].state = MemberPowerState::Dead;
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
        let member = SimulatedMember::restored(&self.credentials, who, segments);
        self.members.push(member);
        self.counts.restored += 1;
        self.initialise_member(who);
        self.start(who);
    }

    /// Crashes a member, preserving its disk state.
    fn crash(&mut self, who: MemberIndex) {
        self.counts.crashes += 1;
        let member = &mut self.members[who];
        member.state = MemberPowerState::Down;
        member.incarnation += 1;
        if let Some(keeper) = &mut member.keeper {
            keeper.clear_memory();
        }
        let span = self.random_duration(Duration::from_millis(100), Duration::from_secs(60));
        self.events.after(span, CollectionEvent::Back { who });
    }

    fn resume_member(&mut self, who: MemberIndex) {
        let member = &mut self.members[who];
        if matches!(
            member.state,
            MemberPowerState::Asleep | MemberPowerState::Down
        ) {
            member.state = MemberPowerState::Up;
            member.incarnation += u64::from(member.keeper.is_some());
            self.start(who);
        }
    }

    fn start(&mut self, who: MemberIndex) {
        if self.members[who].keeper.is_none() {
            return;
        }
        let incarnation = self.members[who].incarnation;
        let soon = self.random_duration(Duration::ZERO, Duration::from_secs(2));
        self.events
            .after(soon, CollectionEvent::Write { who, incarnation });
        let later = self.random_duration(Duration::ZERO, COLLECT_EVERY);
        self.events
            .after(later, CollectionEvent::Collect { who, incarnation });
    }

    /// Stops all faults and lets keepers finish. Dead members are not revoked: collection must
    /// succeed regardless.
    fn run_without_faults(&mut self) {
        self.is_quiet = true;
        self.partition.clear();
        for who in 0..self.members.len() {
            self.members[who].skew_seconds = 0;
            self.resume_member(who);
        }
        if self.setting.exchange_every.is_none() {
            self.events.after(Duration::ZERO, CollectionEvent::Exchange);
        }
        // Long enough for even never-referenced packs to age out.
        self.run_until(self.fault_phase() + SETTLING);
        if self.oracle.violations.is_empty() {
            self.forget_unreplicated();
            self.check_leaks();
        }
    }
}

const MEMBERS_MAX: usize = 12;
/// Length of the fault phase, excluding an outage.
const FAULT_PHASE: Duration = Duration::from_mins(30);
/// Upper bound on the time to finish all work.
const SETTLING: Duration = Duration::from_hours(4 * 24);
/// Log exchange interval after the fault phase.
const EXCHANGE_EVERY: Duration = Duration::from_mins(10);
const ACT_EVERY: Duration = Duration::from_secs(15);
const FAULT_EVERY: Duration = Duration::from_secs(45);
const SLEEP_LEAST: Duration = Duration::from_mins(2);
/// Collection interval during the fault phase.
const COLLECT_EVERY: Duration = Duration::from_secs(40);
