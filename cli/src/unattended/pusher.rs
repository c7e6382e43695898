//! Pushes the batches of a queue, and backs off while the node is away.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use attic_node_core::nix_store::inputs::Inputs;
use attic_node_core::sys::push_queue::reservations::ExecReservations;
use attic_store::cache_name::CacheName;
use attic_store::store_path::StorePath;
use tokio::task::spawn_blocking;

use crate::args::flags::SendArgs;
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::chain;
use crate::nix::built::Mark;
use crate::nix::{Closure, Extent, LocalPath, LocalStore};
use crate::path_filter::FilterArgs;
use crate::push::plan::{HoldCause, Planned, SendVerdict};
use crate::push::private::PrivatePaths;
use crate::push::rebuilt::is_built_since;
use crate::push::uses::Builds;
use crate::push::{Event, Observer, Plan, PlanOptions, PushError};
use crate::queue::Queue;
use crate::queue::backlog::{Backlog, Batch, QueueEntry, pause};
use crate::sending::{empty_plan, left_out, report_private_push, report_too_large};
use crate::ui::unix_now;

/// Pushes batches sequentially. Resolves the node's address for every batch, and halves a failing
/// batch to isolate the offending path.
pub(crate) struct BatchPusher<'a> {
    context: &'a Context,
    cache: &'a CacheName,
    args: &'a SendArgs,
    pub(crate) store: LocalStore,
    observer: Arc<dyn Observer>,
    /// Paths among these count as done, and are not pushed.
    pub(crate) reservations: Option<ExecReservations>,
    /// Collects the excluded paths, for a command that names them at its end.
    pub(crate) excluded: Option<Queue>,
    /// The start of a CI job. What the job makes from then on is pushed even if no member can tell
    /// whether it is private: it comes from no cache, and from no earlier job.
    pub(crate) job_start: Option<Mark>,
    /// The rule for a build that was made with a private path. Whoever names both the build and the
    /// cache may mean to use a private tool.
    pub(crate) private_inputs: PrivatePaths,
    /// Size limit of the next batch.
    pub(crate) batch_max: usize,
    /// Consecutive attempts that pushed nothing.
    failures: u32,
    /// Whether the node has asked the last batch to wait.
    is_postponed: bool,
    last_warning: Option<String>,
    /// Whether the hint about skipped paths was shown.
    hinted_left_out: bool,
}

pub(crate) enum Outcome {
    /// The batch was pushed, except for the listed paths.
    Pushed {
        /// Failed paths with reasons, including references of the batch.
        failed: Vec<(StorePath, String)>,
        /// Paths that are not valid in the local store, or no longer.
        gone: BTreeSet<StorePath>,
        /// How many paths of the batch are excluded.
        excluded: u64,
    },
    /// Some path fails the whole batch; retry with a smaller one.
    SplitBatch,
    /// The node is unavailable.
    Unavailable(CliError),
}

