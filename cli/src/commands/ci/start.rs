//! `ci start`: connects a CI job to a cluster or a node, points Nix at the cache, and starts the background pusher.
//!
//! With a ticket, the job starts a temporary node in the cluster. With an endpoint, it uses that remote node. A machine
//! has at most one job at a time.

use std::iter::once;
use std::{env, fs};

use attic_node_core::api::cluster::ticket_may_write;
use attic_node_core::api::{JoinRequest, ticket_cluster};
use attic_store::CacheName;
use rustix::process::geteuid;

use super::settings::JobPullCache;
use super::{finish, identity, settings};
use crate::args::unattended::CiStartArgs;
use crate::client::Client;
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::chain;
use crate::input::ticket;
use crate::machine::caches::substituter;
use crate::machine::conf::sudo_user;
use crate::nix::LocalStore;
use crate::sending::check_cache;
use crate::signals::interruptible;
use crate::steps::joining::{self, JoinOutcome};
use crate::steps::private_builds;
use crate::ui::{Ui, unix_now};
use crate::unattended::job::CiJob;
use crate::unattended::job_dir::JobDir;
use crate::unattended::run::PerRunQueues;
use crate::unattended::runner::JobIdentity;

pub(super) async fn run(context: &Context, dir: &JobDir, args: &CiStartArgs) -> Result<()> {
    let ui = &context.ui;
    let store = LocalStore::system();
    settings::check_allowed(&store, &args.cache).await?;
    let ticket = env::var("ATTIC_NODE_TICKET").unwrap_or_default();
    // A job without its secret has an empty variable, or with `-` an empty standard input.
    let ticket = Some(ticket::read(ticket.trim())?).filter(|ticket| !ticket.is_empty());
    let endpoint = match context.global_args().endpoint.as_deref() {
        None | Some("") => None,
        Some(_) => context.named_endpoint()?.map(|url| url.to_string()),
    };
    let destination = match (&ticket, &endpoint) {
        (Some(ticket), None) => ticket_cluster(ticket)
            .map_err(CliError::Ticket)?
            .to_string(),
        (None, Some(endpoint)) => endpoint.clone(),
        (None, None) if args.allow_read_only => {
            ui.note("This job has neither a ticket nor an endpoint, so it runs without the cache.");
            return Ok(());
        }
        (None, None) => return Err(CliError::Usage(NO_DESTINATION.to_owned())),
        (Some(_), Some(_)) => return Err(CliError::Usage(TWO_DESTINATIONS.to_owned())),
    };
    dir.create()?;
    let user = sudo_user().unwrap_or_default();
    let (run, _lock) =
        PerRunQueues::begin(&dir.runs(), &[&user, &destination, args.cache.as_str()])?;
    let audience = endpoint
        .clone()
        .map(|url| args.audience.clone().unwrap_or(url));
    let mut job = CiJob {
        dir: dir.clone(),
        cache: args.cache.clone(),
        audience,
        endpoint,
        url: None,
        identity: JobIdentity::find(),
        mark: None,
        run: run.queue.dir().to_owned(),
        is_read_only: false,
        filter: args.filter.clone(),
    };
    if let Err(error) = register_job(ui, &store, &mut job).await {
        run.end();
        dir.tidy();
        return Err(error);
    }
    let started = interruptible(set_up(context, args, &store, &mut job, ticket)).await;
    let Err(error) = started else {
        return Ok(());
    };
    if let Err(error) = finish::undo_start(ui, &job).await {
        ui.fail(&error);
    }
    // `url` is unset if the job has failed before it could read a cache.
    if args.allow_read_only && job.url.is_none() && !matches!(error, CliError::Interrupted) {
        ui.note(format_args!(
            "This job cannot reach \"{}\", so it runs without the cache: {}",
            job.cache,
            chain(&error)
        ));
        return Ok(());
    }
    Err(error)
}

