//! The state of a CI job between `ci start` and `ci finish`. It is all in files, since its processes may be killed. A
//! job pushes its builds through a temporary node of its own, or to the endpoint of an existing node.
//!
//! ```text
//! job.json      the job; anybody can read it, and it has no secret
//! token ca.pem  for the endpoint
//! node/         the data of the job's own node
//! claims/       the builds that an `attic-node exec` in the job has reserved, to push them itself
//! runs/         queues (*runs*) of its builds, and of those that earlier jobs could not push
//! failed/       a file for each job that has ended without all of its pushes
//! pushed-privately/  the paths that jobs have pushed to private caches
//! ```

use std::fs::{self, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use attic_node_core::auto_push::policy::attributes::PushTrigger;
use attic_store::CacheName;
use serde::{Deserialize, Serialize};

use crate::args::GlobalArgs;
use crate::args::flags::CommonPushArgs;
use crate::exit::{CliError, Result};
use crate::files;
use crate::nix::built::StoreMark;
use crate::path_filter::FilterArgs;
use crate::push::pushed_privately;
use crate::sending::new_observer;
use crate::ui::Ui;
use crate::unattended::job_dir::JobDir;
use crate::unattended::process::BackgroundProcess;
use crate::unattended::pusher::BatchPusher;
use crate::unattended::run::PerRunQueues;
use crate::unattended::runner::JobIdentity;

pub(crate) mod node;

#[derive(Serialize, Deserialize)]
pub(crate) struct CiJob {
    #[serde(skip)]
    pub(crate) dir: JobDir,
    pub(crate) cache: CacheName,
    /// The URL of the node to push to. `None` if the job has its own node.
    pub(crate) endpoint: Option<String>,
    /// The OIDC audience, if the job's token was obtained in exchange for an identity token of the CI service.
    pub(crate) audience: Option<String>,
    /// The URL of the first cache that the job has added to nix.conf, once it has.
    pub(crate) url: Option<String>,
    #[serde(default)]
    pub(crate) identity: JobIdentity,
    /// The state of Nix's store at the start, from which later builds are found. Older versions did not write it.
    pub(crate) mark: Option<StoreMark>,
    /// The path of its [`PerRunQueues`], relative to the job's directory. Older versions always used `queue`.
    #[serde(default = "queue_of_released_versions")]
    pub(crate) run: PathBuf,
    /// Whether the job only fetches from the cache, and pushes nothing.
    #[serde(default)]
    pub(crate) is_read_only: bool,
    #[serde(default)]
    pub(crate) filter: FilterArgs,
}

fn queue_of_released_versions() -> PathBuf {
    "queue".into()
}

impl JobDir {
    pub(crate) fn job(&self) -> Result<Option<CiJob>> {
        let file = self.0.join(JOB);
        let Some(saved) = files::read(&file).map_err(CliError::file("read", &file))? else {
            return Ok(None);
        };
        let job = serde_json::from_slice(&saved).map_err(io::Error::from);
        Ok(Some(CiJob {
            dir: self.clone(),
            ..job.map_err(CliError::file("read", &file))?
        }))
    }
}

impl CiJob {
    /// Makes this the machine's job. Returns false if there is one already.
    pub(crate) fn register(&self) -> Result<bool> {
        let file = self.file(JOB);
        let write = || {
            let mut draft = tempfile::NamedTempFile::new_in(&self.dir.0)?;
            draft.write_all(self.to_json().as_bytes())?;
            let readable = Permissions::from_mode(0o644);
            draft.as_file().set_permissions(readable)?;
            draft.as_file().sync_all()?;
            io::Result::Ok(draft.persist_noclobber(&file)?)
        };
        match write() {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
            Err(error) => Err(CliError::file("write", &file)(error)),
        }
    }

    pub(crate) fn save(&self) -> Result<()> {
        let file = self.file(JOB);
        files::write(&file, self.to_json().as_bytes(), 0o644)
            .map_err(CliError::file("write", &file))
    }

    fn to_json(&self) -> String {
        serde_json::json!(self).to_string()
    }

    /// Deletes all files of the job except those that outlast it. `job.json` goes last, so that a
    /// kill leaves no credential that the next job would not find.
    pub(crate) fn delete(&self) -> Result<()> {
        let entries = fs::read_dir(&self.dir.0).map_err(CliError::file("read", &self.dir.0))?;
        for entry in entries.flatten() {
            let path = entry.path();
            let removed = match entry.file_name().to_str() {
                Some(JOB | "runs" | "failed" | pushed_privately::DIR) => Ok(()),
                _ if path.is_dir() => fs::remove_dir_all(&path),
                _ => fs::remove_file(&path),
            };
            removed.map_err(CliError::file("remove", &path))?;
        }
        fs::remove_file(self.file(JOB)).map_err(CliError::file("remove", self.file(JOB)))
    }

    pub(crate) fn run(&self) -> PerRunQueues {
        PerRunQueues::at(&self.dir.0.join(&self.run))
    }

    /// Creates the uploader for the job's queue, which prints text and not JSON.
    pub(crate) fn batch_pusher(&self, ui: &Ui, lists_failures: bool) -> Result<BatchPusher> {
        let args = CommonPushArgs {
            filter: self.filter.clone(),
            ..CommonPushArgs::default()
        };
        let context = self.context(ui);
        let observer = new_observer(ui, false, lists_failures);
        let mut pusher = BatchPusher::new(&context, &self.cache, args, PushTrigger::Job, observer)?;
        pusher.evaluator.reservations = Some(self.dir.reservations());
        pusher.evaluator.job_start = self.mark;
        pusher.private_pushes = Some(self.dir.private_pushes());
        self.run().attach(&mut pusher);
        Ok(pusher)
    }

    pub(crate) fn has_node(&self) -> bool {
        self.endpoint.is_none()
    }

    pub(crate) fn node(&self) -> BackgroundProcess {
        BackgroundProcess(self.file("node"))
    }

    pub(crate) fn pusher(&self) -> BackgroundProcess {
        BackgroundProcess(self.file("pusher"))
    }

    pub(crate) fn token_file(&self) -> PathBuf {
        self.file("token")
    }

    pub(crate) fn ca_file(&self) -> PathBuf {
        self.file("ca.pem")
    }

    pub(crate) fn record_file(&self) -> PathBuf {
        self.file(JOB)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.0.join(name)
    }

    /// Returns options that make a command use the job's node or endpoint, and none of the machine's configuration.
    pub(crate) fn global_args(&self) -> GlobalArgs {
        GlobalArgs {
            config: Some("/dev/null".into()),
            data_dir: Some(self.file("node")),
            endpoint: self.endpoint.clone(),
            token_file: Some(self.token_file()).filter(|file| is_readable(file)),
            ca_file: Some(self.ca_file()).filter(|file| file.exists()),
        }
    }
}

fn is_readable(file: &Path) -> bool {
    fs::File::open(file).is_ok()
}

const JOB: &str = "job.json";
