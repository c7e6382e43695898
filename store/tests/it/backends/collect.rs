//! Collection removes garbage and nothing else.

use std::collections::BTreeMap;

use attic_store::{ChunkId, CollectionOptions, CollectionProgress, ImportError, StoreError};
use proptest::prelude::*;

use super::*;

const FULL_DRY_RUN: CollectionOptions = CollectionOptions {
    dry_run: true,
    ..FULL
};

#[test]
fn removing_a_path_frees_only_what_it_did_not_share() {
    let fixture = StoreFixture::new();
    let shared = noise(50, 1_500_000);
    let first = nar_of(&[&shared[..], &noise(51, 1_500_000)].concat());
    let second = nar_of(&[&shared[..], &noise(52, 1_500_000)].concat());
    fixture.publish(1, &first, &[]);
    fixture.publish(2, &second, &[]);
    fixture.remove(1);
    let before = pack_bytes(&fixture);
    let plan = fixture.store().collect(&FULL_DRY_RUN).expect("plans");
    assert_eq!(pack_bytes(&fixture), before, "a dry run changes nothing");
    assert!(
        plan.dropped_nars == 1 && plan.freed_bytes > 800_000,
        "{plan:?}"
    );
    let report = fixture.collect();
    let freed = before - pack_bytes(&fixture);
    assert!((1_000_000..1_900_000).contains(&freed), "{report:?}");
    let progress = fixture.store().collect_progress();
    let packs = report.deleted_packs + report.rewritten_packs;
    let all = CollectionProgress {
        packs_done: packs,
        packs,
        freed_bytes: report.freed_bytes,
    };
    assert_eq!(progress, all, "a collection reports its progress");
    assert!(fixture.read(&hash_of(&first)).is_none());
    fixture.assert_reads_back(&second);
    fixture.verify_is_clean();
}

#[test]
fn nothing_is_left_when_everything_is_removed() {
    let fixture = StoreFixture::new();
    fixture.publish_noise(5, 60, 400_000);
    fixture.store().purge_cache(&cache()).expect("purges");
    fixture.collect();
    let left = pack_bytes(&fixture);
    assert!(left < 4_096, "{left} bytes left");
}

/// Regression: packs with both old rows and tombstones kept each other's tombstones alive.
#[test]
fn one_full_collection_takes_removal_records_along() {
    let mut fixture = StoreFixture::with_packs(64 << 10, None);
    for index in 0..60 {
        fixture.publish(index, &nar_of(&noise(900 + u64::from(index), 20_000)), &[]);
        if index % 2 == 1 {
            fixture.remove(index - 1);
        }
    }
    let rest: Vec<_> = (0..60).map(|index| *path(index).hash()).collect();
    fixture.store().remove(&cache(), &rest).expect("removes");
    fixture.collect();
    let usage = fixture.store().usage();
    assert_eq!((usage.pack_bytes, usage.packs, usage.chunks), (0, 0, 0));
    fixture.reopen();
    for index in 0..60 {
        assert!(!visible(fixture.store(), index), "{index} is back");
    }
}

#[test]
fn a_lease_keeps_chunks_that_no_path_needs() {
    let fixture = StoreFixture::with(StoreOptions {
        pack_len_target: 64 << 10,
        upload_grace: std::time::Duration::ZERO,
        ..StoreOptions::default()
    });
    let nar = nar_of(&noise(53, 500_000));
    let row = fixture.publish(1, &nar, &[]);
    fixture.remove(1);
    let lease = fixture.store().lease();
    // The re-push finds its chunks and sends nothing; then the collector runs.
    let again = fixture.import(&lease, &nar);
    assert_eq!(again.new_bytes, 0);
    let report = fixture.collect();
    assert!(report.freed_bytes < 4_096, "{report:?}");
    publish(fixture.store(), 1, &again, 0);
    drop(lease);
    fixture.collect();
    fixture.assert_reads_back(&nar);
    assert_eq!(row.info.nar_hash, again.nar_hash);
}

#[test]
fn an_upload_stays_during_its_grace() {
    let keep = StoreFixture::with_packs(1 << 20, None);
    let nar = nar_of(&noise(54, 100_000));
    let imported = keep.import(&keep.store().lease(), &nar);
    keep.store().collect(&FULL).expect("collects");
    assert!(keep.read(&imported.nar_hash).is_some(), "within its grace");
}

