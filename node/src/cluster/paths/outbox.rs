//! The *outbox* is a file that lists the locally published paths that may not have been announced to the cluster yet.
//!
//! A path is added here before its commit to the store, and cleared once the log has it, so a crash loses no
//! announcement. Hence a stored path that is neither announced nor listed here must have been removed from the
//! cluster's cache.
//!
//! Only a record that is logged after an entry was added clears it: a removal that has yet to arrive may cancel the
//! path's earlier records.
//!
//! **Shape** of `cluster/outbox`: one change on each line. A partially written last line is ignored.
//!
//! - `+<cache id> <hash part> <end of the log>` adds a path. The line ends with ` seen=<time>` if the push lifts a
//!   quarantine, or with ` renewed` if it only repeats an earlier push.
//! - `-<cache id> <hash part>` clears a path.
//! - `*<cache id>` marks all paths of a cache as pending, and `*<cache id> <hash part>` only those after that path.

use attic_store::atomic_file::{AtomicFile, PRIVATE_MODE};
use rustix::fs::{OFlags, fcntl_setfl};

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use attic_p2p::ids::CacheId;
use attic_store::StorePathHash;
use parking_lot::{RwLock, RwLockReadGuard};

use crate::caches::announce::AnnounceCause;
use crate::directory::view::PathKey;

/// The durable list of pending announcements. `PathAnnouncer` owns it. Every change blocks on the disk.
pub(crate) struct Outbox {
    path: PathBuf,
    file: File,
    /// This is never write-locked during an fsync, so readers can use it without locking the outbox.
    pub(super) entries: Arc<RwLock<OutboxEntries>>,
    lines: usize,
}

#[derive(Default)]
pub(crate) struct OutboxEntries {
    paths: BTreeMap<PathKey, OutboxEntry>,
    /// The caches in which all paths are pending, or all paths after the given one.
    caches: BTreeMap<CacheId, Option<StorePathHash>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct OutboxEntry {
    /// The number of the last segment of this node's log when the path was added.
    end: u64,
    cause: AnnounceCause,
    /// The Unix time of the quarantine that this node had seen at the push, and that the push thus lifts, or 0.
    seen: u64,
}

impl OutboxEntry {
    fn to_line(self, (cache, hash): PathKey) -> String {
        match self.cause {
            AnnounceCause::Pushed if self.seen > 0 => {
                format!("+{cache} {hash} {} {SEEN}{}\n", self.end, self.seen)
            }
            AnnounceCause::Pushed => format!("+{cache} {hash} {}\n", self.end),
            AnnounceCause::Repeated => format!("+{cache} {hash} {} {RENEWED}\n", self.end),
        }
    }
}

impl Outbox {
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        let mut file = open_to_append(path)?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        let text = String::from_utf8_lossy(&bytes);
        let mut outbox = Self {
            path: path.to_owned(),
            file,
            entries: Arc::default(),
            lines: 0,
        };
        let complete_len = text.rfind('\n').map_or(0, |end| end + 1);
        for line in text[..complete_len].lines() {
            outbox.lines += 1;
            outbox.entries.write().apply_line(line);
        }
        if complete_len < text.len() {
            outbox.rewrite()?;
        }
        Ok(outbox)
    }

    /// Durably adds paths that need a record after log position `end`. A `Repeated` cause never replaces `Pushed`.
    /// `quarantines` has the time of each quarantine that the push lifts. Returns the paths whose entries changed.
    pub(crate) fn add(
        &mut self,
        cache: CacheId,
        hashes: &[StorePathHash],
        end: u64,
        cause: AnnounceCause,
        quarantines: &BTreeMap<StorePathHash, u64>,
    ) -> io::Result<Vec<StorePathHash>> {
        let mut changed = Vec::new();
        for hash in hashes {
            let old = self.read().paths.get(&(cache, *hash)).copied();
            let seen = quarantines.get(hash).copied().unwrap_or(0);
            let new = old.map_or(OutboxEntry { end, cause, seen }, |old| OutboxEntry {
                end: old.end.max(end),
                cause: old.cause.max(cause),
                seen: old.seen.max(seen),
            });
            if old != Some(new) {
                changed.push(((cache, *hash), new));
            }
        }
        if !changed.is_empty() {
            let lines = changed.iter().map(|(key, entry)| entry.to_line(*key));
            self.write(&lines.collect::<String>(), changed.len())?;
            self.file.sync_data()?;
            self.entries.write().paths.extend(changed.iter().copied());
        }
        Ok(changed.into_iter().map(|((_, hash), _)| hash).collect())
    }