/// Registers the job as the machine's only one, after cleaning up an earlier job that was killed.
async fn register_job(ui: &Ui, store: &LocalStore, job: &mut CiJob) -> Result<()> {
    job.mark = Some(store.mark()?);
    if let Some(earlier) = job.dir.job()? {
        let Some(_lock) = earlier.run().try_lock() else {
            return Err(CliError::Incomplete(BUSY.to_owned()));
        };
        // The same CI job may run `ci start` again for the same destination, and then replaces its earlier start.
        let is_repeated = !job.identity.job.is_empty()
            && earlier.identity == job.identity
            && earlier.run().has_destination_of(&job.run());
        if is_repeated {
            // The builds since the first start are this job's too.
            job.mark = earlier.mark;
            job.filter = job.filter.or(&earlier.filter);
        } else if !has_ended(&earlier, &job.identity) {
            return Err(CliError::Incomplete(BUSY.to_owned()));
        }
        finish::clean_up_killed_job(ui, &earlier, store).await?;
    }
    job.run().save_filter(&job.filter)?;
    job.run().save_user(job_user())?;
    if !job.register()? {
        return Err(CliError::Incomplete(BUSY.to_owned()));
    }
    job.dir.set_failure(&job.identity, None)
}

/// The id of the user who has run this command or its `sudo`.
fn job_user() -> u32 {
    let of_sudo = sudo_user().and_then(|_| env::var("SUDO_UID").ok()?.parse().ok());
    of_sudo.unwrap_or_else(|| geteuid().as_raw())
}

/// Whether the earlier job is over. Its processes may survive a kill, as they are outside the job's process group.
fn has_ended(earlier: &CiJob, next: &JobIdentity) -> bool {
    let started = earlier.mark.map(|mark| mark.time);
    let is_old = started.is_some_and(|time| unix_now().saturating_sub(time) > JOB_AGE_MAX);
    let has_process = earlier.pusher().is_running() || earlier.node().is_running();
    !has_process || next.is_successor_of(&earlier.identity) || is_old
}

/// Gets access, falls back to read-only use if allowed, configures Nix, and starts the pusher.
async fn set_up(
    context: &Context,
    args: &CiStartArgs,
    store: &LocalStore,
    job: &mut CiJob,
    ticket: Option<String>,
) -> Result<()> {
    let ui = &context.ui;
    if let Some(file) = &context.global_args().ca_file {
        fs::copy(file, job.ca_file()).map_err(CliError::file("read", file))?;
    }
    let may_push = match ticket {
        Some(ticket) => join(ui, job, ticket, args).await?,
        None => log_in(context, job).await,
    };
    let may_push = match may_push {
        Ok(()) => check_push(ui, job).await,
        refused => refused,
    };
    let read_only_reason = match may_push {
        Ok(()) => None,
        Err(error) if args.allow_read_only => Some(chain(&error)),
        Err(error) => return Err(error),
    };
    job.is_read_only = read_only_reason.is_some();
    let (client, caches) = match readable_caches(ui, job, args).await {
        // A token that has expired must not keep the job from a public cache.
        Err(_) if job.is_read_only && fs::remove_file(job.token_file()).is_ok() => {
            readable_caches(ui, job, args).await?
        }
        found => found?,
    };
    job.url = caches.first().map(|cache| cache.substituter.url.clone());
    job.save()?;
    let mut sharing_queue = None;
    let mut private = caches.iter().filter(|cache| cache.is_private);
    if private.any(|cache| cache.name == job.cache) {
        sharing_queue = private_builds::sharing_queue(context).await;
    }
    settings::add(ui, job, store, &client, &caches, sharing_queue)?;
    if !job.has_node() && context.global_args().ca_file.is_some() {
        ui.hint("Nix does not read --ca-file: it needs that certificate among the system's, or in its daemon's NIX_SSL_CERT_FILE");
    }
    let names = caches.iter().map(|cache| format!("\"{}\"", cache.name));
    let used = names.collect::<Vec<_>>().join(", ");
    if let Some(read_only_reason) = read_only_reason {
        ui.note(format_args!(
            "Nix uses {used}, and this job pushes nothing: {read_only_reason}"
        ));
        return Ok(());
    }
    // In this directory, an `exec` during the job marks its own builds, so that the job does not push them.
    let reservations = job.dir.reservations();
    let created = reservations.create();
    created.map_err(CliError::file("create", &reservations.0))?;
    let pusher = job.batch_pusher(ui, false)?;
    // After a repeated start, the leftovers are the job's own.
    job.run().inherit_leftovers(ui, &pusher, u64::MAX).await?;
    job.pusher()
        .start(&job.global_args(), &["ci", "push"], &[])?;
    ui.note(format_args!(
        "✅ Nix uses {used} and pushes each build to \"{}\", until `attic-node ci finish`",
        job.cache
    ));
    Ok(())
}

