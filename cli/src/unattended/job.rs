//! The state of a CI job, which is all in files: its processes may be ended between any two steps.
//!
//! ```text
//! job.json      the job; anybody can read it, and it has no secret
//! token ca.pem  for the endpoint
//! node/         the data of the job's own node
//! claims/       see `Claims`
//! runs/         its builds, and those that earlier jobs could not push
//! failed/       a file for each job that has ended without all of its pushes
//! ```

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use attic_node_core::sys::data_dir::DataDir;
use attic_store::CacheName;
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::args::GlobalArgs;
use crate::args::flags::SendArgs;
use crate::client::{Client, RetryPolicy};
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::files;
use crate::machine::conf::sudo_user;
use crate::machine::service::home_of;
use crate::nix::built::Mark;
use crate::nix_conf::node_url;
use crate::path_filter::FilterArgs;
use crate::queue::backlog::KEPT_MAX;
use crate::queue::claims::ExecClaims;
use crate::ui::Ui;
use crate::unattended::process::Background;
use crate::unattended::run::{Run, state_home};
use crate::unattended::runner::Identity;

#[derive(Serialize, Deserialize)]
pub(crate) struct Job {
    #[serde(skip)]
    pub(crate) dir: JobDir,
    pub(crate) cache: CacheName,
    /// `None` for the job's own node.
    pub(crate) endpoint: Option<String>,
    /// Set if the token was exchanged for the job's identity.
    pub(crate) audience: Option<String>,
    /// The substituter, once it is in nix.conf.
    pub(crate) url: Option<String>,
    #[serde(default)]
    pub(crate) identity: Identity,
    /// The state of Nix's store at the start. Released versions wrote none.
    pub(crate) mark: Option<Mark>,
    /// The place of its [`Run`] in the directory.
    #[serde(default = "queue_of_released_versions")]
    pub(crate) run: PathBuf,
    #[serde(default)]
    pub(crate) is_read_only: bool,
    #[serde(default)]
    pub(crate) filter: FilterArgs,
}

fn queue_of_released_versions() -> PathBuf {
    "queue".into()
}

/// The directory of root's jobs, or of those of a user who owns the Nix store.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct JobDir(PathBuf);

impl JobDir {
    pub(crate) fn own() -> Option<JobDir> {
        if geteuid().is_root() {
            return Some(JobDir(OF_ROOT.into()));
        }
        Some(JobDir(state_home()?.join("ci")))
    }

    /// All in which a job that concerns this user may be, with or without sudo.
    pub(crate) fn all() -> Vec<JobDir> {
        let mut all: Vec<JobDir> = JobDir::own().into_iter().collect();
        all.push(JobDir(OF_ROOT.into()));
        all.dedup();
        let home = sudo_user().and_then(|user| home_of(&user));
        all.extend(home.map(|home| JobDir(home.join(".local/state/attic-node/ci"))));
        all
    }

    pub(crate) fn create(&self) -> Result<()> {
        let created = fs::create_dir_all(&self.0)
            .and_then(|()| fs::set_permissions(&self.0, Permissions::from_mode(0o755)));
        created.map_err(CliError::file("create", &self.0))
    }

    pub(crate) fn job(&self) -> Result<Option<Job>> {
        let file = self.0.join(JOB);
        let Some(saved) = files::read(&file).map_err(CliError::file("read", &file))? else {
            return Ok(None);
        };
        let job = serde_json::from_slice(&saved).map_err(io::Error::from);
        Ok(Some(Job {
            dir: self.clone(),
            ..job.map_err(CliError::file("read", &file))?
        }))
    }

    pub(crate) fn runs(&self) -> PathBuf {
        self.0.join("runs")
    }

    pub(crate) fn claims(&self) -> ExecClaims {
        ExecClaims(self.0.join("claims"))
    }

    /// Records why a job has not pushed all, for each later `ci finish` of it; `None` forgets that.
    pub(crate) fn set_failure(&self, job: &Identity, reason: Option<&str>) -> Result<()> {
        let file = self.failure_file(job);
        let Some(reason) = reason else {
            let _ = fs::remove_file(file);
            return Ok(());
        };
        files::write(&file, reason.as_bytes(), 0o600).map_err(CliError::file("write", &file))
    }

    pub(crate) fn failure(&self, job: &Identity) -> Option<String> {
        fs::read_to_string(self.failure_file(job)).ok()
    }

    fn failure_file(&self, job: &Identity) -> PathBuf {
        let name = blake3::hash(job.job.as_bytes()).to_hex();
        self.0.join("failed").join(&name[..32])
    }

