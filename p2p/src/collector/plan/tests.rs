//! Tests which packs of the bucket a collection plan keeps, deletes or rewrites.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;
use crate::collector::Collector;
use crate::identity::Identity;
use crate::ids::NodeId;
use crate::journal::{Condemnations, PackReference, condemnations_key};

const DAY: u64 = 24 * 60 * 60;
const NOW: UnixTime = UnixTime(1_000 * DAY);

fn pack(n: u8) -> PackId {
    PackId::from_bytes([n; 16])
}

fn dot(n: u64) -> RecordId {
    RecordId {
        node: NodeId::from_bytes([n as u8 % 3; 32]),
        seq: n,
        index: 0,
    }
}

fn listed(n: u8, len: u64, age: u64) -> ListedPack {
    ListedPack {
        pack: pack(n),
        len,
        modified: UnixTime(NOW.0 - age),
    }
}

fn references(entries: &[(u64, &[(u8, u32)])]) -> PackReferenceIndex {
    let mut references = PackReferenceIndex::default();
    for (record, packs) in entries {
        let reference = PackReference {
            dot: dot(*record),
            packs: packs.iter().map(|(n, len)| (pack(*n), *len)).collect(),
        };
        references.add(&reference).unwrap();
    }
    references
}

fn input<'a>(listed: &'a [ListedPack], references: &'a PackReferenceIndex) -> PlanInput<'a> {
    PlanInput {
        listed,
        references,
        damaged: &[],
        damaged_packs: &[],
        condemned: &[],
        allowed: &[],
        now: ClockReadings {
            server: NOW,
            own: NOW,
        },
        limits: SafetyLimits {
            share_max_percent: 100,
            ..SafetyLimits::default()
        },
    }
}

/// Records 1 to 9 are durable, 11 to 19 live, 21 to 29 linger, 31 to 39 are not known, others are dead.
fn liveness(dot: &RecordId) -> RecordLiveness {
    match dot.seq {
        1..=9 => RecordLiveness::Durable,
        11..=19 => RecordLiveness::Live,
        21..=29 => RecordLiveness::Lingering,
        31..=39 => RecordLiveness::Unknown,
        _ => RecordLiveness::Dead,
    }
}

const MIB: u64 = 1 << 20;

#[test]
fn each_pack_stays_or_goes_for_a_reason() {
    let entries = references(&[
        (1, &[(1, 100), (2, 7)]),
        (1, &[(1, 120)]),
        (11, &[(1, 50)]),
        (21, &[(2, 9), (3, 9)]),
        (31, &[(3, 9), (4, 9)]),
        (22, &[(5, 9)]),
        (41, &[(5, 9), (6, 9), (7, 9)]),
        (u64::MAX, &[(10, 9)]),
    ]);
    let ages = [0, 0, 0, 0, 0, 0, 0, 2 * DAY - 1, 2 * DAY, 0];
    let packs: Vec<_> = (1..)
        .zip(ages)
        .map(|(n, age)| listed(n, 16 * MIB, age))
        .collect();
    let condemned = [pack(7), pack(1)];
    let mut input = input(&packs, &entries);
    input.condemned = &condemned;
    let plan = CollectionPlan::new(input, liveness);
    let states: Vec<PackState> = plan.packs.iter().map(|(_, state)| *state).collect();
    let live = |len_max, mixed| PackState::Kept(KeepReason::Live { len_max, mixed });
    assert_eq!(
        states,
        [
            live(170, false),
            live(7, true),
            PackState::Kept(KeepReason::Unknown),
            PackState::Kept(KeepReason::Unknown),
            PackState::Kept(KeepReason::Lingering),
            PackState::Dead,
            // The keeper that condemned this pack may never return.
            PackState::Dead,
            PackState::Kept(KeepReason::Young),
            PackState::Unreferenced,
            PackState::Dead,
        ]
    );
    let garbage: Vec<PackId> = plan.to_delete().unwrap().collect();
    assert_eq!(garbage, [pack(6), pack(7), pack(9), pack(10)]);
    let expected = PlanTotals {
        packs: 10,
        bytes: 160 * MIB,
        garbage: 4,
        freed: 64 * MIB,
    };
    assert_eq!(plan.totals, expected);
    assert_eq!(
        plan.packs_to_repack().collect::<Vec<_>>(),
        [(pack(1), RepackReason::Sparse)]
    );
}

