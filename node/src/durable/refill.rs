//! The durable paths that a keeper has to write again, because the bucket has lost them.
//!
//! The list is on disk, since the bucket cannot tell it: a path whose NAR came back with another path
//! still needs a reference in the journal.

use std::collections::BTreeSet;

use parking_lot::Mutex;

use crate::cluster::directory::view::PathKey;
use crate::cluster::files::ClusterFiles;
use crate::sys::log::chain;

pub(super) struct Refill {
    files: ClusterFiles,
    paths: Mutex<BTreeSet<PathKey>>,
}

impl Refill {
    pub(super) fn open(files: ClusterFiles) -> Refill {
        let read = |line: &str| {
            let (cache, hash) = line.split_once(' ')?;
            Some((cache.parse().ok()?, hash.parse().ok()?))
        };
        let paths = files.list(LIST).lines().filter_map(read).collect();
        Refill {
            files,
            paths: Mutex::new(paths),
        }
    }

    pub(super) fn contains(&self, key: &PathKey) -> bool {
        self.paths.lock().contains(key)
    }

    pub(super) fn paths(&self) -> BTreeSet<PathKey> {
        self.paths.lock().clone()
    }

    /// Returns those that are new. Blocks on the disk.
    pub(super) fn add(&self, mut keys: Vec<PathKey>) -> Vec<PathKey> {
        let mut paths = self.paths.lock();
        keys.retain(|key| paths.insert(*key));
        drop(paths);
        if !keys.is_empty() {
            self.save();
        }
        keys
    }

    /// These were written or removed. A restart may write some of them once more. Blocks on the disk.
    pub(super) fn remove(&self, keys: &[PathKey]) {
        let mut paths = self.paths.lock();
        let before = paths.len();
        for key in keys {
            paths.remove(key);
        }
        // Saving at each halving keeps the work linear.
        let is_due = paths.len().checked_ilog2() < before.checked_ilog2();
        drop(paths);
        if is_due {
            self.save();
        }
    }

    fn save(&self) {
        let line = |(cache, hash): &PathKey| format!("{cache} {hash}\n");
        let text: String = self.paths.lock().iter().map(line).collect();
        if let Err(error) = self.files.write_list(LIST, &text) {
            tracing::warn!(
                cause = chain(&error),
                "cannot save the paths to write again"
            );
        }
    }
}

const LIST: &str = "bucket/refill";
