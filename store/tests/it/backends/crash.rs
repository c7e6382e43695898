//! Recovery from process and machine crashes.

use attic_store::record::UploadName;

use super::*;

#[test]
fn a_staged_upload_name_is_visible_at_once_and_survives_a_crash() {
    let mut fixture = StoreFixture::new();
    let imported = fixture.import(&fixture.store().lease(), &nar_of(b"hello"));
    let upload = UploadName {
        cache: cache(),
        file: "x.nar.zst".into(),
        nar_hash: imported.nar_hash,
        body_hash: imported.file_hash,
        body_len: imported.file_size,
    };
    let find = |store: &Store| store.visible_upload(&cache(), &upload.file).expect("reads");
    let staged = fixture.store().stage_upload_name(upload.clone());
    staged.expect("stages");
    assert_eq!(find(fixture.store()).as_ref(), Some(&upload));
    fixture.store = None;
    Store::forget_index(fixture.dir.path()).expect("forgets");
    fixture.reopen();
    assert_eq!(find(fixture.store()).as_ref(), Some(&upload));
}

/// The write order is chunks, manifest, row. However the last pack is truncated, every surviving
/// path has its NAR and the store keeps working.
#[test]
fn a_torn_tail_loses_only_what_was_last() {
    let fixture = StoreFixture::with_packs(64 << 20, None);
    let nars = fixture.publish_noise(4, 40, 60_000);
    let pack = fixture.packs().remove(0);
    let relative = pack.strip_prefix(fixture.dir.path()).expect("below");
    let len = fs::metadata(&pack).expect("stat").len();
    let mut visible_before = 0;
    for cut in (0..=40).map(|step| len * step / 40) {
        let image = tempfile::tempdir().expect("temporary folder");
        copy_dir(
            &fixture.dir.path().join("packs"),
            &image.path().join("packs"),
        );
        truncate(&image.path().join(relative), cut);
        let store = Store::open(image.path(), StoreOptions::default()).expect("recovers");
        let rows = store.paths(&cache(), None, 10).expect("lists");
        for row in &rows {
            let plain = read_nar(&store, &row.info.nar_hash);
            assert_eq!(hash_of(&plain), row.info.nar_hash);
        }
        assert!(
            rows.len() >= visible_before,
            "a longer pack has no fewer paths"
        );
        visible_before = rows.len();
        assert!(verify(&store, false).is_clean());
    }
    assert_eq!(visible_before, nars.len());
}

/// An image of the folder taken at any moment of a busy store opens, verifies, and has every
/// path that was acknowledged before.
#[test]
fn an_image_taken_at_any_moment_has_all_that_was_acknowledged() {
    let fixture = StoreFixture::new();
    let store = fixture.store();
    let acknowledged = std::sync::Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for index in 0..60u8 {
                let nar = nar_of(&noise(100 + u64::from(index), 80_000));
                fixture.publish(index, &nar, &[]);
                acknowledged.lock().expect("lock").push(hash_of(&nar));
                if index % 5 == 4 {
                    fixture.remove(index - 2);
                    acknowledged.lock().expect("lock").retain(|hash| {
                        *hash != hash_of(&nar_of(&noise(100 + u64::from(index - 2), 80_000)))
                    });
                    store.collect(&FULL).expect("collects");
                }
            }
        });
        let mut images = 0;
        while !writer.is_finished() || images == 0 {
            images += 1;
            check_disk_image(&fixture, &acknowledged);
        }
    });
}

/// Copies packs while they are written. The copy is not atomic, so an image is skipped if a pack
/// was collected meanwhile.
fn check_disk_image(fixture: &StoreFixture, acknowledged: &std::sync::Mutex<Vec<NarHash>>) {
    let image = tempfile::tempdir().expect("temporary folder");
    // Read the acknowledged NARs first, so the listing includes their packs.
    let promised = acknowledged.lock().expect("lock").clone();
    let before = stable_pack_listing(fixture);
    for pack in &before {
        let target = image
            .path()
            .join(pack.strip_prefix(fixture.dir.path()).expect("below"));
        fs::create_dir_all(target.parent().expect("folder")).expect("creates");
        if fs::copy(pack, target).is_err() {
            return;
        }
    }
    let after = fixture.packs();
    let still = acknowledged.lock().expect("lock").clone();
    if !before.iter().all(|pack| after.contains(pack)) {
        return;
    }
    let store = Store::open(image.path(), StoreOptions::default()).expect("recovers");
    for hash in promised.iter().filter(|hash| still.contains(hash)) {
        assert_eq!(hash_of(&read_nar(&store, hash)), *hash);
    }
}

/// Lists the packs until two listings agree. A single one can miss both a pack that is collected
/// meanwhile and the new pack that has its records.
fn stable_pack_listing(fixture: &StoreFixture) -> Vec<PathBuf> {
    loop {
        let packs = fixture.packs();
        if packs == fixture.packs() {
            return packs;
        }
    }
}