#[test]
fn a_reader_finishes_although_its_path_is_collected() {
    let fixture = StoreFixture::new();
    let nar = nar_of(&noise(55, 3_000_000));
    let row = fixture.publish(1, &nar, &[]);
    let reader = open_nar(fixture.store(), &row.info.nar_hash);
    let mut blocks = reader.plain(0..u64::MAX);
    let first = blocks.next_block().expect("reads").expect("a block");
    fixture.remove(1);
    fixture.collect();
    assert!([first.to_vec(), drain(blocks).expect("reads")].concat() == nar);
}

/// Least recently used closures go first, pins stay, the cap holds.
#[test]
fn the_size_cap_evicts_the_least_recently_used() {
    let cap = 6 << 20;
    let fixture = StoreFixture::with_packs(256 << 10, Some(cap));
    let pin = pin_of("keep", 1, 1, 0);
    fixture.publish(0, &nar_of(&noise(70, 300_000)), &[]);
    fixture.publish(1, &nar_of(&noise(71, 300_000)), &[0]);
    fixture.store().pin(pin).expect("pins");
    for index in 2..40u8 {
        fixture.publish(index, &nar_of(&noise(70 + u64::from(index), 300_000)), &[]);
        assert_below_cap(&fixture);
    }
    let left: Vec<u8> = fixture
        .paths()
        .iter()
        .map(|row| row.info.path.hash().as_bytes()[0])
        .collect();
    assert!(
        left.starts_with(&[0, 1]),
        "the pinned closure stays: {left:?}"
    );
    assert!(
        left.contains(&39) && !left.contains(&2),
        "the oldest went: {left:?}"
    );
    let youngest: Vec<u8> = (40 - (left.len() as u8 - 2)..40).collect();
    assert_eq!(left[2..], youngest, "in order of use");
    fixture.verify_is_clean();
}

/// Access times have one-second resolution, and more than the cap can be published in a second.
/// Breaking ties by hash could evict a path before its publisher had read it.
#[test]
fn ties_are_evicted_in_publish_order() {
    for hash_of_turn in [|turn: u8| turn, |turn: u8| 39 - turn] {
        let fixture = StoreFixture::with_packs(256 << 10, Some(6 << 20));
        let store = fixture.store();
        for turn in 0..40u8 {
            let lease = store.lease();
            let nar = nar_of(&noise(600 + u64::from(turn), 300_000));
            let imported = fixture.import(&lease, &nar);
            publish(store, hash_of_turn(turn), &imported, 1_000);
        }
        let is_there = |turn: &u8| visible(store, hash_of_turn(*turn));
        let left: Vec<u8> = (0..40).filter(is_there).collect();
        assert!((3..38).contains(&left.len()), "{left:?}");
        let youngest: Vec<u8> = (40 - left.len() as u8..40).collect();
        assert_eq!(left, youngest, "in the order of publishing");
    }
}

#[test]
fn a_dry_run_predicts_evictions() {
    let mut fixture = StoreFixture::new();
    fixture.publish_noise(20, 170, 300_000);
    fixture.options.size_cap = Some((4 << 20) + derived_allowance());
    fixture.reopen();
    let before = pack_bytes(&fixture);
    let foreseen = fixture.store().collect(&FULL_DRY_RUN).expect("plans");
    assert_eq!(pack_bytes(&fixture), before, "a dry run changes nothing");
    assert_eq!(
        fixture.store().collect(&FULL_DRY_RUN).expect("plans"),
        foreseen
    );
    let done = fixture.collect();
    assert!(done.evicted_paths > 3, "{done:?}");
    let near = |foreseen: u64, done: u64| foreseen.abs_diff(done) <= 1 + done / 5;
    assert!(
        near(foreseen.evicted_paths, done.evicted_paths)
            && near(foreseen.dropped_nars, done.dropped_nars)
            && near(foreseen.freed_bytes, done.freed_bytes),
        "{foreseen:?} and {done:?}"
    );
}

