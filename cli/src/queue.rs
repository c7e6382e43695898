//! An on-disk queue of paths to push, so that a post-build-hook does not delay the build. A hook adds the paths that
//! Nix has built. A *worker* pushes them in *turns*: it locks the queue, pushes a batch, and saves what is left.
//!
//! ```text
//! incoming       records that hooks add, one a line
//! taken          the same, while a worker reads it
//! pending        all other waiting paths, written by workers
//! lock           held by the worker whose turn it is
//! target         the cache and the filter of the last worker, for `status`
//! roots/         links that keep paths from Nix's collector; running workers share a lock on it
//! reservations/  the builds that a running `attic-node exec` pushes itself, so that workers skip them
//! fetched/       the inputs that Nix has fetched from a cache that may be private
//! dropped/       counts of the paths that were never pushed
//! ```
//!
//! A hook never waits. Hooks take a shared lock on `incoming`; a worker renames the file, then
//! locks it exclusively. A hook that finds the file locked or renamed opens a new one. Killing any
//! process loses nothing; at worst a path is queued twice, and the next worker deduplicates it. A
//! power cut may lose the last seconds of records, but Nix does not sync the paths either.
//!
//! The directory and its files are accessible only to their owner.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use attic_node_core::api::path_filter::QueuePushTarget;
pub(crate) use attic_node_core::auto_push::queue::INCOMING_FILE;
use attic_node_core::auto_push::queue::dropped::{self, BuildDropCause};
use attic_node_core::auto_push::queue::kept_local::{self, KeptBuild};
use attic_node_core::auto_push::queue::{
    LOCK_FILE, PENDING_FILE, QueueRecord, RECORD_FILES, TAKEN_FILE, TARGET_FILE, visit_records,
};
use attic_node_core::sys::clock::unix_now;
use attic_store::StorePath;
use attic_store::atomic_file::{AtomicFile, PRIVATE_MODE};
use thiserror::Error;

use crate::files;
use crate::queue::backlog::{Backlog, QueueBatch};

pub(crate) mod backlog;
pub(crate) mod owner;
mod roots;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PushQueue {
    dir: PathBuf,
}

/// A worker's exclusive access to a queue. Dropping it discards unsaved changes.
#[derive(Debug)]
pub(crate) struct LockedQueue {
    /// The queued paths. [`LockedQueue::save`] writes them back.
    pub(crate) backlog: Backlog,
    queue: PushQueue,
    _lock: File,
}

#[derive(Debug, Error)]
pub(crate) enum QueueError {
    #[error("{0} {path}", path = .1.display())]
    Io(&'static str, PathBuf, #[source] io::Error),
    /// No worker has drained the queue for too long. Nothing was added.
    #[error("queue {} is full: no worker is draining it", .0.display())]
    Full(PathBuf),
    /// Other processes keep the queue's files locked. Nothing was changed.
    #[error("queue {} is in use", .0.display())]
    Busy(PathBuf),
    /// The queue belongs to another user, who could not use files written by this user.
    #[error("queue {dir} belongs to the user with id {1}", dir = .0.display())]
    Owner(PathBuf, u32),
}

impl PushQueue {
    pub(crate) fn new(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into() }
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// The ids of the user and group, other than root, that control the queue's location. See
    /// [`files::controlling_user`].
    pub(crate) fn owner(&self) -> Result<Option<(u32, u32)>, QueueError> {
        files::controlling_user(&self.dir).map_err(failed("read", &self.dir))
    }

    /// Creates the directory if it is missing. Its parent must exist.
    ///
    /// **Errors**: [`QueueError::Io`]; [`QueueError::Owner`] when it is another user's, or would be root's
    /// among another user's files.
    pub(crate) fn create(&self) -> Result<(), QueueError> {
        let user = rustix::process::geteuid();
        let others = |owner| QueueError::Owner(self.dir.clone(), owner);
        if user.is_root()
            && let Some((owner, _)) = self.owner()?
        {
            return Err(others(owner));
        }
        match DirBuilder::new().mode(0o700).create(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            made => made.map_err(failed("create", &self.dir))?,
        }
        let metadata = fs::metadata(&self.dir).map_err(failed("read", &self.dir))?;
        if metadata.uid() == user.as_raw() {
            let _ = dropped::create_dir(&self.dir);
            Ok(())
        } else {
            Err(others(metadata.uid()))
        }
    }

