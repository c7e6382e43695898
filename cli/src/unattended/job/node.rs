//! Starts the node of a CI job, and directs commands to it.

use std::ffi::OsStr;
use std::time::{Duration, Instant};

use attic_node_core::data_dir::DataDir;
use rustix::process::geteuid;
use tokio::time::sleep;

use crate::client::{Client, RetryPolicy};
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::nix_conf::node_url;
use crate::ui::Ui;
use crate::unattended::job::dir::JobDir;
use crate::unattended::job::{CiJob, is_readable};
use crate::unattended::runner::JobIdentity;

impl CiJob {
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

/// The parts of a node that a command needs. Without the admin token, these need different addresses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequiredAccess {
    Status,
    Caches,
    /// Changes to a cache. The machine's own node is preferred, and a given token is never replaced.
    Changes,
}

/// Redirects `given` to the CI job's node if the command is a step of that job, or if no other node runs.
pub(crate) async fn of_job(given: Context, access: RequiredAccess) -> Context {
    let args = given.global_args();
    if args.endpoint.is_some() || args.data_dir.is_some() || args.config.is_some() {
        return given;
    }
    if access == RequiredAccess::Changes && given.has_named_token() {
        return given;
    }
    let Some(job) = JobDir::all().iter().find_map(|dir| dir.job().ok()?) else {
        return given;
    };
    let is_step = !job.identity.job.is_empty() && job.identity.job == JobIdentity::find().job;
    if (!is_step || access == RequiredAccess::Changes)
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
            RequiredAccess::Status => Some(format!("unix:{}", job.file(GUEST_SOCKET).display())),
            RequiredAccess::Caches | RequiredAccess::Changes => {
                job.url.as_deref().map(|url| node_url(url).to_owned())
            }
        };
    }
    Context::new(&args, given.ui).ignoring_token_variable()
}

const GUEST_SOCKET: &str = "guest.sock";
const START_MAX: Duration = Duration::from_secs(60);
