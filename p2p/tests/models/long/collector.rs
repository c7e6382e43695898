//! A model check of the writers and garbage collectors that share a bucket.
//!
//! The state machines are real. The bucket and their drivers are modelled, with arbitrarily wrong
//! plans and choices. Requests may take effect arbitrarily late, even after the caller gave up, and
//! deletions may repeat. Writers abort and collectors crash between any two steps. Records die at
//! any time.
//!
//! To validate the checker, each [`Mutant`] breaks one rule and must be caught.

use std::collections::{BTreeMap, BTreeSet};

use attic_p2p::collector::{
    Collector, DurabilityStateMachine, PackReferenceIndex, RecordLiveness, outdated_keys,
};
use attic_p2p::identity::Identity;
use attic_p2p::ids::{NodeId, RecordId};
use attic_p2p::journal::{Condemnations, PackReference, condemnations_key, newest_condemnations};
use attic_store::PackId;
use stateright::{Checker, HasDiscoveries, Model, Property};

#[derive(Clone, Copy)]
struct ModelBounds {
    writers: usize,
    collectors: usize,
    packs: u8,
    /// Initial packs.
    first: u8,
    /// Initial packs that each hold the whole first record.
    copies: u8,
    records: u8,
    references: u8,
    /// Collections per collector.
    collections: u8,
    /// Crashes per collector.
    crashes: u8,
}

/// A rule that is broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutant {
    /// A writer does not look for condemnations.
    NoList,
    /// A writer checks packs before condemnations.
    SeekBeforeList,
    /// A writer does not check packs.
    NoSeek,
    /// A writer checks neither, and declares a record durable once its reference is written.
    NoLook,
    /// A writer does not wait until the reference is written.
    NoAnswer,
    /// A writer treats any existing reference as durable, although it may have been refused.
    TrustReference,
    /// A collector looks for references before it condemns.
    LookBeforeCondemn,
    /// A collector ignores references.
    IgnoreReferences,
    /// A collector forgets doomed packs before they are gone.
    ForgetBeforeGone,
    /// After a crash, a collector tries to save doomed packs.
    Undoom,
    /// After a crash, a collector does not restate its condemnations.
    NoRestatement,
    /// A version is written under the name of one whose answer was lost.
    ReuseVersion,
    /// A pack is written under the name of one that may be gone.
    ReusePackName,
    /// An upload is repeated under its name.
    RetryUpload,
    /// A pack is condemned that no listing has shown: its upload may be on its way.
    CondemnUnseen,
    /// A collector does not check whether a replacement pack is condemned.
    NoCompare,
    /// A collector reads the condemnations before writing its own.
    CompareBeforeCondemn,
    /// A collector reads the condemnations before the references.
    CompareBeforeLook,
    /// A collector checks the replacement pack before the condemnations.
    SeekBeforeCompare,
    /// A collector does not check that the replacement pack exists.
    NoSeekInstead,
}

struct BucketModel {
    size: ModelBounds,
    mutant: Option<Mutant>,
    collectors: Vec<NodeId>,
    keys: BTreeMap<VersionName, String>,
}

/// Small numbers as a set.
type BitSet = u8;
/// A version's keeper, number and random suffix.
type VersionName = (u8, u64, u8);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct ModelState {
    /// The packs that are there.
    packs: BitSet,
    /// Packs that ever existed.
    shown: BitSet,
    /// Names of packs that were used.
    names: u8,
    /// References in journals: a record, and the packs it needs.
    entries: BTreeSet<(u8, BitSet)>,
    /// The number of references written.
    references: u8,
    /// Records that there ever were.
    records: u8,
    /// Dead records.
    dead: BitSet,
    /// Live records that were declared durable.
    durable: BitSet,
    versions: BTreeMap<VersionName, Condemnations>,
    /// Requests in flight.
    late: BTreeSet<BucketRequest>,
    writers: Vec<Option<ModelledWriter>>,
    collectors: Vec<ModelledCollector>,
    /// Packs that were deleted, or are about to be.
    deleted: BitSet,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum BucketRequest {
    PutPack(u8),
    PutEntry(u8, BitSet),
    PutVersion(VersionName, (BitSet, BitSet)),
    Delete(u8),
}

/// An active writer and its driver's state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct ModelledWriter {
    machine: DurabilityStateMachine,
    entry: (u8, BitSet),
    checked: BitSet,
    existing: BitSet,
}

