//! Code shared by all commands that push, and a [`Courier`] for unattended pushing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use attic_store::cache_name::CacheName;
use attic_store::store_path::StorePath;
use tokio::task::spawn_blocking;

use crate::args::SendArgs;
use crate::backlog::{Backlog, Batch, pause};
use crate::client::ClientError;
use crate::context::Context;
use crate::exit::CliError;
use crate::nix::{Closure, Extent, LocalStore};
use crate::push::plan::{Planned, Verdict};
use crate::push::{Event, Held, Observer, Options, Plan, Purpose, PushError, Upstream};
use crate::ui::progress::{Bars, JsonLines};
use crate::ui::{Ui, unix_now};
use crate::words::{bytes, chain, count};

/// The store to push from.
pub(super) fn local_store(args: &SendArgs) -> Result<LocalStore, CliError> {
    match &args.store {
        Some(store) => Ok(LocalStore::named(store)?),
        None => Ok(LocalStore::system()),
    }
}

pub(super) fn extent(args: &SendArgs) -> Extent {
    match args.no_closure {
        true => Extent::Paths,
        false => Extent::Closure,
    }
}

pub(super) fn upstream(args: &SendArgs) -> Upstream {
    match args.ignore_upstream_cache_filter {
        true => Upstream::Send,
        false => Upstream::Skip,
    }
}

pub(super) fn options(args: &SendArgs, store: &LocalStore) -> Options {
    Options {
        jobs: args.jobs,
        compress_threads: args.compress_threads,
        logs: (!args.no_logs).then(|| store.build_logs()),
    }
}

/// JSON or progress-bar output for a single run that ends with a list of failures.
pub(super) fn observer(ui: &Ui, json: bool) -> Arc<dyn Observer> {
    match json {
        true => Arc::new(JsonLines(ui.clone())),
        false => Arc::new(Bars::of_one_run(ui.clone())),
    }
}

/// The paths too large for the node, with reasons.
pub(super) fn too_large(plan: &[Planned]) -> Vec<(StorePath, String)> {
    let judge = |Planned { path, verdict }: &Planned| {
        let most = match verdict {
            Verdict::TooLarge { nar_size_max } => {
                format!("the node takes at most {}", bytes(*nar_size_max))
            }
            Verdict::NoRoom { room } => format!(
                "at most {} fit below the size cap of the node (store.size-cap)",
                bytes(*room)
            ),
            Verdict::Send { .. } | Verdict::Cached | Verdict::Upstream { .. } => return None,
        };
        let reason = format!("NAR of {}; {most}", bytes(path.info.nar_size));
        Some((path.info.path.clone(), reason))
    };
    plan.iter().filter_map(judge).collect()
}

/// A hint about paths skipped because an upstream cache signed them; `None` if no path was.
pub(super) fn left_out(plan: &[Planned]) -> Option<String> {
    let key = |planned: &Planned| match &planned.verdict {
        Verdict::Upstream { key } => Some(key.clone()),
        _ => None,
    };
    let keys: Vec<String> = plan.iter().filter_map(key).collect();
    let paths = count(keys.len() as u64, "path");
    let names: BTreeSet<String> = keys.into_iter().collect();
    (!names.is_empty()).then(|| {
        format!(
            "{paths} not pushed, because Nix can fetch what is signed by {} elsewhere; to push them too, add \
             --ignore-upstream-cache-filter",
            Vec::from_iter(names).join(" or ")
        )
    })
}

/// Pushes batches sequentially. Resolves the node's address for every batch, and halves a failing
/// batch to isolate the offending path.
pub(super) struct Courier<'a> {
    context: &'a Context,
    cache: &'a CacheName,
    args: &'a SendArgs,
    store: LocalStore,
    options: Options,
    observer: Arc<dyn Observer>,
    /// Size limit of the next batch.
    batch_max: usize,
    /// Consecutive attempts that pushed nothing.
    failures: u32,
    /// The last warning, to avoid repeating it.
    said: Option<String>,
    /// Whether the hint about skipped paths was shown.
    hinted_left_out: bool,
}

/// The result of pushing a batch.
pub(super) enum Outcome {
    /// The batch was pushed, except for the listed paths.
    Delivered {
        /// Failed paths with reasons, including references of the batch.
        failed: Vec<(StorePath, String)>,
        /// Paths that are not valid in the local store, or no longer.
        gone: BTreeSet<StorePath>,
    },
    /// Some path fails the whole batch; retry with a smaller one.
    TooMuch,
    /// The node is unavailable.
    Away(CliError),
}

