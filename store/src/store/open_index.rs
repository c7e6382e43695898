//! Repairs the store's index without a restart.
//!
//! A damaged index is deleted, and the caller refills it from the packs. After a failed write, sled must be reopened.
//! This can happen on copy-on-write file systems, where preallocation does not protect against a full disk.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Arc, RwLockWriteGuard};
use std::time::{Duration, Instant};
use std::{fs, thread};

use crate::error::{IoContext, Result, StoreError};
use crate::index::{StoreIndex, is_in_use};
use crate::lock::RwLock;
use crate::store::emergency_space::EmergencySpaceFile;

pub(crate) struct ReopenableIndex {
    dir: PathBuf,
    /// Bytes that the index keeps preallocated for its writes.
    reserve: u64,
    /// `None` after reopening failed.
    current: RwLock<Option<Arc<StoreIndex>>>,
}

impl ReopenableIndex {
    /// Opens the index in `dir`, and makes a new one if it is damaged.
    pub(super) fn new(dir: PathBuf, reserve: u64) -> Result<Self> {
        let index = open(&dir, reserve)?;
        Ok(Self {
            dir,
            reserve,
            current: RwLock::new(Some(Arc::new(index))),
        })
    }

    pub(super) fn current(&self) -> Option<Arc<StoreIndex>> {
        self.current.read().clone()
    }

    /// Like `current`, but also returns `None` while the index is being reopened.
    pub(super) fn try_current(&self) -> Option<Arc<StoreIndex>> {
        self.current.try_read()?.clone()
    }

    /// Reopens the index, and has `catch_up` replay the rows that it lost. A full disk releases the `emergency_space`.
    pub(super) fn reopen(
        &self,
        emergency_space: &EmergencySpaceFile,
        catch_up: impl FnOnce(&StoreIndex) -> Result<()>,
    ) -> Result<Arc<StoreIndex>> {
        let Some(mut current) = self.lock_when_unused() else {
            let busy = ErrorKind::ResourceBusy.into();
            return Err(StoreError::io("open again", &self.dir, busy));
        };
        // Another thread may have reopened it meanwhile.
        if let Some(index) = current.as_ref().filter(|index| index.is_writable()) {
            return Ok(Arc::clone(index));
        }
        // Close the database first: it allows only one user.
        drop(current.take());
        let reopen = || open(&self.dir, self.reserve);
        let index = emergency_space.retry_if_disk_full(reopen)?;
        catch_up(&index)?;
        tracing::info!("the index is writable again");
        Ok(Arc::clone(current.insert(Arc::new(index))))
    }

    /// Locks the index slot once the index has no other users. `None` on timeout.
    fn lock_when_unused(&self) -> Option<RwLockWriteGuard<'_, Option<Arc<StoreIndex>>>> {
        let until = Instant::now() + READERS_TIMEOUT;
        loop {
            let current = self.current.write();
            let users = current.as_ref().map_or(1, Arc::strong_count);
            if users == 1 {
                return Some(current);
            }
            drop(current);
            if Instant::now() >= until {
                return None;
            }
            thread::sleep(PAUSE);
        }
    }
}

fn open(dir: &Path, reserve: u64) -> Result<StoreIndex> {
    match StoreIndex::open(dir, reserve) {
        Err(error) if is_damage(&error) => {
            tracing::warn!(%error, "the index is damaged; rebuilding it from the packs");
            remove_dir(dir)?;
            StoreIndex::open(dir, reserve)
        }
        outcome => outcome,
    }
}

/// Whether an error of the index comes from its files rather than from the state of the system.
fn is_damage(error: &StoreError) -> bool {
    match error {
        StoreError::IndexRow(_) | StoreError::IndexDamaged(_) => true,
        StoreError::Index(error) if is_in_use(error) => false,
        StoreError::Index(sled::Error::Io(error)) => {
            let system_errors = [
                ErrorKind::PermissionDenied,
                ErrorKind::ReadOnlyFilesystem,
                ErrorKind::OutOfMemory,
                ErrorKind::StorageFull,
                ErrorKind::QuotaExceeded,
            ];
            !system_errors.contains(&error.kind())
                && !OUT_OF_FILES.contains(&error.raw_os_error().unwrap_or(0))
        }
        StoreError::Index(_) => true,
        _ => false,
    }
}

pub(super) fn remove_dir(dir: &Path) -> Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.context("remove folder", dir),
    }
}

/// ENFILE and EMFILE.
const OUT_OF_FILES: [i32; 2] = [23, 24];
/// How long to wait for readers to release the index.
const READERS_TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(5);

#[cfg(test)]
mod tests {
    use std::env;
    use std::process::Command;

    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    use super::*;