/// A snapshot of references and versions.
type BucketSnapshot = (BTreeSet<(u8, BitSet)>, BTreeMap<VersionName, Condemnations>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct ModelledCollector {
    /// `None` after a crash.
    machine: Option<Collector>,
    /// The version on its way.
    sent: Option<BucketRequest>,
    /// The snapshot of a mutant that reads too early.
    early: Option<BucketSnapshot>,
    /// The packs checked in this round, and the subset that existed.
    checked: BitSet,
    existing: BitSet,
    collections: u8,
    crashes: u8,
    attempts: u8,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum ModelAction {
    /// A writer writes a new pack; answered or not.
    Upload {
        name: u8,
        is_acknowledged: bool,
    },
    /// A writer, a record, and the packs that it chooses for the record.
    Refer(usize, u8, BitSet),
    Writer(usize),
    GiveUp(usize),
    /// A collector condemns these packs.
    Condemn(usize, BitSet),
    Collector(usize),
    Crash(usize),
    Start(usize),
    /// A record is removed or replaced.
    Die(u8),
    /// A request takes effect, and once more later.
    Land {
        request: BucketRequest,
        again: bool,
    },
}

/// Versions that a collector writes at most.
const VERSIONS_MAX: u64 = 64;

fn pack(n: u8) -> PackId {
    PackId::from_bytes([n; 16])
}

fn ids(set: BitSet) -> BTreeSet<PackId> {
    members(set).map(pack).collect()
}

fn set<'a>(packs: impl IntoIterator<Item = &'a PackId>) -> BitSet {
    packs
        .into_iter()
        .fold(0, |set, pack| set | 1 << pack.as_bytes()[0])
}

/// The set of the first `number` elements.
fn all(number: u8) -> BitSet {
    BitSet::MAX >> (BitSet::BITS - u32::from(number))
}

/// All non-empty subsets of the first `number` elements.
fn subsets(number: u8) -> impl Iterator<Item = BitSet> {
    1..=all(number)
}

fn members(set: BitSet) -> impl Iterator<Item = u8> {
    (0..8).filter(move |n| set >> n & 1 == 1)
}

fn dot(record: u8) -> RecordId {
    RecordId {
        node: NodeId::from_bytes([7; 32]),
        seq: u64::from(record) + 1,
        index: 0,
    }
}

fn reference((record, packs): (u8, BitSet)) -> PackReference {
    PackReference {
        dot: dot(record),
        packs: members(packs).map(|n| (pack(n), 1)).collect(),
    }
}

impl ModelState {
    fn is_dead(&self, record: u8) -> bool {
        self.dead >> record & 1 == 1
    }

    fn liveness(&self, dot: &RecordId) -> RecordLiveness {
        if self.is_dead(dot.seq as u8 - 1) {
            RecordLiveness::Dead
        } else {
            RecordLiveness::Live
        }
    }

    /// Whether all packs of a reference are there, and stay.
    fn is_complete(&self, packs: BitSet) -> bool {
        let deletions = self.late.iter().map(|request| match request {
            BucketRequest::Delete(name) => 1 << name,
            _ => 0,
        });
        let going = deletions.fold(0, |all: BitSet, one| all | one);
        packs & (!self.packs | going) == 0
    }

    /// Whether every durable record has all it needs by one of its references.
    fn is_safe(&self) -> bool {
        members(self.durable).all(|record| {
            let mut entries = self.entries.iter();
            entries.any(|(whose, packs)| *whose == record && self.is_complete(*packs))
        })
    }

    /// Marks a record as durable, unless it is dead.
    fn mark_durable(&mut self, record: u8) {
        if !self.is_dead(record) {
            self.durable |= 1 << record;
        }
    }

    fn apply_request(&mut self, request: &BucketRequest) {
        match request {
            BucketRequest::PutPack(name) => {
                self.packs |= 1 << name;
                self.shown |= 1 << name;
            }
            BucketRequest::PutEntry(record, packs) => {
                self.entries.insert((*record, *packs));
            }
            BucketRequest::PutVersion(key, (condemned, doomed)) => {
                let sets = Condemnations {
                    condemned: ids(*condemned),
                    doomed: ids(*doomed),
                };
                self.versions.insert(*key, sets);
            }
            BucketRequest::Delete(name) => self.packs &= !(1 << name),
        }
    }
}

fn references(entries: &BTreeSet<(u8, BitSet)>) -> PackReferenceIndex {
    let mut references = PackReferenceIndex::default();
    for entry in entries {
        references.add(&reference(*entry)).unwrap();
    }
    references
}

impl BucketModel {
    fn new(size: ModelBounds, mutant: Option<Mutant>) -> BucketModel {
        let collectors = (0..size.collectors as u8).map(|n| Identity::from_seed([n + 1; 32]));
        let collectors: Vec<NodeId> = collectors.map(|identity| identity.node_id()).collect();
        let mut keys = BTreeMap::new();
        for (number, keeper) in collectors.iter().enumerate() {
            for (version, random) in (0..VERSIONS_MAX)
                .flat_map(|n| (0..VERSIONS_MAX as u8).map(move |random| (n, random)))
            {
                let key = condemnations_key(keeper, version, u32::from(random));
                keys.insert((number as u8, version, random), key);
            }
        }
        BucketModel {
            size,
            mutant,
            collectors,
            keys,
        }
    }

    fn has_mutant(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    /// Maps bucket keys to model versions.
    fn keys(&self, versions: &BTreeMap<VersionName, Condemnations>) -> BTreeMap<&str, VersionName> {
        let keys = versions.keys();
        keys.map(|version| (self.keys[version].as_str(), *version))
            .collect()
    }

    /// Runs a writer's next step. `None` while its request is in flight.
    ///
    /// Reads have no effect and objects are immutable, so listing and reading are one step.
    fn step_writer(&self, state: &mut ModelState, number: usize) -> Option<()> {
        let mut writing = state.writers[number].take()?;
        let (record, packs) = writing.entry;
        let is_written = !state.late.contains(&BucketRequest::PutEntry(record, packs));
        let mut machine = match writing.machine {
            DurabilityStateMachine::WriteReferences(_)
                if !is_written && !self.has_mutant(Mutant::NoAnswer) =>
            {
                return None;
            }
            DurabilityStateMachine::WriteReferences(_) if self.has_mutant(Mutant::NoLook) => {
                state.mark_durable(record);
                return Some(());
            }
            DurabilityStateMachine::WriteReferences(refer) => refer.written(),
            DurabilityStateMachine::List(list) => {
                let left = packs & !writing.checked;
                let keys = self.keys(&state.versions);
                if self.has_mutant(Mutant::SeekBeforeList) && left != 0 {
                    check_one_pack(
                        state.packs,
                        &mut writing.checked,
                        &mut writing.existing,
                        left,
                    );
                    DurabilityStateMachine::List(list)
                } else if self.has_mutant(Mutant::NoList) {
                    list.listed([]).unwrap()
                } else {
                    list.listed(keys.keys().copied()).unwrap()
                }
            }
            DurabilityStateMachine::CheckPacks(seek) => {
                let left = set(seek.packs()) & !writing.checked;
                check_one_pack(
                    state.packs,
                    &mut writing.checked,
                    &mut writing.existing,
                    left,
                );
                DurabilityStateMachine::CheckPacks(seek)
            }
            DurabilityStateMachine::Read(_) | DurabilityStateMachine::Done(_) => {
                unreachable!("it does not stay there")
            }
        };
        while let DurabilityStateMachine::Read(read) = machine {
            let key = self.keys(&state.versions)[read.next().1];
            machine = read.read(&state.versions[&key]);
        }
        if let DurabilityStateMachine::CheckPacks(seek) = machine {
            let present = if self.has_mutant(Mutant::NoSeek) {
                seek.packs().clone()
            } else {
                ids(writing.existing)
            };
            let is_sought = present == *seek.packs() || set(seek.packs()) & !writing.checked == 0;
            machine = if is_sought {
                seek.checked(&present)
            } else {
                DurabilityStateMachine::CheckPacks(seek)
            };
        }
        if let DurabilityStateMachine::Done(done) = machine {
            if !done.durable.is_empty() {
                state.mark_durable(record);
            }
            return Some(());
        }
        state.writers[number] = Some(ModelledWriter { machine, ..writing });
        Some(())
    }

    /// Runs a collector's next step. `None` while it is idle or its request is in flight.
    fn step_collector(&self, state: &mut ModelState, number: usize) -> Option<()> {
        let machine = match state.collectors[number].machine.take()? {
            Collector::Idle(_) => return None,
            Collector::Write(write) => {
                if state.late.contains(state.collectors[number].sent.as_ref()?) {
                    return None;
                }
                self.delete_obsolete_versions(state, number);
                write.written()
            }
            Collector::ReadJournals(look) => {
                let entries = match (self.mutant, &state.collectors[number].early) {
                    (Some(Mutant::IgnoreReferences), _) => BTreeSet::new(),
                    (Some(Mutant::LookBeforeCondemn), Some((entries, _))) => entries.clone(),
                    _ => state.entries.clone(),
                };
                if self.has_mutant(Mutant::CompareBeforeLook)
                    && state.collectors[number].early.is_none()
                {
                    self.snapshot_early(state, number);
                    Collector::ReadJournals(look)
                } else {
                    look.read(&references(&entries), |dot| state.liveness(dot))
                }
            }
            Collector::List(list) => {
                let collecting = &mut state.collectors[number];
                let is_early = match self.mutant {
                    Some(Mutant::CompareBeforeCondemn | Mutant::CompareBeforeLook) => true,
                    Some(Mutant::SeekBeforeCompare) if collecting.checked == 0 => {
                        collecting.checked = BitSet::MAX;
                        collecting.existing = state.packs;
                        collecting.machine = Some(Collector::List(list));
                        return Some(());
                    }
                    _ => false,
                };
                let versions = match (is_early, collecting.early.take()) {
                    (true, Some((_, versions))) => versions,
                    _ => state.versions.clone(),
                };
                let keys = self.keys(&versions);
                let mut machine = if self.has_mutant(Mutant::NoCompare) {
                    list.listed([])
                } else {
                    list.listed(keys.keys().copied())
                };
                // As for writers, listing and reading are one step.
                while let Collector::Read(read) = machine {
                    let key = keys[read.next().1];
                    machine = read.read(&versions[&key]);
                }
                machine
            }
            Collector::Read(_) => unreachable!("it does not stay there"),
            Collector::CheckPacks(seek) => {
                let requested = set(seek.packs());
                let ModelledCollector {
                    checked, existing, ..
                } = &mut state.collectors[number];
                check_one_pack(state.packs, checked, existing, requested & !*checked);
                let existing = if self.has_mutant(Mutant::NoSeekInstead) {
                    requested
                } else {
                    *existing
                };
                match requested & !*checked {
                    0 => seek.checked(&ids(requested & existing)),
                    _ => Collector::CheckPacks(seek),
                }
            }
            Collector::Delete(delete) => {
                let existing = if self.has_mutant(Mutant::ForgetBeforeGone) {
                    BTreeSet::new()
                } else {
                    ids(state.packs)
                };
                delete.checked(|pack| existing.contains(pack))
            }
        };
        self.send(state, number, machine);
        Some(())
    }

    /// Issues a collector's write or deletions, which take effect later.
    fn send(&self, state: &mut ModelState, number: usize, machine: Collector) {
        let collecting = &mut state.collectors[number];
        collecting.sent = None;
        match &machine {
            Collector::Write(write) => {
                collecting.checked = 0;
                collecting.existing = 0;
                let random = if self.has_mutant(Mutant::ReuseVersion) {
                    0
                } else {
                    collecting.attempts
                };
                collecting.attempts += 1;
                let key = (number as u8, write.version(), random);
                let sets = write.condemnations();
                let sets = (set(&sets.condemned), set(&sets.doomed));
                let request = BucketRequest::PutVersion(key, sets);
                state.late.insert(request.clone());
                collecting.sent = Some(request);
            }
            Collector::Delete(delete) => {
                let left = set(delete.left());
                state.late.extend(members(left).map(BucketRequest::Delete));
                state.deleted |= left;
            }
            _ => {}
        }
        collecting.machine = Some(machine);
    }

    /// Takes a snapshot for a mutant that reads too early.
    fn snapshot_early(&self, state: &mut ModelState, number: usize) {
        state.collectors[number].early = Some((state.entries.clone(), state.versions.clone()));
    }

    /// Deletes obsolete versions.
    fn delete_obsolete_versions(&self, state: &mut ModelState, number: usize) {
        let keys = self.keys(&state.versions);
        let all: Vec<&str> = keys.keys().copied().collect();
        for key in outdated_keys(&self.collectors[number], &all) {
            state.versions.remove(&keys[key]);
        }
    }

    /// A collector's highest version in the bucket, and all objects with that number.
    fn newest(&self, state: &ModelState, number: usize) -> (u64, Vec<Condemnations>) {
        let keys = self.keys(&state.versions);
        let mut all = newest_condemnations(keys.keys().copied());
        let newest = all.remove(&self.collectors[number]).unwrap_or_default();
        let found = newest.keys.iter().map(|key| &state.versions[&keys[key]]);
        (newest.version, found.cloned().collect())
    }

    /// Restarts a collector from the bucket's state.
    fn start(&self, state: &ModelState, number: usize) -> Collector {
        let (version, mut found) = self.newest(state, number);
        if self.has_mutant(Mutant::Undoom) {
            for sets in &mut found {
                sets.condemned.append(&mut sets.doomed);
            }
        }
        match Collector::resume(version, &found) {
            Collector::Write(write) if self.has_mutant(Mutant::NoRestatement) => {
                match write.written() {
                    Collector::Write(write) => write.written(),
                    other => other,
                }
            }
            collector => collector,
        }
    }
}

/// Looks for one pack.
fn check_one_pack(packs: BitSet, checked: &mut BitSet, existing: &mut BitSet, left: BitSet) {
    let one = left.isolate_lowest_one();
    *checked |= one;
    *existing |= packs & one;
}

impl Model for BucketModel {
    type State = ModelState;
    type Action = ModelAction;

    /// One durable record with its packs, and no active keeper.
    fn init_states(&self) -> Vec<ModelState> {
        let collecting = ModelledCollector {
            machine: Some(Collector::resume(0, [])),
            ..ModelledCollector::default()
        };
        let packs = all(self.size.first);
        vec![ModelState {
            packs,
            shown: packs,
            names: self.size.first,
            entries: (0..self.size.copies).map(|name| (0, 1 << name)).collect(),
            references: self.size.copies,
            records: 1,
            durable: 1,
            writers: vec![None; self.size.writers],
            collectors: vec![collecting; self.size.collectors],
            ..ModelState::default()
        }]
    }

    fn actions(&self, state: &ModelState, actions: &mut Vec<ModelAction>) {
        if state.references < self.size.references {
            let reuses = self.has_mutant(Mutant::ReusePackName);
            let first = if reuses { 0 } else { state.names };
            for name in (first..=state.names).filter(|name| *name < self.size.packs) {
                actions.extend([true, false].map(|is_acknowledged| ModelAction::Upload {
                    name,
                    is_acknowledged,
                }));
            }
        }
        for (number, writing) in state.writers.iter().enumerate() {
            match writing {
                Some(writing) => {
                    actions.push(ModelAction::Writer(number));
                    // Aborting later is equivalent, since the remaining steps only read.
                    if matches!(writing.machine, DurabilityStateMachine::WriteReferences(_)) {
                        actions.push(ModelAction::GiveUp(number));
                    }
                }
                None if state.references < self.size.references => {
                    // Any packs: the writer's view may be arbitrarily stale.
                    for packs in subsets(state.names).filter(|set| set.count_ones() <= 2) {
                        let records = 0..(state.records + 1).min(self.size.records);
                        for record in records.filter(|record| !state.is_dead(*record)) {
                            actions.push(ModelAction::Refer(number, record, packs));
                        }
                    }
                    // Idle writers are interchangeable.
                    break;
                }
                None => {}
            }
        }
        for (number, collecting) in state.collectors.iter().enumerate() {
            match &collecting.machine {
                None => actions.push(ModelAction::Start(number)),
                Some(Collector::Idle(_)) => {
                    // A collection starts with a listing, which shows late versions.
                    if collecting.machine.as_ref() != Some(&self.start(state, number)) {
                        actions.push(ModelAction::Start(number));
                    }
                    if collecting.collections < self.size.collections {
                        let shown = if self.has_mutant(Mutant::CondemnUnseen) {
                            BitSet::MAX
                        } else {
                            state.shown
                        };
                        let all = subsets(state.names).filter(|packs| packs & !shown == 0);
                        actions.extend(all.map(|packs| ModelAction::Condemn(number, packs)));
                    }
                }
                Some(machine) => {
                    actions.push(ModelAction::Collector(number));
                    // A crash while reading is equivalent to a crash just before.
                    let only_reads = matches!(
                        machine,
                        Collector::ReadJournals(_) | Collector::List(_) | Collector::CheckPacks(_)
                    );
                    if !only_reads && collecting.crashes < self.size.crashes {
                        actions.push(ModelAction::Crash(number));
                    }
                }
            }
        }
        let living = (0..state.records).filter(|record| !state.is_dead(*record));
        actions.extend(living.map(ModelAction::Die));
        for request in &state.late {
            let land = |again| ModelAction::Land {
                request: request.clone(),
                again,
            };
            if matches!(request, BucketRequest::Delete(name) if state.packs >> name & 1 == 1) {
                actions.push(land(true));
            }
            actions.push(land(false));
        }
    }

    fn next_state(&self, last: &ModelState, action: ModelAction) -> Option<ModelState> {
        let mut state = last.clone();
        match action {
            ModelAction::Upload {
                name,
                is_acknowledged,
            } => {
                state.names = state.names.max(name + 1);
                if is_acknowledged {
                    state.apply_request(&BucketRequest::PutPack(name));
                }
                if !is_acknowledged || self.has_mutant(Mutant::RetryUpload) {
                    state.late.insert(BucketRequest::PutPack(name));
                }
            }
            ModelAction::Refer(_, record, _)
                if self.has_mutant(Mutant::TrustReference)
                    && state.entries.iter().any(|(whose, _)| *whose == record) =>
            {
                state.references += 1;
                state.mark_durable(record);
            }
            ModelAction::Refer(writer, record, packs) => {
                state.references += 1;
                state.records = state.records.max(record + 1);
                let entry = (record, packs);
                state.late.insert(BucketRequest::PutEntry(record, packs));
                state.writers[writer] = Some(ModelledWriter {
                    machine: DurabilityStateMachine::new(vec![reference(entry)]),
                    entry,
                    checked: 0,
                    existing: 0,
                });
            }
            ModelAction::Writer(number) => self.step_writer(&mut state, number)?,
            ModelAction::GiveUp(number) => state.writers[number] = None,
            ModelAction::Condemn(number, packs) => {
                if self.has_mutant(Mutant::LookBeforeCondemn)
                    || self.has_mutant(Mutant::CompareBeforeCondemn)
                {
                    self.snapshot_early(&mut state, number);
                }
                state.collectors[number].collections += 1;
                let Some(Collector::Idle(idle)) = state.collectors[number].machine.take() else {
                    return None;
                };
                self.send(&mut state, number, idle.condemn(ids(packs)));
            }
            ModelAction::Collector(number) => self.step_collector(&mut state, number)?,
            ModelAction::Crash(number) => {
                let collecting = &mut state.collectors[number];
                collecting.machine = None;
                collecting.sent = None;
                collecting.early = None;
                collecting.checked = 0;
                collecting.existing = 0;
                collecting.crashes += 1;
            }
            ModelAction::Start(number) => {
                let machine = self.start(&state, number);
                self.send(&mut state, number, machine);
            }
            ModelAction::Die(record) => {
                state.dead |= 1 << record;
                state.durable &= !(1 << record);
            }
            ModelAction::Land { request, again } => {
                state.apply_request(&request);
                if !again {
                    state.late.remove(&request);
                }
            }
        }
        // Writers are alike.
        state
            .writers
            .sort_by_key(|writing| writing.as_ref().map(key));
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::always(SAFE, |_, state: &ModelState| state.is_safe()),
            Property::always(CLEAN, |model: &BucketModel, state: &ModelState| {
                !model.is_over(state) || model.is_clean(state)
            }),
            Property::sometimes(RECLAIMED, |_, state: &ModelState| {
                state.deleted & !state.packs != 0
            }),
            Property::sometimes(SAVED, |_, state: &ModelState| {
                let machines = state.collectors.iter().flat_map(|one| &one.machine);
                machines.into_iter().any(|machine| match machine {
                    Collector::ReadJournals(look) => {
                        let condemned = set(look.condemned());
                        let mut entries = state.entries.iter();
                        entries.any(|(record, packs)| {
                            !state.is_dead(*record) && packs & condemned != 0
                        })
                    }
                    _ => false,
                })
            }),
            Property::sometimes(REPLACED, |model: &BucketModel, state: &ModelState| {
                state.durable & !state.packs & 1 == 1 && model.is_over(state)
            }),
        ];
        if self.size.writers > 0 {
            properties.push(Property::sometimes(REFUSED, |_, state: &ModelState| {
                let mut writers = state.writers.iter().flatten();
                writers.any(|writing| match &writing.machine {
                    DurabilityStateMachine::CheckPacks(seek) => {
                        set(seek.packs()) != writing.entry.1
                    }
                    _ => false,
                })
            }));
        }
        properties
    }
}

impl BucketModel {
    /// Whether record deaths are the only remaining actions.
    fn is_over(&self, state: &ModelState) -> bool {
        state.late.is_empty()
            && state.writers.iter().all(Option::is_none)
            && only_deaths(&self.possible(state))
    }

    fn possible(&self, state: &ModelState) -> Vec<ModelAction> {
        let mut actions = Vec::new();
        self.actions(state, &mut actions);
        actions
    }

    /// Whether everything that was deleted is gone, and nothing is named any more.
    fn is_clean(&self, state: &ModelState) -> bool {
        let mut named = (0..self.size.collectors).flat_map(|number| self.newest(state, number).1);
        state.deleted & state.packs == 0 && named.all(|sets| sets == Condemnations::default())
    }
}

fn only_deaths(actions: &[ModelAction]) -> bool {
    actions.iter().all(|one| matches!(one, ModelAction::Die(_)))
}

/// A sort key for writers.
fn key(writing: &ModelledWriter) -> (u8, BitSet, u8, BitSet, BitSet) {
    let step = match &writing.machine {
        DurabilityStateMachine::WriteReferences(_) => 0,
        DurabilityStateMachine::List(_) => 1,
        DurabilityStateMachine::Read(_) => 2,
        DurabilityStateMachine::CheckPacks(_) => 3,
        DurabilityStateMachine::Done(_) => 4,
    };
    let (record, packs) = writing.entry;
    (record, packs, step, writing.checked, writing.existing)
}

const SAFE: &str = "the packs of a durable record exist";
const CLEAN: &str = "in the end doomed packs are gone, and none is named";
const RECLAIMED: &str = "a pack is reclaimed";
const SAVED: &str = "a pack is saved by a reference";
const REPLACED: &str = "a record goes on without its first pack";
const REFUSED: &str = "a writer is refused";

/// One writer, one collector that crashes once: 83,821 states.
const SMALL: ModelBounds = ModelBounds {
    writers: 1,
    collectors: 1,
    packs: 2,
    first: 1,
    copies: 1,
    records: 2,
    references: 2,
    collections: 1,
    crashes: 1,
};

/// A collector that crashes twice: 791,407 states.
const DEEP: ModelBounds = ModelBounds {
    crashes: 2,
    ..SMALL
};

/// A collector that collects twice: 644,256 states.
const LONG: ModelBounds = ModelBounds {
    collections: 2,
    ..SMALL
};

/// Two collectors: 370,363 states.
const MANY_COLLECTORS: ModelBounds = ModelBounds {
    collectors: 2,
    crashes: 0,
    ..SMALL
};

/// Two writers: 194,259 states.
const MANY_WRITERS: ModelBounds = ModelBounds {
    writers: 2,
    references: 3,
    crashes: 0,
    ..SMALL
};

/// Two collectors, one record with two copies, and no writers.
const REPLACING: ModelBounds = ModelBounds {
    collectors: 2,
    writers: 0,
    first: 2,
    copies: 2,
    crashes: 0,
    ..SMALL
};

/// Like `REPLACING`, but one copy is not referenced yet.
const REFERRING: ModelBounds = ModelBounds {
    writers: 1,
    copies: 1,
    records: 1,
    ..REPLACING
};

/// Explores everything; returns the number of states.
#[track_caller]
fn explore(size: ModelBounds) -> usize {
    // Depth first takes less memory.
    let checker = BucketModel::new(size, None).checker();
    let checker = checker.threads(2).spawn_dfs().join();
    checker.assert_properties();
    checker.unique_state_count()
}

#[test]
#[ignore = "long"]
fn nothing_durable_is_lost_and_nothing_doomed_stays() {
    let states = explore(SMALL);
    println!("{states} states");
}

#[test]
#[ignore = "long"]
fn two_collectors_leave_one_of_two_copies() {
    println!("{} states", explore(REPLACING));
}

/// Larger models, for `testnet/scripts/deep-tests.sh`.
mod deep {
    use super::{
        DEEP, LONG, MANY_COLLECTORS, MANY_WRITERS, ModelBounds, REFERRING, REPLACING, explore,
    };

    macro_rules! larger {
        ($($name:ident: $size:expr;)*) => {
            $(#[test]
            #[ignore = "long"]
            fn $name() {
                println!("{} states", explore($size));
            })*
        };
    }

    larger! {
        nothing_is_lost_when_a_collector_crashes_twice: DEEP;
        nothing_is_lost_when_a_collector_collects_twice: LONG;
        nothing_is_lost_with_two_collectors: MANY_COLLECTORS;
        nothing_is_lost_with_two_writers: MANY_WRITERS;
        nothing_is_lost_with_two_of_each: ModelBounds { collectors: 2, ..MANY_WRITERS };
        a_copy_is_left_while_another_is_referred_to: REFERRING;
        a_copy_is_left_when_two_collectors_collect_twice: ModelBounds { collections: 2, ..REPLACING };
        a_copy_is_left_when_two_collectors_crash: ModelBounds { crashes: 1, ..REPLACING };
        one_of_three_copies_is_left: ModelBounds { first: 3, copies: 3, references: 3, ..REPLACING };
        a_copy_is_left_by_three_collectors: ModelBounds {
            collectors: 3,
            first: 3,
            copies: 3,
            references: 3,
            ..REPLACING
        };
        a_copy_is_left_beside_a_writer: ModelBounds {
            writers: 1,
            packs: 3,
            references: 3,
            ..REPLACING
        };
    }
}

/// Asserts that the mutant is caught, and prints the counterexample.
#[track_caller]
fn assert_caught(mutant: Mutant, size: ModelBounds) {
    let finish = HasDiscoveries::AnyOf([SAFE].into());
    let checker = BucketModel::new(size, Some(mutant)).checker();
    let checker = checker.threads(2).finish_when(finish).spawn_bfs().join();
    let states = checker.unique_state_count();
    let Some(path) = checker.discovery(SAFE) else {
        panic!("{mutant:?} is not found among {states} states");
    };
    println!("{mutant:?}, {states} states: {:#?}", path.into_actions());
}

macro_rules! mutants {
    ($($name:ident: $mutant:ident, $size:expr;)*) => {
        $(#[test]
        #[ignore = "long"]
        fn $name() {
            assert_caught(Mutant::$mutant, $size);
        })*
    };
}

mutants! {
    a_writer_must_look_for_condemnations: NoList, SMALL;
    a_writer_must_look_for_packs_last: SeekBeforeList, SMALL;
    a_writer_must_look_for_packs: NoSeek, SMALL;
    a_writer_must_look_before_it_calls_anything_durable: NoLook, SMALL;
    a_writer_must_wait_until_its_reference_is_written: NoAnswer, SMALL;
    a_reference_alone_makes_nothing_durable: TrustReference, ModelBounds { references: 3, ..SMALL };
    a_collector_must_condemn_before_it_looks: LookBeforeCondemn, SMALL;
    a_collector_must_save_referenced_packs: IgnoreReferences, SMALL;
    a_collector_must_see_packs_gone: ForgetBeforeGone, SMALL;
    doomed_packs_must_stay_doomed: Undoom, SMALL;
    a_collector_must_restate_its_condemnations: NoRestatement, ModelBounds { crashes: 2, ..SMALL };
    names_of_versions_must_differ: ReuseVersion, ModelBounds { collections: 2, ..SMALL };
    names_of_packs_must_differ: ReusePackName, SMALL;
    uploads_must_not_be_repeated: RetryUpload, SMALL;
    condemned_packs_must_have_been_listed: CondemnUnseen, SMALL;
    a_collector_must_read_all_condemnations: NoCompare, REPLACING;
    a_collector_must_condemn_before_it_compares: CompareBeforeCondemn, REPLACING;
    a_collector_must_look_for_references_before_it_compares: CompareBeforeLook, REFERRING;
    a_collector_must_look_for_other_packs_last: SeekBeforeCompare, REPLACING;
    a_collector_must_look_for_other_packs: NoSeekInstead, REPLACING;
}

/// Random walks through models too large to explore.
mod walks {
    use std::time::Duration;

    use attic_p2p::collector::{
        ClockReadings, CollectionPlan, ListedPack, PlanInput, SafetyLimits,
    };
    use attic_p2p::membership::time::UnixTime;

    use super::*;

    /// The largest model that fits a `BitSet`.
    const LARGE: ModelBounds = ModelBounds {
        writers: 3,
        collectors: 2,
        packs: 8,
        first: 1,
        copies: 1,
        records: 8,
        references: 20,
        collections: 6,
        crashes: 4,
    };

    #[derive(Default)]
    struct WalkStats {
        steps: usize,
        /// Packs that were deleted.
        deleted: u32,
        /// Whether a durable record goes on without packs that one of its references names.
        replaced: bool,
        /// Records that live on.
        living: usize,
    }

    struct XorshiftRng(u64);

    impl XorshiftRng {
        fn of(seed: u64) -> XorshiftRng {
            XorshiftRng(seed.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15))
        }

        fn below(&mut self, bound: u64) -> u64 {
            self.0 ^= self.0 << 13;
            self.0 ^= self.0 >> 7;
            self.0 ^= self.0 << 17;
            (self.0 >> 16) % bound
        }
    }

    /// An action's relative frequency.
    fn weight(action: &ModelAction) -> u64 {
        match action {
            ModelAction::Die(_) => 1,
            ModelAction::Crash(_) | ModelAction::GiveUp(_) => 2,
            ModelAction::Upload { .. } => 4,
            ModelAction::Refer { .. } | ModelAction::Condemn(..) | ModelAction::Start(_) => 8,
            ModelAction::Writer(_) | ModelAction::Collector(_) | ModelAction::Land { .. } => 24,
        }
    }

    /// Chooses a kind first: there are many ways to condemn something, and one to go on.
    fn choose(mut actions: Vec<ModelAction>, random: &mut XorshiftRng) -> Option<ModelAction> {
        let mut kinds: Vec<(std::mem::Discriminant<ModelAction>, u64)> = Vec::new();
        for action in &actions {
            let kind = std::mem::discriminant(action);
            if kinds.iter().all(|(known, _)| *known != kind) {
                kinds.push((kind, weight(action)));
            }
        }
        let sum: u64 = kinds.iter().map(|(_, weight)| weight).sum();
        let mut at = random.below(sum.max(1));
        let (kind, _) = kinds.into_iter().find(|(_, weight)| {
            let is_it = at < *weight;
            at = at.saturating_sub(*weight);
            is_it
        })?;
        actions.retain(|action| std::mem::discriminant(action) == kind);
        let at = random.below(actions.len() as u64);
        Some(actions.swap_remove(at as usize))
    }

    impl BucketModel {
        /// Walks randomly, then runs until quiescent. Returns any violation as an error.
        fn walk(&self, seed: u64, steps: usize) -> Result<WalkStats, String> {
            let mut random = XorshiftRng::of(seed);
            let mut walked = WalkStats::default();
            let mut state = self.init_states().remove(0);
            while walked.steps < steps {
                let actions = self.possible(&state);
                if only_deaths(&actions) {
                    break;
                }
                let Some(action) = choose(actions, &mut random) else {
                    break;
                };
                state = self.take(state, action, &mut walked)?;
            }
            state = self.run_until_quiescent(state, &mut walked)?;
            self.check_quiescent(&state)?;
            let is_replaced = |(record, packs): &(u8, BitSet)| {
                state.durable >> record & 1 == 1 && packs & !state.packs & state.deleted != 0
            };
            walked.replaced = state.entries.iter().any(is_replaced);
            walked.deleted = (state.deleted & !state.packs).count_ones();
            walked.living = (0..state.records)
                .filter(|record| !state.is_dead(*record))
                .count();
            Ok(walked)
        }

        /// One step, after which nothing may be lost.
        fn take(
            &self,
            state: ModelState,
            action: ModelAction,
            walked: &mut WalkStats,
        ) -> Result<ModelState, String> {
            walked.steps += 1;
            let next = self.next_state(&state, action.clone());
            let next = next.unwrap_or(state);
            if next.is_safe() {
                Ok(next)
            } else {
                Err(format!(
                    "step {}: {action:?} loses something: {next:#?}",
                    walked.steps
                ))
            }
        }

        /// Runs until quiescent: all requests complete, nothing crashes, and collectors follow
        /// their plans until these are empty.
        fn run_until_quiescent(
            &self,
            mut state: ModelState,
            walked: &mut WalkStats,
        ) -> Result<ModelState, String> {
            for _ in 0..REST_STEPS_MAX {
                let actions = self.possible(&state);
                let arrives = |action: &&ModelAction| {
                    matches!(action, ModelAction::Land { again: false, .. })
                };
                let goes_on = |action: &&ModelAction| {
                    matches!(
                        action,
                        ModelAction::Writer(_) | ModelAction::Collector(_) | ModelAction::Start(_)
                    )
                };
                let next = actions.iter().find(arrives);
                let next = next.or(actions.iter().find(goes_on));
                let condemns = || {
                    (0..self.size.collectors).find_map(|number| {
                        let going = self.plan(&state, number);
                        (going != 0).then_some(ModelAction::Condemn(number, going))
                    })
                };
                let Some(action) = next.cloned().or_else(condemns) else {
                    return Ok(state);
                };
                state = self.take(state, action, walked)?;
            }
            Err(format!("it does not come to rest: {state:#?}"))
        }

        /// The packs that a collector's plan would condemn.
        fn plan(&self, state: &ModelState, number: usize) -> BitSet {
            let packs = members(state.packs).map(|name| ListedPack {
                pack: pack(name),
                len: 16 << 20,
                modified: UnixTime(u64::from(name)),
            });
            let packs: Vec<ListedPack> = packs.collect();
            let others = (0..self.size.collectors).filter(|other| *other != number);
            let others: Vec<_> = others
                .flat_map(|other| self.newest(state, other).1)
                .collect();
            let condemned: Vec<PackId> = others.iter().flat_map(Condemnations::packs).collect();
            let now = UnixTime(1_000_000_000);
            let plan = CollectionPlan::new(
                PlanInput {
                    listed: &packs,
                    references: &references(&state.entries),
                    damaged: &[],
                    damaged_packs: &[],
                    condemned: &condemned,
                    allowed: &[],
                    now: ClockReadings {
                        server: now,
                        own: now,
                    },
                    limits: SafetyLimits {
                        share_max_percent: 100,
                        unreferenced_age: Duration::ZERO,
                        ..SafetyLimits::default()
                    },
                },
                |dot| match state.liveness(dot) {
                    RecordLiveness::Live if state.durable >> (dot.seq - 1) & 1 == 1 => {
                        RecordLiveness::Durable
                    }
                    liveness => liveness,
                },
            );
            set(&plan.garbage().collect::<Vec<_>>())
        }

        /// Checks that no condemnations remain and that one reference per record accounts for all
        /// packs.
        fn check_quiescent(&self, state: &ModelState) -> Result<(), String> {
            if !self.is_clean(state) {
                return Err(format!("something is named for ever: {state:#?}"));
            }
            let living = (0..state.records).filter(|record| !state.is_dead(*record));
            let choices = living.map(|record| {
                let entries = state.entries.iter().filter(|(whose, _)| *whose == record);
                let all: Vec<BitSet> = entries.map(|(_, packs)| *packs).collect();
                let complete: Vec<BitSet> = { all.iter().copied() }
                    .filter(|packs| packs & !state.packs == 0)
                    .collect();
                if complete.is_empty() {
                    vec![all.iter().fold(0, |all, one| all | one) & state.packs]
                } else {
                    complete
                }
            });
            if is_all_needed(state.packs, &choices.collect::<Vec<_>>()) {
                Ok(())
            } else {
                Err(format!("something is left that nobody needs: {state:#?}"))
            }
        }
    }

    /// Whether one set from each choice can cover `left`.
    fn is_all_needed(left: BitSet, choices: &[Vec<BitSet>]) -> bool {
        match choices.split_first() {
            None => left == 0,
            Some((first, rest)) => first
                .iter()
                .any(|needed| is_all_needed(left & !needed, rest)),
        }
    }

    #[track_caller]
    fn walk_all(seeds: u64, steps: usize) {
        let bucket = BucketModel::new(LARGE, None);
        let mut deleted = 0;
        let mut replaced = 0;
        let mut living = 0;
        let mut taken = 0;
        for seed in 0..seeds {
            let walked = bucket.walk(seed, steps);
            let walked = walked.unwrap_or_else(|wrong| panic!("seed {seed}: {wrong}"));
            deleted += walked.deleted;
            replaced += usize::from(walked.replaced);
            living += walked.living;
            taken += walked.steps;
        }
        println!(
            "{seeds} walks, {taken} steps: {deleted} packs deleted, {living} records live on, in {replaced} \
             walks one without packs it had"
        );
        assert!(deleted > 0 && replaced > 0 && living > 0);
    }

    #[test]
    #[ignore = "long"]
    fn walks_find_rules_that_are_broken() {
        for mutant in [
            Mutant::NoList,
            Mutant::NoSeek,
            Mutant::LookBeforeCondemn,
            Mutant::ForgetBeforeGone,
            Mutant::NoCompare,
            Mutant::NoSeekInstead,
        ] {
            let bucket = BucketModel::new(LARGE, Some(mutant));
            let found = (0..1_000).find(|seed| bucket.walk(*seed, 300).is_err());
            assert!(found.is_some(), "{mutant:?} is not found");
            println!("{mutant:?} is found by seed {found:?}");
        }
    }

    #[test]
    #[ignore = "long"]
    fn a_thousand_random_schedules_lose_nothing_and_leak_nothing() {
        walk_all(1_000, 300);
    }

    mod deep {
        use super::walk_all;

        #[test]
        #[ignore = "long"]
        fn ten_thousand_long_random_schedules_lose_nothing_and_leak_nothing() {
            walk_all(10_000, 1_000);
        }
    }

    /// Steps in which everything comes to rest.
    const REST_STEPS_MAX: usize = 10_000;
}