#[test]
fn sparse_and_small_packs_are_rewritten() {
    let half = u32::try_from((16 * MIB - FRAME_LEN) / 2).unwrap();
    let entries = references(&[(1, &[(1, half), (2, half - 1), (3, 3 << 20), (4, 4 << 20)])]);
    let packs = [
        listed(1, 16 * MIB, 0),
        listed(2, 16 * MIB, 0),
        listed(3, 4 * MIB - 1, 0),
        listed(4, 4 * MIB, 0),
    ];
    let plan = CollectionPlan::new(input(&packs, &entries), liveness);
    let rewritten: Vec<_> = plan.packs_to_repack().collect();
    assert_eq!(
        rewritten,
        [
            (pack(2), RepackReason::Sparse),
            (pack(3), RepackReason::Small)
        ]
    );
}

/// The fates of 16 MiB packs written in numeric order, and the packs worth rewriting.
fn replaced(
    entries: &[(u64, &[(u8, u32)])],
    condemned_elsewhere: &[u8],
    numbers: &[u8],
) -> (Vec<PackState>, Vec<PackId>) {
    let entries = references(entries);
    let packs: Vec<ListedPack> = { numbers.iter() }
        .map(|n| listed(*n, 16 * MIB, 100 - u64::from(*n)))
        .collect();
    let condemned: Vec<PackId> = condemned_elsewhere.iter().map(|n| pack(*n)).collect();
    let input = PlanInput {
        condemned: &condemned,
        ..input(&packs, &entries)
    };
    let plan = CollectionPlan::new(input, liveness);
    let states = plan.packs.iter().map(|(_, state)| *state).collect();
    (
        states,
        plan.packs_to_repack().map(|(pack, _)| pack).collect(),
    )
}

#[test]
fn pack_is_deleted_once_all_its_records_are_rewritten() {
    let live = |len_max| {
        PackState::Kept(KeepReason::Live {
            len_max: u64::from(len_max),
            mixed: false,
        })
    };
    let much = 9 << 20;
    let little = 1 << 20;
    let check = |entries: &[(u64, &[(u8, u32)])],
                 elsewhere: &[u8],
                 states: &[PackState],
                 rewritten: &[u8]| {
        let numbers: Vec<u8> = (1..=states.len() as u8).collect();
        let rewritten: Vec<PackId> = rewritten.iter().map(|n| pack(*n)).collect();
        assert_eq!(
            replaced(entries, elsewhere, &numbers),
            (states.to_vec(), rewritten)
        );
    };
    // The full pack stays, regardless of age and reference order.
    let (sparse, full): (&[_], &[_]) = (&[(1, little)], &[(2, little)]);
    let rest: &[_] = &[(2, much)];
    let states = [PackState::Replaced, live(much + little)];
    check(&[(1, sparse), (1, full), (2, rest)], &[], &states, &[]);
    check(&[(1, full), (1, sparse), (2, rest)], &[], &states, &[]);
    let (sparse, full): (&[_], &[_]) = (&[(2, little)], &[(1, little)]);
    let rest: &[_] = &[(1, much)];
    let states = [live(much + little), PackState::Replaced];
    check(&[(1, sparse), (1, full), (2, rest)], &[], &states, &[]);
    // On a tie, the newer pack stays.
    let two: &[(u64, &[_])] = &[(1, &[(1, much)]), (1, &[(2, much)])];
    check(two, &[], &[PackState::Replaced, live(much)], &[]);
    let lingering: &[(u64, &[_])] = &[(21, &[(1, much)]), (21, &[(2, much)])];
    let states = [PackState::Replaced, PackState::Kept(KeepReason::Lingering)];
    check(lingering, &[], &states, &[]);
    // A reference is unreliable if a pack is missing or condemned by another keeper.
    let states = [live(much), PackState::Replaced];
    check(two, &[2], &states, &[]);
    let gone: &[(u64, &[_])] = &[(1, &[(1, much)]), (1, &[(2, much), (3, 1)])];
    let states = [live(much), PackState::Replaced];
    check(gone, &[], &states, &[]);
    let empty: &[(u64, &[_])] = &[(1, &[(1, much)]), (1, &[])];
    check(empty, &[], &[live(much)], &[]);
    // If no reference is whole, all count.
    let broken: &[(u64, &[_])] = &[(1, &[(1, much), (9, 1)]), (1, &[(2, much), (9, 1)])];
    check(broken, &[], &[live(much), live(much)], &[]);
    // One record was not rewritten, so its pack is still worth rewriting.
    let some: &[(u64, &[_])] = &[
        (1, &[(1, little)]),
        (2, &[(1, little)]),
        (2, &[(2, little)]),
        (3, &[(2, much)]),
    ];
    check(some, &[], &[live(little), live(much + little)], &[1]);
}

