//! Watches a directory by polling it every second, on systems without inotify. It imitates two kinds of events: that a
//! file of a push queue was written, and that Nix has removed `<path>.lock`, which it does once a store path is valid.

use std::collections::HashSet;
use std::fs::DirEntry;
use std::io;
use std::mem::replace;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use attic_node_core::sys::stamp::FileStamp;
use tokio::time::{Instant, sleep_until};

use crate::ui::unix_now;
use crate::unattended::watch::event::{LOCK_SUFFIX, WatchEvents, WatchedChangeKind};

#[derive(Debug)]
pub(crate) struct PollingWatch {
    dir: PathBuf,
    snapshot: DirSnapshot,
    next_poll: Instant,
}

/// The state of the directory at the last poll.
#[derive(Debug)]
enum DirSnapshot {
    Files { stamps: Vec<FileStamp>, at: u64 },
    Store(StoreListing),
}

impl PollingWatch {
    /// Watches `dir`. Blocks on the disk.
    pub(super) fn new(dir: &Path, change: WatchedChangeKind) -> io::Result<Self> {
        let snapshot = match change {
            WatchedChangeKind::Written => DirSnapshot::Files {
                at: unix_now(),
                stamps: stamps_in(dir)?,
            },
            WatchedChangeKind::Unlocked => DirSnapshot::Store(StoreListing::read(dir)?),
        };
        Ok(Self {
            dir: dir.to_owned(),
            snapshot,
            next_poll: Instant::now() + INTERVAL,
        })
    }

    /// Waits for a change. Cancel safe.
    pub(super) async fn next(&mut self) -> io::Result<WatchEvents> {
        loop {
            sleep_until(self.next_poll).await;
            let started = Instant::now();
            let events = self.try_next()?;
            self.next_poll = Instant::now() + INTERVAL.max(started.elapsed() * REST_FACTOR);
            if let Some(events) = events {
                return Ok(events);
            }
        }
    }

    /// Polls once, now. Blocks on the disk.
    pub(super) fn try_next(&mut self) -> io::Result<Option<WatchEvents>> {
        let mut events = WatchEvents::default();
        match &mut self.snapshot {
            // A file may have been written and renamed since the last poll, so any change counts as missed events.
            DirSnapshot::Files { stamps, at } => {
                let since = replace(at, unix_now());
                let before = replace(stamps, stamps_in(&self.dir)?);
                events.missed_since = (*stamps != before).then_some(since);
            }
            DirSnapshot::Store(listing) => events.names = listing.update(&self.dir)?,
        }
        Ok((events != WatchEvents::default()).then_some(events))
    }
}

fn stamps_in(dir: &Path) -> io::Result<Vec<FileStamp>> {
    dir.read_dir()?
        .map(|entry| Ok(FileStamp::of(&entry?.path())))
        .collect()
}

/// The entries of a store directory that have no lock file. Most locks come and go between two polls, so a new entry
/// stands for the removal of its lock.
#[derive(Debug)]
struct StoreListing {
    unlocked: HashSet<String>,
    /// When the directory had last changed. It is `None` if that was so recent that the next change could get the same
    /// time, so that the next poll must list the directory again.
    modified: Option<SystemTime>,
}

impl StoreListing {
    /// Lists the directory. It reads only names, since a `stat` of each entry of a large store would take many seconds.
    fn read(dir: &Path) -> io::Result<Self> {
        let modified = dir.metadata()?.modified()?;
        let is_recent = modified.elapsed().is_ok_and(|age| age < CLOCK_TICK_MAX);
        let mut unlocked = HashSet::new();
        let mut locked = Vec::new();
        for entry in dir.read_dir()? {
            let entry = entry?;
            let Ok(name) = entry.file_name().into_string() else {
                continue;
            };
            match name.strip_suffix(LOCK_SUFFIX) {
                Some(path) if is_lock(&entry) => locked.push(path.to_owned()),
                Some(_) | None => drop(unlocked.insert(name)),
            }
        }
        for name in locked {
            unlocked.remove(&name);
        }
        Ok(Self {
            unlocked,
            modified: (!is_recent).then_some(modified),
        })
    }