    /// Durably marks all paths of a cache as pending, with a single cache-wide entry.
    pub(crate) fn mark_all_pending(&mut self, cache: CacheId) -> io::Result<()> {
        self.write(&format!("*{cache}\n"), 1)?;
        self.file.sync_data()?;
        self.entries.write().caches.insert(cache, None);
        Ok(())
    }

    /// Narrows a cache-wide entry to the paths after `last`. It does not sync, since a crash only repeats some work.
    pub(crate) fn advance_cursor(&mut self, cache: CacheId, last: StorePathHash) -> io::Result<()> {
        self.write(&format!("*{cache} {last}\n"), 1)?;
        self.entries.write().caches.insert(cache, Some(last));
        Ok(())
    }

    /// Clears paths without syncing, so a crash may announce them again. It compacts a file of mostly obsolete lines.
    pub(crate) fn clear(&mut self, cache: CacheId, hashes: &[StorePathHash]) -> io::Result<()> {
        for hash in hashes {
            self.entries.write().paths.remove(&(cache, *hash));
        }
        if self.read().line_count() == 0 {
            self.file.set_len(0)?;
            self.lines = 0;
            return Ok(());
        }
        let lines = hashes.iter().map(|hash| format!("-{cache} {hash}\n"));
        self.write(&lines.collect::<String>(), hashes.len())?;
        if self.lines > LINES_MIN + 4 * self.read().paths.len() {
            self.rewrite()?;
        }
        Ok(())
    }

    /// Clears the cache-wide entry. No line can express that, so the file is rewritten.
    pub(crate) fn clear_cache(&mut self, cache: CacheId) -> io::Result<()> {
        self.entries.write().caches.remove(&cache);
        self.rewrite()
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, OutboxEntries> {
        self.entries.read()
    }

    /// Appends lines. It rolls back a partial write, as on a full disk, so that later lines stay intact.
    fn write(&mut self, text: &str, lines: usize) -> io::Result<()> {
        let len = self.file.metadata()?.len();
        if let Err(error) = self.file.write_all(text.as_bytes()) {
            self.file.set_len(len)?;
            return Err(error);
        }
        self.lines += lines;
        Ok(())
    }

    fn rewrite(&mut self) -> io::Result<()> {
        let mut text = String::new();
        for (cache, last) in &self.read().caches {
            text += &match last {
                Some(last) => format!("*{cache} {last}\n"),
                None => format!("*{cache}\n"),
            };
        }
        for (key, entry) in &self.read().paths {
            text.push_str(&entry.to_line(*key));
        }
        let mut file = AtomicFile::create(&self.path, PRIVATE_MODE)?;
        file.write_all(text.as_bytes())?;
        fcntl_setfl(file.file(), OFlags::APPEND)?;
        self.file = file.commit()?;
        self.lines = self.entries.read().line_count();
        Ok(())
    }
}

impl OutboxEntries {
    /// Returns whether a path is pending, individually or with its cache.
    pub(crate) fn contains(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        let cursor = self.caches.get(&cache);
        cursor.is_some_and(|last| *last < Some(*hash)) || self.added_at(cache, hash).is_some()
    }

    /// Returns the log position of the path's own entry, if it has one.
    pub(crate) fn added_at(&self, cache: CacheId, hash: &StorePathHash) -> Option<u64> {
        self.paths.get(&(cache, *hash)).map(|entry| entry.end)
    }

    pub(crate) fn cause(&self, cache: CacheId, hash: &StorePathHash) -> Option<AnnounceCause> {
        self.paths.get(&(cache, *hash)).map(|entry| entry.cause)
    }