#[test]
fn records_without_an_intact_reference_are_reported() {
    let entries = references(&[
        (1, &[(1, 1), (9, 1)]),
        (1, &[(1, 1)]),
        (2, &[(9, 1)]),
        (11, &[(8, 1)]),
        (21, &[(8, 1)]),
        (41, &[(8, 1)]),
    ]);
    let packs = [listed(1, MIB, 0)];
    let plan = CollectionPlan::new(input(&packs, &entries), liveness);
    assert_eq!(plan.broken, [dot(2), dot(11)]);
    assert_eq!(
        plan.abort_reasons,
        [StopReason::Lost { records: 1 }],
        "one is durable"
    );
}

/// A damaged pack counts as lost until its records are rewritten. Then it is deleted.
#[test]
fn record_in_damaged_pack_is_lost_until_rewritten() {
    let packs = [listed(1, 16 * MIB, 0), listed(2, 16 * MIB, 0)];
    let plan = |entries: &[(u64, &[(u8, u32)])]| {
        let entries = references(entries);
        let input = PlanInput {
            damaged_packs: &[pack(1)],
            ..input(&packs, &entries)
        };
        CollectionPlan::new(input, liveness)
    };
    let much = 9 << 20;
    let lost = plan(&[(1, &[(1, much)]), (2, &[(2, much)])]);
    assert_eq!(lost.broken, [dot(1)]);
    assert_eq!(lost.abort_reasons, [StopReason::Lost { records: 1 }]);
    assert_eq!(lost.garbage().count(), 0, "some of it may be good");
    let rewritten = plan(&[(1, &[(1, much)]), (1, &[(2, much)]), (2, &[(2, much)])]);
    assert_eq!(
        (rewritten.broken, rewritten.abort_reasons),
        (vec![], vec![])
    );
    assert_eq!(rewritten.packs[0].1, PackState::Replaced);
}

/// Rewriting small packs replaces nearly all of a young bucket without risking data.
#[test]
fn share_limit_exempts_replaced_and_allowed_packs() {
    let entries: Vec<(u64, Vec<(u8, u32)>)> = (1..=9)
        .flat_map(|n| [(n, vec![(n as u8, 100)]), (n, vec![(10, 100)])])
        .collect();
    let entries: Vec<(u64, &[(u8, u32)])> =
        entries.iter().map(|(n, needs)| (*n, &needs[..])).collect();
    let entries = references(&entries);
    let packs: Vec<ListedPack> = (1..=10)
        .map(|n| listed(n, 16 * MIB, 100 - u64::from(n)))
        .collect();
    let input = PlanInput {
        limits: SafetyLimits::default(),
        ..input(&packs, &entries)
    };
    let replaced = CollectionPlan::new(input, liveness);
    assert_eq!(
        (replaced.garbage().count(), replaced.abort_reasons),
        (9, vec![])
    );

    let dead = |allowed: &[PackId]| {
        CollectionPlan::new(PlanInput { allowed, ..input }, |_| RecordLiveness::Dead).abort_reasons
    };
    let too_many = |garbage| StopReason::TooMany {
        garbage,
        packs: 10,
        max_percent: 20,
    };
    assert_eq!(dead(&[]), [too_many(10)]);
    let allowed: Vec<PackId> = (1..=8).map(pack).collect();
    assert_eq!(dead(&allowed[1..]), [too_many(3)]);
    assert_eq!(dead(&allowed), []);
}

