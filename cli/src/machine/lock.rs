//! The file lock that lets only one command at a time change Nix's settings and the services.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::geteuid;

use crate::exit::{CliError, Result};
use crate::files::is_writable;
use crate::machine::changes::ChangeReporter;
use crate::machine::conf::ConfScope;
use crate::ui::Ui;

/// Locks nothing in a dry run, or where the file system has no locks.
pub(super) struct MachineLock(Option<File>);

impl MachineLock {
    pub(super) fn take(changes: ChangeReporter, scope: &ConfScope) -> Result<Self> {
        let lock = Self(if changes.dry_run {
            None
        } else if geteuid().is_root() {
            open_for_root().map_err(CliError::file("create", FILE))?
        } else {
            open_for_user(scope)
        });
        lock.wait(changes.ui);
        Ok(lock)
    }

    /// Lets other commands run during `slow`.
    pub(super) fn unlock_during(&self, ui: &Ui, slow: impl FnOnce()) {
        if let Some(file) = &self.0 {
            let _ = file.unlock();
        }
        slow();
        self.wait(ui);
    }

    fn wait(&self, ui: &Ui) {
        let Some(file) = &self.0 else { return };
        let started = Instant::now();
        let mut waiting = None;
        while matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
            if started.elapsed() >= SILENT_WAIT_MAX {
                waiting.get_or_insert_with(|| ui.wait("Another command is changing this machine"));
            }
            sleep(Duration::from_millis(20));
        }
    }
}

/// Only root can open the file. A user who held the lock could block the removal of a retired key from nix.conf.
fn open_for_root() -> io::Result<Option<File>> {
    let opened = fs::create_dir_all(DIR).and_then(|()| {
        let mut options = File::options();
        options.append(true).create(true).mode(0o600).open(FILE)
    });
    match opened {
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem => Ok(None),
        opened => opened.map(Some),
    }
}

/// Locks the nearest writable directory above the user's nix.conf, so that no lock file is left behind.
fn open_for_user(scope: &ConfScope) -> Option<File> {
    let is_own = |dir: &&Path| is_writable(dir) && dir.is_dir();
    File::open(scope.conf_file()?.ancestors().find(is_own)?).ok()
}

/// A shorter wait prints no message, since the `follow` service takes the lock briefly whenever it updates Nix's keys.
const SILENT_WAIT_MAX: Duration = Duration::from_secs(3);
const DIR: &str = "/var/run";
const FILE: &str = "/var/run/attic-node.lock";
