//! `hook`: Nix's post-build-hook, which adds the paths that were just built to the push queue.
//!
//! Nix waits for its hook and stops building if the hook fails, so this command does minimal work and exits with 0.
//!
//! With `--gcroots`, the queue is that of a run. Otherwise it is the machine's queue. If an `exec` for a private cache
//! has set `RESERVED_VARIABLE`, the paths are reserved instead of being added to that queue. Queued paths get a GC root
//! until they are pushed.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;
use std::{env, panic, process, thread};

use attic_node_core::auto_push::policy::fetched::FetchedPathRecords;
use attic_node_core::auto_push::queue::dropped::BuildDropCause;
use attic_node_core::auto_push::queue::reservations::ExecReservations;
use attic_store::derivation::is_shell;
use attic_store::store_path::StorePath;
use clap::Parser;
use thiserror::Error;

use crate::args::unattended::PostBuildHookArgs;
use crate::args::{Cli, GlobalArgs};
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::chain;
use crate::machine::hook::RESERVED_VARIABLE;
use crate::nix::build_log::BuildLogs;
use crate::nix::hook_caller::{self, BuildClient};
use crate::nix::roots::{add_indirect_root, add_queue_root, ensure_link};
use crate::nix::{LocalStore, store_path_in};
use crate::queue::backlog::{QueueBatch, QueueEntry};
use crate::queue::{PushQueue, QueueError, owner};
use crate::ui::{Ui, unix_now};
use crate::unattended::run::PerRunQueues;

/// Entry point of the hook. A build is waiting, so this skips the setup of other commands and exits
/// on time even if the disk hangs.
pub(crate) fn main() {
    // If no thread can start, the hook runs without a time limit.
    let _ = thread::Builder::new().spawn(|| {
        thread::sleep(TIME_MAX);
        let reason = "the disk of the queue does not answer";
        let _ = writeln!(io::stderr(), "warning: not queued to be pushed: {reason}");
        process::exit(0);
    });
    // A panic prints its reason itself.
    let _ = panic::catch_unwind(parse_and_run);
}

fn parse_and_run() {
    match HookCommandLine::try_parse_from(env::args_os().skip(1)) {
        Ok(line) => run(&Context::new(&line.global, Ui::new()), &line.args),
        // A hook must not fail. Parse the full command line only to print the usual usage error.
        Err(_) => {
            if let Err(error) = Cli::try_parse() {
                let _ = error.print();
            }
        }
    }
}

/// The command line from `hook` on.
#[derive(Debug, Parser)]
struct HookCommandLine {
    #[command(flatten)]
    global: GlobalArgs,
    #[command(flatten)]
    args: PostBuildHookArgs,
}

/// Queues the built paths. Errors are printed, never propagated.
pub(crate) fn run(context: &Context, args: &PostBuildHookArgs) {
    if let Err(error) = queue_built_paths(context, args) {
        let ui = &context.ui;
        ui.warn(format_args!("not queued to be pushed: {}", chain(&error)));
        if let HookError::Derivation(derivation, _) = &error
            && args.gcroots.is_some()
            && let Some(dir) = &args.queue.dir
        {
            // The derivation was built in another store. Record it as lost, which makes the run fail at its end.
            let _ = PerRunQueues::at(dir).add_lost(derivation);
        }
        if let HookError::Queue(error) = error
            && let Some(hint) = CliError::from(error).hint(ui.shell())
        {
            ui.hint(hint);
        }
    }
}