impl<'a> BatchPusher<'a> {
    pub(crate) fn new(
        context: &'a Context,
        cache: &'a CacheName,
        args: &'a SendArgs,
        observer: Arc<dyn Observer>,
    ) -> Result<BatchPusher<'a>> {
        Ok(BatchPusher {
            context,
            cache,
            args,
            store: args.local_store()?,
            observer,
            reservations: None,
            excluded: None,
            job_start: None,
            private_inputs: PrivatePaths::HoldBack,
            batch_max: BATCH_MAX,
            failures: 0,
            is_postponed: false,
            last_warning: None,
            hinted_left_out: false,
        })
    }

    /// Delay before the next batch.
    pub(crate) fn pause(&self) -> Duration {
        match self.failures {
            0 => Duration::ZERO,
            _ if self.is_postponed => POSTPONED_PAUSE,
            failures => Duration::from_secs(pause(failures)).min(PAUSE_MAX),
        }
    }

    /// Checks that the node would accept a push to the cache.
    pub(crate) async fn check_cache(&self) -> Result<()> {
        self.empty_plan().await.map(drop)
    }

    async fn empty_plan(&self) -> Result<Plan> {
        empty_plan(&self.context.client()?, self.cache, &self.store.store_dir).await
    }

    /// Whether the cache has this path. False if the node does not say.
    pub(crate) async fn is_cached(&self, path: &StorePath) -> bool {
        match self.context.client() {
            Ok(client) => client.narinfo(self.cache, path.hash()).await.is_ok(),
            Err(_) => false,
        }
    }

    /// Like `check_cache`, but only warns if the node is unavailable.
    pub(crate) async fn check_cache_or_warn(&mut self) -> Result<()> {
        match self.check_cache().await {
            Err(error) if is_unavailable(&error) => {
                self.warn_once(&error);
                Ok(())
            }
            answer => answer,
        }
    }

    /// Pushes a batch. Dropping the future cancels the push; the node keeps uploaded data for a
    /// while.
    pub(crate) async fn push(&mut self, batch: &Batch) -> Outcome {
        let error = match self.try_push(batch).await {
            Ok(pushed) => {
                self.batch_max = BATCH_MAX;
                self.failures = 0;
                self.is_postponed = false;
                self.last_warning = None;
                return pushed;
            }
            Err(error) => error,
        };
        self.is_postponed = matches!(error, CliError::Postponed(_));
        let concerns_paths = !is_unavailable(&error) && !is_setup(&error);
        if concerns_paths && batch.len() > 1 {
            self.batch_max = batch.len() / 2;
            return Outcome::SplitBatch;
        }
        self.failures = self.failures.saturating_add(1);
        // Either the only path is at fault, or any path would fail.
        match batch.keys().next() {
            Some(path) if concerns_paths => {
                let reason = chain(&error);
                let gone = BTreeSet::new();
                self.observer.event(&Event::Failed(path, &reason));
                let failed = vec![(path.clone(), reason)];
                Outcome::Pushed {
                    failed,
                    gone,
                    excluded: 0,
                }
            }
            _ => Outcome::Unavailable(error),
        }
    }

    /// Backs off before the next batch and prints the error.
    pub(crate) fn back_off(&mut self, error: &CliError) {
        self.failures = self.failures.saturating_add(1);
        self.warn_once(error);
    }

    /// Records the outcome of `batch` in the `backlog` it was taken from. Returns the paths that
    /// are given up.
    pub(crate) fn settle(
        &mut self,
        backlog: &mut Backlog,
        batch: Batch,
        outcome: Outcome,
    ) -> Vec<StorePath> {
        let mut dropped = Vec::new();
        match outcome {
            Outcome::Pushed { failed, .. } => {
                for (path, reason) in backlog.settle(batch, failed, unix_now()) {
                    let ui = &self.context.ui;
                    ui.warn(format_args!(
                        "dropped after failing for a week: {path}: {reason}"
                    ));
                    dropped.push(path);
                }
            }
            Outcome::SplitBatch => backlog.put_back(batch),
            Outcome::Unavailable(error) => {
                self.warn_once(&error);
                // A later run must still see why these were held back.
                let (held_back, others) = split_held_back(batch);
                backlog.put_back(held_back);
                backlog.put_back_because(others, &chain(&error));
            }
        }
        dropped
    }

    async fn try_push(&mut self, batch: &Batch) -> Result<Outcome> {
        // This may last for days, so Nix is not run each time.
        if self.is_postponed {
            unless_postponed(self.empty_plan().await?).await?;
        }
        let mut paths: BTreeSet<StorePath> = batch.keys().cloned().collect();
        if let Some(reservations) = &self.reservations {
            reservations.await_latest().await;
            paths.retain(|path| !reservations.covers(path, batch[path].derivation.as_ref()));
        }
        let store = self.store.clone();
        let extent = self.args.extent();
        let mut closure = spawn_blocking(move || store.query(&paths, extent)).await??;
        let gone = std::mem::take(&mut closure.invalid);
        if closure.paths.is_empty() {
            let failed = Vec::new();
            return Ok(Outcome::Pushed {
                failed,
                gone,
                excluded: 0,
            });
        }
        // The queue also has paths that Nix has fetched, and references that were held back.
        for path in &mut closure.paths {
            let entry = batch.get(&path.info.path);
            path.is_named &= entry.is_some_and(|entry| entry.derivation.is_some());
        }
        let builds = Builds::of(&closure, |path| batch.contains_key(&path.info.path));
        let mut plan = unless_postponed(self.plan(closure, false).await?).await?;
        if let Some(start) = self.job_start
            && !plan.unknown.is_empty()
        {
            let store = self.store.clone();
            let own = spawn_blocking(move || store.made_since(start)).await??;
            plan.unknown.retain(|path| !own.contains(path));
        }
        plan.hold_back_unknown();
        if let Some(reservations) = self.private_reservations(&plan) {
            plan.hold_back_private(|LocalPath { info, .. }| {
                reservations.covers(&info.path, info.deriver.as_ref())
            });
        }
        plan.hold_back_quarantined(|path, quarantine| {
            let entry = batch.get(&path.info.path);
            is_built_since(&path.info, path.registration, entry, quarantine)
        });
        let inputs = self.hold_back_by_inputs(&mut plan, batch).await?;
        if let Some(left_out) = left_out(plan.paths())
            && !self.hinted_left_out
        {
            self.context.ui.hint(left_out);
            self.hinted_left_out = true;
        }
        self.report_excluded(&plan);
        let excluded = plan
            .excluded
            .iter()
            .filter(|(info, _)| batch.contains_key(&info.path))
            .count() as u64;
        let mut failed = report_too_large(&*self.observer, plan.paths());
        // A private path is no failure if only excluded builds need it.
        let holds_a_build = plan.paths().iter().any(|Planned { path, verdict }| {
            matches!(verdict, SendVerdict::HeldBack { .. }) && batch.contains_key(&path.info.path)
        });
        if holds_a_build || excluded == 0 {
            failed.extend(self.report_held_back(&plan));
        }
        let mut options = self.args.options(&self.store);
        for (path, entry) in batch {
            let timed = entry.build_seconds.map(|seconds| (path.clone(), seconds));
            options.build_seconds.extend(timed);
        }
        report_private_push(self.context, &plan).await;
        let client = plan.client.clone();
        failed.extend(plan.push(&options, Arc::clone(&self.observer)).await?);
        builds
            .report_inputs(&client, self.cache, &self.store, inputs)
            .await;
        Ok(Outcome::Pushed {
            failed,
            gone,
            excluded,
        })
    }

    /// Another build may need or copy one that its `exec` has yet to push to a private cache.
    fn private_reservations(&self, plan: &Plan) -> Option<&ExecReservations> {
        if self.private_inputs != PrivatePaths::HoldBack || plan.is_private() {
            return None;
        }
        self.reservations.as_ref()
    }

    async fn hold_back_by_inputs(&self, plan: &mut Plan, batch: &Batch) -> Result<Inputs> {
        let reserved = self.private_reservations(plan);
        let tainted = plan.judge_inputs(&self.store, batch, reserved).await?;
        plan.hold_back_built_with(&tainted.by_quarantined, HoldCause::Quarantined);
        if self.private_inputs == PrivatePaths::HoldBack {
            plan.hold_back_built_with(&tainted.by_private, HoldCause::Private);
        }
        for LocalPath { info, .. } in plan.to_send() {
            if let Some(input) = tainted.by_private.get(&info.path) {
                self.context.ui.warn(format_args!(
                    "{} was built with {input}, which comes from a private cache: whatever it has copied from there is public in \"{}\"",
                    info.path, self.cache
                ));
            }
        }
        Ok(tainted.inputs)
    }

    fn report_excluded(&self, plan: &Plan) {
        if plan.excluded.is_empty() {
            return;
        }
        if let Some(excluded) = &self.excluded {
            let mut batch = Batch::new();
            for (info, reason) in &plan.excluded {
                let mut entry = QueueEntry::new(unix_now());
                entry.reason = Some(reason.clone());
                batch.insert(info.path.clone(), entry);
            }
            match excluded.add_new(batch) {
                Ok(()) => return,
                Err(error) => self.context.ui.warn(chain(&error)),
            }
        }
        for (info, reason) in &plan.excluded {
            self.observer.event(&Event::Excluded(info, reason));
        }
    }

    /// Takes the paths out of `batch` that the filter of another command excludes, and names them.
    pub(crate) async fn apply_filter(&self, filter: FilterArgs, batch: &mut Batch) -> Result<()> {
        if filter.is_empty() || filter == self.args.filter {
            return Ok(());
        }
        let args = SendArgs {
            filter,
            no_closure: true,
            ..self.args.clone()
        };
        let other = BatchPusher::new(self.context, self.cache, &args, Arc::clone(&self.observer))?;
        let paths: BTreeSet<StorePath> = batch.keys().cloned().collect();
        let store = self.store.clone();
        let selected = spawn_blocking(move || store.query(&paths, Extent::Paths)).await??;
        let plan = other.plan(selected, true).await?;
        other.report_excluded(&plan);
        for (info, _) in &plan.excluded {
            batch.remove(&info.path);
        }
        Ok(plan.abandon().await?)
    }

    /// Takes the paths out of `batch` that another run has held back as private, and returns them,
    /// unless this pusher would hold them back too. Its credentials may see fewer private caches.
    pub(crate) async fn take_held_back(&self, batch: &mut Batch) -> Batch {
        if batch.values().all(|entry| HoldCause::of(entry).is_none()) {
            return Batch::new();
        }
        if matches!(self.finds_private(batch).await, Ok(true)) {
            return Batch::new();
        }
        let (held_back, others) = split_held_back(std::mem::take(batch));
        *batch = others;
        held_back
    }

    /// Whether the node tells this pusher of the private paths that are queued with their referrers.
    async fn finds_private(&self, batch: &Batch) -> Result<bool> {
        let private: BTreeSet<StorePath> = batch
            .iter()
            .filter(|(_, entry)| HoldCause::Private.is_about_itself(entry))
            .map(|(path, _)| path.clone())
            .collect();
        let store = self.store.clone();
        let paths = spawn_blocking(move || store.query(&private, Extent::Paths)).await??;
        let mut plan = self.plan(paths, true).await?;
        plan.hold_back_unknown();
        let finds_all = plan.discloses_nothing();
        plan.abandon().await?;
        Ok(finds_all)
    }

    /// Reports and returns the paths that are held back, with reasons.
    fn report_held_back(&self, plan: &Plan) -> Vec<(StorePath, String)> {
        let cache = self.cache;
        let mut failed = Vec::new();
        for Planned { path, verdict } in plan.paths() {
            let SendVerdict::HeldBack {
                needed,
                cause,
                is_input,
            } = verdict
            else {
                continue;
            };
            let path = &path.info.path;
            let remedy = match cause {
                HoldCause::Private => format!(
                    "\"{cache}\" is public; push to a private cache instead, or publish it with \
                     `attic-node push {cache} {}`",
                    path.full(&self.store.store_dir)
                ),
                HoldCause::Quarantined if *is_input => format!(
                    "may be harmful; delete both from this machine's store and build them again, or if you trust \
                     it, publish it with `attic-node push {cache} {}`",
                    path.full(&self.store.store_dir)
                ),
                HoldCause::Quarantined => format!(
                    "is still in this machine's store; delete it there and build it again, or if you trust it, \
                     publish it with `attic-node push {cache} {}`",
                    needed.full(&self.store.store_dir)
                ),
                HoldCause::Unknown => NOBODY_CAN_TELL.to_owned(),
            };
            let reason = format!("{}, and {remedy}", cause.reason(path, needed, *is_input));
            self.observer.event(&Event::Failed(path, &reason));
            failed.push((path.clone(), reason));
        }
        failed
    }

    async fn plan(&self, closure: Closure, dry_run: bool) -> Result<Plan> {
        // Use a new client: the node may have restarted with another address or token.
        let client = self.context.client()?;
        let options = PlanOptions {
            ignore_upstream: self.args.ignore_upstream_cache_filter,
            recheck: false,
            dry_run,
            skip_removed: false,
            private: PrivatePaths::HoldBack,
        };
        self.args
            .plan(&client, self.cache, &self.store, closure, options)
            .await
    }

    /// Prints a warning unless it repeats the previous one.
    fn warn_once(&mut self, error: &CliError) {
        let text = chain(error);
        if self.last_warning.as_ref() != Some(&text) {
            self.context.ui.warn(format_args!("{text}; trying again"));
            self.last_warning = Some(text);
        }
    }
}

