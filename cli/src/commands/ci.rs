//! `ci start` and `ci finish`, between which the steps of a job run.
//!
//! They need no service manager, as jobs often run in containers.

use std::path::Path;
use std::time::{Duration, Instant};
use std::{env, fs};

use attic_node_core::api::{JoinRequest, ticket_cluster};
use attic_node_core::pasted;
use attic_node_core::sys::data_dir::DataDir;
use attic_store::CacheName;
use rustix::process::geteuid;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use self::identity::identity_token;
use self::process::Background;
use crate::args::flags::SendArgs;
use crate::args::unattended::CiVerb;
use crate::args::{Expiry, GlobalArgs};
use crate::client::Client;
use crate::commands::queue::drain;
use crate::commands::sending::check_cache;
use crate::commands::signals::interruptible;
use crate::commands::{join, leave};
use crate::context::Context;
use crate::exit::{CliError, Result, fail_with};
use crate::files;
use crate::machine::apply::Restart;
use crate::machine::caches::substituter;
use crate::machine::changes::Changes;
use crate::machine::conf::{ConfFile, Scope, SystemConf};
use crate::machine::hook::{self, Hook};
use crate::machine::{Machine, token};
use crate::queue::Queue;
use crate::ticket;

mod identity;
mod process;

pub(super) async fn run(context: &Context, verb: CiVerb) -> Result<()> {
    fail_with(
        (!geteuid().is_root())
            .then_some("this changes nix.conf: run it with sudo, or use `attic-node exec`"),
    )?;
    let changes = Changes::as_root(&context.ui, false)?;
    let SystemConf::File(conf) = SystemConf::find() else {
        return fail_with([
            "this system's nix.conf cannot be edited: run the build with `attic-node exec`",
        ]);
    };
    match verb {
        CiVerb::Start { cache, audience } => start(context, &changes, &conf, cache, audience).await,
        CiVerb::Finish { timeout } => finish(&changes, &conf, timeout).await,
    }
}

/// What `ci finish` needs to know.
#[derive(Serialize, Deserialize)]
struct Job {
    cache: CacheName,
    /// `None` for the job's own node.
    endpoint: Option<String>,
    /// Set if the token was exchanged for the job's identity.
    audience: Option<String>,
    /// The substituter, once it is in nix.conf.
    url: Option<String>,
}

async fn start(
    context: &Context,
    changes: &Changes<'_>,
    conf: &ConfFile,
    cache: CacheName,
    audience: Option<String>,
) -> Result<()> {
    let ticket = env::var("ATTIC_NODE_TICKET")
        .ok()
        .filter(|it| !it.trim().is_empty());
    let ticket = ticket.map(|it| ticket::read(&it)).transpose()?;
    let endpoint = context.named_endpoint()?.map(|it| it.to_string());
    match (&ticket, &endpoint) {
        (Some(ticket), None) => drop(ticket_cluster(ticket).map_err(CliError::Ticket)?),
        (None, Some(_)) => {}
        _ => {
            return Err(CliError::Usage(
                "set either ATTIC_NODE_TICKET, to a ticket from `attic-node invite --write CACHE --open`, or --endpoint, to the URL of a node".to_owned(),
            ));
        }
    }
    fail_with(
        Path::new(JOB)
            .exists()
            .then_some("a job has started on this machine: end it with `attic-node ci finish`"),
    )?;
    hook::refuse_other()?;
    let audience = audience.or(endpoint.clone()).filter(|_| ticket.is_none());
    let mut job = Job {
        cache,
        endpoint,
        audience,
        url: None,
    };
    job.save()?;
    let started = interruptible(set_up(context, changes, conf, &mut job, ticket)).await;
    if started.is_err() {
        take_down(changes, conf, &job)
            .await
            .unwrap_or_else(|error| changes.ui.fail(&error));
    }
    started
}

async fn set_up(
    given: &Context,
    changes: &Changes<'_>,
    conf: &ConfFile,
    job: &mut Job,
    ticket: Option<String>,
) -> Result<()> {
    if let Some(file) = &given.global_args().ca_file {
        fs::copy(file, CA_FILE).map_err(CliError::file("read", file))?;
    }
    let (context, own) = (
        job.context(changes),
        given
            .has_named_token()
            .then(|| given.client())
            .transpose()?,
    );
    let named_token = own.as_ref().and_then(Client::token_text);
    match (ticket, named_token) {
        (Some(ticket), _) => {
            join::for_install(
                changes.ui,
                &start_node(&context).await?,
                &JoinRequest {
                    ticket,
                    temporary: true,
                },
            )
            .await?;
        }
        (None, Some(token)) => {
            job.audience = None;
            write(TOKEN, token)?;
        }
        (None, None) => job.exchange_identity(changes).await?,
    }
    check_cache(&context, &job.cache)
        .await
        .map_err(|error| error.of_push_to(&job.cache))?;
    let client = context.client()?;
    let cache = client.cache(&job.cache).await?;
    let substituter = substituter(client.endpoint(), &cache)
        .ok_or_else(|| CliError::Usage("Nix needs an http or https endpoint".to_owned()))?;
    job.url = Some(substituter.url.clone());
    job.save()?;
    let machine = Machine::lock(*changes, Scope::System(conf.clone()))?;
    let mut wanted = machine.setup();
    if !cache.public {
        token::lend(&client, &mut wanted, &job.cache)?;
    }
    let program = env::current_exe().map_err(CliError::file("find", "this program"))?;
    wanted.job_hook = Hook::running(hook::script(&program, QUEUE.as_ref(), None));
    wanted.job_cache = Some(substituter);
    machine.apply(&wanted, Restart::AfterBuilds)?;
    PUSHER.start(
        &job.global_args(),
        &["queue", "run", job.cache.as_str(), "--queue", QUEUE],
    )?;
    changes.ui.note(format_args!(
        "✅ Nix uses \"{}\" and pushes each build to it, until `attic-node ci finish`",
        job.cache
    ));
    Ok(())
}