    /// Returns the time of the quarantine that a pending push lifts, or 0. `None` means that no new push is pending.
    pub(crate) fn seen_quarantine(&self, cache: CacheId, hash: &StorePathHash) -> Option<u64> {
        let entry = self.paths.get(&(cache, *hash))?;
        (entry.cause == AnnounceCause::Pushed).then_some(entry.seen)
    }

    /// Returns the number of individual path entries.
    pub(crate) fn len(&self) -> usize {
        self.paths.len()
    }

    pub(crate) fn paths(&self) -> Vec<PathKey> {
        self.paths.keys().copied().collect()
    }

    /// Returns the number of individual path entries of one cache.
    pub(crate) fn len_of(&self, cache: CacheId) -> usize {
        let key = |byte| (cache, StorePathHash::from_bytes([byte; 20]));
        self.paths.range(key(0)..=key(u8::MAX)).count()
    }

    /// Returns the caches that have a cache-wide entry, each with the path after which the pending paths begin.
    pub(crate) fn caches(&self) -> &BTreeMap<CacheId, Option<StorePathHash>> {
        &self.caches
    }

    /// Applies one line of the file. Returns `None` if the line is corrupt, which the caller ignores.
    fn apply_line(&mut self, line: &str) -> Option<()> {
        let (sign, rest) = line.split_at_checked(1)?;
        let mut words = rest.split(' ');
        if sign == "*" {
            let cache = words.next()?.parse().ok()?;
            self.caches
                .insert(cache, words.next().and_then(|last| last.parse().ok()));
            return Some(());
        }
        let key = (words.next()?.parse().ok()?, words.next()?.parse().ok()?);
        if sign != "+" {
            self.paths.remove(&key);
            return Some(());
        }
        let end = words.next()?.parse().ok()?;
        let suffix = words.next();
        let seen = suffix
            .and_then(|word| word.strip_prefix(SEEN)?.parse().ok())
            .unwrap_or(0);
        let cause = match suffix {
            Some(RENEWED) => AnnounceCause::Repeated,
            _ => AnnounceCause::Pushed,
        };
        self.paths.insert(key, OutboxEntry { end, cause, seen });
        Some(())
    }

    fn line_count(&self) -> usize {
        self.paths.len() + self.caches.len()
    }
}

fn open_to_append(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.read(true).append(true).create(true).mode(0o600);
    options.open(path)
}

const SEEN: &str = "seen=";
const RENEWED: &str = "renewed";
/// A file with fewer lines is not worth rewriting.
const LINES_MIN: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    const CACHE: CacheId = CacheId::from_bytes([7; 16]);

    fn hash(n: u8) -> StorePathHash {
        StorePathHash::from_bytes([n; 20])
    }

