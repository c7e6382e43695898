//! Creates garbage collector roots, which keep Nix from deleting paths that are still to be pushed.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use attic_store::StorePath;

use super::LocalStore;
use super::program::{nix_command, stdout_of};

/// Registers `link` as an indirect root. Only root and the store's owner can do so. Removing the link ends the root.
///
/// **Source**: `addIndirectRoot` and `findRoots` in Nix's `gc.cc`.
pub(crate) fn add_indirect_root(gcroots: &Path, link: &Path) -> io::Result<()> {
    ensure_link(link, &gcroots.join("auto").join(name_for(link)))
}

/// The same for a link in the queue of the machine's post-build-hook. These roots have a directory of their own.
///
/// Nix removes dangling links only from `auto`. So each call removes some itself, and they do not pile up even on a
/// machine that never collects garbage.
pub(crate) fn add_queue_root(gcroots: &Path, link: &Path) -> io::Result<()> {
    let dir = gcroots.join(QUEUE_ROOTS);
    let entries = fs::read_dir(&dir).into_iter().flatten().flatten();
    for old in entries.take(SWEPT_MAX) {
        if fs::read_link(old.path()).is_ok_and(|link| link.symlink_metadata().is_err()) {
            // Another hook may have been faster.
            let _ = fs::remove_file(old.path());
        }
    }
    ensure_link(link, &dir.join(name_for(link)))
}

fn name_for(link: &Path) -> String {
    blake3::hash(link.as_os_str().as_bytes()).to_hex()[..32].to_owned()
}

pub(crate) fn ensure_link(target: &Path, link: &Path) -> io::Result<()> {
    fs::create_dir_all(link.parent().unwrap_or(link))?;
    match symlink(target, link) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        linked => linked,
    }
}

impl LocalStore {
    pub(crate) fn gcroots(&self) -> PathBuf {
        self.state_dir.join("gcroots")
    }

    /// Makes `link` a root of `path`, through Nix if this user may not. Ignores errors: a lost path is noticed later.
    pub(crate) fn add_root(&self, link: &Path, path: &StorePath) {
        let path = path.full(&self.store_dir);
        let linked = ensure_link(path.as_ref(), link);
        if linked.is_err() || add_indirect_root(&self.gcroots(), link).is_err() {
            let mut command = nix_command("nix-store");
            command.args(&self.options).args(["--realise", &path]);
            command.args(["--option", "substitute", "false"]);
            command.args(["--indirect", "--add-root"]);
            stdout_of(command.arg(link));
        }
    }
}

/// The directory of [`add_queue_root`], below `gcroots`.
pub(crate) const QUEUE_ROOTS: &str = "attic-node-queue";
/// The most old links that one call examines, since a build waits for it.
const SWEPT_MAX: usize = 32;