/// A recently used path and its closure are kept, however old they are.
#[test]
fn a_path_in_use_outlives_younger_ones() {
    let mut fixture = StoreFixture::with_packs(256 << 10, None);
    for index in 0..20u8 {
        // Path 2 refers to path 1.
        let references: &[u8] = if index == 2 { &[1] } else { &[] };
        let nar = nar_of(&noise(190 + u64::from(index), 300_000));
        fixture.publish(index, &nar, references);
    }
    fixture.store().touch(&cache(), path(2).hash(), 9_000);
    fixture.store().close().expect("closes");
    fixture.options.size_cap = Some((4 << 20) + derived_allowance());
    fixture.reopen();
    fixture.collect();
    let here = |index| visible(fixture.store(), index);
    assert!(here(1) && here(2), "it and its reference are in use");
    assert!(!here(0) && !here(3) && here(19), "the others go by age");
}

/// With everything pinned the cap refuses instead of evicting.
#[test]
fn a_full_store_refuses_and_goes_on_serving() {
    let fixture = StoreFixture::with_packs(256 << 10, Some(1 << 20));
    let nar = nar_of(&noise(80, 900_000));
    fixture.publish(1, &nar, &[]);
    let pin = pin_of("keep", 1, 1, 0);
    fixture.store().pin(pin).expect("pins");
    let lease = fixture.store().lease();
    let outcome = fixture
        .store()
        .import(&lease, &mut &nar_of(&noise(81, 6_000_000))[..]);
    let refused = matches!(outcome, Err(ImportError::Store(StoreError::NoSpace { .. })));
    assert!(refused, "{outcome:?}");
    drop(lease);
    fixture.assert_reads_back(&nar);
}

/// Paths published by a push in flight are kept while leased: evicting them would free nothing.
#[test]
fn paths_of_a_push_in_flight_are_not_evicted() {
    let fixture = StoreFixture::with_packs(256 << 10, Some(6 << 20));
    let lease = fixture.store().lease();
    let mut published = Vec::new();
    for index in 0..40u8 {
        let nar = nar_of(&noise(300 + u64::from(index), 300_000));
        match fixture.store().import(&lease, &mut &nar[..]) {
            Ok(imported) => {
                publish(fixture.store(), index, &imported, 0);
                published.push(index);
            }
            Err(ImportError::Store(StoreError::NoSpace { .. })) => break,
            Err(error) => panic!("{error}"),
        }
    }
    assert!((15..40).contains(&published.len()), "{published:?}");
    for index in published {
        assert!(visible(fixture.store(), index), "{index} was evicted");
    }
    drop(lease);
    fixture.publish(50, &nar_of(&noise(350, 300_000)), &[]);
}

/// Interleaves the chunks of two NARs in the same packs, then imports both.
fn import_mixed(fixture: &StoreFixture, lease: &Lease, nars: [&[u8]; 2]) -> [ImportedNar; 2] {
    let chunks = nars.map(chunks_of);
    for turn in 0..chunks[0].len().max(chunks[1].len()) {
        for chunk in chunks.iter().filter_map(|chunks| chunks.get(turn)) {
            put_chunk(fixture.store(), lease, chunk);
        }
    }
    nars.map(|nar| fixture.import(lease, nar))
}

/// A lease holds individual chunks, so the garbage between them is freed.
#[test]
fn garbage_between_leased_chunks_is_freed() {
    let fixture = StoreFixture::new();
    let gone = nar_of(&noise(700, 2 << 20));
    let expected = nar_of(&noise(701, 2 << 20));
    import_mixed(&fixture, &fixture.store().lease(), [&gone, &expected]);
    let ids: Vec<ChunkId> = chunks_of(&expected)
        .iter()
        .map(|c| ChunkId::of(c))
        .collect();
    let lease = fixture.store().lease();
    let missing = fixture.store().missing(&lease, &ids).expect("looks");
    assert!(!missing.contains(&true));
    // No path refers to either: both NARs are dropped.
    let report = fixture.collect();
    assert_eq!((report.dropped_nars, report.leased_packs), (2, 0));
    assert!(
        (2 << 20..5 << 19).contains(&pack_bytes(&fixture)),
        "{report:?}"
    );
    let imported = assemble(fixture.store(), &lease, &ids);
    publish(fixture.store(), 1, &imported, 0);
    drop(lease);
    fixture.assert_reads_back(&expected);
    fixture.verify_is_clean();
}

#[derive(Clone, Debug)]
enum StoreOperation {
    Publish(u8, u8),
    Remove(u8),
    Collect(bool),
    /// Begins an upload of this content, replacing the current upload.
    Find(u8),
    /// Publishes the current upload as this path.
    Finish(u8),
    Crash,
    Forget,
}

