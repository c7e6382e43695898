//! Lists the durable paths that a keeper has to upload again, because the bucket has lost them.
//!
//! The list is saved on disk, because it cannot be derived from the bucket: a path whose NAR was restored with another
//! path still needs its own reference in the journal.

use std::collections::BTreeSet;

use parking_lot::Mutex;

use crate::cluster::directory::view::PathKey;
use crate::cluster::files::ClusterFiles;
use crate::sys::log::chain;

/// The set of paths to upload again. The `BucketUploader` adds lost paths, and removes them once they are written.
pub(super) struct ReuploadList {
    files: ClusterFiles,
    paths: Mutex<BTreeSet<PathKey>>,
}

impl ReuploadList {
    pub(super) fn open(files: ClusterFiles) -> Self {
        let paths = files
            .list(LIST_FILE)
            .lines()
            .filter_map(|line| {
                let (cache, hash) = line.split_once(' ')?;
                Some((cache.parse().ok()?, hash.parse().ok()?))
            })
            .collect();
        Self {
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

    /// Adds paths, and returns those that were not listed yet. Blocks on the disk.
    pub(super) fn add(&self, mut keys: Vec<PathKey>) -> Vec<PathKey> {
        let mut paths = self.paths.lock();
        keys.retain(|key| paths.insert(*key));
        drop(paths);
        if !keys.is_empty() {
            self.save();
        }
        keys
    }

    /// Removes paths that were uploaded or deleted. After a restart, some may be uploaded again. This call blocks.
    pub(super) fn remove(&self, keys: &[PathKey]) {
        let mut paths = self.paths.lock();
        let before = paths.len();
        for key in keys {
            paths.remove(key);
        }
        // The file is saved only each time the list halves, which keeps the total work linear.
        let is_due = paths.len().checked_ilog2() < before.checked_ilog2();
        drop(paths);
        if is_due {
            self.save();
        }
    }

    fn save(&self) {
        let text: String = self
            .paths
            .lock()
            .iter()
            .map(|(cache, hash)| format!("{cache} {hash}\n"))
            .collect();
        if let Err(error) = self.files.write_text(LIST_FILE, &text) {
            tracing::warn!(
                cause = chain(&error),
                "cannot save the paths to write again"
            );
        }
    }
}

const LIST_FILE: &str = "bucket/refill";
