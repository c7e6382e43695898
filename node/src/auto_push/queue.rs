//! The on-disk format of the queue of builds to push, and the node's checks on its progress.
//!
//! Nix's post-build-hook appends to the queue. A worker, which is a process of the CLI, pushes from it in turns, during
//! each of which it holds [`LOCK_FILE`]. The node only reads the queue, and removes old garbage collector [`roots`].

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use attic_store::StorePath;
use serde::{Deserialize, Serialize};

use self::hold_back::{HoldBackCause, HoldBackReason, input_in_reason};

mod daily_files;
pub mod dropped;
pub mod hold_back;
pub mod kept_local;
pub mod reservations;
pub mod roots;

/// One line of a queue file, as JSON.
#[derive(Serialize, Deserialize)]
pub struct QueueRecord {
    pub path: StorePath,
    /// Its history in the queue.
    #[serde(flatten)]
    pub entry: QueueEntry,
}

/// The history of a queued path. Times are Unix seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueEntry {
    /// Time the path was added.
    pub since: u64,
    /// The derivation that was built, when that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub derivation: Option<StorePath>,
    /// How long the build took, when that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub build_seconds: Option<u32>,
    /// Whether the build is in a CI job's queue although another user of the machine has started it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_of_other_user: bool,
    /// Whether it only may be another user's, because the Nix daemon does not tell.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_user_unknown: bool,
    /// Whether it was given as an argument to `ci finish`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_named: bool,
    /// Attempts in a row that failed because of this path.
    #[serde(default)]
    pub failures: u32,
    /// Time of the next attempt.
    #[serde(default)]
    pub due: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// Why the last attempt has held the path back, if it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold: Option<HoldBackReason>,
    /// The private and quarantined paths that it was built with, if it is held back.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub held_for: DirectInputs,
}

/// The direct inputs of a build, each with the derivation that makes it.
pub type DirectInputs = BTreeMap<StorePath, Option<StorePath>>;

impl QueueEntry {
    /// An entry added at `since` and due immediately.
    pub fn new(since: u64) -> Self {
        Self {
            since,
            ..Self::default()
        }
    }

    /// Parses `hold` from `reason`. Only `reason` is set by older versions, and when another member refuses to sign.
    fn fill_hold_from_reason(&mut self) {
        if self.hold.is_none()
            && let Some(reason) = &self.reason
        {
            self.hold = HoldBackReason::from_reason(reason);
            if let Some(input) = input_in_reason(reason) {
                self.held_for.entry(input).or_default();
            }
        }
    }

    /// Whether it is held back because it is private itself.
    pub fn is_private(&self) -> bool {
        self.hold
            .is_some_and(|hold| hold.is_own && hold.cause == HoldBackCause::Private)
    }

    /// False for a private or quarantined path that is queued only because a build needs it.
    pub fn is_build(&self) -> bool {
        self.derivation.is_some() || !self.hold.is_some_and(|hold| hold.is_own)
    }
}

/// Visits a file's records, if it exists. Skips malformed lines: a full disk causes them, and the writer reports it.
pub fn visit_records(path: &Path, mut visit: impl FnMut(QueueRecord)) -> io::Result<()> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };
    for line in BufReader::new(file).split(b'\n') {
        if let Ok(mut record) = serde_json::from_slice::<QueueRecord>(&line?) {
            record.entry.fill_hold_from_reason();
            visit(record);
        }
    }
    Ok(())
}

/// Whether a path waits in the queue for its first attempt, or is being pushed. Blocks.
pub(crate) fn is_about_to_be_pushed(dir: &Path, path: &StorePath) -> bool {
    has_record(dir, |record| {
        record.path == *path && record.entry.reason.is_none()
    })
}

/// Whether one of the paths is in the queue, and not held back. Blocks.
pub(crate) fn may_push_any(dir: &Path, paths: &[StorePath]) -> bool {
    has_record(dir, |record| {
        paths.contains(&record.path) && record.entry.hold.is_none()
    })
}

fn has_record(dir: &Path, predicate: impl Fn(&QueueRecord) -> bool) -> bool {
    let mut is_found = false;
    for name in RECORD_FILES {
        // `status` reports a queue that cannot be read.
        let _ = visit_records(&dir.join(name), |record| is_found |= predicate(&record));
    }
    is_found
}

