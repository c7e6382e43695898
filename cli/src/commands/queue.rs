//! `queue run | flush | list`: pushes or lists the paths that Nix's post-build-hook has queued on disk.

use std::time::{Duration, Instant};

use attic_node_core::api::path_filter::QueuePushTarget;
use attic_node_core::auto_push::policy::attributes::PushTrigger;
use attic_node_core::auto_push::policy::fetched::FetchedPathRecords;
use attic_node_core::auto_push::policy::packages_only;
use attic_node_core::auto_push::queue::reservations::ExecReservations;
use attic_node_core::config::XdgBaseDir;
use serde_json::json;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::args::flags::CommonPushArgs;
use crate::args::unattended::{
    FlushWaitCondition, QueueCommand, QueueDirArgs, QueueFlushArgs, QueueRunArgs,
};
use crate::client::RetryPolicy;
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::{chain, count, span};
use crate::machine::service;
use crate::machine::unit::push_filter;
use crate::queue::{PushQueue, owner};
use crate::sending::new_observer;
use crate::shell::{quote, quote_path};
use crate::signals::{StopSignals, interruptible};
use crate::steps::copies;
use crate::ui::{Ui, unix_now};
use crate::unattended::pusher::{BatchPusher, is_unavailable};
use crate::unattended::worker::{FlushResult, FlushRetryPolicy, push_forever, push_queued};

mod list;
mod script;

pub(super) async fn run(context: &Context, subcommand: QueueCommand) -> Result<()> {
    match subcommand {
        QueueCommand::Run(args) => run_worker(context, &args).await,
        QueueCommand::Flush(args) => interruptible(flush(context, &args)).await,
        QueueCommand::Hook(args) => script::write(context, &args),
        QueueCommand::List {
            queue,
            stayed: false,
            json,
        } => list::print_queued(context, &queue, json.json).await,
        QueueCommand::List {
            queue,
            stayed: true,
            json,
        } => list::print_stayed(context, &queue, json.json).await,
    }
}

/// Pushes until a signal arrives, and then briefly tries to push what is still queued.
async fn run_worker(context: &Context, args: &QueueRunArgs) -> Result<()> {
    let signals = StopSignals::new();
    let queue = open_queue(context, &args.queue)?;
    let mut pusher = new_pusher(context, &queue, args, false)?;
    // The node reads from this how builds leave the machine.
    let target = QueuePushTarget {
        cache: args.cache.clone(),
        filter: pusher.evaluator.args.filter.to_filter(),
        pushes_all_builds: !pusher.evaluator.packages_only,
    };
    if let Err(error) = queue.set_target(&target) {
        context.ui.warn(chain(&error));
    }
    signals
        .stop(push_all(context, args, &queue, &mut pusher))
        .await?;
    // A non-zero pause means that the pusher is backing off after a failure, so a last attempt is pointless.
    if pusher.retry_pause().is_zero() && queue.read().is_ok_and(|queued| queued.len() > 0) {
        // Paths that are not pushed in time stay queued.
        let _ = timeout(STOP_MAX, push_last(context, &queue, &mut pusher)).await;
    }
    Ok(())
}

/// Makes the last attempt before stopping. A member without peers or bucket skips it, since it could pass nothing on.
async fn push_last(context: &Context, queue: &PushQueue, pusher: &mut BatchPusher) -> Result<()> {
    if !context.has_named_endpoint()
        && let client = context.client()?.with_retries(RetryPolicy::NONE)
        && let Ok(status) = client.recent_status().await
        && status.cluster.is_some_and(|cluster| cluster.connected == 0)
        && !status.bucket.is_some_and(|s3| s3.writes && s3.reachable)
    {
        return Ok(());
    }
    push_queued(&context.ui, queue, pusher, FlushRetryPolicy::LAST_ATTEMPT).await?;
    Ok(())
}

