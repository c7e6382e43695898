//! Remembers the paths removed from caches that no cluster shares, so that a later import does not bring them back.
//! Automatic pushes must not undo a quarantine either. Methods block on the disk.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use attic_p2p::record::{NarTag, RemovalReason};
use attic_store::{CacheName, StorePathHash};
use parking_lot::Mutex;

use crate::sys::file::{FileError, FileSecrecy, make_dir, read_list, remove_file, replace_file};

/// Paths, each with the time of its quarantine in seconds since 1970.
pub(crate) type QuarantineTimes = BTreeMap<StorePathHash, u64>;
/// For some paths, the NARs that were quarantined, each as the time and the first 8 bytes of its hash (its tag).
pub(crate) type QuarantinedVersions = BTreeMap<StorePathHash, Vec<(u64, NarTag)>>;

/// The files of removed paths. Each cache has one with a hash part on each line, newest first. A second file lists the
/// quarantined paths as `HASH TIME`, and their NARs as `HASH TIME TAG`, which older versions skip.
pub(crate) struct RemovalLists {
    dir: PathBuf,
    writing: Mutex<()>,
}

impl RemovalLists {
    pub(crate) fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            writing: Mutex::default(),
        }
    }

    pub(crate) fn add(&self, cache: &CacheName, hashes: &[StorePathHash]) -> Result<(), FileError> {
        let lines = hashes.iter().map(ToString::to_string).collect();
        self.prepend(&self.file(cache), lines, PATHS_MAX)
    }

    pub(crate) fn add_quarantines(
        &self,
        cache: &CacheName,
        quarantines: &QuarantineTimes,
        versions: &QuarantinedVersions,
    ) -> Result<(), FileError> {
        if quarantines.is_empty() {
            return Ok(());
        }
        let mut lines = Vec::new();
        for (hash, at) in quarantines {
            lines.push(format!("{hash} {at}"));
        }
        for (hash, versions) in versions {
            for (at, nar) in versions {
                let tag = u64::from_be_bytes(*nar.as_bytes());
                lines.push(format!("{hash} {at} {tag:016x}"));
            }
        }
        // A quarantine usually takes two lines, one for its path and one for its NAR.
        self.prepend(&self.quarantines_file(cache), lines, 2 * PATHS_MAX)
    }

    /// Reads the removed and the quarantined paths of a cache, including those that were pushed again since.
    pub(crate) fn reasons(
        &self,
        cache: &CacheName,
    ) -> Result<BTreeMap<StorePathHash, RemovalReason>, FileError> {
        let mut reasons = BTreeMap::new();
        for hash in read(&self.file(cache))?
            .lines()
            .flat_map(str::parse::<StorePathHash>)
        {
            reasons.insert(hash, RemovalReason::Removed);
        }
        for hash in self.quarantines(cache)?.into_keys() {
            reasons.insert(hash, RemovalReason::Quarantine);
        }
        Ok(reasons)
    }

    /// Reads the quarantined paths of a cache, including those that were pushed again since.
    pub(crate) fn quarantines(&self, cache: &CacheName) -> Result<QuarantineTimes, FileError> {
        let parse = |line: &str| {
            let (hash, at) = line.split_once(' ')?;
            Some((hash.parse().ok()?, at.parse().ok()?))
        };
        let text = read(&self.quarantines_file(cache))?;
        // The oldest line is read first, so that the latest quarantine of a path wins.
        Ok(text.lines().rev().filter_map(parse).collect())
    }

    pub(crate) fn quarantined_versions(
        &self,
        cache: &CacheName,
    ) -> Result<QuarantinedVersions, FileError> {
        let parse = |line: &str| {
            let mut words = line.split(' ');
            let hash = words.next()?.parse().ok()?;
            let at = words.next()?.parse().ok()?;
            let tag = u64::from_str_radix(words.next()?, 16).ok()?;
            Some((hash, at, NarTag::from_bytes(tag.to_be_bytes())))
        };
        let mut versions = QuarantinedVersions::new();
        let text = read(&self.quarantines_file(cache))?;
        for (hash, at, nar) in text.lines().filter_map(parse) {
            versions.entry(hash).or_default().push((at, nar));
        }
        Ok(versions)
    }

    pub(crate) fn forget(&self, cache: &CacheName) -> Result<(), FileError> {
        let _writing = self.writing.lock();
        remove_file(&self.quarantines_file(cache))?;
        remove_file(&self.file(cache))
    }

    /// Puts `lines` at the start of a file, and drops the oldest lines beyond `len_max`.
    fn prepend(
        &self,
        file: &Path,
        mut lines: Vec<String>,
        len_max: usize,
    ) -> Result<(), FileError> {
        let _writing = self.writing.lock();
        lines.extend(read(file)?.lines().map(str::to_owned));
        lines.truncate(len_max);
        make_dir(&self.dir)?;
        replace_file(file, &lines.join("\n"), FileSecrecy::Secret)
    }

    fn file(&self, cache: &CacheName) -> PathBuf {
        self.dir.join(cache.as_str())
    }

    /// The name cannot collide with another cache's file, because no cache has a dot in its name.
    fn quarantines_file(&self, cache: &CacheName) -> PathBuf {
        self.dir.join(format!("{cache}.quarantined"))
    }
}

fn read(file: &Path) -> Result<String, FileError> {
    if !file.exists() {
        return Ok(String::new());
    }
    read_list(file)
}

/// The list is limited, because the first request of each push reads all of it.
const PATHS_MAX: usize = 1 << 16;
