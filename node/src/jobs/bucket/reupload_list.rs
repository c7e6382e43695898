//! Lists the paths that this node has to upload to the S3 bucket again, because the bucket has lost them.
//!
//! The list is saved on disk, because it cannot be derived from the bucket. A path's NAR may be back there because
//! another path shares it, but the path still needs its own entry that protects the data from garbage collection.

use std::collections::BTreeSet;

use parking_lot::Mutex;

use crate::cluster::files::ClusterFiles;
use crate::directory::view::PathKey;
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
        let paths = Mutex::new(paths);
        Self { files, paths }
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
        let line = |(cache, hash): &PathKey| format!("{cache} {hash}\n");
        let text: String = self.paths.lock().iter().map(line).collect();
        if let Err(error) = self.files.write_text(LIST_FILE, &text) {
            let cause = chain(&error);
            tracing::warn!(cause, "cannot save the paths to write again");
        }
    }
}

const LIST_FILE: &str = "bucket/refill";