async fn push_all(
    context: &Context,
    args: &QueueRunArgs,
    queue: &PushQueue,
    pusher: &mut BatchPusher,
) -> Result<()> {
    let checked = pusher.check_cache_or_warn().await;
    let refusal = checked.as_ref().err().map(|error| chain(error));
    if let Err(error) = reset_backlog(queue, refusal).await {
        context.ui.warn(chain(&error));
    }
    checked?;
    context.ui.note(format_args!(
        "👀 Pushing the paths queued in {} to \"{}\"",
        queue.dir().display(),
        args.cache
    ));
    push_forever(queue, pusher, async || {}).await
}

/// Returns the push options. The hook queues all builds, so the service's queue gets the filter of `install --push`.
fn send_args(context: &Context, queue: &PushQueue, given: &QueueRunArgs) -> Result<CommonPushArgs> {
    let mut args = given.send.clone();
    if is_of_service(queue) {
        args.filter = args.filter.or(&push_filter());
    }
    args.filter.add_names(context.excluded_names()?);
    Ok(args)
}

fn new_pusher(
    context: &Context,
    queue: &PushQueue,
    args: &QueueRunArgs,
    lists_failures: bool,
) -> Result<BatchPusher> {
    let send = send_args(context, queue, args)?;
    let observer = new_observer(&context.ui, args.json, lists_failures);
    let mut pusher = BatchPusher::new(context, &args.cache, send, PushTrigger::Queue, observer)?;
    let mut packages_only = args.packages.packages_only;
    if is_of_service(queue) {
        packages_only = packages_only.or_else(packages_only::of_service);
    }
    let evaluator = &mut pusher.evaluator;
    evaluator.packages_only = packages_only.unwrap_or(true);
    evaluator.reservations = Some(ExecReservations::of_queue(queue.dir()));
    evaluator.fetched_check.records = Some(FetchedPathRecords::of_queue(queue.dir()));
    Ok(pusher)
}

fn is_of_service(queue: &PushQueue) -> bool {
    let of_service = service::queue().canonicalize();
    of_service.is_ok_and(|dir| queue.dir().canonicalize().is_ok_and(|other| other == dir))
}

/// Makes all paths due at once, since a worker is typically restarted after a repair. If the worker cannot start, its
/// `refusal` is recorded in the queue, for `status`.
async fn reset_backlog(queue: &PushQueue, refusal: Option<String>) -> Result<()> {
    let queue = queue.clone();
    spawn_blocking(move || {
        // If another process has the queue locked, it is left as it is.
        let Some(mut locked) = queue.try_lock()? else {
            return Ok(());
        };
        locked.backlog.reset_failures();
        if let Some(refusal) = refusal {
            let all = locked.backlog.take(unix_now(), usize::MAX);
            locked.backlog.put_back_because(all, &refusal);
        }
        Ok(locked.save()?)
    })
    .await?
}

/// Pushes the currently queued paths. `--wait` adds retries, and `--wait=copied` waits until they are safely copied.
async fn flush(context: &Context, args: &QueueFlushArgs) -> Result<()> {
    rerun_as_queue_owner(&PushQueue::new(context.queue_dir(&args.run.queue)?))?;
    let queue = open_queue(context, &args.run.queue)?;
    let mut pusher = new_pusher(context, &queue, &args.run, true)?;
    let ui = &context.ui;
    let cache = &args.run.cache;
    let retry = FlushRetryPolicy {
        waits_for_node: args.wait.is_some(),
        outage_max: Duration::MAX,
        retries_since: 0,
    };
    let Some(wait) = args.wait else {
        pusher.empty_plan().await?;
        let pushed = push_queued(ui, &queue, &mut pusher, retry).await?;
        return conclude(ui, args, &pusher.evaluator.args, &pushed);
    };
    let awaits_copies = wait == Some(FlushWaitCondition::Copied);
    let limit = Duration::from_secs(args.wait_timeout.seconds());
    let deadline = Instant::now() + limit;
    let pushed = async {
        pusher.check_cache_or_warn().await?;
        // Fail early if copies could never be made. A node that is merely unavailable may still be starting.
        if awaits_copies
            && let Err(error) = copies::check(&context.client()?, cache).await
            && !is_unavailable(&error)
        {
            return Err(error);
        }
        push_queued(ui, &queue, &mut pusher, retry).await
    };
    let late = |_| {
        let limit = span(limit.as_secs());
        CliError::Incomplete(format!(
            "not all pushed within {limit}; the rest stays queued, and `attic-node queue list` says why"
        ))
    };
    let pushed = timeout(limit, pushed).await.map_err(late)??;
    if !awaits_copies || !pushed.failed.is_empty() {
        return conclude(ui, args, &pusher.evaluator.args, &pushed);
    }
    let is_with_team = copies::wait(ui, &context.client()?, cache, None, deadline).await?;
    conclude(ui, args, &pusher.evaluator.args, &pushed)?;
    if is_with_team {
        ui.note(format_args!(
            "All that was pushed here to \"{cache}\" is safely copied."
        ));
    }
    Ok(())
}

