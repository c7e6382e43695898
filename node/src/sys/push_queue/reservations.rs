//! The builds of an `exec`, which another pusher on the machine leaves to it.
//!
//! A reservation is an empty file, named after a path or a derivation. For as long as a CI job runs, it has
//! a directory in which any user can make them. In the service's queue, the node makes them for `exec`.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use attic_store::StorePath;
use tokio::time::sleep;

/// The directory of the reservations.
#[derive(Clone, Debug)]
pub struct ExecReservations(pub PathBuf);

impl ExecReservations {
    /// The reservations that the worker of a queue honours.
    pub fn of_queue(queue: &Path) -> ExecReservations {
        ExecReservations(queue.join("reservations"))
    }

    /// Makes the directory of a job.
    pub fn create(&self) -> io::Result<()> {
        fs::create_dir_all(&self.0)?;
        fs::set_permissions(&self.0, Permissions::from_mode(0o1733))
    }

    /// Tells the job that reservations may follow. Does nothing without a job.
    pub fn announce(&self) {
        let _ = File::create_new(self.0.join(ANNOUNCED));
    }

    /// Does nothing without a job.
    pub fn add(&self, path: &StorePath) {
        let _ = File::create_new(self.0.join(path.to_string()));
    }

    /// Adds the reservations of the `exec` with this id, and notes whether it still runs. Blocks.
    pub(crate) fn renew(&self, exec: u64, paths: &[StorePath], is_over: bool) -> io::Result<()> {
        let running = self.0.join(RUNNING);
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&running)?;
        let touch = |file: PathBuf| File::create(file)?.set_modified(SystemTime::now());
        for path in paths {
            touch(self.0.join(path.to_string()))?;
        }
        let sign = running.join(exec.to_string());
        touch(sign.clone())?;
        if is_over {
            fs::remove_file(sign)?;
            for (file, age) in files(&self.0).chain(files(&running)) {
                if age > RESERVATIONS_LAST {
                    // Another request may have been faster.
                    let _ = fs::remove_file(file);
                }
            }
        }
        Ok(())
    }

    /// Whether a path or derivation is reserved.
    pub fn contains(&self, path: &StorePath) -> bool {
        let file = self.0.join(path.to_string());
        age_of(&file).is_some_and(|age| age <= RESERVATIONS_LAST)
    }

    /// Another pusher's hook may hear of a build a moment before `exec` has reserved it.
    pub async fn await_latest(&self) {
        let mut running = files(&self.0.join(RUNNING));
        if age_of(&self.0.join(ANNOUNCED)).is_some()
            || running.any(|(_, age)| age < 3 * RENEW_EVERY)
        {
            sleep(Duration::from_secs(2)).await;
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
/// A day longer than a path stays in a queue.
const RESERVATIONS_LAST: Duration = Duration::from_secs(8 * 86_400);
const ANNOUNCED: &str = "exec";
const RUNNING: &str = "running";
