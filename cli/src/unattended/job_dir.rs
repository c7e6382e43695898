//! The directory in which `ci start` keeps the state of a CI job, and what stays in it from one job to the next: the
//! queues of unpushed builds (`runs`), and the reasons why jobs have failed to push (`failed`).

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use attic_node_core::auto_push::queue::reservations::ExecReservations;
use rustix::process::geteuid;

use crate::exit::{CliError, Result};
use crate::files;
use crate::files::state_home;
use crate::machine::conf::sudo_user;
use crate::machine::service::home_of;
use crate::push::pushed_privately::PrivatePushRecords;
use crate::queue::backlog::KEPT_MAX;
use crate::unattended::runner::JobIdentity;

/// A directory of jobs. Root has one, and so does a user who owns the Nix store and therefore needs no sudo.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct JobDir(pub(super) PathBuf);

impl JobDir {
    pub(crate) fn own() -> Option<Self> {
        if geteuid().is_root() {
            return Some(Self(ROOT_JOB_DIR.into()));
        }
        Some(Self(state_home()?.join("ci")))
    }

    /// The directories that may contain this user's jobs: their own, root's, and the sudo caller's.
    pub(crate) fn all() -> Vec<Self> {
        let mut all: Vec<Self> = Self::own().into_iter().collect();
        all.push(Self(ROOT_JOB_DIR.into()));
        all.dedup();
        let home = sudo_user().and_then(|user| home_of(&user));
        all.extend(home.map(|home| Self(home.join(".local/state/attic-node/ci"))));
        all
    }

    pub(crate) fn create(&self) -> Result<()> {
        let created = fs::create_dir_all(&self.0)
            .and_then(|()| fs::set_permissions(&self.0, Permissions::from_mode(0o755)));
        created.map_err(CliError::file("create", &self.0))
    }

    pub(crate) fn runs(&self) -> PathBuf {
        self.0.join("runs")
    }

    pub(crate) fn private_pushes(&self) -> PrivatePushRecords {
        PrivatePushRecords::in_dir(&self.0)
    }

    /// The builds that an `exec` inside the job has reserved, which the job must skip.
    pub(crate) fn reservations(&self) -> ExecReservations {
        ExecReservations(self.0.join("claims"))
    }

    /// Records why a job has not pushed everything, for each later `ci finish` of it. `None` clears the record.
    pub(crate) fn set_failure(&self, job: &JobIdentity, reason: Option<&str>) -> Result<()> {
        let file = self.failure_file(job);
        let Some(reason) = reason else {
            let _ = fs::remove_file(file);
            return Ok(());
        };
        files::write(&file, reason.as_bytes(), 0o600).map_err(CliError::file("write", &file))
    }

    pub(crate) fn failure(&self, job: &JobIdentity) -> Option<String> {
        fs::read_to_string(self.failure_file(job)).ok()
    }

    fn failure_file(&self, job: &JobIdentity) -> PathBuf {
        let name = blake3::hash(job.job.as_bytes()).to_hex();
        self.0.join("failed").join(&name[..32])
    }

    /// Removes the failure records that are older than a week, and the directories that are empty.
    pub(crate) fn tidy(&self) {
        let failed = self.0.join("failed");
        for file in fs::read_dir(&failed).into_iter().flatten().flatten() {
            let modified = file.metadata().and_then(|file| file.modified());
            let age = modified.ok().and_then(|time| time.elapsed().ok());
            if age.is_some_and(|age| age.as_secs() > KEPT_MAX) {
                let _ = fs::remove_file(file.path());
            }
        }
        for dir in [&failed, &self.runs(), &self.0] {
            let _ = fs::remove_dir(dir);
        }
    }
}

const ROOT_JOB_DIR: &str = "/var/lib/attic-node-ci";