#[test]
fn safety_checks_stop_collection() {
    let entries = PackReferenceIndex::default();
    let packs: Vec<ListedPack> = (0..10).map(|n| listed(n, MIB, 3 * DAY)).collect();
    let few = input(&packs, &entries);
    let check = |input: PlanInput<'_>, expected: Option<StopReason>| {
        let plan = CollectionPlan::new(input, |_| RecordLiveness::Dead);
        assert_eq!(plan.abort_reasons.first(), expected.as_ref());
        assert_eq!(plan.to_delete().is_err(), expected.is_some());
        assert_eq!(plan.garbage().count(), 10, "a dry run shows them");
    };
    check(few, None);
    let too_many = StopReason::TooMany {
        garbage: 10,
        packs: 10,
        max_percent: 20,
    };
    let limits = SafetyLimits::default();
    check(PlanInput { limits, ..few }, Some(too_many));
    let damaged = &["log/x".to_owned()];
    let key = "log/x".to_owned();
    check(
        PlanInput { damaged, ..few },
        Some(StopReason::Damaged { key }),
    );
    let hour = 60 * 60;
    for (own, is_wrong) in [
        (NOW.0 - hour, false),
        (NOW.0 - hour - 1, true),
        (NOW.0 + hour + 1, true),
    ] {
        let now = ClockReadings {
            server: NOW,
            own: UnixTime(own),
        };
        let apart = Duration::from_secs(hour + 1);
        check(
            PlanInput { now, ..few },
            is_wrong.then_some(StopReason::ClockSkew { apart }),
        );
    }
    let fifth = |garbage: u8| {
        let packs: Vec<ListedPack> = (0..10)
            .map(|n| listed(n, MIB, if n < garbage { 3 * DAY } else { 0 }))
            .collect();
        let input = PlanInput {
            limits: SafetyLimits::default(),
            ..input(&packs, &entries)
        };
        CollectionPlan::new(input, |_| RecordLiveness::Dead)
            .abort_reasons
            .len()
    };
    assert_eq!((fifth(2), fifth(3)), (0, 1), "a fifth may go");
}

fn any_life() -> impl Strategy<Value = RecordLiveness> {
    prop_oneof![
        Just(RecordLiveness::Durable),
        Just(RecordLiveness::Live),
        Just(RecordLiveness::Lingering),
        Just(RecordLiveness::Unknown),
        Just(RecordLiveness::Dead),
        Just(RecordLiveness::Dead),
    ]
}

type TestReferences = Vec<(u64, Vec<(u8, u32)>)>;

fn any_entries() -> impl Strategy<Value = TestReferences> {
    let needs = prop::collection::vec((0..24_u8, any::<u32>()), 0..5);
    prop::collection::vec((0..12_u64, needs), 0..40)
}

