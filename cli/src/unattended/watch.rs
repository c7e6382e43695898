//! Watches a queue directory or the local Nix store for new entries.
//!
//! Nix holds `<path>.lock` while creating a path and removes it once the path is valid. Inotify
//! reports the removal, or an overflow beyond `fs.inotify.max_queued_events` unread events. A
//! [`Rescan`] of the directory then finds the missed paths by their ctime.
//!
//! **Source**: `PathLocks` in Nix's `pathlocks.cc`; inotify(7).

use std::fs::{self, ReadDir};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use attic_store::store_path::StorePath;

pub(crate) use self::event::{Change, Events};
#[cfg(target_os = "linux")]
pub(crate) use self::inotify::DirWatch;
#[cfg(not(target_os = "linux"))]
pub(crate) use self::polling::DirWatch;

mod event;
#[cfg(target_os = "linux")]
mod inotify;
#[cfg(any(test, not(target_os = "linux")))]
mod polling;

/// The store path that may have become valid when the lock file `name` was removed. Skips
/// derivations and sources, which are not worth caching.
pub(crate) fn unlocked_path(name: &str) -> Option<StorePath> {
    wanted(name.strip_suffix(".lock")?)
}

fn wanted(name: &str) -> Option<StorePath> {
    let left_out = name.ends_with(".drv") || name.ends_with("-source");
    if left_out { None } else { name.parse().ok() }
}

/// Scans a store directory for recently changed paths, in pages to bound memory. The paths may not
/// be valid.
#[derive(Debug)]
pub(crate) struct Rescan {
    entries: ReadDir,
    since: i64,
}

impl Rescan {
    /// Starts scanning `dir` for paths added after `since`, in Unix seconds.
    pub(crate) fn new(dir: &Path, since: u64) -> io::Result<Rescan> {
        let since = since.saturating_sub(VALID_AFTER_MAX);
        Ok(Rescan {
            entries: fs::read_dir(dir)?,
            since: i64::try_from(since).unwrap_or(i64::MAX),
        })
    }

    /// The next at most `len_max` paths; empty at the end. Blocks on the disk.
    pub(crate) fn next_page(&mut self, len_max: usize) -> io::Result<Vec<StorePath>> {
        let mut page = Vec::new();
        while page.len() < len_max
            && let Some(entry) = self.entries.next()
        {
            let entry = entry?;
            let path = entry.file_name().to_str().and_then(wanted);
            // Skip entries deleted in the meantime.
            let changed = || entry.metadata().map(|metadata| metadata.ctime());
            if let Some(path) = path
                && changed().is_ok_and(|changed| changed >= self.since)
            {
                page.push(path);
            }
        }
        Ok(page)
    }
}

/// Seconds from the last change to the files of a path until it is valid: Nix reads it all in between.
const VALID_AFTER_MAX: u64 = 1800;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ui::unix_now;

    const HASH: &str = "psz32zc269jz40cx0spbf4rz4k0q39dj";

    fn unlock(dir: &Path, name: &str) {
        let lock = dir.join(format!("{HASH}-{name}.lock"));
        fs::write(&lock, "").unwrap();
        fs::remove_file(&lock).unwrap();
    }

    #[test]
    fn derivations_sources_and_files_of_nix_are_left_out() {
        let check = |name: &str, path: Option<&str>| {
            let found = unlocked_path(name).map(|path| path.to_string());
            assert_eq!(found.as_deref(), path, "{name}");
        };
        let [hello, lock] = ["hello", "Cargo.lock"].map(|name| format!("{HASH}-{name}"));
        check(&format!("{hello}.lock"), Some(&hello));
        check(&format!("{lock}.lock"), Some(&lock));
        check(&hello, None);
        check(&format!("{HASH}-hello.drv.lock"), None);
        check(&format!("{HASH}-source.lock"), None);
        check(&format!("{HASH}-hello-source.lock"), None);
        check(".links.lock", None);
        check("x.lock", None);
    }

    /// The inotify queue overflows, and a rescan finds the missed paths.
    #[tokio::test]
    async fn events_that_are_lost_are_noticed_and_the_paths_found() {
        let dir = tempfile::tempdir().unwrap();
        let mut watch = DirWatch::new(dir.path(), Change::Removed).unwrap();
        unlock(dir.path(), "first");
        let first = format!("{HASH}-first.lock");
        let events = watch.next().await.unwrap();
        assert_eq!((events.names, events.missed_since), (vec![first], None));
        let limit = fs::read_to_string("/proc/sys/fs/inotify/max_queued_events").unwrap();
        for number in 0..limit.trim().parse::<u64>().unwrap() + 10 {
            unlock(dir.path(), &number.to_string());
        }
        while watch.next().await.unwrap().missed_since.is_none() {}
        for number in 0..25 {
            fs::write(dir.path().join(format!("{HASH}-{number}")), "").unwrap();
        }
        let now = unix_now();
        let mut rescan = Rescan::new(dir.path(), now).unwrap();
        let pages: Vec<_> = (0..4)
            .map(|_| rescan.next_page(10).unwrap().len())
            .collect();
        assert_eq!(pages, [10, 10, 5, 0]);
        let mut later = Rescan::new(dir.path(), now + VALID_AFTER_MAX + 60).unwrap();
        assert_eq!(later.next_page(10).unwrap(), []);
    }

    #[tokio::test]
    async fn removed_directory_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let mut watch = DirWatch::new(dir.path(), Change::Removed).unwrap();
        drop(dir);
        let gone = watch.next().await.unwrap_err();
        assert_eq!(gone.kind(), io::ErrorKind::NotFound);
    }
}