    /// Removes old records, and the directories that are empty.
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

impl Job {
    /// Makes it the machine's job. Returns false if there is one already.
    pub(crate) fn register(&self) -> Result<bool> {
        let file = self.file(JOB);
        let write = || {
            let mut draft = tempfile::NamedTempFile::new_in(&self.dir.0)?;
            draft.write_all(self.to_json().as_bytes())?;
            draft
                .as_file()
                .set_permissions(Permissions::from_mode(0o644))?;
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

    /// Deletes all of the job but its run. The record goes last, so that a kill leaves no credential
    /// that the next job would not find.
    pub(crate) fn delete(&self) -> Result<()> {
        let entries = fs::read_dir(&self.dir.0).map_err(CliError::file("read", &self.dir.0))?;
        for entry in entries.flatten() {
            let path = entry.path();
            let removed = match entry.file_name().to_str() {
                Some(JOB | "runs" | "failed") => Ok(()),
                _ if path.is_dir() => fs::remove_dir_all(&path),
                _ => fs::remove_file(&path),
            };
            removed.map_err(CliError::file("remove", &path))?;
        }
        fs::remove_file(self.file(JOB)).map_err(CliError::file("remove", self.file(JOB)))
    }

    pub(crate) fn run(&self) -> Run {
        Run::at(&self.dir.0.join(&self.run))
    }

    pub(crate) fn send_args(&self) -> SendArgs {
        SendArgs {
            filter: self.filter.clone(),
            ..SendArgs::default()
        }
    }

    pub(crate) fn has_node(&self) -> bool {
        self.endpoint.is_none()
    }

    pub(crate) fn node(&self) -> Background {
        Background(self.file("node"))
    }

    pub(crate) fn pusher(&self) -> Background {
        Background(self.file("pusher"))
    }

    pub(crate) fn token_file(&self) -> PathBuf {
        self.file("token")
    }

    pub(crate) fn ca_file(&self) -> PathBuf {
        self.file("ca.pem")
    }

    pub(crate) fn record(&self) -> PathBuf {
        self.file(JOB)
    }

    fn file(&self, name: &str) -> PathBuf {
        self.dir.0.join(name)
    }

    /// Options that make a command a client of the job's node or endpoint, and nothing else.
    pub(crate) fn global_args(&self) -> GlobalArgs {
        GlobalArgs {
            config: Some("/dev/null".into()),
            data_dir: Some(self.file("node")),
            endpoint: self.endpoint.clone(),
            token_file: Some(self.token_file()).filter(|file| is_readable(file)),
            ca_file: Some(self.ca_file()).filter(|file| file.exists()),
        }
    }

    pub(crate) fn context(&self, ui: &Ui) -> Context {
        Context::new(&self.global_args(), ui.clone()).ignoring_token_variable()
    }

    /// Starts the job's node unless it is running, and waits for it.
    pub(crate) async fn start_node(&self, ui: &Ui) -> Result<Client> {
        let node = self.node();
        if !node.is_running() {
            let socket = self.file(GUEST_SOCKET);
            // The machine may have a node of its own.
            let mut variables = vec![("ATTIC_NODE_MESH_LISTEN", OsStr::new("[::]:0"))];
            if geteuid().is_root() {
                variables.push(("ATTIC_NODE_HTTP_GUEST_SOCKET", socket.as_os_str()));
            }
            node.start(
                &self.global_args(),
                &["up", "--listen", "127.0.0.1:0"],
                &variables,
            )?;
        }
        let context = self.context(ui);
        let started = Instant::now();
        while node.is_running() && started.elapsed() < START_MAX {
            if let Ok(client) = context.client()
                && client
                    .with_retries(RetryPolicy::NONE)
                    .about()
                    .await
                    .is_ok_and(|about| about.admin)
            {
                return Ok(client);
            }
            sleep(Duration::from_millis(20)).await;
        }
        let log = node.log();
        Err(CliError::Incomplete(format!(
            "the job's node did not start: {}",
            log.trim()
        )))
    }
}

/// What a command wants to see of a node. Without the admin token, these need different addresses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Status,
    Caches,
    /// To change a cache. The machine's own node comes first, and a given token is never replaced.
    Changes,
}

/// The context of the job's node for a step of a job, and for anybody if no other node runs.
pub(crate) async fn of_job(given: Context, access: Access) -> Context {
    let args = given.global_args();
    if args.endpoint.is_some() || args.data_dir.is_some() || args.config.is_some() {
        return given;
    }
    if access == Access::Changes && given.has_named_token() {
        return given;
    }
    let Some(job) = JobDir::all().iter().find_map(|dir| dir.job().ok()?) else {
        return given;
    };
    let is_step = !job.identity.job.is_empty() && job.identity.job == Identity::find().job;
    if (!is_step || access == Access::Changes)
        && let Ok(client) = given.client()
        && client.with_retries(RetryPolicy::NONE).about().await.is_ok()
    {
        return given;
    }
    given.ui.note(format_args!(
        "Asking the node of the CI job that uses \"{}\", until `attic-node ci finish`",
        job.cache
    ));
    let mut args = job.global_args();
    if job.has_node() && !is_readable(&DataDir::new(job.file("node")).admin_token()) {
        args.data_dir = Some(job.file("no-data"));
        args.endpoint = match access {
            Access::Status => Some(format!("unix:{}", job.file(GUEST_SOCKET).display())),
            Access::Caches | Access::Changes => {
                job.url.as_deref().map(|url| node_url(url).to_owned())
            }
        };
    }
    Context::new(&args, given.ui).ignoring_token_variable()
}

fn is_readable(file: &Path) -> bool {
    fs::File::open(file).is_ok()
}

const OF_ROOT: &str = "/var/lib/attic-node-ci";
const JOB: &str = "job.json";
const GUEST_SOCKET: &str = "guest.sock";
const START_MAX: Duration = Duration::from_secs(60);