proptest! {
    #[test]
    fn needed_packs_are_never_deleted(
        entries in any_entries(),
        livenesses in prop::collection::vec(any_life(), 12),
        ages in prop::collection::vec((0..24_u8, 0..5 * DAY), 0..30),
        others in prop::collection::btree_set((0..24_u8).prop_map(pack), 0..6),
    ) {
        let borrowed: Vec<(u64, &[(u8, u32)])> =
            entries.iter().map(|(record, needs)| (*record, &needs[..])).collect();
        let references = references(&borrowed);
        let packs: Vec<ListedPack> = ages.iter().map(|(n, age)| listed(*n, 5 * MIB, *age)).collect();
        let condemned: Vec<PackId> = others.iter().copied().collect();
        let others = Condemnations { condemned: others, doomed: BTreeSet::new() };
        let liveness = |dot: &RecordId| livenesses[dot.seq as usize];
        let plan = CollectionPlan::new(PlanInput { condemned: &condemned, ..input(&packs, &references) }, liveness);

        let garbage: BTreeSet<PackId> = plan.garbage().collect();
        let there: BTreeSet<PackId> = packs.iter().map(|listed| listed.pack).collect();
        let is_condemned = |pack: &PackId| others.contains(pack);
        // References of records that are not dead, and whether all their packs are there and reliable.
        let mut living: BTreeMap<u64, Vec<(BTreeSet<PackId>, bool)>> = BTreeMap::new();
        for (record, needs) in entries.iter().filter(|(record, _)| !liveness(&dot(*record)).is_dead()) {
            let needs: BTreeSet<PackId> = needs.iter().map(|(n, _)| pack(*n)).collect();
            let is_reliable = |pack: &PackId| there.contains(pack) && !is_condemned(pack);
            let is_intact = !needs.is_empty() && needs.iter().all(is_reliable);
            living.entry(*record).or_default().push((needs, is_intact));
        }
        for (record, all) in &living {
            let stays = |needs: &BTreeSet<PackId>| needs.is_disjoint(&garbage);
            let is_kept = if all.iter().any(|(_, is_intact)| *is_intact) { all.iter().any(|(needs, is_intact)| *is_intact && stays(needs)) } else { all.iter().all(|(needs, _)| stays(needs)) };
            prop_assert!(is_kept, "record {}: {:?}, garbage {:?}", record, all, garbage);
        }
        let is_in = |pack: &PackId, all: &[(BTreeSet<PackId>, bool)]| {
            all.iter().any(|(needs, _)| needs.contains(pack))
        };
        for (listed, state) in &plan.packs {
            let is_needed = living.values().any(|all| is_in(&listed.pack, all));
            let is_referenced = entries.iter().any(|(_, needs)| needs.iter().any(|(n, _)| pack(*n) == listed.pack));
            let is_old = NOW.since(listed.modified) >= SafetyLimits::default().unreferenced_age;
            match (is_needed, is_referenced) {
                (true, _) => prop_assert!(matches!(state, PackState::Replaced | PackState::Kept(_))),
                (false, true) => prop_assert_eq!(*state, PackState::Dead),
                (false, false) => prop_assert_eq!(*state == PackState::Unreferenced, is_old),
            }
        }
        // The collector's own check agrees with the plan. If all packs are condemned, there are no replacements.
        prop_assert_eq!(doomed(&garbage, &references, liveness, &others, &there), garbage);
        let all: BTreeSet<PackId> = (0..24).map(pack).collect();
        let kept: BTreeSet<PackId> = living.values().flatten().flat_map(|(needs, _)| needs).copied().collect();
        let expected: BTreeSet<PackId> = all.difference(&kept).copied().collect();
        prop_assert_eq!(doomed(&all, &references, liveness, &others, &there), expected);
    }
}

/// The subset of `condemned` that a collector dooms.
fn doomed(
    condemned: &BTreeSet<PackId>,
    references: &PackReferenceIndex,
    liveness: impl Fn(&RecordId) -> RecordLiveness,
    others: &Condemnations,
    there: &BTreeSet<PackId>,
) -> BTreeSet<PackId> {
    let sets = Condemnations {
        condemned: condemned.clone(),
        doomed: BTreeSet::new(),
    };
    let mut collector = Collector::resume(1, [&sets]);
    let key = condemnations_key(&Identity::from_seed([9; 32]).node_id(), 1, 1);
    let mut is_restated = false;
    loop {
        collector = match collector {
            Collector::Write(write) if !is_restated => {
                is_restated = true;
                write.written()
            }
            Collector::Write(write) => return write.condemnations().doomed.clone(),
            Collector::ReadJournals(look) => look.read(references, &liveness),
            Collector::List(list) => list.listed([key.as_str()]),
            Collector::Read(read) => read.read(others),
            Collector::CheckPacks(seek) => {
                let found = there.intersection(seek.packs()).copied().collect();
                seek.checked(&found)
            }
            Collector::Idle(_) | Collector::Delete(_) => return BTreeSet::new(),
        };
    }
}

/// A pack with one manifest is mostly framing, so rewriting it gains nothing.
#[test]
fn framing_does_not_make_a_tiny_pack_sparse() {
    let of = |len, live_len| RepackReason::for_pack(&listed(1, len, 0), live_len);
    assert_eq!(of(320, 143), Some(RepackReason::Small));
    assert_eq!(of(1 << 20, 400_000), Some(RepackReason::Sparse));
    assert_eq!(of(1 << 20, 600_000), Some(RepackReason::Small));
}
