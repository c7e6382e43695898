//! Golden packs written by an earlier version. Never edit them: they must stay readable while
//! stores in this format may exist.

use attic_store::FileHash;
use attic_store::record::{Pin, UploadName};

use super::*;

/// The NARs that [`fill`] writes.
fn nars() -> [Vec<u8>; 3] {
    [
        nar_of(b"hello\n"),
        nar_of(&noise(7, 40_000)),
        // Many chunks that compress well.
        nar_of(&[noise(8, 9_000), vec![b'x'; 1_500_000], noise(8, 9_000)].concat()),
    ]
}

fn pin() -> Pin {
    pin_of("app", 2, 3, 5)
}

fn upload() -> UploadName {
    UploadName {
        cache: cache(),
        file: "x.nar.xz".into(),
        nar_hash: hash_of(&nars()[0]),
        body_hash: FileHash::from_bytes([9; 32]),
        body_len: 77,
    }
}

/// Every kind of record and of change.
fn fill(fixture: &StoreFixture) {
    let [first, second, third] = nars();
    fixture.publish(1, &first, &[]);
    fixture.publish(2, &second, &[1, 2]);
    fixture.publish(3, &third, &[2]);
    fixture.publish(4, &first, &[]);
    let store = fixture.store();
    fixture.remove(4);
    store
        .put_blob(&cache(), "log/x.drv", b"built")
        .expect("blob");
    store.set_upload_names(vec![upload()]).expect("upload name");
    store.pin(pin()).expect("pins");
    store.pin(pin_of("gone", 2, 3, 5)).expect("pins");
    store.unpin(&cache(), "gone").expect("unpins");
    let other: CacheName = "other".parse().expect("cache name");
    store.put_blob(&other, "log/y.drv", b"gone").expect("blob");
    store.purge_cache(&other).expect("purges");
}

fn assert_contains_all(fixture: &StoreFixture) {
    for nar in nars() {
        fixture.assert_reads_back(&nar);
    }
    fixture.verify_is_clean();
    let store = fixture.store();
    let rows = store.paths(&cache(), None, 10).expect("lists");
    let shape = |row: &PathRow| {
        let info = &row.info;
        let references: Vec<_> = info.references.iter().cloned().collect();
        (
            info.path.clone(),
            info.nar_hash,
            references,
            row.published_at,
        )
    };
    let [first, second, third] = nars().map(|nar| hash_of(&nar));
    assert_eq!(
        rows.iter().map(shape).collect::<Vec<_>>(),
        [
            (path(1), first, vec![], 1_001),
            (path(2), second, vec![path(1), path(2)], 1_002),
            (path(3), third, vec![path(2)], 1_003),
        ]
    );
    let blob = store.blob(&cache(), "log/x.drv").expect("reads");
    assert_eq!(blob.as_deref(), Some(&b"built"[..]));
    assert_eq!(store.pins(&cache()).expect("pins"), [pin()]);
    let named = store.upload_name(&cache(), "x.nar.xz").expect("reads");
    assert_eq!(named, Some(upload()));
    let other = "other".parse().expect("cache name");
    assert_eq!(store.blob(&other, "log/y.drv").expect("reads"), None);
}

/// A store that was written in this form opens, reads back and is whole.
#[test]
fn packs_of_version_1_read_back() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden/pack-v1");
    let dir = tempfile::tempdir().expect("temporary folder");
    copy_dir(&golden, dir.path());
    let options = StoreFixture::new().options;
    let mut fixture = StoreFixture {
        store: Some(Store::open(dir.path(), options.clone()).expect("opens")),
        dir,
        options,
    };
    assert_eq!(fixture.packs().len(), 1);
    assert_contains_all(&fixture);
    fixture.reopen();
    assert_contains_all(&fixture);
}

/// `fill` reproduces the golden contents, so it can generate the files for the next version.
#[test]
fn a_store_filled_alike_has_the_same_contents() {
    let mut fixture = StoreFixture::new();
    fill(&fixture);
    fixture.store().close().expect("closes");
    fixture.reopen();
    assert_contains_all(&fixture);
}
