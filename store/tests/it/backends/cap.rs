//! Near the size cap, pushes succeed and evict no more than necessary.

use std::sync::mpsc;
use std::thread;

use attic_store::{CollectionOptions, ImportError, StoreError};

use super::*;

/// Pushes a closure under one lease like the node: holds existing paths and imports the rest.
fn push(
    fixture: &StoreFixture,
    closure: &[(u8, &[u8], &[u8])],
    time: u64,
) -> Result<(), ImportError> {
    let store = fixture.store();
    let lease = store.lease();
    store.retain_nars(&lease, closure.iter().map(|(_, nar, _)| hash_of(nar)));
    let is_there = |index: u8| store.path(&cache(), path(index).hash());
    for (index, _, _) in closure {
        if is_there(*index)?.is_some() {
            store.touch(&cache(), path(*index).hash(), time);
        }
    }
    for (index, nar, references) in closure {
        if is_there(*index)?.is_none() {
            let imported = store.import(&lease, &mut &nar[..])?;
            store.publish(vec![path_row(*index, &imported, references, time)])?;
        }
    }
    Ok(())
}

/// Two closures that fit only one at a time are pushed alternately. Regression: the second
/// shared a pack with the evicted data, so eviction freed nothing, removed every path, and the push
/// failed.
#[test]
fn closures_that_fit_in_turn_are_pushed_in_turn() {
    for pack_len_target in [256 << 10, 1 << 20, 64 << 20] {
        let fixture = StoreFixture::with_packs(pack_len_target, Some(12 << 20));
        let large = nar_of(&noise(400, 8 << 20));
        let leaf = nar_of(&noise(401, 3 << 20));
        let root = nar_of(&noise(402, 5 << 20));
        let first: &[(u8, &[u8], &[u8])] = &[(0, &large, &[])];
        let second: &[(u8, &[u8], &[u8])] = &[(1, &leaf, &[]), (2, &root, &[1])];
        // The large NAR needs only the root evicted.
        for (turn, closure) in [first, second, first, second].into_iter().enumerate() {
            push(&fixture, closure, 10_000 * (1 + turn as u64)).expect("it fits");
            for (_, nar, _) in closure {
                fixture.assert_reads_back(nar);
            }
            let evicted = fixture.store().evicted_paths();
            assert_eq!(evicted, turn as u64, "packs of {pack_len_target} bytes");
            assert_below_cap(&fixture);
        }
        fixture.verify_is_clean();
    }
}

/// Many small closures that share packs, in turn and under one lease each.
#[test]
fn small_closures_evict_no_more_than_they_need() {
    let fixture = StoreFixture::with_packs(64 << 20, Some(8 << 20));
    let nars: Vec<Vec<u8>> = (0..120).map(|n| nar_of(&noise(500 + n, 200_000))).collect();
    for (turn, nar) in nars.iter().enumerate() {
        let index = turn as u8;
        push(&fixture, &[(index, nar, &[])], 10_000 * (1 + turn as u64)).expect("it fits");
        assert_below_cap(&fixture);
        let left = turn + 1 - fixture.store().evicted_paths() as usize;
        assert!(left > turn.min(30), "{left} are left after {turn}");
    }
}

/// A store near its cap whose oldest path is the largest.
fn nearly_full() -> (StoreFixture, Vec<u8>) {
    let fixture = StoreFixture::with_packs(1 << 20, Some(8 << 20));
    let oldest = nar_of(&noise(800, 3 << 20));
    push(&fixture, &[(0, &oldest, &[])], 1_000).expect("fits");
    (fixture, oldest)
}

/// Pushes path after path of 100 kB until `is_enough`.
fn fill(
    fixture: &StoreFixture,
    indices: &mut std::ops::Range<u8>,
    is_enough: impl Fn(u64) -> bool,
) {
    while !is_enough(fixture.store().evicted_paths()) {
        let index = indices.next().expect("enough before this many");
        let nar = nar_of(&noise(800 + u64::from(index), 100_000));
        push(fixture, &[(index, &nar, &[])], 10_000 + u64::from(index)).expect("fits");
        assert_below_cap(fixture);
    }
}

/// A NAR evicted during a read is freed when the read ends; nothing is evicted in its place.
#[test]
fn garbage_retained_by_a_reader_causes_no_extra_eviction() {
    let (fixture, oldest) = nearly_full();
    let reader = fixture.store().open_nar(&hash_of(&oldest)).expect("opens");
    let indices = &mut (1..250);
    fill(&fixture, indices, |evicted| evicted > 0);
    let before = pack_bytes(&fixture);
    for _ in 0..3 {
        let index = indices.next().expect("an index");
        let nar = nar_of(&noise(3_000 + u64::from(index), 90_000));
        push(&fixture, &[(index, &nar, &[])], 20_000).expect("fits");
    }
    assert!(pack_bytes(&fixture) > before, "the reader holds it back");
    assert_eq!(fixture.store().evicted_paths(), 1);
    drop(reader);
    for _ in 0..10 {
        let index = indices.next().expect("an index");
        let nar = nar_of(&noise(4_000 + u64::from(index), 100_000));
        push(&fixture, &[(index, &nar, &[])], 30_000).expect("fits");
    }
    assert!(pack_bytes(&fixture) < before, "it is gone");
    assert_eq!(fixture.store().evicted_paths(), 1);
}

