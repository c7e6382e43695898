//! Keeps paths from Nix's collector.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use attic_store::StorePath;

use super::LocalStore;
use super::program::{nix_command, stdout_of};

/// Makes `link` a root of `path`, for root and the owner of a store. Removing the link ends that.
///
/// **Source**: `addIndirectRoot` and `findRoots` in Nix's `gc.cc`.
pub(crate) fn add_root(gcroots: &Path, link: &Path, path: &Path) -> io::Result<()> {
    let name = blake3::hash(link.as_os_str().as_bytes()).to_hex();
    let auto = gcroots.join("auto");
    for (target, place) in [(path, link), (link, &auto.join(&name[..32]))] {
        fs::create_dir_all(place.parent().unwrap_or(place))?;
        match symlink(target, place) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            linked => linked?,
        }
    }
    Ok(())
}

impl LocalStore {
    pub(crate) fn gcroots(&self) -> PathBuf {
        self.state_dir.join("gcroots")
    }

    /// Like [`add_root`], for any user. Without a root the path may be collected, which is noticed later.
    pub(crate) fn add_root(&self, link: &Path, path: &StorePath) {
        let path = path.full(&self.store_dir);
        if add_root(&self.gcroots(), link, path.as_ref()).is_err() {
            let mut command = nix_command("nix-store");
            command.args(&self.options).args(["--realise", &path]);
            command.args([
                "--option",
                "substitute",
                "false",
                "--indirect",
                "--add-root",
            ]);
            stdout_of(command.arg(link));
        }
    }
}