    #[test]
    fn a_full_disk_is_no_damage() {
        let error = |kind: ErrorKind| StoreError::Index(sled::Error::Io(kind.into()));
        assert!(!is_damage(&error(ErrorKind::StorageFull)));
        assert!(is_damage(&error(ErrorKind::UnexpectedEof)));
    }
    use crate::cache_name::CacheName;
    use crate::collect::CollectionOptions;
    use crate::hash::ChunkId;
    use crate::record::{BlobRow, MetadataChange, MetadataRow, Pin};
    use crate::store::Store;
    use crate::store::options::StoreOptions;

    fn cache() -> CacheName {
        "main".parse().expect("a name")
    }

    fn pin(number: u32) -> Pin {
        Pin {
            cache: cache(),
            name: format!("pin-{number}"),
            path: format!("{}-p", "0".repeat(32)).parse().expect("a path"),
            keep: 1,
            created_at: 0,
            published: false,
        }
    }

    /// Sets this process's file size limit in bytes.
    fn limit_files(len: Option<u64>) {
        let maximum = getrlimit(Resource::Fsize).maximum;
        let current = len.or(maximum);
        setrlimit(Resource::Fsize, Rlimit { current, maximum }).expect("sets the limit");
    }

    /// The limit is process-wide, so a test repeats itself in a child process that ignores SIGXFSZ. Returns `false` in
    /// that child.
    fn has_passed_in_child(test: &str) -> bool {
        const INSIDE: &str = "ATTIC_NODE_TEST_FULL";
        if env::var_os(INSIDE).is_some() {
            return false;
        }
        let mut alone = Command::new("sh");
        alone.args(["-c", "trap '' XFSZ; exec \"$0\" \"$1\""]);
        alone.arg(env::current_exe().expect("a program")).arg(test);
        let output = alone.env(INSIDE, "1").output().expect("runs");
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(
            output.status.success() && text.contains("1 passed"),
            "{text}"
        );
        true
    }

    /// sled recorded no error when the file of a large page did not fit, and every later flush waited for ever.
    #[test]
    fn a_large_row_that_does_not_fit_blocks_neither_collection_nor_closing() {
        if has_passed_in_child("a_large_row_that_does_not_fit") {
            return;
        }
        let dir = tempfile::tempdir().expect("a folder");
        let store = Store::open(dir.path(), StoreOptions::default()).expect("opens");
        store.pin(pin(0)).expect("pins");
        let change = MetadataChange::Blob(BlobRow {
            cache: cache(),
            key: "large".to_owned(),
            len: 0,
            chunks: vec![ChunkId::of(b"chunk"); 100_000],
        });
        let index = store.inner.index().expect("open");
        limit_files(Some(2 << 20));
        let applied = index.apply(&MetadataRow { seq: 1, change });
        limit_files(None);
        assert!(matches!(applied, Err(StoreError::NoSpace { .. })));
        assert!(!index.is_writable());
        drop(index);
        let options = CollectionOptions::default();
        store.collect(&options).expect("there is space again");
        assert_eq!(store.pins(&cache()).expect("reads"), [pin(0)]);
        store.close().expect("closes");
    }

    /// sled refuses all writes after one fails, so on btrfs a full disk used to require a restart.
    #[test]
    fn after_a_write_of_the_index_failed_it_is_opened_again_without_a_restart() {
        if has_passed_in_child("after_a_write_of_the_index_failed") {
            return;
        }
        let dir = tempfile::tempdir().expect("a folder");
        let store = Store::open(dir.path(), StoreOptions::default()).expect("opens");
        store.pin(pin(0)).expect("pins");
        let len = fs::metadata(dir.path().join("index/db"))
            .expect("there")
            .len();
        limit_files(Some(len + 4096));
        let index = store.inner.index().expect("open");
        // Skip the space check, which can wrongly pass on a copy-on-write file system.
        for number in 1.. {
            let change = MetadataChange::Pin(pin(1_000_000 + number));
            let applied = index.apply(&MetadataRow { seq: 1, change });
            if applied.and_then(|()| index.flush()).is_err() {
                break;
            }
        }
        assert!(!index.is_writable());
        drop(index);
        assert_eq!(store.pins(&cache()).expect("reads")[0].name, "pin-0");
        limit_files(None);
        store.pin(pin(1)).expect("there is space again");
        let names = |store: &Store| -> Vec<String> {
            let pins = store.pins(&cache()).expect("reads").into_iter();
            let names = pins.map(|pin| pin.name);
            // Ignore the pins that were written only to the index.
            names.filter(|name| name.len() == "pin-0".len()).collect()
        };
        assert_eq!(names(&store), ["pin-0", "pin-1"]);
        drop(store);
        let store = Store::open(dir.path(), StoreOptions::default()).expect("opens");
        assert_eq!(names(&store), ["pin-0", "pin-1"]);
    }
}
