//! The private directory for the proxy socket or post-build-hook script through which `exec` observes the builds of its
//! command. The command's environment points Nix there.
//!
//! A process may outlive the command, and Nix must go on working for it. So the directory stays for as long as the
//! environment of any process names it.

use std::fs::{self, File, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use attic_node_core::config::nix_conf::syntax::is_value;
use rustix::fs::{Access, access};
use rustix::process::geteuid;

use crate::exit::{CliError, Result};
use crate::files::state_home;
use crate::files::{create_private_dir, is_foreign_to_root, private_temp_dir};
use crate::nix::LocalStore;

pub(crate) struct HookOrSocketDir {
    pub(crate) dir: PathBuf,
    /// A lock on the directory, which keeps another `exec` from cleaning it up.
    lock: File,
}

impl HookOrSocketDir {
    pub(crate) fn for_socket(store: &LocalStore) -> Result<Self> {
        let is_short = |dir: &Path| dir.as_os_str().len() <= SOCKET_DIR_LEN_MAX;
        Self::create_in(&private_dir(store, is_short)?)
    }

    pub(crate) fn for_hook(store: &LocalStore) -> Result<Self> {
        // The script's path must be a valid value in nix.conf syntax, and the script must be able to run.
        let suits = |dir: &Path| dir.to_str().is_some_and(is_value) && may_execute_in(dir);
        Self::create_in(&private_dir(store, suits)?)
    }

    fn create_in(private: &Path) -> Result<Self> {
        let all = private.join("exec");
        let make = || {
            create_private_dir(&all)?;
            let dir = private_temp_dir(&all, "")?.keep();
            let lock = File::open(&dir)?;
            let _ = lock.try_lock();
            Ok(Self { dir, lock })
        };
        make().map_err(CliError::file("create a directory in", &all))
    }

    /// Removes this directory and those of earlier runs, unless a process still needs them.
    pub(crate) fn clean_up(self) {
        // Release the lock, so that the loop below sees this directory as free.
        // Closing is not enough: a child that another thread is starting has a copy of the descriptor.
        let _ = self.lock.unlock();
        let all = self.dir.with_file_name("");
        for entry in fs::read_dir(all).into_iter().flatten().flatten() {
            let dir = entry.path();
            let modified = entry.metadata().and_then(|dir| dir.modified());
            let age = modified.ok().and_then(|time| time.elapsed().ok());
            let age = age.unwrap_or_default();
            // Another run may have just created its directory, and not locked it yet.
            let is_free = (dir == self.dir || age > Duration::from_secs(1))
                && File::open(&dir).is_ok_and(|lock| lock.try_lock().is_ok());
            // Check twice, since a process may fork and exit during one scan.
            if is_free && (0..2).all(|_| !is_named_by_a_process(&dir).unwrap_or(age < UNKNOWN_KEPT))
            {
                let _ = fs::remove_dir_all(dir);
            }
        }
    }
}

/// Returns the first of this user's state directories that is suitable, and that nobody else can enter.
pub(crate) fn private_dir(store: &LocalStore, suits: impl Fn(&Path) -> bool) -> Result<PathBuf> {
    let name = format!("attic-node-{}", geteuid().as_raw());
    let others = [Path::new("/tmp").join(&name), store.state_dir.join(&name)];
    let mut candidates = state_home().into_iter().chain(others);
    candidates.find(|dir| make_private(dir) && suits(dir)).ok_or_else(|| {
        CliError::Usage(format!(
            "neither ~/.local/state nor /tmp/{name} suits `exec`: set XDG_STATE_HOME to a short path of your own that allows programs"
        ))
    })
}

/// Creates `dir` with mode 0700, and returns whether it is this user's. Root avoids what another user controls.
fn make_private(dir: &Path) -> bool {
    if is_foreign_to_root(dir) {
        return false;
    }
    let created = create_private_dir(dir);
    let is_own = |found: fs::Metadata| found.is_dir() && found.uid() == geteuid().as_raw();
    created.is_ok()
        && dir.symlink_metadata().is_ok_and(is_own)
        && fs::set_permissions(dir, Permissions::from_mode(0o700)).is_ok()
}

/// Whether programs in `dir` can run. On a `noexec` file system, no file counts as executable.
fn may_execute_in(dir: &Path) -> bool {
    let mut builder = tempfile::Builder::new();
    builder.permissions(Permissions::from_mode(0o700));
    let file = builder.tempfile_in(dir);
    file.is_ok_and(|file| access(file.path(), Access::EXEC_OK).is_ok())
}

/// Whether the environment of any process contains `dir`. `None` on a system that does not show environments.
fn is_named_by_a_process(dir: &Path) -> Option<bool> {
    let needle = dir.as_os_str().as_bytes();
    let mut processes = fs::read_dir("/proc").ok()?.flatten();
    Some(processes.any(|process| {
        let environment = fs::read(process.path().join("environ")).unwrap_or_default();
        let mut windows = environment.windows(needle.len());
        windows.any(|window| window == needle)
    }))
}

/// The full path of a socket has at most 103 bytes on macOS.
const SOCKET_DIR_LEN_MAX: usize = 80;
/// How long a directory is kept on a system that does not show the environments of processes.
const UNKNOWN_KEPT: Duration = Duration::from_hours(30 * 24);

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn a_copy_of_the_lock_does_not_keep_the_directory() {
        let private = tempfile::tempdir().unwrap();
        let exec_dir = HookOrSocketDir::create_in(private.path()).unwrap();
        let dir = exec_dir.dir.clone();
        let _copy = exec_dir.lock.try_clone().unwrap();
        exec_dir.clean_up();
        assert!(!dir.exists());
    }
}
