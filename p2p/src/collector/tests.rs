//! Tests the order of bucket requests with which packs are deleted and paths are made durable.

use std::collections::BTreeSet;

use attic_store::PackId;

use super::*;
use crate::identity::Identity;
use crate::ids::RecordId;
use crate::journal::{PackReference, condemnations_key};

fn pack(n: u8) -> PackId {
    PackId::from_bytes([n; 16])
}

fn packs<const N: usize>(numbers: [u8; N]) -> BTreeSet<PackId> {
    numbers.map(pack).into()
}

fn sets<const N: usize, const M: usize>(condemned: [u8; N], doomed: [u8; M]) -> Condemnations {
    Condemnations {
        condemned: packs(condemned),
        doomed: packs(doomed),
    }
}

fn keeper(seed: u8) -> NodeId {
    Identity::from_seed([seed; 32]).node_id()
}

/// The next version to write, and the state after writing it.
#[track_caller]
fn written(collector: Collector) -> (u64, Condemnations, Collector) {
    let Collector::Write(write) = collector else {
        panic!("no write is due: {collector:?}");
    };
    let sets = write.condemnations().clone();
    (write.version(), sets, write.written())
}

/// A restarted collector that has restated `own`.
fn looking(own: &Condemnations) -> ReadJournalsStep {
    match written(Collector::resume(1, [own])).2 {
        Collector::ReadJournals(look) => look,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_collection_condemns_checks_dooms_and_deletes_packs() {
    let Collector::Idle(idle) = Collector::resume(6, []) else {
        panic!("there is something to go on with");
    };
    let (version, content, collector) = written(idle.condemn(packs([1, 2, 3])));
    assert_eq!((version, content), (7, sets([1, 2, 3], [])));
    let Collector::ReadJournals(look) = collector else {
        panic!("{collector:?}");
    };
    assert_eq!(look.condemned(), &packs([1, 2, 3]));
    let references = journalled(&[reference(1, [2, 9]), reference(2, [3])]);
    let (version, content, collector) = written(look.read(&references, one_lives));
    assert_eq!((version, content), (8, sets([], [1, 3])));
    let Collector::Delete(delete) = collector else {
        panic!("{collector:?}");
    };
    assert_eq!(delete.left(), &packs([1, 3]));
    let Collector::Delete(delete) = delete.checked(|left| *left == pack(3)) else {
        panic!("one is still there");
    };
    assert_eq!(
        (delete.left(), delete.doomed()),
        (&packs([3]), &packs([1, 3]))
    );
    let (version, content, collector) = written(delete.checked(|_| false));
    assert_eq!((version, content), (9, sets([], [])));
    assert!(matches!(collector, Collector::Idle(_)));
}

#[test]
fn referenced_packs_are_no_longer_condemned() {
    let look = looking(&sets([1], []));
    let unreadable = look.clone().unreadable();
    let looked = look.read(&journalled(&[reference(1, [1])]), one_lives);
    assert_eq!(looked, unreadable, "an unread entry may be a reference");
    let (version, content, collector) = written(looked);
    assert_eq!((version, content), (3, sets([], [])));
    assert!(matches!(collector, Collector::Idle(_)));
}

fn journalled(all: &[PackReference]) -> PackReferenceIndex {
    let mut references = PackReferenceIndex::default();
    for reference in all {
        references.add(reference).unwrap();
    }
    references
}

/// Only the first record may be live.
fn one_lives(dot: &RecordId) -> RecordLiveness {
    match dot.seq {
        1 => RecordLiveness::Unknown,
        _ => RecordLiveness::Dead,
    }
}

/// Runs a collector. Returns the doomed packs and the numbers of listings, reads and checked packs.
fn released(
    own: &Condemnations,
    content: &[PackReference],
    others: &[Condemnations],
    there: &BTreeSet<PackId>,
) -> (BTreeSet<PackId>, [usize; 3]) {
    let mut collector = looking(own).read(&journalled(content), one_lives);
    let keys = (0..others.len()).map(|n| condemnations_key(&keeper(n as u8 + 1), 1, 7));
    let keys: Vec<String> = keys.collect();
    let mut counts = [0; 3];
    loop {
        collector = match collector {
            Collector::List(list) => {
                counts[0] += 1;
                list.listed(keys.iter().map(String::as_str))
            }
            Collector::Read(read) => {
                counts[1] += 1;
                let at = keys.iter().position(|key| key == read.next().1).unwrap();
                assert_eq!(read.next().0, &keeper(at as u8 + 1));
                read.read(&others[at])
            }
            Collector::CheckPacks(seek) => {
                counts[2] += seek.packs().len();
                let found = there.intersection(seek.packs()).copied().collect();
                seek.checked(&found)
            }
            Collector::Write(write) => return (write.condemnations().doomed.clone(), counts),
            other => panic!("{other:?}"),
        };
    }
}

#[test]
fn record_with_another_intact_reference_saves_no_packs() {
    let own = sets([1, 2], [3]);
    let two = [reference(1, [1, 5]), reference(1, [6, 7])];
    let all = packs([1, 2, 3, 5, 6, 7, 8]);
    let check = |content: &[PackReference], others: &[Condemnations], there: &BTreeSet<PackId>| {
        released(&own, content, others, there)
    };
    let saved = packs([2, 3]);
    let gone = packs([1, 2, 3]);
    // Without a second reference, there are no requests.
    assert_eq!(check(&two[..1], &[], &all), (saved.clone(), [0, 0, 0]));
    assert_eq!(check(&two, &[], &all), (gone.clone(), [1, 0, 2]));
    assert_eq!(
        check(&two, &[sets([8], [5])], &all),
        (gone.clone(), [1, 1, 2])
    );
    // Another keeper condemns a pack of the second reference.
    for other in [sets([7], []), sets([], [6])] {
        let others = [sets([8], []), other];
        assert_eq!(check(&two, &others, &all), (saved.clone(), [1, 2, 0]));
    }
    // A pack of the second reference is missing.
    let without = packs([1, 2, 3, 5, 6, 8]);
    assert_eq!(check(&two, &[], &without), (saved.clone(), [1, 0, 2]));
    // The second reference is empty, or this keeper condemned or doomed one of its packs.
    for other in [reference(1, [2, 6]), reference(1, [3, 6]), reference(1, [])] {
        let doomed = if other.packs.contains(&(pack(2), 10)) {
            packs([3])
        } else {
            saved.clone()
        };
        assert_eq!(
            check(&[two[0].clone(), other], &[], &all),
            (doomed, [0, 0, 0])
        );
    }
    // The second reference belongs to another record.
    let of_dead = [two[0].clone(), reference(2, [6, 7])];
    assert_eq!(check(&of_dead, &[], &all), (saved.clone(), [0, 0, 0]));
    // One whole reference is enough.
    let three = [reference(1, [1]), reference(1, [6]), reference(1, [7])];
    let others = [sets([6], [])];
    assert_eq!(check(&three, &others, &all), (gone, [1, 1, 1]));
    assert_eq!(check(&three, &others, &without).0, saved);
}

#[test]
fn unreadable_condemnations_prevent_replacement() {
    let look = looking(&sets([1, 2], []));
    let references = journalled(&[reference(1, [1]), reference(1, [6])]);
    let Collector::List(list) = look.read(&references, one_lives) else {
        panic!("there is another reference");
    };
    let key = condemnations_key(&keeper(1), 1, 7);
    let Collector::Read(read) = list.clone().listed([key.as_str()]) else {
        panic!("a read is due");
    };
    for collector in [list.listed([key.as_str(), "gc/other"]), read.unreadable()] {
        let (_, content, _) = written(collector);
        assert_eq!(content, sets([], [2]));
    }
}

#[test]
fn resume_continues_from_the_highest_version() {
    let condemned = sets([1], []);
    let doomed = sets([], [1, 2]);
    let nothing = sets([], []);
    for (found, expected) in [
        (vec![], None),
        (vec![&nothing], None),
        (vec![&condemned], Some(sets([1], []))),
        (vec![&doomed], Some(sets([], [1, 2]))),
        (vec![&doomed, &nothing], Some(sets([], [1, 2]))),
        // One version arrived late, so neither was acted on.
        (vec![&doomed, &condemned], Some(sets([1], [2]))),
    ] {
        let collector = Collector::resume(4, found.clone());
        let Some(expected) = expected else {
            assert!(matches!(collector, Collector::Idle(_)), "{found:?}");
            continue;
        };
        let (version, content, _) = written(collector);
        assert_eq!((version, content), (5, expected), "{found:?}");
    }
}

#[test]
fn resume_writes_doomed_packs_twice_before_deleting() {
    let (one, first, collector) = written(Collector::resume(4, [&sets([], [1])]));
    let (two, second, collector) = written(collector);
    assert_eq!((one, first), (5, sets([], [1])));
    assert_eq!((two, second), (6, sets([], [1])));
    assert!(matches!(collector, Collector::Delete(_)));
}

#[test]
fn a_keeper_condemns_a_bounded_number_at_once() {
    let Collector::Idle(idle) = Collector::resume(0, []) else {
        panic!("there is something to go on with");
    };
    let many = (0..CONDEMNED_MAX as u128 + 5).map(|n| PackId::from_bytes(n.to_le_bytes()));
    let mut many = many.collect::<Vec<_>>().into_iter();
    let (_, content, _) = written(idle.clone().condemn(many.by_ref()));
    assert_eq!(content.condemned.len(), CONDEMNED_MAX);
    assert_eq!(many.len(), 5, "the rest waits for the next run");
    assert_eq!(idle.clone().condemn([]), Collector::Idle(idle));
}

#[test]
fn the_highest_version_and_the_one_before_are_not_outdated() {
    let one = keeper(1);
    let two = keeper(2);
    let key = |keeper, version, random| condemnations_key(keeper, version, random);
    let keys = [
        key(&one, 3, 1),
        key(&one, 5, 2),
        key(&one, 9, 3),
        key(&one, 9, 4),
        key(&two, 1, 5),
        "gc/".to_owned(),
    ];
    let all: Vec<&str> = keys.iter().map(String::as_str).collect();
    assert_eq!(outdated_keys(&one, &all), [keys[0].as_str()]);
    assert_eq!(outdated_keys(&one, &all[1..]), Vec::<&str>::new());
    assert_eq!(outdated_keys(&two, &all), Vec::<&str>::new());
}

fn dot(seq: u64) -> RecordId {
    RecordId {
        node: keeper(3),
        seq,
        index: 0,
    }
}

fn reference<const N: usize>(seq: u64, packs: [u8; N]) -> PackReference {
    PackReference {
        dot: dot(seq),
        packs: packs.map(|n| (pack(n), 10)).into(),
    }
}

/// A writer that has written `references`.
fn listing(references: Vec<PackReference>) -> ListCondemnationKeysStep {
    let DurabilityStateMachine::WriteReferences(refer) =
        DurabilityStateMachine::new(references.clone())
    else {
        panic!("references come first");
    };
    assert_eq!(refer.references(), references);
    let DurabilityStateMachine::List(list) = refer.written() else {
        panic!("then condemnations are listed");
    };
    list
}

#[test]
fn record_is_durable_if_its_packs_exist_uncondemned() {
    let list = listing(vec![
        reference(1, [1, 2]),
        reference(2, [2, 3]),
        reference(3, [4]),
        reference(4, [1, 5]),
    ]);
    let one = keeper(1);
    let two = keeper(2);
    let keys = [
        condemnations_key(&one, 1, 7),
        condemnations_key(&one, 2, 7),
        condemnations_key(&one, 2, 8),
        condemnations_key(&two, 9, 7),
        "gc/".to_owned(),
    ];
    let mut writer = list.listed(keys.iter().map(String::as_str)).unwrap();
    let mut reads = Vec::new();
    let seek = loop {
        writer = match writer {
            DurabilityStateMachine::Read(read) => {
                let (keeper, key) = read.next();
                reads.push((*keeper, key.to_owned()));
                let sets = if key == keys[3] {
                    sets([], [3])
                } else {
                    sets([9], [])
                };
                read.read(&sets)
            }
            DurabilityStateMachine::CheckPacks(seek) => break seek,
            other => panic!("{other:?}"),
        };
    };
    let mut newest = vec![
        (one, keys[1].clone()),
        (one, keys[2].clone()),
        (two, keys[3].clone()),
    ];
    newest.sort();
    reads.sort();
    assert_eq!(reads, newest, "all of the highest number");
    assert_eq!(seek.packs(), &packs([1, 2, 4, 5]), "3 is doomed");
    let DurabilityStateMachine::Done(done) = seek.checked(&packs([1, 2, 4])) else {
        panic!("nothing is left to do");
    };
    assert_eq!(done.durable, [dot(1), dot(3)]);
    assert_eq!(done.unreliable, packs([3, 5]));
}

#[test]
fn unreadable_condemnations_block_durability() {
    for odd in ["gc/other", "gc/v2/x-1", "gc/v2/0000000000000001-00000001"] {
        let list = listing(vec![reference(1, [1])]);
        assert_eq!(list.listed([odd]), Err(BadCondemnation(odd.to_owned())));
    }
}