/// Restarts as the queue's owner: only root can reach the service's queue, but must not write in another user's files.
fn rerun_as_queue_owner(queue: &PushQueue) -> Result<()> {
    if rustix::process::geteuid().is_root()
        && let Some((user, group)) = queue.owner()?
    {
        let home = queue.dir().parent().unwrap_or(queue.dir());
        // These variables may point to the files of the user who ran sudo.
        let of_caller = XdgBaseDir::ALL.map(|base| base.variable);
        let is_of_service = service::is_set_up() && queue.dir() == service::queue();
        let unset: &[&str] = if is_of_service { &of_caller } else { &[] };
        let error = owner::run_again_as(user, group, home, unset);
        return Err(CliError::file("act as the owner of", queue.dir())(error));
    }
    Ok(())
}

/// Prints the result of a flush, and fails if paths stay queued. `gone` paths have vanished from the Nix store.
fn conclude(
    ui: &Ui,
    args: &QueueFlushArgs,
    send: &CommonPushArgs,
    pushed: &FlushResult,
) -> Result<()> {
    let &FlushResult {
        total,
        gone,
        excluded,
        ref failed,
    } = pushed;
    let missed = failed.len() as u64;
    let pushed = total.saturating_sub(missed + gone + excluded);
    if args.run.json {
        ui.json(&json!({ "event": "done", "pushed": pushed, "failed": missed, "gone": gone }))?;
    }
    for (path, reason) in failed {
        ui.note(format_args!("not pushed, still queued: {path}: {reason}"));
    }
    if let Some((path, _)) = failed.first() {
        let name = path.name();
        let command = ui.command(flush_command_excluding(name, &args.run, send));
        ui.hint(format_args!(
            "if {name} can never be pushed, this drops all queued paths of that name: {command}"
        ));
    }
    match (total, missed) {
        (0, _) => ui.note("🤷 Nothing is queued."),
        (_, 0) if excluded > 0 => ui.note(format!(
            "✅ All done! ({} queued, {excluded} left out)",
            count(total, "path")
        )),
        (_, 0) => ui.note(format!("✅ All done! ({} queued)", count(total, "path"))),
        (_, failed) => {
            return Err(CliError::NotPushed {
                failed,
                total,
                invalid: false,
            });
        }
    }
    Ok(())
}

/// Builds a `queue flush` command that excludes `name`. It repeats the other options that choose what is sent.
fn flush_command_excluding(name: &str, args: &QueueRunArgs, send: &CommonPushArgs) -> String {
    let mut words = format!("queue flush {}{}", args.cache, args.queue.for_shell());
    if let Some(store) = &send.store {
        words += &format!(" --store {}", quote_path(store));
    }
    if let Some(is_on) = args.packages.packages_only {
        words += &format!(" --packages-only={is_on}");
    }
    let filter = send.filter.for_shell();
    format!("{words}{filter} --exclude {}", quote(name))
}

fn open_queue(context: &Context, args: &QueueDirArgs) -> Result<PushQueue> {
    let queue = PushQueue::new(context.queue_dir(args)?);
    queue.create()?;
    Ok(queue)
}

/// The time limit of the last attempt. The node then takes up to ten seconds more to hand the paths over.
const STOP_MAX: Duration = Duration::from_secs(10);
