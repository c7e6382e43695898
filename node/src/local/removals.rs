//! Remembers removals from caches that have no cluster to remember them. Blocking.

use std::collections::BTreeSet;
use std::path::PathBuf;

use attic_store::{CacheName, StorePathHash};
use parking_lot::Mutex;

use crate::sys::data_dir::{FileError, Secrecy, make_dir, read_list, remove_file, replace_file};

/// One file for each cache, with a hash part on each line, newest first.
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

    /// Beyond [`PATHS_MAX`], the oldest removals are forgotten.
    pub(crate) fn add(&self, cache: &CacheName, hashes: &[StorePathHash]) -> Result<(), FileError> {
        let _writing = self.writing.lock();
        let mut lines: Vec<String> = hashes.iter().map(ToString::to_string).collect();
        lines.extend(self.read(cache)?.lines().map(str::to_owned));
        lines.truncate(PATHS_MAX);
        make_dir(&self.dir)?;
        replace_file(&self.file(cache), &lines.join("\n"), Secrecy::Secret)
    }

    /// Includes paths that were pushed again since.
    pub(crate) fn of(&self, cache: &CacheName) -> Result<BTreeSet<StorePathHash>, FileError> {
        Ok(self.read(cache)?.lines().flat_map(str::parse).collect())
    }

    pub(crate) fn forget(&self, cache: &CacheName) -> Result<(), FileError> {
        let _writing = self.writing.lock();
        remove_file(&self.file(cache))
    }

    fn read(&self, cache: &CacheName) -> Result<String, FileError> {
        let file = self.file(cache);
        if !file.exists() {
            return Ok(String::new());
        }
        read_list(&file)
    }

    fn file(&self, cache: &CacheName) -> PathBuf {
        self.dir.join(cache.as_str())
    }
}

/// The plan of each push reads the list.
const PATHS_MAX: usize = 1 << 16;
