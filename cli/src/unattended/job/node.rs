//! Starts the temporary node of a CI job, and directs commands to it. If root runs it, other users cannot read its
//! admin token. They get its status from the guest socket, which needs none, and its caches over HTTP.

use std::ffi::OsStr;
use std::time::{Duration, Instant};

use attic_node_core::config::data_dir::DataDir;
use rustix::process::geteuid;
use tokio::time::sleep;

use crate::client::{Client, RetryPolicy};
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::machine::proxy;
use crate::nix_conf::node_url;
use crate::ui::Ui;
use crate::unattended::job::{CiJob, is_readable};
use crate::unattended::job_dir::JobDir;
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
            let proxies = proxy::inherited_variables();
            // The machine may have a node of its own, so this one takes free ports, for members and for HTTP.
            let mut variables = vec![("ATTIC_NODE_MESH_LISTEN", OsStr::new("[::]:0"))];
            if geteuid().is_root() {
                variables.push(("ATTIC_NODE_HTTP_GUEST_SOCKET", socket.as_os_str()));
            }
            for (name, value) in &proxies {
                variables.push((name.as_str(), OsStr::new(value)));
            }
            let words = ["up", "--listen", "127.0.0.1:0"];
            node.start(&self.global_args(), &words, &variables)?;
        }
        let context = self.context(ui);
        let started = Instant::now();
        while node.is_running() && started.elapsed() < START_MAX {
            // The node is ready once it accepts the admin token that it writes at its start.
            if let Ok(client) = context.client()
                && let Ok(about) = client.with_retries(RetryPolicy::NONE).about().await
                && about.admin
            {
                return Ok(client);
            }
            sleep(Duration::from_millis(5)).await;
        }
        let log = node.log();
        let message = format!("the job's node did not start: {}", log.trim());
        Err(CliError::Incomplete(message))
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

/// Redirects `given` to the CI job's node if the command is a step of that job, or if no other node runs. Options that
/// select a node always win.
pub(crate) async fn for_ci_job(given: Context, access: RequiredAccess) -> Context {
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
    // A command outside the job, or one that changes a cache, stays with the machine's own node if that responds.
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
        // A data directory that does not exist keeps the client from using the token of this or another node.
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