/// Looks up the job's cache and those of `--pull`. With `--allow-read-only`, unreadable caches are skipped.
async fn readable_caches(
    ui: &Ui,
    job: &CiJob,
    args: &CiStartArgs,
) -> Result<(Client, Vec<JobPullCache>)> {
    let client = job.context(ui).client()?;
    let mut caches: Vec<JobPullCache> = Vec::new();
    let mut errors = Vec::new();
    for name in once(&job.cache).chain(&args.pull) {
        if caches.iter().any(|cache| cache.name == *name) {
            continue;
        }
        match look_up_cache(&client, job, name).await {
            Ok(cache) => caches.push(cache),
            Err(error) if *name == job.cache && !job.is_read_only => return Err(error),
            Err(error) if args.allow_read_only => errors.push((name, error)),
            Err(error) => {
                return Err(CliError::Incomplete(format!(
                    "this job cannot read \"{name}\": {}; check the name after --pull, and the rights of the job's token or ticket",
                    chain(&error)
                )));
            }
        }
    }
    if caches.is_empty() {
        return Err(errors.remove(0).1);
    }
    for (name, error) in errors {
        let cause = chain(&error);
        ui.note(format_args!("This job cannot read \"{name}\": {cause}"));
    }
    Ok((client, caches))
}

async fn look_up_cache(client: &Client, job: &CiJob, name: &CacheName) -> Result<JobPullCache> {
    let cache = client.cache(name).await?;
    if job.has_node() && !cache.shared {
        return Err(CliError::Incomplete(format!(
            "the cluster has no cache \"{name}\" that the ticket may read: see `sudo attic-node cache list` on a member, and share a private cache with `sudo attic-node cache configure --share`"
        )));
    }
    let Some(substituter) = substituter(client.endpoint(), &cache) else {
        let message = "Nix needs an http or https endpoint";
        return Err(CliError::Usage(message.to_owned()));
    };
    Ok(JobPullCache {
        name: name.clone(),
        substituter,
        is_private: !cache.public,
        needs_token: !cache.is_open(),
    })
}

/// Starts the job's node and joins the cluster. The inner result says whether the job may push.
async fn join(ui: &Ui, job: &CiJob, ticket: String, args: &CiStartArgs) -> Result<Result<()>> {
    let cache = &job.cache;
    let mut may_push = Ok(());
    if !ticket_may_write(&ticket, cache) {
        may_push = Err(CliError::Incomplete(format!(
            "the ticket may not write \"{cache}\"; one from `sudo attic-node invite --write {cache} --open` may"
        )));
        if !args.allow_read_only {
            return Ok(may_push);
        }
    }
    let request = JoinRequest {
        ticket,
        temporary: true,
        cache: Some(cache.clone()),
        pull: args.pull.clone(),
    };
    let client = job.start_node(ui).await?;
    let joined = joining::join(ui, &client, &request).await?;
    joined.check_complete()?;
    if let JoinOutcome::NewMember(reply) = joined {
        joining::show_admitted(ui, &client, &reply).await;
    }
    Ok(may_push)
}

/// Saves the token that the user has given, or else exchanges the CI service's OpenID Connect identity for one.
async fn log_in(context: &Context, job: &mut CiJob) -> Result<()> {
    if !context.has_named_token() {
        return identity::renew_token(&context.ui, job).await;
    }
    job.audience = None;
    identity::save_token(job, context.client()?.token_text().unwrap_or_default())
}

async fn check_push(ui: &Ui, job: &CiJob) -> Result<()> {
    let checked = check_cache(&job.context(ui), &job.cache).await;
    checked.map_err(|error| error.for_push_to(&job.cache))
}

/// In seconds. A job older than this no longer blocks other jobs on the machine.
const JOB_AGE_MAX: u64 = 24 * 60 * 60;
const NO_DESTINATION: &str = "set either ATTIC_NODE_TICKET, to a ticket from `sudo attic-node invite --write CACHE --open`, or --endpoint, to the URL of a node";
const TWO_DESTINATIONS: &str = "this job has both a ticket and an endpoint: set either ATTIC_NODE_TICKET or ATTIC_NODE_ENDPOINT (--endpoint) for `ci start`";
const BUSY: &str = "a job has started on this machine, and has not ended with `attic-node ci finish`: for jobs that run at once, use `attic-node exec`";