impl<'a> Courier<'a> {
    /// **Errors**: [`CliError::Nix`] when there is no such store.
    pub(super) fn new(
        context: &'a Context,
        cache: &'a CacheName,
        args: &'a SendArgs,
        json: bool,
    ) -> Result<Courier<'a>, CliError> {
        let store = local_store(args)?;
        Ok(Courier {
            context,
            cache,
            args,
            options: options(args, &store),
            store,
            observer: match json {
                true => observer(&context.ui, json),
                false => Arc::new(Bars::new(context.ui.clone())),
            },
            batch_max: BATCH_MAX,
            failures: 0,
            said: None,
            hinted_left_out: false,
        })
    }

    /// Switches output to that of a single run, which ends with a list of failures.
    pub(super) fn of_one_run(self, json: bool) -> Courier<'a> {
        Courier {
            observer: observer(&self.context.ui, json),
            ..self
        }
    }

    pub(super) fn store(&self) -> &LocalStore {
        &self.store
    }

    /// Size limit of the next batch.
    pub(super) fn batch_max(&self) -> usize {
        self.batch_max
    }

    /// Delay before the next batch.
    pub(super) fn pause(&self) -> Duration {
        match self.failures {
            0 => Duration::ZERO,
            failures => Duration::from_secs(pause(failures)).min(PAUSE_MAX),
        }
    }

    /// Checks that the node would accept a push to the cache.
    pub(super) async fn introduce(&self) -> Result<(), CliError> {
        let nothing = Closure {
            store_dir: self.store.store_dir().clone(),
            paths: Vec::new(),
            invalid: BTreeSet::new(),
        };
        self.plan(nothing, Purpose::DryRun).await.map(drop)
    }

    /// Like `introduce`, but only warns if the node is unavailable.
    ///
    /// **Errors**: non-transient errors only.
    pub(super) async fn introduce_patiently(&mut self) -> Result<(), CliError> {
        match self.introduce().await {
            Err(error) if is_away(&error) => {
                self.complain(&error);
                Ok(())
            }
            answer => answer,
        }
    }

    /// Pushes a batch. Dropping the future cancels the push; the node keeps uploaded data for a
    /// while.
    pub(super) async fn push(&mut self, batch: &Batch) -> Outcome {
        let error = match self.try_push(batch).await {
            Ok(delivered) => {
                self.batch_max = BATCH_MAX;
                self.failures = 0;
                self.said = None;
                return delivered;
            }
            Err(error) => error,
        };
        let concerns_paths = !is_away(&error) && !is_setup(&error);
        if concerns_paths && batch.len() > 1 {
            self.batch_max = batch.len() / 2;
            return Outcome::TooMuch;
        }
        self.failures = self.failures.saturating_add(1);
        // Either the only path is at fault, or any path would fail.
        match batch.keys().next().filter(|_| concerns_paths) {
            Some(path) => {
                let reason = chain(&error);
                let gone = BTreeSet::new();
                self.observer.event(&Event::Failed {
                    path,
                    reason: &reason,
                });
                let failed = vec![(path.clone(), reason)];
                Outcome::Delivered { failed, gone }
            }
            None => Outcome::Away(error),
        }
    }

    /// Backs off before the next batch and prints the error.
    pub(super) fn hold_up(&mut self, error: &CliError) {
        self.failures = self.failures.saturating_add(1);
        self.complain(error);
    }

    /// Records the outcome of `batch` in the `backlog` it was taken from.
    pub(super) fn settle(&mut self, backlog: &mut Backlog, batch: Batch, outcome: Outcome) {
        match outcome {
            Outcome::Delivered { failed, .. } => {
                for (path, reason) in backlog.settle(batch, failed, unix_now()) {
                    let ui = &self.context.ui;
                    ui.warn(format_args!("given up: {path}: {reason}"));
                }
            }
            Outcome::TooMuch => backlog.put_back(batch),
            Outcome::Away(error) => {
                self.complain(&error);
                backlog.put_back(batch);
            }
        }
    }

    async fn try_push(&mut self, batch: &Batch) -> Result<Outcome, CliError> {
        let paths: BTreeSet<StorePath> = batch.keys().cloned().collect();
        let (store, extent) = (self.store.clone(), extent(self.args));
        let query = spawn_blocking(move || store.query(&paths, extent));
        let mut closure = query.await.map_err(|_| CliError::Interrupted)??;
        let gone = std::mem::take(&mut closure.invalid);
        if closure.paths.is_empty() {
            let failed = Vec::new();
            return Ok(Outcome::Delivered { failed, gone });
        }
        let plan = self.plan(closure, Purpose::Push).await?;
        if let Some(left_out) = left_out(plan.paths()).filter(|_| !self.hinted_left_out) {
            self.context.ui.hint(left_out);
            self.hinted_left_out = true;
        }
        let mut failed = too_large(plan.paths());
        for (path, reason) in &failed {
            self.observer.event(&Event::Failed { path, reason });
        }
        let pushed = plan.push(&self.options, Arc::clone(&self.observer));
        failed.extend(pushed.await?);
        Ok(Outcome::Delivered { failed, gone })
    }

    async fn plan(&self, closure: Closure, purpose: Purpose) -> Result<Plan, CliError> {
        // Use a new client: the node may have restarted with another address or token.
        let client = self.context.client()?;
        let (upstream, held) = (upstream(self.args), Held::Trust);
        let plan = Plan::make(&client, self.cache, closure, upstream, held, purpose);
        Ok(plan.await?.realising(self.store.realisations()))
    }

    /// Prints a warning unless it repeats the previous one.
    fn complain(&mut self, error: &CliError) {
        let text = chain(error);
        if self.said.as_ref() != Some(&text) {
            self.context.ui.warn(format_args!("{text}; trying again"));
            self.said = Some(text);
        }
    }
}

/// Whether the node is unavailable, regardless of the request.
fn is_away(error: &CliError) -> bool {
    match error {
        CliError::Client(ClientError::Refused { status, .. })
        | CliError::Push(PushError::Client(ClientError::Refused { status, .. })) => {
            status.is_server_error()
        }
        CliError::Client(_) | CliError::Push(PushError::Client(_)) => true,
        _ => false,
    }
}

/// Whether the error comes from the local environment.
fn is_setup(error: &CliError) -> bool {
    matches!(
        error,
        CliError::Config(_)
            | CliError::Endpoint { .. }
            | CliError::DataFile(_)
            | CliError::Token { .. }
            | CliError::Interrupted
    )
}

/// Matches the number of paths in one Nix query.
const BATCH_MAX: usize = 2000;
/// A node that comes back is noticed within a minute.
const PAUSE_MAX: Duration = Duration::from_secs(60);
