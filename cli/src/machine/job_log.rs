//! Limits the size of the log files of the services on macOS, where launchd runs them as jobs.
//!
//! launchd opens a job's `StandardErrorPath` once, for appending, and never rotates it. newsyslog renames
//! a file, so the job would go on writing to the old one. Each job therefore copies its log and empties it.

use std::fs::{self, File};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{io, thread};

use attic_node_core::sys::service_manager::is_launchd;

use crate::machine::service::{DATA_DIR, data_dir};

/// Rotates this process's standard error from now on, if that is the log of one of the jobs.
pub(crate) fn start_rotating() {
    let Some((log, path)) = own_log() else {
        return;
    };
    // Rotate at once too, since a job that fails at each start does not live long.
    rotate(&log, &path);
    thread::spawn(move || {
        loop {
            thread::sleep(CHECK_EVERY);
            rotate(&log, &path);
        }
    });
}

/// The log of the `follow` service and its rotated copy. Other logs are in [`DATA_DIR`].
pub(super) fn follower_logs() -> [PathBuf; 2] {
    [FOLLOWER_LOG.into(), rotated_path(FOLLOWER_LOG.as_ref())]
}

fn own_log() -> Option<(File, PathBuf)> {
    if !is_launchd() {
        return None;
    }
    let log = File::from(io::stderr().as_fd().try_clone_to_owned().ok()?);
    let open = log.metadata().ok().filter(|open| open.is_file())?;
    let mut paths = vec![PathBuf::from(FOLLOWER_LOG)];
    // The module for nix-darwin has the logs beside the data.
    for dir in [DATA_DIR.into(), data_dir()] {
        paths.extend([dir.join("log"), dir.join("push.log")]);
    }
    let path = paths.into_iter().find(|path| {
        path.metadata()
            .is_ok_and(|file| (file.dev(), file.ino()) == (open.dev(), open.ino()))
    })?;
    Some((log, path))
}

fn rotate(log: &File, path: &Path) {
    if log.metadata().is_ok_and(|file| file.len() > LEN_MAX) {
        // Other threads wait, so none of their lines is lost.
        let _stderr = io::stderr().lock();
        // On a full disk the copy fails. The log is still emptied, since the space is needed all the more.
        let _ = fs::copy(path, rotated_path(path));
        let _ = log.set_len(0);
    }
}

fn rotated_path(log: &Path) -> PathBuf {
    PathBuf::from(format!("{}.old", log.display()))
}

const FOLLOWER_LOG: &str = "/var/log/attic-node-follow.log";
const LEN_MAX: u64 = 10 << 20;
const CHECK_EVERY: Duration = Duration::from_secs(10);
