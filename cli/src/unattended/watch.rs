//! Watches a push queue's directory or the local Nix store for new entries, so that they can be pushed at once.
//!
//! Nix holds `<path>.lock` while creating a path and removes it once the path is valid. Inotify reports the removal, or
//! an overflow beyond `fs.inotify.max_queued_events` unread events. A [`StoreRescan`] of the directory then finds the
//! missed paths by their ctime. Without inotify, two listings of the directory are compared.
//!
//! **Source**: `PathLocks` in Nix's `pathlocks.cc`; inotify(7).

use std::fs::{self, ReadDir};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use attic_store::store_path::StorePath;

use self::event::LOCK_SUFFIX;
pub(crate) use self::event::{WatchEvents, WatchedChangeKind};
#[cfg(target_os = "linux")]
use self::inotify::InotifyWatch;
use self::polling::PollingWatch;

mod event;
#[cfg(target_os = "linux")]
mod inotify;
mod polling;

#[derive(Debug)]
pub(crate) enum DirWatch {
    #[cfg(target_os = "linux")]
    Inotify(InotifyWatch),
    Polling(PollingWatch),
}

impl DirWatch {
    /// Watches `dir`. Polls if the system has no inotify, or this user has reached its limits. Needs a runtime.
    pub(crate) fn new(dir: &Path, change: WatchedChangeKind) -> io::Result<Self> {
        #[cfg(target_os = "linux")]
        if let Ok(watch) = InotifyWatch::new(dir, change) {
            return Ok(Self::Inotify(watch));
        }
        PollingWatch::new(dir, change).map(Self::Polling)
    }

    /// Waits for events. Cancel safe: no event is lost.
    ///
    /// **Errors**: [`io::ErrorKind::NotFound`] when the directory is gone.
    pub(crate) async fn next(&mut self) -> io::Result<WatchEvents> {
        match self {
            #[cfg(target_os = "linux")]
            Self::Inotify(watch) => watch.next().await,
            Self::Polling(watch) => watch.next().await,
        }
    }

    /// Events that have happened already, if any. Never waits for one.
    pub(crate) fn try_next(&mut self) -> io::Result<Option<WatchEvents>> {
        match self {
            #[cfg(target_os = "linux")]
            Self::Inotify(watch) => watch.try_next(),
            Self::Polling(watch) => watch.try_next(),
        }
    }
}

/// Returns the store path that may have become valid when the lock file `name` was removed. It skips derivations and
/// sources, which are not worth caching.
pub(crate) fn unlocked_path(name: &str) -> Option<StorePath> {
    parse_cacheable_path(name.strip_suffix(LOCK_SUFFIX)?)
}

fn parse_cacheable_path(name: &str) -> Option<StorePath> {
    let left_out = name.ends_with(".drv") || name.ends_with("-source");
    if left_out { None } else { name.parse().ok() }
}

/// Scans a store directory for recently changed paths, in pages to bound memory. The paths may not be valid.
#[derive(Debug)]
pub(crate) struct StoreRescan {
    entries: ReadDir,
    since: i64,
}

impl StoreRescan {
    /// Starts scanning `dir` for paths that may have become valid after `since`. Paths whose files are older than the
    /// start of the watch, `watched_since`, are left out. Both times are Unix seconds.
    pub(crate) fn new(dir: &Path, since: u64, watched_since: u64) -> io::Result<Self> {
        let since = since.saturating_sub(VALID_AFTER_MAX).max(watched_since);
        Ok(Self {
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
            let path = entry.file_name().to_str().and_then(parse_cacheable_path);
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

/// The most seconds from the last change to a path's files until it is valid. Nix hashes the entire path in between.
const VALID_AFTER_MAX: u64 = 1800;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ui::unix_now;

    const HASH: &str = "psz32zc269jz40cx0spbf4rz4k0q39dj";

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

    #[test]
    fn a_rescan_finds_recent_paths_but_none_from_before_the_watch() {
        let dir = tempfile::tempdir().unwrap();
        for number in 0..25 {
            fs::write(dir.path().join(format!("{HASH}-{number}")), "").unwrap();
        }
        let pages = |since, watched_since| -> Vec<usize> {
            let mut rescan = StoreRescan::new(dir.path(), since, watched_since).unwrap();
            (0..4)
                .map(|_| rescan.next_page(10).unwrap().len())
                .collect()
        };
        let later = unix_now() + 60;
        assert_eq!(pages(later, 0), [10, 10, 5, 0]);
        assert_eq!(pages(later + VALID_AFTER_MAX, 0), [0; 4]);
        assert_eq!(pages(later, later), [0; 4]);
    }

    #[tokio::test]
    async fn removed_directory_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let mut watch = DirWatch::new(dir.path(), WatchedChangeKind::Unlocked).unwrap();
        drop(dir);
        let gone = watch.next().await.unwrap_err();
        assert_eq!(gone.kind(), io::ErrorKind::NotFound);
    }
}