    /// Lists the directory again if it has changed. Returns the lock files of the new entries.
    fn update(&mut self, dir: &Path) -> io::Result<Vec<String>> {
        if self.modified == Some(dir.metadata()?.modified()?) {
            return Ok(Vec::new());
        }
        let before = replace(self, Self::read(dir)?);
        let mut locks = Vec::new();
        self.unlocked.retain(|name| {
            if before.unlocked.contains(name) {
                return true;
            }
            // A listing can include an entry that was created meanwhile, but miss its lock.
            let lock = format!("{name}{LOCK_SUFFIX}");
            if dir.join(&lock).exists() {
                return false;
            }
            locks.push(lock);
            true
        });
        Ok(locks)
    }
}

/// Tells a lock file from a store path with such a name, like `…-Cargo.lock`, which is read-only or a symlink.
fn is_lock(entry: &DirEntry) -> bool {
    let metadata = entry.metadata();
    !metadata.is_ok_and(|file| file.is_symlink() || file.permissions().readonly())
}

const INTERVAL: Duration = Duration::from_secs(1);
/// The pause is this many times a poll's duration, so polling a large, changing store takes about 2 % of the time.
const REST_FACTOR: u32 = 50;
/// File systems stamp changes with a coarse clock, so two changes this close together may get the same time.
const CLOCK_TICK_MAX: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use std::fs::{self, File, Permissions};
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn add(dir: &Path, name: &str, mode: u32) {
        fs::write(dir.join(name), "").unwrap();
        fs::set_permissions(dir.join(name), Permissions::from_mode(mode)).unwrap();
    }

    fn names(watch: &mut PollingWatch) -> Vec<String> {
        let mut events = watch.try_next().unwrap().unwrap_or_default();
        assert_eq!(events.missed_since, None, "that would start a scan");
        events.names.sort();
        events.names
    }

    #[tokio::test]
    async fn a_write_is_reported_once_and_so_is_the_end_of_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("queue"), "a").unwrap();
        let mut watch = PollingWatch::new(dir.path(), WatchedChangeKind::Written).unwrap();
        fs::write(dir.path().join("queue"), "ab").unwrap();
        assert!(watch.next().await.unwrap().missed_since.is_some());
        assert_eq!(watch.try_next().unwrap(), None);
        drop(dir);
        let gone = watch.try_next().unwrap_err();
        assert_eq!(gone.kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn a_path_is_reported_once_when_it_is_new_and_unlocked() {
        let store = tempfile::tempdir().unwrap();
        let dir = store.path();
        add(dir, "old", 0o444);
        add(dir, "begun.lock", 0o600);
        add(dir, "begun", 0o444);
        let mut watch = PollingWatch::new(dir, WatchedChangeKind::Unlocked).unwrap();

        add(dir, "quick", 0o444);
        add(dir, "Cargo.lock", 0o444);
        add(dir, "slow.lock", 0o600);
        add(dir, "slow", 0o444);
        add(dir, "failed.lock", 0o600);
        assert_eq!(names(&mut watch), ["Cargo.lock.lock", "quick.lock"]);

        for name in ["begun.lock", "slow.lock", "failed.lock", "quick"] {
            fs::remove_file(dir.join(name)).unwrap();
        }
        assert_eq!(names(&mut watch), ["begun.lock", "slow.lock"]);
        assert_eq!(watch.try_next().unwrap(), None);

        add(dir, "quick", 0o444);
        assert_eq!(names(&mut watch), ["quick.lock"]);
    }

    #[test]
    fn a_store_that_has_not_changed_is_not_listed() {
        let store = tempfile::tempdir().unwrap();
        let dir = File::open(store.path()).unwrap();
        dir.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let mut watch = PollingWatch::new(store.path(), WatchedChangeKind::Unlocked).unwrap();
        add(store.path(), "hidden", 0o444);
        dir.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        assert_eq!(watch.try_next().unwrap(), None);
    }
}