/// Whether a worker has run on this queue, and none does now. Blocks.
pub(crate) fn has_stopped_worker(dir: &Path) -> bool {
    dir.join(TARGET_FILE).exists() && !roots::has_worker(dir)
}

/// The entries of a queue, and why they are not being pushed, if they are stuck.
#[derive(Debug, Default)]
pub(crate) struct QueueHealth {
    pub(crate) entries: BTreeMap<StorePath, QueueEntry>,
    pub(crate) stall: Option<QueueStall>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum QueueStall {
    /// Pushes fail for this cause, which may name private paths and caches.
    Failing(String),
    NoWorker,
    /// A worker does not end its turn.
    Hanging,
}

impl QueueHealth {
    /// Reads the entire queue, which need not exist. Blocks on the disk.
    pub(crate) fn read(dir: &Path, now: u64) -> Self {
        let mut entries = BTreeMap::new();
        for name in RECORD_FILES {
            let file = dir.join(name);
            let read = visit_records(&file, |record| {
                entries.insert(record.path, record.entry);
            });
            if let Err(error) = read {
                let cause = format!("read {}: {error}", file.display());
                return Self {
                    entries: BTreeMap::new(),
                    stall: Some(QueueStall::Failing(cause)),
                };
            }
        }
        Self {
            stall: stall(dir, &entries, now),
            entries,
        }
    }

    /// The paths that were held back at their last attempt, with the reasons.
    pub(crate) fn held_back(&self, now: u64) -> impl Iterator<Item = (&StorePath, &str)> {
        self.entries
            .iter()
            .filter(move |(_, entry)| {
                entry.hold.is_some() && now.abs_diff(entry.since) >= GRACE_SECONDS
            })
            .filter_map(|(path, entry)| Some((path, entry.reason.as_deref()?)))
    }
}

/// Finds out why the queue is stuck, if it is. Paths that are held back wait on purpose, and so do not count.
fn stall(dir: &Path, entries: &BTreeMap<StorePath, QueueEntry>, now: u64) -> Option<QueueStall> {
    // A time in the future came from a wrong clock, and must not hide a stall.
    let age = |time: u64| now.abs_diff(time);
    let waiting = entries.iter().filter(|(_, entry)| entry.hold.is_none());
    for (path, entry) in waiting.clone() {
        if let Some(reason) = &entry.reason
            && age(entry.since) >= GRACE_SECONDS
        {
            return Some(QueueStall::Failing(format!("{}: {reason}", path.name())));
        }
    }
    let mut idle = waiting.map(|(_, entry)| age(entry.since)).max()?;
    // The oldest entry gives the idle time, unless a push has ended since then: each one rewrites this file.
    if let Ok(pending) = fs::metadata(dir.join(PENDING_FILE)) {
        idle = idle.min(age(pending.mtime().cast_unsigned()));
    }
    if idle < GRACE_SECONDS {
        None
    } else if is_worker_active(dir) {
        (idle >= TURN_SECONDS_MAX).then_some(QueueStall::Hanging)
    } else {
        Some(QueueStall::NoWorker)
    }
}

/// Whether a worker is in its turn. This takes the lock for a moment; a worker that then fails to get it retries.
fn is_worker_active(dir: &Path) -> bool {
    File::open(dir.join(LOCK_FILE))
        .is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// The records that hooks add.
pub const INCOMING_FILE: &str = "incoming";
/// The incoming records, while a worker reads them.
pub const TAKEN_FILE: &str = "taken";
/// The records that a worker has read and that still wait to be pushed.
pub const PENDING_FILE: &str = "pending";
/// The worker whose turn it is holds a lock on this file.
pub const LOCK_FILE: &str = "lock";
/// The cache that the last worker has pushed to, and its filter.
pub const TARGET_FILE: &str = "target";
/// Records move from the first file to the last and are briefly in two, so a reader that uses this order misses none.
pub const RECORD_FILES: [&str; 3] = [INCOMING_FILE, TAKEN_FILE, PENDING_FILE];
/// A delay shorter than this is not reported. It is enough for a worker to restart, or to try again a few times.
const GRACE_SECONDS: u64 = 15;
/// A turn that has made no progress for this long is reported as hanging.
const TURN_SECONDS_MAX: u64 = 30 * 60;
