//! Limits the garbage collector roots that keep queued paths in the Nix store until they are pushed.
//!
//! A root is a link in the push queue's directory. Nix finds it through another link below its `gcroots`, which only
//! the superuser may write. So the unprivileged user of the queue can end a root by removing the link here.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Removes the roots that are a day old, or all if the store's disk is nearly full. Returns how many builds still have
/// one, not counting the roots of derivations. Blocks on the disk.
pub fn prune(queue: &Path, now: u64) -> usize {
    let mut left = 0;
    let mut is_full = None;
    let links = fs::read_dir(queue.join(DIR));
    for link in links.into_iter().flatten().flatten() {
        let is_old = link
            .metadata()
            .is_ok_and(|link| now.abs_diff(link.mtime().cast_unsigned()) >= AGE_MAX);
        let is_full = *is_full.get_or_insert_with(|| {
            let path = fs::read_link(link.path()).unwrap_or_default();
            path.parent().is_some_and(is_nearly_full)
        });
        if is_old || is_full {
            // An error is ignored, since another process may have removed the link first.
            let _ = fs::remove_file(link.path());
        } else if link.path().extension().is_none_or(|ending| ending != "drv") {
            left += 1;
        }
    }
    left
}

/// Whether a process that pushes from the queue runs, even if it is idle. Each has a shared lock on the directory.
pub fn has_worker(queue: &Path) -> bool {
    File::open(queue.join(DIR)).is_ok_and(|roots| roots.try_lock().is_err())
}

/// Whether the store's disk has so little free space that Nix's collector must be able to free everything.
pub fn is_nearly_full(store_dir: &Path) -> bool {
    rustix::fs::statvfs(store_dir).is_ok_and(|disk| {
        let free = disk.f_bavail.saturating_mul(disk.f_frsize);
        let size = disk.f_blocks.saturating_mul(disk.f_frsize);
        free < FREE_MIN.min(size / 10)
    })
}

pub const DIR: &str = "roots";
/// The seconds after which a path that still waits loses its root.
pub const AGE_MAX: u64 = 86_400;
/// A disk is nearly full below this many free bytes, or below a tenth of its size if that is less.
const FREE_MIN: u64 = 2 << 30;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::sys::clock::unix_now;

    #[test]
    fn a_root_lasts_for_a_day() {
        let queue = tempfile::tempdir().unwrap();
        let link = queue.path().join(DIR).join("path");
        fs::create_dir(queue.path().join(DIR)).unwrap();
        symlink("/nonexistent/store/path", &link).unwrap();
        assert_eq!(prune(queue.path(), unix_now() + AGE_MAX - 60), 1);
        assert_eq!(prune(queue.path(), unix_now() + AGE_MAX), 0);
        assert!(link.symlink_metadata().is_err());
    }
}
