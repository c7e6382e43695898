//! The files of the queue of builds to push. The command line writes them, and the node only looks.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::{self, BufRead, BufReader};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use attic_store::StorePath;
use serde::{Deserialize, Serialize};

/// One line of the files.
#[derive(Serialize, Deserialize)]
pub struct Record {
    /// The path to push.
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
    /// Attempts in a row that failed because of this path.
    #[serde(default)]
    pub failures: u32,
    /// Time of the next attempt.
    #[serde(default)]
    pub due: u64,
    /// Reason for the last failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

impl QueueEntry {
    /// An entry added at `since` and due immediately.
    pub fn new(since: u64) -> QueueEntry {
        QueueEntry {
            since,
            ..QueueEntry::default()
        }
    }
}

/// Visits a file's records, if it exists. Skips malformed lines: the writer has already reported a
/// truncation by a full disk.
pub fn visit_records(path: &Path, mut visit: impl FnMut(Record)) -> io::Result<()> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };
    for line in BufReader::new(file).split(b'\n') {
        if let Ok(record) = serde_json::from_slice(&line?) {
            visit(record);
        }
    }
    Ok(())
}

/// Whether a path waits in the queue for its first attempt, or is being pushed. Blocks.
pub(crate) fn is_about_to_be_pushed(dir: &Path, path: &StorePath) -> bool {
    let mut is_queued = false;
    for name in RECORD_FILES {
        // `status` reports a queue that cannot be read.
        let _ = visit_records(&dir.join(name), |record| {
            is_queued |= record.path == *path && record.entry.reason.is_none();
        });
    }
    is_queued
}

/// Whether the builds in a queue get pushed.
#[derive(Clone, Debug, Default)]
pub(crate) struct QueueHealth {
    pub(crate) paths: u64,
    pub(crate) stall: Option<QueueStall>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum QueueStall {
    /// The cause may name private paths and caches.
    Failing(String),
    NoWorker,
    /// A worker does not end its turn.
    Hanging,
}

impl QueueHealth {
    /// Reads the whole queue, which need not exist. Blocks.
    pub(crate) fn of(dir: &Path, now: u64) -> QueueHealth {
        let mut entries = BTreeMap::new();
        for name in RECORD_FILES {
            let file = dir.join(name);
            let read = visit_records(&file, |record| {
                entries.insert(record.path, record.entry);
            });
            if let Err(error) = read {
                let cause = format!("read {}: {error}", file.display());
                return QueueHealth {
                    paths: 0,
                    stall: Some(QueueStall::Failing(cause)),
                };
            }
        }
        QueueHealth {
            paths: entries.len() as u64,
            stall: stall(dir, &entries, now),
        }
    }
}

fn stall(dir: &Path, entries: &BTreeMap<StorePath, QueueEntry>, now: u64) -> Option<QueueStall> {
    // A time in the future came from a wrong clock, and must not hide a stall.
    let age = |time: u64| now.abs_diff(time);
    for (path, entry) in entries {
        if let Some(reason) = &entry.reason
            && age(entry.since) >= GRACE_SECONDS
        {
            return Some(QueueStall::Failing(format!("{}: {reason}", path.name())));
        }
    }
    let mut idle = entries.values().map(|entry| age(entry.since)).max()?;
    // Each turn ends by writing this file.
    if let Ok(pending) = fs::metadata(dir.join(PENDING)) {
        idle = idle.min(age(pending.mtime().cast_unsigned()));
    }
    if idle < GRACE_SECONDS {
        None
    } else if has_worker(dir) {
        (idle >= TURN_SECONDS_MAX).then_some(QueueStall::Hanging)
    } else {
        Some(QueueStall::NoWorker)
    }
}

/// A worker that meets this brief lock tries again.
fn has_worker(dir: &Path) -> bool {
    File::open(dir.join(LOCK))
        .is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

/// The records that hooks add.
pub const INCOMING: &str = "incoming";
/// The same, while a worker reads them.
pub const TAKEN: &str = "taken";
/// All other records.
pub const PENDING: &str = "pending";
/// Held by the worker whose turn it is.
pub const LOCK: &str = "lock";
/// Records go from the first file to the last, and are in two of them for a moment.
pub const RECORD_FILES: [&str; 3] = [INCOMING, TAKEN, PENDING];
/// Enough for a worker to restart, or to try again a few times.
const GRACE_SECONDS: u64 = 15;
const TURN_SECONDS_MAX: u64 = 30 * 60;
