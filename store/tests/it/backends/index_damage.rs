//! Index corruption: every path survives the next start, whichever bytes changed.

use super::*;

/// A copy of a store and its expected contents.
struct StoreCopy {
    dir: TempDir,
    rows: Vec<PathRow>,
    nar: Vec<u8>,
    options: StoreOptions,
}

impl StoreCopy {
    /// Copies a store that was restarted several times and then closed or killed.
    fn new(is_closed: bool) -> StoreCopy {
        let mut fixture = StoreFixture::new();
        let nar = nar_of(&noise(70, 50_000));
        for index in 0..12 {
            fixture.publish(index, &nar, &[]);
            fixture.publish(
                100 + index,
                &nar_of(&noise(u64::from(index), 3_000)),
                &[index],
            );
            if index % 4 == 3 {
                fixture.store().close().expect("closes");
                fixture.reopen();
            }
        }
        fixture.publish(50, &nar, &[]);
        let rows = fixture.paths();
        if is_closed {
            fixture.store().close().expect("closes");
            fixture.store = None;
        }
        let dir = tempfile::tempdir().expect("a folder");
        copy_dir(fixture.dir.path(), dir.path());
        StoreCopy {
            dir,
            rows,
            nar,
            options: fixture.options.clone(),
        }
    }

    /// Changes bytes of a file of the index and opens the store.
    #[track_caller]
    fn check(&self, change: impl FnOnce(&Path)) {
        let dir = tempfile::tempdir().expect("a folder");
        copy_dir(self.dir.path(), dir.path());
        change(&dir.path().join("index"));
        for start in ["first", "second"] {
            let store = Store::open(dir.path(), self.options.clone()).expect("opens");
            let rows = store.paths(&cache(), None, 100).expect("lists");
            assert!(
                rows == self.rows,
                "{} paths at the {start} start",
                rows.len()
            );
            assert!(read_nar(&store, &hash_of(&self.nar)) == self.nar);
            store.close().expect("closes");
        }
    }
}

/// Corrupts a few non-zero bytes of the file whose name starts with `name`.
fn change(index: &Path, name: &str, seed: u64) {
    let files = fs::read_dir(index).expect("lists").flatten();
    let mut files = files.filter(|file| file.file_name().to_string_lossy().starts_with(name));
    let path = files.next().expect("the file").path();
    let mut bytes = fs::read(&path).expect("reads");
    let used: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
    for byte in noise(seed, 16).as_chunks::<8>().0 {
        let at = used[(u64::from_le_bytes(*byte) % used.len() as u64) as usize];
        bytes[at] ^= byte[0] | 1;
    }
    fs::write(&path, bytes).expect("writes");
}

#[test]
fn corrupt_closed_index_is_rebuilt() {
    let copied = StoreCopy::new(true);
    for seed in 0..TRIES {
        copied.check(|index| change(index, "db", seed));
    }
    for name in ["conf", "snap", "seal"] {
        copied.check(|index| change(index, name, 1));
    }
}

/// After a power cut there is no seal, so sled must detect the damage.
#[test]
fn corrupt_index_of_a_killed_node_is_rebuilt() {
    let copied = StoreCopy::new(false);
    for seed in 0..TRIES {
        copied.check(|index| change(index, "db", seed));
    }
    for name in ["conf", "snap"] {
        copied.check(|index| change(index, name, 1));
    }
}

#[test]
fn truncated_or_incomplete_index_is_rebuilt() {
    let copied = StoreCopy::new(true);
    copied.check(|index| fs::remove_file(index.join("db")).expect("removes"));
    copied.check(|index| fs::remove_dir_all(index).expect("removes"));
    copied.check(|index| truncate(&index.join("db"), 10_000));
}

const TRIES: u64 = 6;