async fn start_node(context: &Context) -> Result<Client> {
    let started = Instant::now();
    NODE.start(context.global_args(), &["up", "--listen", "127.0.0.1:0"])?;
    while NODE.is_running() && started.elapsed() < START_MAX {
        if let Ok(client) = context.client()
            && client.about().await.is_ok_and(|about| about.admin)
        {
            return Ok(client);
        }
        sleep(Duration::from_millis(50)).await;
    }
    Err(CliError::Incomplete(format!(
        "the job's node did not start: {}",
        NODE.log().trim()
    )))
}

async fn finish(changes: &Changes<'_>, conf: &ConfFile, timeout: Expiry) -> Result<()> {
    let Some(saved) = files::read(JOB.as_ref()).map_err(CliError::file("read", JOB))? else {
        changes.ui.note("No job has started on this machine.");
        return Ok(());
    };
    let job: Job = serde_json::from_slice(&saved)
        .map_err(|error| CliError::file("read", JOB)(error.into()))?;
    PUSHER.stop().await;
    let pushed = interruptible(async {
        // An exchanged token lasts for an hour. It may still be good if this fails.
        job.exchange_identity(changes)
            .await
            .unwrap_or_else(|error| changes.ui.warn(error));
        let context = job.context(changes);
        drain(
            &context,
            &job.cache,
            &Queue::new(QUEUE),
            &SendArgs::default(),
            timeout,
        )
        .await?;
        if job.endpoint.is_none() {
            wait_for_member(
                &context,
                Duration::from_secs(timeout.seconds()).min(MEMBER_WAIT_MAX),
            )
            .await?;
        }
        Ok(())
    });
    let pushed = pushed.await;
    let ended = take_down(changes, conf, &job).await;
    pushed.and(ended)
}

/// The job's node is about to be deleted, so its builds need a member, which may be restarting.
async fn wait_for_member(context: &Context, limit: Duration) -> Result<()> {
    let (client, started, mut waiting) = (context.client()?, Instant::now(), None);
    while client.cluster().await?.connected == 0 && started.elapsed() < limit {
        waiting.get_or_insert_with(|| {
            context
                .ui
                .wait("Waiting for a member that takes the builds")
        });
        sleep(Duration::from_millis(250)).await;
    }
    Ok(())
}

/// Undoes as much of `set_up` as was done.
async fn take_down(changes: &Changes<'_>, conf: &ConfFile, job: &Job) -> Result<()> {
    let client = job.context(changes).client();
    let machine = Machine::lock(*changes, Scope::System(conf.clone()))?;
    let mut wanted = machine.setup();
    wanted.end_job();
    machine.apply(&wanted, Restart::AfterBuilds)?;
    PUSHER.stop().await;
    let mut only_here = 0;
    if let (None, Ok(client)) = (&job.endpoint, client)
        && let Ok(cluster) = client.cluster().await
    {
        let reply = client.leave(false).await?;
        leave::show(changes.ui, &cluster.name, &reply);
        only_here = reply.only_here;
    }
    NODE.stop().await;
    fs::remove_dir_all(DIR).map_err(CliError::file("remove", DIR))?;
    fail_with(
        (only_here > 0)
            .then_some("some paths have reached no member: check that one is up while jobs end"),
    )
}

impl Job {
    fn save(&self) -> Result<()> {
        write(JOB, &serde_json::json!(self).to_string())
    }

    /// Options that make a command a client of the job's node or endpoint, and nothing else.
    fn global_args(&self) -> GlobalArgs {
        GlobalArgs {
            config: Some("/dev/null".into()),
            data_dir: Some(DATA_DIR.into()),
            endpoint: self.endpoint.clone(),
            token_file: Some(
                self.endpoint
                    .as_ref()
                    .map_or(DataDir::new(DATA_DIR).admin_token(), |_| TOKEN.into()),
            ),
            ca_file: Path::new(CA_FILE).exists().then(|| CA_FILE.into()),
        }
    }

    fn context(&self, changes: &Changes) -> Context {
        Context::new(&self.global_args(), changes.ui.clone())
    }

    async fn exchange_identity(&self, changes: &Changes<'_>) -> Result<()> {
        let Some(audience) = &self.audience else {
            return Ok(());
        };
        let identity = pasted::token(&identity_token(audience).await?);
        let anonymous = GlobalArgs {
            token_file: None,
            ..self.global_args()
        };
        let client = Context::new(&anonymous, changes.ui.clone()).client()?;
        write(TOKEN, &client.exchange_token(identity).await?.token)
    }
}

fn write(file: &str, text: &str) -> Result<()> {
    files::write_secret(file.as_ref(), text.as_bytes(), files::Readers::Owner)
        .map_err(CliError::file("write", file))
}

const DIR: &str = "/var/lib/attic-node-ci";
const JOB: &str = "/var/lib/attic-node-ci/job.json";
const TOKEN: &str = "/var/lib/attic-node-ci/token";
const CA_FILE: &str = "/var/lib/attic-node-ci/ca.pem";
const QUEUE: &str = "/var/lib/attic-node-ci/queue";
const DATA_DIR: &str = "/var/lib/attic-node-ci/node";
const NODE: Background = Background("/var/lib/attic-node-ci/node");
const PUSHER: Background = Background("/var/lib/attic-node-ci/pusher");
const START_MAX: Duration = Duration::from_secs(60);
const MEMBER_WAIT_MAX: Duration = Duration::from_secs(300);