/// Why nothing was queued.
#[derive(Debug, Error)]
enum HookError {
    #[error("OUT_PATHS is not set: Nix must call this command as its post-build-hook")]
    NoPaths,
    #[error(
        "this version of Nix does not name the output of a content-addressed derivation to its hook, and the store \
         has no new one; push it with `attic-node push`"
    )]
    UnnamedOutput,
    #[error("{0} is not a store path")]
    InvalidPath(String),
    #[error("OUT_PATHS is empty: read {0}")]
    Derivation(String, #[source] io::Error),
    #[error(transparent)]
    Setup(#[from] CliError),
    #[error("become the user with id {0}")]
    SwitchUser(u32, #[source] io::Error),
    #[error(transparent)]
    Queue(#[from] QueueError),
}

fn queue_built_paths(context: &Context, args: &PostBuildHookArgs) -> Result<(), HookError> {
    let mut batch = built_paths()?;
    let queue = PushQueue::new(context.queue_dir(&args.queue)?);
    if let Some(job_user) = PerRunQueues::at(queue.dir()).user() {
        let client = hook_caller::client();
        for entry in batch.values_mut() {
            entry.is_user_unknown = client == BuildClient::Unknown;
            entry.is_of_other_user = match client {
                BuildClient::Itself => false,
                BuildClient::User(user) => ![0, job_user].contains(&user),
                BuildClient::Unknown => true,
            };
        }
    }
    let store = LocalStore::assumed();
    as_owner(&queue, || match args.gcroots {
        Some(_) => {
            record_inputs(&FetchedPathRecords::of_run(queue.dir()), &batch, &store);
            add_to_run(&queue, &batch, &args.reservations)
        }
        None if env::var_os(RESERVED_VARIABLE).is_some() => reserve(&queue, &batch, &store),
        None => add_to_queue(&queue, &batch, &store),
    })?;
    // Register the links as GC roots, which only root may do. Nix does not collect the outputs until its hook returns.
    let rooted = match args.gcroots {
        Some(_) => batch.keys().collect(),
        None => with_derivations(&batch),
    };
    for path in rooted {
        let link = std::path::absolute(queue.root_of(path)).unwrap_or_default();
        let location = store.physical_dir.join(path.to_string());
        let is_in_store = || location.symlink_metadata().is_ok();
        // Errors are ignored: a path that Nix collects is reported at the end of a run, or in `status`.
        let _ = match &args.gcroots {
            Some(gcroots) => add_indirect_root(gcroots, &link),
            None if link.is_symlink() && is_in_store() => add_queue_root(&store.gcroots(), &link),
            None => Ok(()),
        };
    }
    Ok(())
}

/// **Source**: `runPostBuildHook` of Nix, which passes all settings of the build in `NIX_CONFIG`.
fn record_inputs(records: &FetchedPathRecords, batch: &QueueBatch, store: &LocalStore) {
    let settings = env::var("NIX_CONFIG").unwrap_or_default();
    let substituters = settings
        .lines()
        .filter_map(|line| line.strip_prefix("substituters = "));
    let substituters: Vec<&str> = substituters.flat_map(str::split_whitespace).collect();
    if let Some(derivation) = batch.values().find_map(|entry| entry.derivation.as_ref()) {
        records.add_inputs(store, derivation, &substituters);
    }
}

/// Returns the paths and their derivations. The pusher reads a derivation to decide whether its outputs may be pushed,
/// so it needs a GC root too, or Nix would collect it under `keep-derivations = false`.
fn with_derivations(batch: &QueueBatch) -> BTreeSet<&StorePath> {
    let derivations = batch.values().flat_map(|entry| &entry.derivation);
    batch.keys().chain(derivations).collect()
}

/// Creates the GC root links before it queues the paths. Otherwise a quick worker would leave the links behind.
fn add_to_queue(
    queue: &PushQueue,
    batch: &QueueBatch,
    store: &LocalStore,
) -> Result<(), HookError> {
    queue.create()?;
    record_inputs(&FetchedPathRecords::of_queue(queue.dir()), batch, store);
    for path in with_derivations(batch) {
        queue.link(store.store_dir.as_str().as_ref(), path);
    }
    let added = queue.add(batch);
    if added.is_err() {
        queue.count_dropped(BuildDropCause::QueueFull, batch.len());
        for path in with_derivations(batch) {
            queue.remove_root(path);
        }
    }
    Ok(added?)
}

/// Marks the paths as reserved for a private cache. The command that built them may end before that cache has them, and
/// they must not then be pushed as references of other builds.
fn reserve(queue: &PushQueue, batch: &QueueBatch, store: &LocalStore) -> Result<(), HookError> {
    queue.create()?;
    let paths: Vec<StorePath> = batch.keys().cloned().collect();
    let reserved = ExecReservations::of_queue(queue.dir()).add_all(&paths);
    reserved.map_err(CliError::file("reserve builds in", queue.dir()))?;
    for (path, entry) in batch {
        let derivation = entry.derivation.as_ref();
        let text = derivation.and_then(|path| store.read_derivation(path).ok());
        // The count of reserved builds omits development shells: the `exec` may leave them out, which is no loss.
        if !text.is_some_and(|text| is_shell(&text)) {
            queue.count_reserved(path);
        }
    }
    Ok(())
}

/// Links and queues the paths of a run, and reserves them in the directories of other jobs, which then leave them out.
fn add_to_run(
    queue: &PushQueue,
    batch: &QueueBatch,
    reservations: &[PathBuf],
) -> Result<(), HookError> {
    queue.create()?;
    let derivation = PathBuf::from(env::var_os("DRV_PATH").unwrap_or_default());
    for path in batch.keys() {
        let target = derivation.with_file_name(path.to_string());
        let _ = ensure_link(&target, &queue.root_of(path));
    }
    PerRunQueues::at(queue.dir()).add_rooted(batch)?;
    for dir in reservations {
        for path in batch.keys() {
            ExecReservations(dir.clone()).add(path);
        }
    }
    Ok(())
}

/// Does `work` as the owner of the queue. Nix runs its hook as root, but the queue usually belongs to
/// the node's user. Root must not write in another user's directory, where any name may be a symlink.
fn as_owner(
    queue: &PushQueue,
    work: impl FnOnce() -> Result<(), HookError> + Send,
) -> Result<(), HookError> {
    if rustix::process::geteuid().is_root()
        && let Some((user, group)) = queue.owner()?
    {
        return as_user(user, group, work).map_err(|error| HookError::SwitchUser(user, error))?;
    }
    work()
}

#[cfg(target_os = "linux")]
fn as_user(
    user: u32,
    group: u32,
    work: impl FnOnce() -> Result<(), HookError> + Send,
) -> io::Result<Result<(), HookError>> {
    thread::scope(|scope| {
        let worker = thread::Builder::new().spawn_scoped(scope, || {
            owner::switch_thread(user, group, &[])?;
            Ok(work())
        })?;
        let joined = worker.join();
        joined.unwrap_or_else(|panic| panic::resume_unwind(panic))
    })
}

/// Other systems have no user per thread, so the program runs again as `user`, and prints its own errors.
#[cfg(not(target_os = "linux"))]
fn as_user(
    user: u32,
    group: u32,
    _work: impl FnOnce() -> Result<(), HookError>,
) -> io::Result<Result<(), HookError>> {
    use std::os::unix::process::CommandExt;

    owner::same_command()?.uid(user).gid(group).status()?;
    Ok(Ok(()))
}

/// The paths that Nix reports as built.
fn built_paths() -> Result<QueueBatch, HookError> {
    let text = |name| env::var_os(name).map(|value| value.to_string_lossy().into_owned());
    let named = text("OUT_PATHS").ok_or(HookError::NoPaths)?;
    let parse =
        |path: &str| store_path_in(path).ok_or_else(|| HookError::InvalidPath(path.to_owned()));
    let parsed = named.split_whitespace().map(parse);
    let mut paths: Vec<StorePath> = parsed.collect::<Result<_, _>>()?;
    let derivation = text("DRV_PATH");
    if paths.is_empty()
        && let Some(derivation) = &derivation
    {
        // Nix 2.8 (Debian 12) leaves `OUT_PATHS` empty.
        paths = LocalStore::assumed().outputs_just_built(derivation);
        if paths.is_empty()
            && let Err(source) = File::open(derivation)
        {
            return Err(HookError::Derivation(derivation.clone(), source));
        }
    }
    if paths.is_empty() {
        return Err(HookError::UnnamedOutput);
    }
    let derivation = derivation.and_then(|path| store_path_in(&path));
    let logs = BuildLogs::at(LocalStore::assumed().log_dir);
    let entry = QueueEntry {
        build_seconds: derivation
            .as_ref()
            .and_then(|path| hook_caller::build_seconds(path, &logs)),
        derivation,
        ..QueueEntry::new(unix_now())
    };
    let entries = paths.into_iter().map(|path| (path, entry.clone()));
    Ok(entries.collect())
}

/// A hook normally takes a few milliseconds.
const TIME_MAX: Duration = Duration::from_secs(10);