    /// Adds paths. The directory must exist. Never waits for a lock.
    ///
    /// **Errors**: [`QueueError::Io`], [`QueueError::Full`], and [`QueueError::Busy`] when workers come and
    /// go faster than a file can be opened. Some of the paths may have been added when the disk is full.
    pub(crate) fn add(&self, batch: &QueueBatch) -> Result<(), QueueError> {
        // Start on a new line, in case a full disk truncated the previous record.
        let mut lines = vec![b'\n'];
        write_records(&mut lines, batch).map_err(failed("write", &self.dir))?;
        let path = self.incoming();
        for _ in 0..OPENS_MAX {
            let open = private_file().append(true).open(&path);
            let mut file = open.map_err(failed("open", &path))?;
            if !got_lock(file.try_lock_shared(), &path)? {
                continue;
            }
            let metadata = file.metadata().map_err(failed("read", &path))?;
            // A worker may have renamed the file since it was opened, and may have read it already.
            if !fs::metadata(&path).is_ok_and(|now| now.ino() == metadata.ino()) {
                continue;
            }
            if metadata.len() > INCOMING_LEN_MAX {
                return Err(QueueError::Full(self.dir.clone()));
            }
            return file.write_all(&lines).map_err(failed("write", &path));
        }
        Err(QueueError::Busy(self.dir.clone()))
    }

    /// Adds those of the paths that are not there yet. Creates the directory if it is missing.
    pub(crate) fn add_new(&self, mut batch: QueueBatch) -> Result<(), QueueError> {
        self.create()?;
        let known = self.read()?;
        batch.retain(|path, _| !known.entries().contains_key(path));
        self.add(&batch)
    }

    /// Counts dropped paths for `status`. The caller also prints their names, so a failure loses only the count.
    pub(crate) fn count_dropped(&self, cause: BuildDropCause, paths: usize) {
        let _ = dropped::add(&self.dir, cause, paths, unix_now());
    }

    /// Counts, for `status`, a build that was skipped because it is reserved.
    pub(crate) fn count_reserved(&self, build: &StorePath) {
        let _ = dropped::add_reserved(&self.dir, build);
    }

    /// Records, for `status`, the builds that stay on this machine. A failure is ignored.
    pub(crate) fn record_kept_local<'a>(&self, builds: impl Iterator<Item = &'a KeptBuild>) {
        let builds: Vec<&KeptBuild> = builds.collect();
        let _ = kept_local::add(&self.dir, &builds, unix_now());
    }

    pub(crate) fn set_target(&self, target: &QueuePushTarget) -> Result<(), QueueError> {
        let file = self.dir.join(TARGET_FILE);
        let text = serde_json::to_vec(target).expect("plain data");
        files::write(&file, &text, PRIVATE_MODE).map_err(failed("write", &file))
    }

    /// All queued paths, including those a worker is pushing.
    pub(crate) fn read(&self) -> Result<Backlog, QueueError> {
        let mut backlog = Backlog::default();
        for name in RECORD_FILES {
            read_records(&self.dir.join(name), &mut backlog)?;
        }
        Ok(backlog)
    }

