//! `exec`: runs a command, and pushes each path that the command builds.
//!
//! A watcher detects the builds through a post-build-hook or a proxy of Nix's daemon, and adds them to a run, whose
//! leftovers a later `exec` inherits. The machine's service may push every build to a public cache, so builds for a
//! private cache are reserved as they begin.

use std::future::pending;
use std::os::unix::process::ExitStatusExt;

use attic_node_core::auto_push::policy::attributes::PushTrigger;
use tokio::process::Command;

use crate::args::unattended::ExecArgs;
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::count;
use crate::nix::LocalStore;
use crate::nix::built::StoreMark;
use crate::sending::{empty_plan, new_observer, print_nothing_built};
use crate::steps::private_builds::reserver::BuildReserver;
use crate::steps::watch_builds::ExecBuildWatcher;
use crate::steps::watch_builds::dir::private_dir;
use crate::ui::{Ui, unix_now};
use crate::unattended::pusher::BatchPusher;
use crate::unattended::run::{PerRunQueues, PushTimeLimits};
use crate::unattended::worker::push_forever;

mod child;

pub(super) async fn run(context: &Context, args: &ExecArgs) -> Result<()> {
    let ui = &context.ui;
    let observer = new_observer(ui, false, true);
    let mut pusher = BatchPusher::new(
        context,
        &args.cache,
        args.send.clone(),
        PushTrigger::Job,
        observer,
    )?;
    let store = pusher.evaluator.store.clone();
    let checked = empty_plan(&context.client()?, &args.cache, &store.store_dir).await;
    let reply = checked.map_err(|error| error.for_push_to(&args.cache))?;
    // Only runs with the same destination share leftovers. A local node's port may change, so its directory is used.
    let node = match context.named_endpoint()? {
        Some(endpoint) => endpoint.to_string(),
        None => context.config()?.data_dir.display().to_string(),
    };
    let runs = private_dir(&store, |_| true)?.join("runs");
    let store_dir = store.physical_dir.display().to_string();
    let (run, _lock) = PerRunQueues::begin(&runs, &[&node, args.cache.as_str(), &store_dir])?;
    let mut reserver = None;
    if reply.is_private {
        reserver = BuildReserver::start(context, &args.cache).await;
    }
    let ended = run_and_push(context, args, &run, &mut pusher, reserver).await;
    run.end();
    ended
}

/// Pushes while the command runs, and the rest afterwards. A failing command's exit code takes precedence.
async fn run_and_push(
    context: &Context,
    args: &ExecArgs,
    run: &PerRunQueues,
    pusher: &mut BatchPusher,
    reserver: Option<BuildReserver>,
) -> Result<()> {
    let ui = &context.ui;
    let store = pusher.evaluator.store.clone();
    run.save_filter(&args.send.filter)?;
    run.attach(pusher);
    let started = unix_now();
    run.inherit_leftovers(ui, pusher, started - 1).await?;
    // This position in Nix's database lets `warn_of_unseen` find later builds. An error only disables that warning.
    let mark = store.mark().ok();
    let mut command = Command::new(&args.command[0]);
    command.args(&args.command[1..]);
    let watcher = ExecBuildWatcher::start(ui, &store, run, reserver.as_ref())?;
    command.envs(watcher.env.clone());
    let pushing = async {
        // Paths that stay queued are tried again, and reported, when the command has exited.
        let _ = push_forever(&run.queue, pusher, async || {}).await;
        pending().await
    };
    let status = tokio::select! {
        status = child::run(&mut command) => status,
        status = pushing => status,
    };
    let queued = watcher.stop().await;
    let has_reserved = reserver.is_some();
    if let Some(reserver) = reserver {
        reserver.stop().await;
    }
    let status = status?;
    let has_missed = mark.is_some_and(|mark| warn_of_unseen(ui, run, &store, mark));
    if has_missed && has_reserved {
        ui.warn("this machine may push or share those builds through a public cache");
    }
    let limits = PushTimeLimits::from_now(None);
    let pushed = run.push_remaining(ui, pusher, started, limits).await;
    let pushed = pushed.and_then(|paths| {
        queued?;
        if paths == 0 && !has_missed && status.success() && !run.has_seen_any() {
            print_nothing_built(ui, &args.cache);
        } else if paths > 0 && !has_missed {
            let built = count(paths, "path");
            ui.note(format_args!("✅ All done! ({built} built)"));
        }
        Ok(())
    });
    // As in a shell, a command that a signal has killed counts as exit code 128 plus the signal's number.
    match status.code().or(status.signal().map(|signal| 128 + signal)) {
        Some(0) | None => pushed,
        Some(code) => {
            pushed.unwrap_or_else(|error| ui.fail(&error));
            Err(CliError::Command(code as u8))
        }
    }
}

/// Warns of builds that bypassed the watcher. They may be another job's, so they are not pushed. Returns true if any.
fn warn_of_unseen(ui: &Ui, run: &PerRunQueues, store: &LocalStore, mark: StoreMark) -> bool {
    let built = store.built_since(mark, false).unwrap_or_default();
    let unseen = run.never_queued(built).unwrap_or_default();
    if unseen.is_empty() {
        return false;
    }
    ui.warn(format_args!(
        "not pushed: {} that Nix has built meanwhile, for somebody else or with another environment",
        count(unseen.len() as u64, "path")
    ));
    let named = unseen.keys().take(NAMED_MAX);
    ui.notes(named.map(|path| format!("  {path}")));
    ui.hint("a command of yours must pass NIX_CONFIG and NIX_DAEMON_SOCKET_PATH on; `attic-node push` sends a path later");
    true
}

const NAMED_MAX: usize = 10;
