//! Corrupt packs and lost indexes: bad data is never served, and a re-push heals it.

use attic_store::StoreError;

use super::*;

/// Flips one bit of a file.
fn flip(path: &Path, at: u64) {
    let mut bytes = fs::read(path).expect("read pack");
    bytes[at as usize] ^= 0x10;
    fs::write(path, bytes).expect("write pack");
}

/// Whatever byte of a pack decays, a NAR reads back right or not at all, and pushing it again
/// heals it.
#[test]
fn a_flipped_bit_is_never_served_and_a_re_push_heals() {
    let contents = noise(20, 1_200_000);
    let nar = nar_of(&contents);
    for step in 0..24u64 {
        let mut fixture = StoreFixture::new();
        fixture.publish(1, &nar, &[]);
        // Half of the runs leave the pack without a footer.
        if step % 2 == 0 {
            fixture.store().close().expect("closes");
        }
        fixture.store = None;
        let pack = &fixture.packs()[(step % fixture.packs().len() as u64) as usize];
        let len = fs::metadata(pack).expect("stat").len();
        flip(pack, 40 + (len - 41) * step / 24);
        fixture.reopen();
        if let Some((_, plain)) = fixture.read(&hash_of(&nar)) {
            assert!(plain == nar, "wrong bytes served");
        }
        fixture.publish(1, &nar, &[]);
        fixture.assert_reads_back(&nar);
        assert!(visible(fixture.store(), 1));
        fixture.reopen();
        fixture.assert_reads_back(&nar);
    }
}

/// A damaged NAR disappears from its cache until it is healed.
#[test]
fn verify_finds_damage_and_repair_hides_it() {
    let mut fixture = StoreFixture::new();
    let nar = nar_of(&noise(21, 300_000));
    fixture.publish(1, &nar, &[]);
    fixture.publish(2, &nar_of(b"sound"), &[]);
    fixture.store().close().expect("closes");
    let large = |pack: &PathBuf| fs::metadata(pack).expect("stat").len() > 100_000;
    let pack = fixture.packs().into_iter().find(large);
    flip(&pack.expect("a large pack"), 50_000);
    fixture.reopen();
    let look = verify(fixture.store(), false);
    assert!(
        look.damaged_records >= 1 && look.damaged_nars.len() == 1,
        "{look:?}"
    );
    assert_eq!(look.damaged_nars[0].paths, [format!("main/{}", path(1))]);
    verify(fixture.store(), true);
    assert!(!visible(fixture.store(), 1));
    assert!(visible(fixture.store(), 2));
    fixture.publish(1, &nar, &[]);
    fixture.assert_reads_back(&nar);
    fixture.store().close().expect("closes");
    fixture.collect();
    fixture.verify_is_clean();
    fixture.assert_reads_back(&nar);
}

/// Packs are the only source of truth.
#[test]
fn everything_is_rebuilt_from_packs() {
    let mut fixture = StoreFixture::new();
    let nars = fixture.publish_noise(6, 30, 150_000);
    fixture.remove(3);
    fixture
        .store()
        .put_blob(&cache(), "log/a.drv", b"log")
        .expect("blob");
    fixture.collect();
    let before = fixture.paths();
    assert_eq!(before.len(), 5);
    fixture.store = None;
    Store::forget_index(fixture.dir.path()).expect("forgets");
    fixture.reopen();
    assert_eq!(fixture.paths(), before);
    let blob = fixture.store().blob(&cache(), "log/a.drv");
    assert_eq!(blob.expect("reads").expect("here"), "log");
    for (index, nar) in nars.iter().enumerate().filter(|(index, _)| *index != 3) {
        let has_it = |row: &&PathRow| row.info.nar_hash == hash_of(nar);
        assert_eq!(before.iter().filter(has_it).count(), 1, "{index}");
        fixture.assert_reads_back(nar);
    }
    fixture.verify_is_clean();
}

/// A damaged header in a pack without a footer hides its own record, not those after it.
#[test]
fn records_after_a_damaged_header_are_found() {
    let mut fixture = StoreFixture::with_packs(64 << 20, None);
    let nars = fixture.publish_noise(3, 35, 60_000);
    fixture.store = None;
    // The first record starts after the 32-byte head.
    flip(&fixture.packs()[0].clone(), 40);
    fixture.reopen();
    assert_eq!(fixture.paths().len(), 3);
    assert!(fixture.read(&hash_of(&nars[0])).is_none());
    fixture.assert_reads_back(&nars[1]);
    fixture.assert_reads_back(&nars[2]);
}

#[test]
fn a_broken_index_is_rebuilt_at_open() {
    let mut fixture = StoreFixture::new();
    let nar = nar_of(&noise(22, 100_000));
    let row = fixture.publish(1, &nar, &[]);
    fixture.store = None;
    for file in ["conf", "db"] {
        fs::write(fixture.dir.path().join("index").join(file), b"garbage").expect("writes");
    }
    fixture.reopen();
    assert_eq!(fixture.paths(), [row]);
    fixture.assert_reads_back(&nar);
}

#[test]
fn a_second_process_and_a_foreign_format_are_refused() {
    let fixture = StoreFixture::new();
    let again = Store::open(fixture.dir.path(), StoreOptions::default());
    assert!(matches!(again.err(), Some(StoreError::Locked(_))));
    let other = tempfile::tempdir().expect("temporary folder");
    fs::write(other.path().join("format"), "attic-node store 99\n").expect("writes");
    let outcome = Store::open(other.path(), StoreOptions::default());
    assert!(matches!(outcome.err(), Some(StoreError::Format { .. })));
}

/// A damaged locator run is rebuilt from the packs without losing a chunk.
#[test]
fn a_damaged_locator_run_is_rebuilt_from_the_packs() {
    let mut fixture = StoreFixture::new();
    let nars = fixture.publish_noise(4, 90, 600_000);
    fixture.store().close().expect("closes");
    fixture.store = None;
    let folder = fixture.dir.path().join("locator");
    let runs: Vec<PathBuf> = fs::read_dir(folder)
        .expect("lists")
        .map(|file| file.expect("file").path())
        .collect();
    assert!(!runs.is_empty(), "closing writes a run");
    for run in runs {
        for at in [4_200, 4_300] {
            flip(&run, at);
        }
    }
    fixture.reopen();
    for nar in nars.iter() {
        fixture.assert_reads_back(nar);
    }
    fixture.verify_is_clean();
}