    fn empty() -> (tempfile::TempDir, PathBuf, Outbox) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("outbox");
        (dir, path.clone(), Outbox::open(&path).unwrap())
    }

    #[test]
    fn pending_paths_survive_a_crash() {
        let (_dir, path, mut outbox) = empty();
        outbox
            .add(
                CACHE,
                &[hash(1), hash(2), hash(3)],
                3,
                AnnounceCause::Pushed,
                &BTreeMap::new(),
            )
            .unwrap();
        outbox.clear(CACHE, &[hash(2)]).unwrap();
        outbox.file.write_all(b"-0707").unwrap();
        for _ in 0..2 {
            let outbox = Outbox::open(&path).unwrap();
            assert_eq!(outbox.read().paths(), [(CACHE, hash(1)), (CACHE, hash(3))]);
            assert!(
                outbox.read().contains(CACHE, &hash(1)) && !outbox.read().contains(CACHE, &hash(2))
            );
        }
    }

    #[test]
    fn a_path_added_again_is_new_once_the_log_has_advanced() {
        let (_dir, path, mut outbox) = empty();
        let mut add = |hashes: &[StorePathHash], end| {
            outbox
                .add(CACHE, hashes, end, AnnounceCause::Pushed, &BTreeMap::new())
                .unwrap()
        };
        assert_eq!(add(&[hash(1), hash(2)], 3), [hash(1), hash(2)]);
        assert_eq!(add(&[hash(1), hash(3)], 3), [hash(3)]);
        assert_eq!(add(&[hash(1)], 4), [hash(1)]);
        assert_eq!(add(&[hash(1)], 3), [], "it is noted for later than that");
        drop(outbox);
        let outbox = Outbox::open(&path).unwrap();
        let log_ends = [1, 2, 3, 4].map(|n| outbox.read().added_at(CACHE, &hash(n)));
        assert_eq!(log_ends, [Some(4), Some(3), Some(3), None]);
    }

    #[test]
    fn a_renewal_stays_one_across_a_restart_unless_the_path_is_pushed_too() {
        let (_dir, path, mut outbox) = empty();
        let hashes = [1, 2, 3].map(hash);
        outbox
            .add(
                CACHE,
                &[hash(1)],
                3,
                AnnounceCause::Pushed,
                &BTreeMap::new(),
            )
            .unwrap();
        outbox
            .add(CACHE, &hashes, 4, AnnounceCause::Repeated, &BTreeMap::new())
            .unwrap();
        assert_eq!(
            outbox
                .add(
                    CACHE,
                    &[hash(2)],
                    4,
                    AnnounceCause::Pushed,
                    &BTreeMap::new()
                )
                .unwrap(),
            [hash(2)]
        );
        for _ in 0..2 {
            outbox = Outbox::open(&path).unwrap();
            let causes = hashes.map(|hash| outbox.read().cause(CACHE, &hash).unwrap());
            assert_eq!(
                causes,
                [
                    AnnounceCause::Pushed,
                    AnnounceCause::Pushed,
                    AnnounceCause::Repeated
                ]
            );
            assert_eq!(outbox.read().added_at(CACHE, &hash(1)), Some(4));
            outbox.rewrite().unwrap();
        }
    }

    #[test]
    fn an_entire_cache_stays_pending_until_it_is_cleared() {
        let (_dir, path, mut outbox) = empty();
        outbox.mark_all_pending(CACHE).unwrap();
        outbox
            .add(
                CACHE,
                &[hash(1)],
                3,
                AnnounceCause::Pushed,
                &BTreeMap::new(),
            )
            .unwrap();
        outbox.clear(CACHE, &[hash(1)]).unwrap();
        let mut outbox = Outbox::open(&path).unwrap();
        assert!(outbox.read().contains(CACHE, &hash(9)));
        outbox.advance_cursor(CACHE, hash(9)).unwrap();
        for _ in 0..2 {
            outbox = Outbox::open(&path).unwrap();
            assert!(
                !outbox.read().contains(CACHE, &hash(9))
                    && outbox.read().contains(CACHE, &hash(10))
            );
            outbox.rewrite().unwrap();
        }
        outbox.clear_cache(CACHE).unwrap();
        assert!(
            !Outbox::open(&path)
                .unwrap()
                .read()
                .contains(CACHE, &hash(10))
        );
    }

    #[test]
    fn the_file_stays_small() {
        let (_dir, path, mut outbox) = empty();
        outbox
            .add(
                CACHE,
                &[hash(0)],
                3,
                AnnounceCause::Pushed,
                &BTreeMap::new(),
            )
            .unwrap();
        for round in 0..3000u32 {
            let mut bytes = [1; 20];
            bytes[..4].copy_from_slice(&round.to_le_bytes());
            let other = StorePathHash::from_bytes(bytes);
            outbox
                .add(CACHE, &[other], 3, AnnounceCause::Pushed, &BTreeMap::new())
                .unwrap();
            outbox.clear(CACHE, &[other]).unwrap();
        }
        assert!(std::fs::metadata(&path).unwrap().len() < 128 << 10);
        let reopened = Outbox::open(&path).unwrap();
        assert_eq!(reopened.read().paths(), [(CACHE, hash(0))]);
        outbox.clear(CACHE, &[hash(0)]).unwrap();
        assert_eq!(std::fs::metadata(&path).unwrap().len(), 0);
    }
}