/// At the cap, a reader does not block writes; more paths are evicted instead.
#[test]
fn a_reader_does_not_block_writes_at_the_cap() {
    let (fixture, oldest) = nearly_full();
    let reader = fixture.store().open_nar(&hash_of(&oldest)).expect("opens");
    fill(&fixture, &mut (1..250), |evicted| evicted > 10);
    drop(reader);
}

/// A member had just copied the only evictable path, which was still open. The next push was refused at once.
#[test]
fn a_push_waits_for_the_reader_of_an_evicted_path() {
    let fixture = StoreFixture::with_packs(1 << 20, Some(8 << 20));
    let cap = fixture.store().usage().size_cap.expect("a cap") as usize;
    let [oldest, large] = [900, 901].map(|seed| nar_of(&noise(seed, cap / 20 * 11)));
    push(&fixture, &[(0, &oldest, &[])], 1_000).expect("fits");
    let reader = open_nar(fixture.store(), &hash_of(&oldest));
    let (done, outcome) = mpsc::channel();
    thread::scope(|scope| {
        scope.spawn(|| {
            done.send(push(&fixture, &[(1, &large, &[])], 2_000))
                .unwrap()
        });
        let early = outcome.recv_timeout(Duration::from_secs(2));
        assert!(early.is_err(), "it cannot fit yet: {early:?}");
        drop(reader);
    });
    outcome.recv().unwrap().expect("it fits now");
    fixture.assert_reads_back(&large);
    assert_below_cap(&fixture);
}

/// Setting a cap below current usage evicts only the excess, not the whole of the large packs
/// written before the cap.
#[test]
fn a_cap_below_what_is_stored_evicts_no_more_than_it_must() {
    let mut fixture = StoreFixture::with_packs(64 << 20, None);
    let nars: Vec<Vec<u8>> = (0..20).map(|n| nar_of(&noise(700 + n, 1 << 20))).collect();
    for (index, nar) in (0..).zip(&nars) {
        let references = (index % 10 > 0).then(|| index - 1);
        let references: Vec<u8> = references.into_iter().collect();
        let time = 10_000 * (1 + u64::from(index));
        push(&fixture, &[(index, nar, &references)], time).expect("no cap");
    }
    fixture.options.size_cap = Some((14 << 20) + derived_allowance());
    fixture.reopen();
    let [foreseen, report] = [true, false].map(|dry_run| {
        let options = CollectionOptions {
            dry_run,
            full: false,
        };
        fixture.store().collect(&options).unwrap()
    });
    assert_eq!(report.evicted_paths, 10, "{report:?}");
    assert_eq!(foreseen.evicted_paths, 10, "{foreseen:?}");
    assert_below_cap(&fixture);
    nars[10..]
        .iter()
        .for_each(|nar| fixture.assert_reads_back(nar));
    fixture.verify_is_clean();
}

/// With a pin as well.
#[test]
fn a_cap_below_what_is_stored_is_reached_around_a_pin() {
    let mut fixture = StoreFixture::with_packs(64 << 20, None);
    let kept = nar_of(&noise(800, 8 << 20));
    let other = nar_of(&noise(801, 8 << 20));
    push(&fixture, &[(0, &kept, &[]), (1, &other, &[])], 10_000).expect("no cap");
    let pin = pin_of("kept", 0, 1, 10_000);
    fixture.store().pin(pin).unwrap();
    fixture.options.size_cap = Some((10 << 20) + derived_allowance());
    fixture.reopen();
    fixture
        .store()
        .collect(&CollectionOptions::default())
        .unwrap();
    assert_below_cap(&fixture);
    fixture.assert_reads_back(&kept);
    let small = nar_of(&noise(802, 100_000));
    push(&fixture, &[(2, &small, &[])], 20_000).expect("it fits");
}

/// A path with an evicted reference is rejected, even after a restart or crash, unless the
/// reference was republished or is available elsewhere.
#[test]
fn path_with_an_evicted_reference_is_rejected() {
    for is_killed in [false, true] {
        let (mut fixture, oldest) = nearly_full();
        fill(&fixture, &mut (1..250), |evicted| evicted > 0);
        if is_killed {
            fixture.crash();
        } else {
            fixture.store().close().unwrap();
            fixture.reopen();
        }
        assert_missed_until_it_is_back(&fixture, &oldest);
    }
}

/// Path 0 was evicted; `oldest` is its NAR.
fn assert_missed_until_it_is_back(fixture: &StoreFixture, oldest: &[u8]) {
    let publish = |fixture: &StoreFixture, references: &[u8], elsewhere: &[u8]| {
        let store = fixture.store();
        let lease = store.lease();
        let imported = fixture.import(&lease, &nar_of(b"refers"));
        let row = path_row(251, &imported, references, 50_000);
        let elsewhere: Vec<_> = elsewhere.iter().map(|index| *path(*index).hash()).collect();
        store.publish_with_references(vec![row], |hash| elsewhere.contains(hash))
    };
    match publish(fixture, &[0, 251, 252], &[]) {
        Err(StoreError::ReferenceEvicted { reference, .. }) => assert_eq!(reference, path(0)),
        other => panic!("{other:?}"),
    }
    assert!(!visible(fixture.store(), 251), "nothing was changed");
    publish(fixture, &[251, 252], &[]).expect("252 never was there");
    publish(fixture, &[0, 252], &[0]).expect("it is elsewhere");
    push(fixture, &[(0, oldest, &[])], 60_000).expect("fits");
    publish(fixture, &[0, 252], &[]).expect("it is back");
    fixture.remove(0);
    publish(fixture, &[0, 251], &[]).expect("it was removed, not evicted");
}
