//! Counts, for `status`, the builds that left the queue of automatic pushes without being pushed.
//!
//! **Shape** of `dropped/`: a file for each day, named by the days since 1970, with a byte for each build. So hooks and
//! workers can add to it without a lock, and it stays small. A build that `attic-node exec` has reserved for a private
//! cache is an empty file in `reserved/`, named by its hash, until such a cache has it.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use attic_store::{StorePath, StorePathHash};

use crate::api::own_builds::DroppedBuildCounts;
use crate::auto_push::queue::daily_files::{self, DAY, DAYS_KEPT};

/// The fields of [`DroppedBuildCounts`], with their bytes in the files.
#[derive(Clone, Copy, Debug)]
#[repr(u8)]
pub enum BuildDropCause {
    /// See [`DroppedBuildCounts::collected`].
    Collected = b'c',
    /// See [`DroppedBuildCounts::too_old`].
    TooOld = b'o',
    /// See [`DroppedBuildCounts::queue_full`].
    QueueFull = b'f',
}

/// Reads the counts of a queue. Deletes those that are too old, and the reserved builds that have
/// reached a private cache.
pub fn read(
    queue: &Path,
    now: u64,
    is_private: impl Fn(&StorePathHash) -> bool,
) -> DroppedBuildCounts {
    let mut dropped = DroppedBuildCounts::default();
    let reserved = fs::read_dir(queue.join(DIR).join(RESERVED));
    for file in reserved.into_iter().flatten().flatten() {
        let modified_at = file.metadata().map(|file| file.mtime());
        let since = modified_at.unwrap_or(0).cast_unsigned();
        let hash = file.file_name().to_string_lossy().parse();
        if now.abs_diff(since) > DAYS_KEPT * DAY || hash.is_ok_and(|hash| is_private(&hash)) {
            let _ = fs::remove_file(file.path());
        } else {
            dropped.reserved += 1;
        }
    }
    for file in daily_files::prune_and_list(&queue.join(DIR), now) {
        let marks = fs::read(file).unwrap_or_default();
        let count = |cause: BuildDropCause| {
            marks.iter().filter(|mark| **mark == cause as u8).count() as u64
        };
        dropped.collected += count(BuildDropCause::Collected);
        dropped.too_old += count(BuildDropCause::TooOld);
        dropped.queue_full += count(BuildDropCause::QueueFull);
        dropped.queue_full += marks.iter().filter(|mark| **mark == 0).count() as u64;
    }
    dropped
}

/// Records a build that the queue has left to another command.
pub fn add_reserved(queue: &Path, build: &StorePath) -> io::Result<()> {
    let dir = queue.join(DIR).join(RESERVED);
    fs::create_dir_all(&dir)?;
    File::create(dir.join(build.hash().to_string())).map(drop)
}

pub fn add(queue: &Path, cause: BuildDropCause, builds: usize, now: u64) -> io::Result<()> {
    if builds == 0 {
        return Ok(());
    }
    let mut file = daily_files::open_todays(&queue.join(DIR), now)?;
    // A full disk takes no bytes, but a file can still grow by a hole, which reads as zeros.
    file.write_all(&vec![cause as u8; builds])
        .or_else(|_| file.set_len(file.metadata()?.len() + builds as u64))
}

/// Creates the directory of the counts in advance, since a full disk has no room for it.
pub fn create_dir(queue: &Path) -> io::Result<()> {
    fs::create_dir_all(queue.join(DIR))
}

const DIR: &str = "dropped";
const RESERVED: &str = "reserved";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dropped_build_is_counted_for_a_week() {
        let queue = tempfile::tempdir().unwrap();
        let queue = queue.path();
        add(queue, BuildDropCause::Collected, 2, 100 * DAY + DAY - 1).unwrap();
        add(queue, BuildDropCause::QueueFull, 1, 103 * DAY).unwrap();
        add(queue, BuildDropCause::TooOld, 3, 103 * DAY).unwrap();
        let counts = |day| {
            let dropped = read(queue, day * DAY, |_| false);
            [dropped.collected, dropped.too_old, dropped.queue_full]
        };
        assert_eq!(counts(107), [2, 3, 1]);
        assert_eq!(counts(108), [0, 3, 1]);
        assert_eq!(counts(111), [0, 0, 0]);
        assert_eq!(queue.join(DIR).read_dir().unwrap().count(), 0);
    }
}
