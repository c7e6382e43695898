//! Lets `attic-node exec`, which runs a command and pushes what it builds, reserve those builds, so that the machine's
//! other automatic pushers and its shared Nix store skip them. Otherwise a build meant for a private cache could be
//! pushed to a public one.
//!
//! A reservation is an empty file, named after a path or a derivation. While a CI job runs, it has a directory in which
//! any user can create them. In the system service's push queue, the node and Nix's post-build-hook create them.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use attic_store::StorePath;
use parking_lot::Mutex;
use tokio::time::sleep;

#[derive(Clone, Debug)]
pub struct ExecReservations(pub PathBuf);

impl ExecReservations {
    /// The reservations that the worker of a queue honours.
    pub fn of_queue(queue: &Path) -> Self {
        Self(queue.join("reservations"))
    }

    /// Creates the directory for a CI job. All users may add files, but not list them or delete those of others.
    pub fn create(&self) -> io::Result<()> {
        fs::create_dir_all(&self.0)?;
        fs::set_permissions(&self.0, Permissions::from_mode(0o1733))
    }

    /// Tells the CI job that an `exec` has started, so that `wait_for_pending` waits. Does nothing without a job.
    pub fn announce(&self) {
        let _ = File::create_new(self.0.join(ANNOUNCED_FILE));
    }

    /// Reserves a path or derivation. Does nothing if no CI job has created the directory.
    pub fn add(&self, path: &StorePath) {
        let _ = File::create_new(self.0.join(path.to_string()));
    }

    /// Adds reservations to a queue's directory, which it creates if necessary. Blocks on the disk.
    ///
    /// **Errors**: `QuotaExceeded` if there would be too many; none is added then.
    pub fn add_all(&self, paths: &[StorePath]) -> io::Result<()> {
        let running = self.0.join(RUNNING_DIR);
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&running)?;
        let has_capacity = || count(&self.0) + count(&running) + paths.len() < FILES_MAX;
        if !has_capacity() {
            self.remove_expired();
            if !has_capacity() {
                let message = format!(
                    "the queue is at its limit of {FILES_MAX} reserved builds; each expires after 8 days"
                );
                return Err(io::Error::new(io::ErrorKind::QuotaExceeded, message));
            }
        }
        for path in paths {
            touch(&self.0.join(path.to_string()))?;
        }
        Ok(())
    }

    /// Adds the reservations of the `exec` with this id, and records whether it still runs. Blocks on the disk.
    pub(crate) fn renew(&self, exec: u64, paths: &[StorePath], is_over: bool) -> io::Result<()> {
        // The lock keeps concurrent requests from exceeding the limit together.
        static RENEWING: Mutex<()> = Mutex::new(());
        let _renewing = RENEWING.lock();
        self.add_all(paths)?;
        let marker = self.0.join(RUNNING_DIR).join(exec.to_string());
        touch(&marker)?;
        if is_over {
            fs::remove_file(marker)?;
            self.remove_expired();
        }
        Ok(())
    }

    fn remove_expired(&self) {
        remove_older(&self.0, RESERVATION_TTL);
        remove_older(&self.0.join(RUNNING_DIR), RUNNING_TTL);
    }

    /// Whether a path or derivation is reserved.
    pub fn contains(&self, path: &StorePath) -> bool {
        let file = self.0.join(path.to_string());
        age_of(&file).is_some_and(|age| age <= RESERVATION_TTL)
    }

    /// Whether a build is reserved, by its path or by its derivation.
    pub fn covers(&self, path: &StorePath, derivation: Option<&StorePath>) -> bool {
        self.contains(path) || derivation.is_some_and(|derivation| self.contains(derivation))
    }

    /// Waits 2 s if an `exec` is running. Another pusher's hook may see a build just before `exec` has reserved it.
    pub async fn wait_for_pending(&self) {
        let mut running = files(&self.0.join(RUNNING_DIR));
        if age_of(&self.0.join(ANNOUNCED_FILE)).is_some()
            || running.any(|(_, age)| age < RUNNING_TTL)
        {
            sleep(Duration::from_secs(2)).await;
        }
    }
}

fn touch(file: &Path) -> io::Result<()> {
    File::create(file)?.set_modified(SystemTime::now())
}

fn count(dir: &Path) -> usize {
    fs::read_dir(dir).map_or(0, Iterator::count)
}

fn remove_older(dir: &Path, age_max: Duration) {
    for (file, age) in files(dir) {
        if age > age_max {
            // A file that cannot be removed is ignored because of its age.
            let _ = fs::remove_file(file);
        }
    }
}

fn files(dir: &Path) -> impl Iterator<Item = (PathBuf, Duration)> + use<> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| Some((entry.path(), age_of(&entry.path())?)))
}

fn age_of(file: &Path) -> Option<Duration> {
    let modified = file.symlink_metadata().ok()?.modified().ok()?;
    Some(modified.elapsed().unwrap_or_default())
}

/// How often an `exec` tells the node that it still runs.
pub const RENEW_EVERY: Duration = Duration::from_secs(2);
/// A reservation lasts a day longer than a path stays in a queue.
const RESERVATION_TTL: Duration = Duration::from_hours(8 * 24);
/// An `exec` that is silent for this long has ended.
const RUNNING_TTL: Duration = RENEW_EVERY.saturating_mul(3);
/// The limit on reservations and running commands together. Any user of the machine can have the node add them.
const FILES_MAX: usize = 50_000;
const ANNOUNCED_FILE: &str = "exec";
const RUNNING_DIR: &str = "running";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservations_beyond_the_limit_are_refused_until_others_expire() {
        let queue = tempfile::tempdir().unwrap();
        let reservations = ExecReservations::of_queue(queue.path());
        let paths: Vec<StorePath> = (0..FILES_MAX)
            .map(|number| format!("{number:032}-a.drv").parse().unwrap())
            .collect();
        let (first, rest) = paths.split_at(10);
        reservations.renew(1, first, true).unwrap();
        let refused = reservations.renew(2, rest, false).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::QuotaExceeded);
        assert!(reservations.contains(&first[0]) && !reservations.contains(&rest[0]));

        for (file, _) in files(&reservations.0) {
            File::open(file)
                .unwrap()
                .set_modified(SystemTime::UNIX_EPOCH)
                .unwrap();
        }
        // One name many times needs the same capacity, and makes only one file.
        reservations
            .renew(2, &vec![rest[0].clone(); rest.len()], false)
            .unwrap();
        assert!(reservations.contains(&rest[0]));
    }
}
