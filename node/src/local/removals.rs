//! Remembers removals from caches that have no cluster to remember them. Blocking.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use attic_p2p::record::NarTag;
use attic_store::{CacheName, StorePathHash};
use parking_lot::Mutex;

use crate::sys::file::{FileError, Secrecy, make_dir, read_list, remove_file, replace_file};

/// Paths, each with the time of its quarantine in seconds since 1970.
pub(crate) type Quarantines = BTreeMap<StorePathHash, u64>;
/// For some paths, the builds that were quarantined, each with the time.
pub(crate) type QuarantinedBuilds = BTreeMap<StorePathHash, Vec<(u64, NarTag)>>;

/// One file for each cache, with a hash part on each line, newest first. Another has the quarantined
/// ones among them, each followed by its time. Further lines there also have the tag of a NAR, and older
/// versions skip those.
pub(crate) struct Removals {
    dir: PathBuf,
    writing: Mutex<()>,
}

impl Removals {
    pub(super) fn new(dir: PathBuf) -> Removals {
        Removals {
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
        quarantines: &Quarantines,
        builds: &QuarantinedBuilds,
    ) -> Result<(), FileError> {
        if quarantines.is_empty() {
            return Ok(());
        }
        let mut lines = Vec::new();
        for (hash, at) in quarantines {
            lines.push(format!("{hash} {at}"));
        }
        for (hash, builds) in builds {
            for (at, nar) in builds {
                let tag = u64::from_be_bytes(*nar.as_bytes());
                lines.push(format!("{hash} {at} {tag:016x}"));
            }
        }
        self.prepend(&self.quarantines_file(cache), lines, 2 * PATHS_MAX)
    }

    /// Includes paths that were pushed again since.
    pub(crate) fn of(&self, cache: &CacheName) -> Result<BTreeSet<StorePathHash>, FileError> {
        Ok(read(&self.file(cache))?
            .lines()
            .flat_map(str::parse)
            .collect())
    }

    /// Includes paths that were pushed again since.
    pub(crate) fn quarantines(&self, cache: &CacheName) -> Result<Quarantines, FileError> {
        let parse = |line: &str| {
            let (hash, at) = line.split_once(' ')?;
            Some((hash.parse().ok()?, at.parse().ok()?))
        };
        let text = read(&self.quarantines_file(cache))?;
        // From the oldest, so that the latest quarantine of a path stays.
        Ok(text.lines().rev().filter_map(parse).collect())
    }

    pub(crate) fn quarantined_builds(
        &self,
        cache: &CacheName,
    ) -> Result<QuarantinedBuilds, FileError> {
        let parse = |line: &str| {
            let mut words = line.split(' ');
            let hash = words.next()?.parse().ok()?;
            let at = words.next()?.parse().ok()?;
            let tag = u64::from_str_radix(words.next()?, 16).ok()?;
            Some((hash, at, NarTag::from_bytes(tag.to_be_bytes())))
        };
        let mut builds = QuarantinedBuilds::new();
        for (hash, at, nar) in read(&self.quarantines_file(cache))?
            .lines()
            .filter_map(parse)
        {
            builds.entry(hash).or_default().push((at, nar));
        }
        Ok(builds)
    }

    pub(crate) fn forget(&self, cache: &CacheName) -> Result<(), FileError> {
        let _writing = self.writing.lock();
        remove_file(&self.quarantines_file(cache))?;
        remove_file(&self.file(cache))
    }

    /// Beyond `len_max`, the oldest lines are dropped.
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
        replace_file(file, &lines.join("\n"), Secrecy::Secret)
    }

    fn file(&self, cache: &CacheName) -> PathBuf {
        self.dir.join(cache.as_str())
    }

    /// No cache has a dot in its name.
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

/// The plan of each push reads the list.
const PATHS_MAX: usize = 1 << 16;
