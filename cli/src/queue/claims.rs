//! The builds of an `exec`, which a CI job that runs at the same time leaves to it.
//!
//! For as long as it runs, the job has a directory in which any user can make files. `exec` makes an
//! empty one for each path that it has queued, and one at its start.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use attic_store::StorePath;
use tokio::time::sleep;

#[derive(Clone, Debug)]
pub(crate) struct ExecClaims(pub(crate) PathBuf);

impl ExecClaims {
    pub(crate) fn create(&self) -> io::Result<()> {
        fs::create_dir_all(&self.0)?;
        fs::set_permissions(&self.0, Permissions::from_mode(0o1733))
    }

    /// Tells the job that claims may follow. Does nothing without a job.
    pub(crate) fn announce(&self) {
        let _ = File::create_new(self.0.join(ANNOUNCED));
    }

    /// Does nothing without a job.
    pub(crate) fn add(&self, path: &StorePath) {
        let _ = File::create_new(self.0.join(path.to_string()));
    }

    pub(crate) fn contains(&self, path: &StorePath) -> bool {
        self.0.join(path.to_string()).symlink_metadata().is_ok()
    }

    /// The job's hook hears of a build a moment before `exec` does.
    pub(crate) async fn await_latest(&self) {
        if self.0.join(ANNOUNCED).symlink_metadata().is_ok() {
            sleep(Duration::from_secs(2)).await;
        }
    }
}

const ANNOUNCED: &str = "exec";