    /// Locks and loads the queue; `None` while another worker holds the lock. Blocks on the disk.
    ///
    /// **Errors**: [`QueueError::Io`]; [`QueueError::Busy`] if a hook does not release its lock.
    pub(crate) fn try_lock(&self) -> Result<Option<LockedQueue>, QueueError> {
        let path = self.dir.join(LOCK_FILE);
        let lock = private_file().open(&path).map_err(failed("open", &path))?;
        if !got_lock(lock.try_lock(), &path)? {
            return Ok(None);
        }
        let mut locked = LockedQueue {
            backlog: Backlog::default(),
            queue: self.clone(),
            _lock: lock,
        };
        read_records(&self.pending(), &mut locked.backlog)?;
        if self.taken().exists() {
            // An interrupted worker has left this file. Its records are saved first, as the rename below overwrites it.
            self.read_taken(&mut locked.backlog)?;
            locked.write()?;
        }
        if locked.backlog.len() < PENDING_MAX {
            match fs::rename(self.incoming(), self.taken()) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                renamed => {
                    renamed.map_err(failed("rename", &self.incoming()))?;
                    self.read_taken(&mut locked.backlog)?;
                }
            }
        }
        Ok(Some(locked))
    }

    fn read_taken(&self, backlog: &mut Backlog) -> Result<(), QueueError> {
        let taken = self.taken();
        let file = File::open(&taken).map_err(failed("open", &taken))?;
        // Hooks that opened it before it was renamed may still write to it.
        for _ in 0..WAITS_MAX {
            if got_lock(file.try_lock(), &taken)? {
                return read_records(&taken, backlog);
            }
            thread::sleep(WAIT);
        }
        Err(QueueError::Busy(self.dir.clone()))
    }

    fn incoming(&self) -> PathBuf {
        self.dir.join(INCOMING_FILE)
    }

    fn taken(&self) -> PathBuf {
        self.dir.join(TAKEN_FILE)
    }

    fn pending(&self) -> PathBuf {
        self.dir.join(PENDING_FILE)
    }
}

impl LockedQueue {
    /// Durably writes the backlog and ends the turn.
    ///
    /// **Errors**: [`QueueError::Io`]; the queue is then in either its old or its new state.
    pub(crate) fn save(self) -> Result<(), QueueError> {
        self.write()
    }

    fn write(&self) -> Result<(), QueueError> {
        let pending = self.queue.pending();
        let taken = self.queue.taken();
        let write = || {
            let mut file = BufWriter::new(AtomicFile::create(&pending, PRIVATE_MODE)?);
            write_records(&mut file, self.backlog.entries())?;
            file.into_inner()?.commit()
        };
        write().map_err(failed("write", &pending))?;
        match fs::remove_file(&taken) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(failed("remove", &taken)),
        }
    }
}

fn read_records(path: &Path, backlog: &mut Backlog) -> Result<(), QueueError> {
    visit_records(path, |record| backlog.add(record.path, record.entry))
        .map_err(failed("read", path))
}

fn write_records(to: &mut impl Write, batch: &QueueBatch) -> io::Result<()> {
    for (path, entry) in batch {
        let path = path.clone();
        let entry = entry.clone();
        serde_json::to_writer(&mut *to, &QueueRecord { path, entry })?;
        to.write_all(b"\n")?;
    }
    Ok(())
}

fn private_file() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.create(true).truncate(false).write(true).mode(0o600);
    options
}

fn got_lock(attempt: Result<(), TryLockError>, path: &Path) -> Result<bool, QueueError> {
    match attempt {
        Err(TryLockError::Error(source)) => Err(failed("lock", path)(source)),
        attempt => Ok(attempt.is_ok()),
    }
}

fn failed(action: &'static str, path: &Path) -> impl Fn(io::Error) -> QueueError {
    move |source| QueueError::Io(action, path.to_owned(), source)
}