async fn unless_postponed(plan: Plan) -> Result<Plan> {
    let Some(why) = plan.hindrance().map(str::to_owned) else {
        return Ok(plan);
    };
    plan.abandon().await?;
    Err(CliError::Postponed(why))
}

/// The paths that were held back at their last attempt, and the others.
fn split_held_back(batch: Batch) -> (Batch, Batch) {
    batch
        .into_iter()
        .partition(|(_, entry)| HoldCause::of(entry).is_some())
}

/// Whether the node is unavailable, regardless of the request.
pub(crate) fn is_unavailable(error: &CliError) -> bool {
    match error {
        CliError::Client(error) | CliError::Push(PushError::Client(error)) => {
            matches!(error.status(), None | Some(500..600))
        }
        CliError::Postponed(_) => true,
        _ => false,
    }
}

/// Whether the error comes from the local environment.
fn is_setup(error: &CliError) -> bool {
    matches!(
        error,
        CliError::Config(_)
            | CliError::Usage(_)
            | CliError::DataFile(_)
            | CliError::Token { .. }
            | CliError::Interrupted
    )
}

/// Matches the number of paths in one Nix query.
const BATCH_MAX: usize = 2000;
/// A node that comes back is noticed within a minute.
const PAUSE_MAX: Duration = Duration::from_secs(60);
const POSTPONED_PAUSE: Duration = Duration::from_secs(5);
const NOBODY_CAN_TELL: &str = "no member that can tell is on; it waits for an administrator, or for a \
    member that reads the private caches and runs this version or a later one";
