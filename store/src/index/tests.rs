//! Tests of the store's sled index: row order, summaries and families.

use proptest::prelude::*;

use super::*;
use crate::narinfo::PathInfo;

fn cache() -> CacheName {
    "main".parse().expect("cache name")
}

fn path_row(index: u8, published_at: u64) -> MetadataChange {
    let path = format!("{}-p", StorePathHash::from_bytes([index; 20]));
    MetadataChange::Path(PathRow {
        cache: cache(),
        info: PathInfo::new(
            path.parse().expect("store path"),
            NarHash::from_bytes([(published_at % 3) as u8; 32]),
            1 + published_at,
        ),
        published_at,
        pushed_at: published_at,
        pushers: Default::default(),
    })
}

fn state(rows: &[MetadataRow]) -> Vec<PathRow> {
    let dir = tempfile::tempdir().expect("temporary folder");
    let index = StoreIndex::open(dir.path(), 0).expect("opens");
    for row in rows {
        index.apply(row).expect("applies");
        assert_eq!(
            index.totals(&cache()).expect("sums").nar_bytes,
            counted(&index),
            "the sum follows every row: {rows:?}"
        );
    }
    let paths = listed(&index);
    for nar in (0..3).map(|byte| NarHash::from_bytes([byte; 32])) {
        assert_eq!(
            index.has_path_with_nar(&cache(), &nar).expect("reads"),
            paths.iter().any(|row| row.info.nar_hash == nar),
            "a NAR is shown while a path has it: {rows:?}"
        );
    }
    paths
}

fn apply(index: &StoreIndex, seq: u64, change: MetadataChange) {
    index.apply(&MetadataRow { seq, change }).expect("applies");
}

fn listed(index: &StoreIndex) -> Vec<PathRow> {
    let cache = cache();
    let paths = index.paths(&cache, None);
    paths.collect::<Result<_, _>>().expect("lists")
}

/// Total NAR bytes of all paths.
fn counted(index: &StoreIndex) -> u64 {
    listed(index).iter().map(|row| row.info.nar_size).sum()
}

fn change() -> impl Strategy<Value = MetadataChange> {
    prop_oneof![
        4 => (0u8..3, 0u64..100).prop_map(|(index, at)| path_row(index, at)),
        2 => (0u8..3).prop_map(|index| {
            MetadataChange::RemovePath(cache(), StorePathHash::from_bytes([index; 20]))
        }),
        1 => Just(MetadataChange::PurgeCache(cache())),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    /// A rebuild reads packs in any order, and a restart applies some rows twice.
    #[test]
    fn the_order_of_rows_does_not_matter(
        changes in proptest::collection::vec(change(), 1..10),
        shuffled in Just((0..10usize).collect::<Vec<_>>()).prop_shuffle(),
    ) {
        let rows: Vec<MetadataRow> = changes
            .into_iter()
            .enumerate()
            .map(|(seq, change)| MetadataRow { seq: seq as u64 + 1, change })
            .collect();
        let mut twice: Vec<MetadataRow> =
            shuffled.iter().filter_map(|index| rows.get(*index)).cloned().collect();
        twice.extend(rows.iter().step_by(2).cloned());
        prop_assert_eq!(state(&rows), state(&twice));
    }
}

/// An index that predates `paths_by_nar` builds it from its paths.
#[test]
fn older_index_rebuilds_paths_by_nar() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let index = StoreIndex::open(dir.path(), 0).expect("opens");
    apply(&index, 1, path_row(1, 2));
    index.paths_by_nar.clear().expect("clears");
    drop(index);
    let index = StoreIndex::open(dir.path(), 0).expect("opens");
    let shows = |byte| index.has_path_with_nar(&cache(), &NarHash::from_bytes([byte; 32]));
    assert!(shows(2).expect("reads") && !shows(1).expect("reads"));
}

/// Rows can change during the count. Paths after the cursor are counted later.
#[test]
fn a_sum_that_is_half_counted_follows_changes() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let index = StoreIndex::open(dir.path(), 0).expect("opens");
    let mut seq = 0;
    let mut apply = |change| {
        seq += 1;
        index.apply(&MetadataRow { seq, change }).expect("applies");
    };
    for number in [1, 2, 4, 5] {
        apply(path_row(number, 10));
    }
    let half = CacheSummary {
        totals: CacheTotals {
            paths: 2,
            nar_bytes: 22,
            file_bytes: 0,
        },
        counted: Some(StorePathHash::from_bytes([2; 20])),
        ..CacheSummary::default()
    };
    index.summaries.by_cache.lock().insert(cache(), half);
    for number in [0, 1, 3, 4] {
        apply(path_row(number, 100));
    }
    for number in [2, 5] {
        let hash = StorePathHash::from_bytes([number; 20]);
        apply(MetadataChange::RemovePath(cache(), hash));
    }
    assert_eq!(index.totals(&cache()).expect("sums").nar_bytes, 4 * 101);
    assert_eq!(counted(&index), 4 * 101);
}