/// The largest size of `incoming` in bytes, for tens of thousands of records. Beyond it, a hook warns and adds nothing.
const INCOMING_LEN_MAX: u64 = 8 << 20;
/// A worker leaves `incoming` alone while this many paths are pending.
const PENDING_MAX: usize = 100_000;
/// How often a hook tries to open `incoming`. A worker renames it once per turn, so two attempts nearly always suffice.
const OPENS_MAX: u32 = 100;
/// How often a worker waits [`WAIT`] for the hooks to finish writing, which takes them only microseconds.
const WAITS_MAX: u32 = 100;
const WAIT: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::path;
    use crate::queue::backlog::QueueEntry;

    fn batch(numbers: std::ops::Range<u64>) -> QueueBatch {
        numbers.map(|n| (path(n), QueueEntry::new(n))).collect()
    }

    fn queue() -> (tempfile::TempDir, PushQueue) {
        let dir = tempfile::tempdir().unwrap();
        let queue = PushQueue::new(dir.path().join("queue"));
        queue.create().unwrap();
        (dir, queue)
    }

    /// One worker at a time; paths added meanwhile appear in the next turn, without duplicates.
    #[test]
    fn a_turn_has_all_that_was_added_before_it() {
        let (_dir, queue) = queue();
        queue.add(&batch(0..3)).unwrap();
        queue.add(&batch(2..5)).unwrap();
        let mut locked = queue.try_lock().unwrap().unwrap();
        assert!(queue.try_lock().unwrap().is_none());
        assert_eq!(locked.backlog.entries(), &batch(0..5));
        queue.add(&batch(7..8)).unwrap();
        assert_eq!(queue.read().unwrap().len(), 6);
        locked.backlog.take(9, 3);
        locked.save().unwrap();
        let locked = queue.try_lock().unwrap().unwrap();
        let left: QueueBatch = batch(3..5).into_iter().chain(batch(7..8)).collect();
        assert_eq!(locked.backlog.entries(), &left);
        assert_eq!(queue.read().unwrap().entries(), &left);
    }

    /// A worker that was killed leaves `taken` behind, and maybe `pending` written already.
    #[test]
    fn a_turn_that_never_ended_is_taken_again() {
        let (_dir, queue) = queue();
        queue.add(&batch(0..2)).unwrap();
        drop(queue.try_lock().unwrap());
        queue.add(&batch(2..3)).unwrap();
        let locked = queue.try_lock().unwrap().unwrap();
        assert_eq!(locked.backlog.entries(), &batch(0..3));
        let taken = fs::read(queue.taken()).unwrap();
        locked.save().unwrap();
        fs::write(queue.taken(), taken).unwrap();
        queue.try_lock().unwrap().unwrap().save().unwrap();
        let locked = queue.try_lock().unwrap().unwrap();
        assert_eq!(locked.backlog.entries(), &batch(0..3));
    }

    #[test]
    fn truncated_record_does_not_affect_others() {
        let (_dir, queue) = queue();
        queue.add(&batch(0..1)).unwrap();
        let intact = fs::read(queue.incoming()).unwrap();
        for len in 0..intact.len() {
            fs::write(queue.incoming(), &intact[..len]).unwrap();
            queue.add(&batch(1..2)).unwrap();
            let read = queue.read().unwrap();
            let cut_off = len + 1 < intact.len();
            assert_eq!(read.entries(), &batch(u64::from(cut_off)..2), "{len}");
        }
    }

    mod long {
        use super::*;

        #[test]
        #[ignore = "long"]
        fn full_queue_refuses_paths_until_a_worker_runs() {
            let (_dir, queue) = queue();
            queue.add(&batch(0..200_000)).unwrap();
            assert!(matches!(queue.add(&batch(0..1)), Err(QueueError::Full(_))));
            queue.try_lock().unwrap().unwrap().save().unwrap();
            queue.add(&batch(300_000..300_001)).unwrap();
            // The backlog exceeds `PENDING_MAX`, so `incoming` is left alone.
            let mut locked = queue.try_lock().unwrap().unwrap();
            assert_eq!(locked.backlog.len(), 200_000);
            locked.backlog.take(u64::MAX / 2, 150_000);
            locked.save().unwrap();
            let locked = queue.try_lock().unwrap().unwrap();
            assert_eq!(locked.backlog.len(), 50_001);
        }
    }
}
