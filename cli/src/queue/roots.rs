//! Creates and removes the garbage collector roots of the paths in a push queue. While no worker runs, the number of
//! roots is limited.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use attic_node_core::auto_push::queue::roots;
use attic_node_core::sys::clock::unix_now;
use attic_store::StorePath;

use crate::queue::PushQueue;
use crate::queue::backlog::QueueEntry;

impl PushQueue {
    pub(crate) fn root_of(&self, path: &StorePath) -> PathBuf {
        self.roots().join(path.to_string())
    }

    /// Creates the root of a path, unless that could fill the disk. A root is best effort, so errors are ignored: a
    /// path that Nix collects before its push is counted as dropped.
    pub(crate) fn link(&self, store_dir: &Path, path: &StorePath) {
        if roots::is_nearly_full(store_dir) {
            self.prune_roots();
        } else if roots::has_worker(&self.dir) || self.prune_roots() < UNATTENDED_ROOTS_MAX {
            let _ = fs::create_dir(self.roots());
            let _ = symlink(store_dir.join(path.to_string()), self.root_of(path));
        }
    }

    pub(crate) fn remove_root(&self, path: &StorePath) {
        let _ = fs::remove_file(self.root_of(path));
    }

    /// Removes a path's root after an attempt to push it, unless the path is still queued (`entry`) and less than a day
    /// old. A path that is held back loses its root, since that may last long.
    pub(crate) fn review_root(&self, path: &StorePath, entry: Option<&QueueEntry>) {
        let is_spared = entry.is_some_and(|entry| {
            entry.hold.is_none() && unix_now().abs_diff(entry.since) < roots::AGE_MAX
        });
        if !is_spared {
            self.remove_root(path);
        }
    }

    /// Removes the roots that are a day old, or all if the disk is nearly full. Returns how many builds still have one.
    pub(crate) fn prune_roots(&self) -> usize {
        roots::prune(&self.dir, unix_now())
    }

    /// Tells hooks that a worker runs, for as long as the file is open.
    pub(crate) fn register_worker(&self) -> Option<File> {
        let _ = fs::create_dir(self.roots());
        let roots = File::open(self.roots()).ok()?;
        roots.lock_shared().ok()?;
        Some(roots)
    }

    fn roots(&self) -> PathBuf {
        self.dir.join(roots::DIR)
    }
}

/// The most roots while no worker runs: enough for the builds that end while one restarts.
const UNATTENDED_ROOTS_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use attic_node_core::auto_push::queue::hold_back::{HoldBackCause, HoldBackReason};

    use super::*;
    use crate::fixtures::path;

    /// Its disk is never nearly full.
    const STORE: &str = "/nonexistent";

    #[test]
    fn roots_pile_up_only_while_a_worker_runs() {
        let dir = tempfile::tempdir().unwrap();
        let queue = PushQueue::new(dir.path());
        for number in 0..100 {
            queue.link(STORE.as_ref(), &path(number));
        }
        assert_eq!(queue.prune_roots(), UNATTENDED_ROOTS_MAX);
        let _worker = queue.register_worker();
        for number in 0..100 {
            queue.link(STORE.as_ref(), &path(number));
        }
        assert_eq!(queue.prune_roots(), 100);
    }

    #[test]
    fn a_path_that_is_pushed_held_back_or_old_loses_its_root() {
        let dir = tempfile::tempdir().unwrap();
        let queue = PushQueue::new(dir.path());
        let failed = |hold| QueueEntry {
            reason: Some("no".to_owned()),
            hold,
            ..QueueEntry::new(unix_now())
        };
        let private = HoldBackReason {
            cause: HoldBackCause::Private,
            is_own: false,
        };
        let rows = [
            (Some(failed(None)), 1),
            (Some(failed(Some(private))), 0),
            (Some(QueueEntry::new(unix_now() - roots::AGE_MAX)), 0),
            (None, 0),
        ];
        for (entry, roots) in rows {
            queue.link(STORE.as_ref(), &path(1));
            queue.review_root(&path(1), entry.as_ref());
            assert_eq!(queue.prune_roots(), roots, "{entry:?}");
        }
    }
}