#[test]
fn summaries_are_kept_over_a_restart_only_for_the_index_that_they_describe() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let open = || StoreIndex::open(&dir.path().join("index"), 0).expect("opens");
    let known = |index: &StoreIndex| {
        index
            .summaries
            .by_cache
            .lock()
            .get(&cache())
            .map(|summary| summary.totals)
    };
    let index = open();
    for number in 0..summary::SAVED_PATHS_MIN {
        let MetadataChange::Path(mut row) = path_row(0, 1) else {
            unreachable!()
        };
        row.info.path = format!("{number:032}-a").parse().expect("a path");
        apply(&index, number + 1, MetadataChange::Path(row));
    }
    let totals = known(&index).expect("counted from the first path");
    assert_eq!(totals.paths, summary::SAVED_PATHS_MIN);
    drop(index);
    let file = dir.path().join("summaries");
    let saved = std::fs::read(&file).expect("saved");
    let index = open();
    assert_eq!(known(&index), Some(totals));
    apply(&index, 5000, path_row(7, 1));
    drop(index);
    // As if a version that knows no summaries had made that change.
    std::fs::write(&file, saved).expect("writes");
    let index = open();
    assert_eq!(known(&index), None);
    assert_eq!(
        index.totals(&cache()).expect("sums").paths,
        totals.paths + 1
    );
}

/// A locked index must not be deleted as damaged.
#[test]
fn an_index_in_use_is_opened_when_it_is_free() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let index = StoreIndex::open(dir.path(), 0).expect("opens");
    let second = sled::Config::new().path(dir.path()).open();
    assert!(is_in_use(&second.expect_err("it is in use")));
    thread::scope(|scope| {
        let opened = scope.spawn(|| StoreIndex::open(dir.path(), 0));
        drop(index);
        assert!(opened.join().expect("no panic").is_ok());
    });
}

#[test]
fn caches_do_not_see_each_other() {
    let dir = tempfile::tempdir().expect("temporary folder");
    let index = StoreIndex::open(dir.path(), 0).expect("opens");
    apply(&index, 1, path_row(1, 5));
    let longer: CacheName = "main2".parse().expect("cache name");
    assert_eq!(index.paths(&cache(), None).count(), 1);
    assert_eq!(index.paths(&longer, None).count(), 0);
    apply(&index, 2, MetadataChange::PurgeCache(longer));
    assert_eq!(index.paths(&cache(), None).count(), 1);
}

fn version_row(cache: &str, name: &str, number: u32) -> PathRow {
    let MetadataChange::Path(mut row) = path_row(0, number.into()) else {
        unreachable!("it is a path");
    };
    let mut hash = [0; 20];
    hash[..4].copy_from_slice(&number.to_le_bytes());
    row.cache = cache.parse().expect("cache name");
    row.info.path = StorePath::new(StorePathHash::from_bytes(hash), name).expect("store path");
    row.info.nar_size = FAMILY_NAR_LEN_MIN;
    row
}

#[test]
fn a_family_has_the_newest_versions_of_its_cache_and_follows_changes() {
    let dir = tempfile::tempdir().expect("directory");
    let index = StoreIndex::open(dir.path(), 0).expect("opens");
    let version = |number| version_row("main", &format!("gcc-{number}.1-lib"), number);
    for number in 1..=10 {
        apply(&index, number.into(), MetadataChange::Path(version(number)));
    }
    apply(
        &index,
        11,
        MetadataChange::Path(version_row("main", "gcc-11.1", 11)),
    );
    apply(
        &index,
        12,
        MetadataChange::Path(version_row("other", "gcc-12.1-lib", 12)),
    );
    let family = || {
        index
            .family(&cache(), &version(99).info.path)
            .expect("reads")
    };
    let hashes = |numbers: &[u32]| -> Vec<_> {
        numbers
            .iter()
            .map(|number| *version(*number).info.path.hash())
            .collect()
    };
    assert_eq!(family(), hashes(&[10, 9, 8, 7, 6, 5, 4, 3]));

    apply(
        &index,
        13,
        MetadataChange::RemovePath(cache(), hashes(&[9])[0]),
    );
    apply(&index, 14, MetadataChange::Path(version(14)));
    assert_eq!(family(), hashes(&[14, 10, 8, 7, 6, 5, 4, 3]));
}

#[test]
fn a_search_for_a_family_reads_one_page_and_maintenance_the_rest() {
    let dir = tempfile::tempdir().expect("directory");
    let index = StoreIndex::open(dir.path(), 0).expect("opens");
    let last = SCAN_BATCH_LEN as u32;
    for number in 0..last {
        apply(
            &index,
            1,
            MetadataChange::Path(version_row("main", "other-1", number)),
        );
    }
    let wanted = version_row("main", "tool-1", last);
    apply(&index, 1, MetadataChange::Path(wanted.clone()));
    let family = || index.family(&cache(), &wanted.info.path).expect("reads");
    assert!(
        !index.scan_families().expect("reads"),
        "nobody has searched yet"
    );
    assert_eq!(family(), []);
    while index.scan_families().expect("reads") {}
    assert_eq!(family(), [*wanted.info.path.hash()]);
}