/// An upload that has checked which chunks are missing.
struct PendingUpload {
    lease: Lease,
    content: u8,
    found: Vec<ChunkId>,
}

impl PendingUpload {
    fn new(fixture: &StoreFixture, content: u8) -> PendingUpload {
        let lease = fixture.store().lease();
        let chunks = chunks_of(&nar_of(&contents(content)));
        let ids: Vec<ChunkId> = chunks.iter().map(|chunk| ChunkId::of(chunk)).collect();
        let missing = fixture.store().missing(&lease, &ids).expect("looks");
        let found = ids.into_iter().zip(missing).filter(|(_, missing)| !missing);
        let found = found.map(|(id, _)| id).collect();
        PendingUpload {
            lease,
            content,
            found,
        }
    }

    /// Sends the missing chunks and publishes. The chunks found earlier must still exist.
    fn finish(self, fixture: &StoreFixture, index: u8) {
        let chunks = chunks_of(&nar_of(&contents(self.content)));
        for chunk in &chunks {
            if !self.found.contains(&ChunkId::of(chunk)) {
                put_chunk(fixture.store(), &self.lease, chunk);
            }
        }
        let ids: Vec<ChunkId> = chunks.iter().map(|chunk| ChunkId::of(chunk)).collect();
        let imported = assemble(fixture.store(), &self.lease, &ids);
        publish(fixture.store(), index, &imported, 1_000);
    }
}

fn step() -> impl Strategy<Value = StoreOperation> {
    prop_oneof![
        5 => (0u8..6, 0u8..8).prop_map(|(path, content)| StoreOperation::Publish(path, content)),
        3 => (0u8..6).prop_map(StoreOperation::Remove),
        3 => any::<bool>().prop_map(StoreOperation::Collect),
        3 => (0u8..8).prop_map(StoreOperation::Find),
        3 => (0u8..6).prop_map(StoreOperation::Finish),
        1 => Just(StoreOperation::Crash),
        1 => Just(StoreOperation::Forget),
    ]
}

/// Contents that overlap, so that paths share chunks in many ways.
fn contents(index: u8) -> Vec<u8> {
    let part = |seed: u8| noise(900 + u64::from(seed), 150_000);
    [part(index % 3), part(index % 4), part(index)].concat()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    /// After any history, every path reads back intact, chunks found by an upload
    /// survive until it ends, and removing everything leaves nothing.
    #[test]
    fn any_history_keeps_live_data_and_leaks_nothing(steps in proptest::collection::vec(step(), 1..25)) {
        let mut fixture = StoreFixture::new();
        let mut model: BTreeMap<u8, u8> = BTreeMap::new();
        let mut upload = None;
        for step in steps {
            match step {
                StoreOperation::Publish(index, content) => {
                    fixture.publish(index, &nar_of(&contents(content)), &[]);
                    model.insert(index, content);
                }
                StoreOperation::Remove(index) => {
                    let count = fixture.store().remove(&cache(), &[*path(index).hash()]).expect("removes");
                    prop_assert_eq!(count, usize::from(model.remove(&index).is_some()));
                }
                StoreOperation::Collect(full) => {
                    let options = CollectionOptions { dry_run: false, full };
                    fixture.store().collect(&options).expect("collects");
                }
                StoreOperation::Find(content) => upload = Some(PendingUpload::new(&fixture, content)),
                StoreOperation::Finish(index) => {
                    if let Some(upload) = upload.take() {
                        model.insert(index, upload.content);
                        upload.finish(&fixture, index);
                    }
                }
                StoreOperation::Crash => {
                    upload = None;
                    fixture.crash();
                }
                StoreOperation::Forget => {
                    upload = None;
                    fixture.store = None;
                    Store::forget_index(fixture.dir.path()).expect("forgets");
                    fixture.reopen();
                }
            }
            let rows = fixture.paths();
            let listed: Vec<u8> = rows.iter().map(|row| row.info.path.hash().as_bytes()[0]).collect();
            prop_assert_eq!(listed, model.keys().copied().collect::<Vec<_>>());
            for content in model.values() {
                fixture.assert_reads_back(&nar_of(&contents(*content)));
            }
        }
        drop(upload);
        fixture.verify_is_clean();
        fixture.store().purge_cache(&cache()).expect("purges");
        fixture.collect();
        fixture.collect();
        prop_assert!(pack_bytes(&fixture) < 4_096, "{} bytes left", pack_bytes(&fixture));
    }
}
