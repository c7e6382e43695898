//! Pushes batches of queued builds as the push policy allows. Backs off while the node is unavailable, and while it
//! postpones the push because it would reach no other member.
//!
//! The policy keeps secrets out of public caches. Each path of a batch is sent, excluded or held back. An excluded path
//! is left out for good, without an error. A path that is held back counts as failed, but stays queued.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use attic_node_core::api::PushPlanReply;
use attic_node_core::auto_push::policy::attributes::{PathKind, PushTrigger};
use attic_node_core::auto_push::policy::rules::{OmissionReason, PushAction};
use attic_node_core::auto_push::queue::DirectInputs;
use attic_node_core::auto_push::queue::hold_back::HoldBackReason;
use attic_node_core::auto_push::queue::kept_local::KeptBuild;
use attic_store::{CacheName, PathInfo, StorePath};
use tokio::task::spawn_blocking;

use crate::args::flags::CommonPushArgs;
use crate::client::Client;
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::chain;
use crate::nix::{Closure, QueryExtent};
use crate::path_filter::FilterArgs;
use crate::push::plan::SendDecision;
use crate::push::pushed_privately::PrivatePushRecords;
use crate::push::uses::BuildInputReporter;
use crate::push::{PlanOptions, PlannedPush, PushError, PushEvent, PushObserver};
use crate::queue::PushQueue;
use crate::queue::backlog::{Backlog, QueueBatch, QueueEntry, is_of_other_user, retry_delay};
use crate::sending::{empty_plan, report_private_push, report_too_large, upstream_skip_hint};
use crate::ui::unix_now;
use crate::unattended::evaluation::BatchEvaluation;
use crate::unattended::evaluator::PushPolicyEvaluator;

/// Pushes batches sequentially. Resolves the node's address for every batch, and halves a failing
/// batch to isolate the offending path.
pub(crate) struct BatchPusher {
    pub(super) context: Context,
    pub(crate) evaluator: PushPolicyEvaluator,
    observer: Arc<dyn PushObserver>,
    /// Collects the excluded paths, for a command that names them at its end.
    pub(crate) excluded: Option<PushQueue>,
    /// Where a job records what it pushes to a private cache. A queue leaves that to its own node.
    pub(super) private_pushes: Option<PrivatePushRecords>,
    pub(super) batch_max: usize,
    /// How many builds have stayed on this machine because they may contain secrets.
    pub(crate) kept_builds: u64,
    /// Consecutive attempts that pushed nothing.
    failures: u32,
    /// Whether the node has postponed the last batch.
    is_postponed: bool,
    last_warning: Option<String>,
    /// Whether the hint about paths that were skipped for an upstream cache's signature was shown.
    hinted_upstream_skip: bool,
    warned_of_missing_derivation: bool,
    /// The private tooling that a note has named, so each gets only one.
    named_tooling: BTreeSet<StorePath>,
    /// The derivations of the last batch that has failed, whose inputs are recorded.
    recorded: BTreeSet<StorePath>,
}

pub(crate) enum BatchOutcome {
    Pushed(UnsentPaths),
    /// The batch is to be tried again, perhaps in smaller parts.
    Retry,
    Unavailable(CliError),
}

/// The paths of a batch that did not reach the cache.
#[derive(Default)]
pub(crate) struct UnsentPaths {
    /// Failed paths with reasons, including references of the batch.
    pub(crate) failed: Vec<(StorePath, String)>,
    /// Paths that are not valid in the local store, or no longer.
    pub(crate) gone: BTreeSet<StorePath>,
    /// Paths that an `attic-node exec` has reserved, except development shells, which it may omit.
    pub(crate) reserved: Vec<StorePath>,
    /// Builds that may contain secrets, such as dotfiles. They count as `excluded` too.
    pub(crate) stayed: Vec<KeptBuild>,
    /// How many of the batch's own paths are excluded, not counting their references.
    pub(crate) excluded: u64,
    /// The failed paths that are held back, with their private or quarantined inputs.
    held_back: BTreeMap<StorePath, (HoldBackReason, DirectInputs)>,
}

impl BatchPusher {
    pub(crate) fn new(
        context: &Context,
        cache: &CacheName,
        args: CommonPushArgs,
        pusher: PushTrigger,
        observer: Arc<dyn PushObserver>,
    ) -> Result<Self> {
        let store = args.local_store()?;
        Ok(Self {
            context: context.clone(),
            evaluator: PushPolicyEvaluator::new(context, cache.clone(), args, store, pusher),
            observer,
            excluded: None,
            private_pushes: PrivatePushRecords::of_user().filter(|_| pusher == PushTrigger::Job),
            batch_max: BATCH_MAX,
            kept_builds: 0,
            failures: 0,
            is_postponed: false,
            last_warning: None,
            hinted_upstream_skip: false,
            warned_of_missing_derivation: false,
            named_tooling: BTreeSet::new(),
            recorded: BTreeSet::new(),
        })
    }

    pub(crate) fn retry_pause(&self) -> Duration {
        match self.failures {
            0 => Duration::ZERO,
            _ if self.is_postponed => POSTPONED_PAUSE,
            failures => Duration::from_secs(retry_delay(failures)).min(PAUSE_MAX),
        }
    }

    /// Checks that the node would accept a push to the cache, and on what terms.
    pub(crate) async fn empty_plan(&self) -> Result<PushPlanReply> {
        let PushPolicyEvaluator { cache, store, .. } = &self.evaluator;
        empty_plan(&self.context.client()?, cache, &store.store_dir).await
    }

    /// Whether the cache has this path. False if the node does not say.
    pub(crate) async fn is_cached(&self, path: &StorePath) -> bool {
        let Ok(client) = self.context.client() else {
            return false;
        };
        let cache = &self.evaluator.cache;
        client.narinfo(cache, path.hash()).await.is_ok()
    }

    pub(crate) async fn check_cache_or_warn(&mut self) -> Result<()> {
        match self.empty_plan().await {
            Err(error) if is_unavailable(&error) => {
                self.warn_once(&error);
                Ok(())
            }
            result => result.map(drop),
        }
    }

    /// Pushes a batch. Dropping the future cancels the push; the node keeps uploaded data for a while. `held_back` has
    /// the queue's other paths that are held back, since the batch may need one of them.
    pub(crate) async fn push(
        &mut self,
        batch: &QueueBatch,
        held_back: &QueueBatch,
    ) -> BatchOutcome {
        let error = match self.try_push(batch, held_back).await {
            Ok(None) => {
                self.failures = self.failures.saturating_add(1);
                return BatchOutcome::Retry;
            }
            Ok(Some(unsent)) => {
                self.batch_max = BATCH_MAX;
                self.failures = 0;
                self.is_postponed = false;
                self.last_warning = None;
                return BatchOutcome::Pushed(unsent);
            }
            Err(error) => error,
        };
        self.is_postponed = matches!(error, CliError::Postponed(_));
        self.record_inputs(batch).await;
        let concerns_paths = !is_unavailable(&error) && !is_setup_error(&error);
        if concerns_paths && batch.len() > 1 {
            self.batch_max = batch.len() / 2;
            return BatchOutcome::Retry;
        }
        self.failures = self.failures.saturating_add(1);
        // Either the only path is at fault, or any path would fail.
        match batch.keys().next() {
            Some(path) if concerns_paths => {
                let reason = chain(&error);
                self.observer
                    .event(&PushEvent::Failed(&path.to_string(), &reason));
                BatchOutcome::Pushed(UnsentPaths {
                    failed: vec![(path.clone(), reason)],
                    ..UnsentPaths::default()
                })
            }
            _ => BatchOutcome::Unavailable(error),
        }
    }

    /// Records the inputs of builds that have to wait. No hook has done so for those that were found in another way.
    async fn record_inputs(&mut self, batch: &QueueBatch) {
        let Some(records) = self.evaluator.fetched_check.records.clone() else {
            return;
        };
        let derivations: BTreeSet<StorePath> = batch
            .values()
            .filter_map(|entry| entry.derivation.clone())
            .collect();
        let new = &derivations - &self.recorded;
        self.recorded = derivations;
        let store = self.evaluator.store.clone();
        let recording = spawn_blocking(move || {
            for derivation in &new {
                records.add_inputs(&store, derivation, &[]);
            }
        });
        let _ = recording.await;
    }

    pub(crate) fn back_off(&mut self, error: &CliError) {
        self.failures = self.failures.saturating_add(1);
        self.warn_once(error);
    }

    /// Records the outcome of `batch` in the `backlog` it was taken from. Returns the paths that are given up.
    pub(crate) fn record_outcome(
        &mut self,
        backlog: &mut Backlog,
        batch: QueueBatch,
        outcome: BatchOutcome,
    ) -> Vec<StorePath> {
        let mut dropped = Vec::new();
        match outcome {
            BatchOutcome::Pushed(unsent) => {
                self.kept_builds += unsent.stayed.len() as u64;
                for (path, reason) in backlog.record_failures(batch, unsent.failed, unix_now()) {
                    let ui = &self.context.ui;
                    ui.warn(format_args!(
                        "dropped after failing for a week: {path}: {reason}"
                    ));
                    dropped.push(path);
                }
                backlog.hold_back(unsent.held_back);
            }
            BatchOutcome::Retry => backlog.put_back(batch),
            BatchOutcome::Unavailable(error) => {
                self.warn_once(&error);
                // The held-back paths keep their old reason, since a later run must still see why they were held back.
                let (held_back, others) = split_held_back(batch);
                backlog.put_back(held_back);
                backlog.put_back_because(others, &chain(&error));
            }
        }
        dropped
    }

    /// Evaluates and pushes a batch. Returns `None` if the cache has changed since the evaluation.
    async fn try_push(
        &mut self,
        batch: &QueueBatch,
        held_back: &QueueBatch,
    ) -> Result<Option<UnsentPaths>> {
        // A postponement may last for days, so the node is checked first, without reading the store.
        if self.is_postponed {
            fail_if_postponed(&self.empty_plan().await?)?;
        }
        // A build that a hook has just queued may belong to a running `exec`, which needs a moment to reserve it.
        if let Some(reservations) = &self.evaluator.reservations {
            reservations.wait_for_pending().await;
        }
        let mut closure = self.closure_of(batch).await?;
        let mut gone = std::mem::take(&mut closure.invalid);
        if let Some(reservations) = &self.evaluator.reservations {
            gone.retain(|path| !reservations.covers(path, batch[path].derivation.as_ref()));
        }
        let mut unsent = UnsentPaths {
            gone,
            ..UnsentPaths::default()
        };
        if closure.paths.is_empty() {
            return Ok(Some(unsent));
        }
        // Use a new client: the node may have restarted with another address or token.
        let client = self.context.client()?;
        let builds = BuildInputReporter::of(&closure, |path| batch.contains_key(&path.info.path));
        let evaluator = &self.evaluator;
        let evaluating = evaluator.evaluate(&client, closure, batch, held_back);
        let evaluation = evaluating.await?;
        fail_if_postponed(&evaluation.reply)?;
        let Some(plan) = self.plan(&client, &evaluation).await? else {
            return Ok(None);
        };
        let mut excluded = self.report(&evaluation, &mut unsent);
        if is_of_other_user(batch) {
            // A job's log is no place for the names of another user's dotfiles. But the job's own must not vanish.
            let stayed: BTreeSet<&StorePath> =
                unsent.stayed.iter().map(|build| &build.path).collect();
            let may_be_own =
                |path: &StorePath| batch.get(path).is_some_and(|entry| entry.is_user_unknown);
            excluded.retain(|(info, _)| stayed.contains(&info.path) && may_be_own(&info.path));
        }
        self.report_excluded(&excluded, is_of_other_user(batch));
        self.warn_of_inputs(&evaluation, batch);
        let too_large = report_too_large(&*self.observer, &plan.paths);
        unsent.failed.extend(too_large);
        let PushPolicyEvaluator {
            cache, args, store, ..
        } = &self.evaluator;
        let mut options = args.upload_options(store);
        if is_of_other_user(batch) {
            options.logs = None;
        }
        for (path, entry) in batch {
            let timed = entry.build_seconds.map(|seconds| (path.clone(), seconds));
            options.build_seconds.extend(timed);
        }
        report_private_push(&self.context, &plan, self.private_pushes.clone()).await;
        let failed = match plan.push(&options, Arc::clone(&self.observer)).await {
            Err(PushError::PlanOutdated(_)) => return Ok(None),
            pushed => pushed?,
        };
        unsent.failed.extend(failed);
        // The build inputs are reported as used, so that a compiler, for example, does not expire from the cache.
        let inputs = evaluation.gatherer.inputs;
        builds.report_inputs(&client, cache, store, inputs).await;
        Ok(Some(unsent))
    }

    async fn closure_of(&self, batch: &QueueBatch) -> Result<Closure> {
        let paths = batch.keys().cloned().collect();
        let store = self.evaluator.store.clone();
        let mut closure =
            spawn_blocking(move || store.query(&paths, QueryExtent::Closure)).await??;
        // `is_named` makes the node record this machine as the pusher. That is right only for builds, and the queue
        // also has paths that Nix has fetched, and references that were held back.
        for path in &mut closure.paths {
            let entry = batch.get(&path.info.path);
            path.is_named &= entry.is_some_and(|entry| entry.derivation.is_some());
        }
        Ok(closure)
    }

    /// Plans the paths to upload, and the cached ones, whose lifetime a push extends. Returns `None` if another
    /// path has become missing or quarantined since the evaluation, which has not approved of sending it.
    async fn plan(
        &self,
        client: &Client,
        evaluation: &BatchEvaluation,
    ) -> Result<Option<PlannedPush>> {
        let PushPolicyEvaluator {
            cache, args, store, ..
        } = &self.evaluator;
        let mut paths = Vec::new();
        let mut uploads = BTreeSet::new();
        for (index, planned) in evaluation.planned.iter().enumerate() {
            let is_renewed = planned.decision == SendDecision::Cached
                && evaluation.decisions[index].action == PushAction::Send
                && (evaluation.at(index).attributes.is_queued || !args.no_closure);
            if evaluation.is_uploaded(index) {
                uploads.insert(&planned.path.info.path);
            } else if !is_renewed {
                continue;
            }
            paths.push(planned.path.clone());
        }
        let closure = Closure::new(store.store_dir.clone(), paths);
        let plan = PlannedPush::make(client, cache, closure, args.plan_options()).await?;
        let quarantined = &evaluation.reply.quarantined;
        if plan.to_send().all(|path| uploads.contains(&path.info.path))
            && plan
                .quarantined()
                .all(|(path, _)| quarantined.contains(path.info.path.hash()))
        {
            return Ok(Some(plan));
        }
        plan.abandon().await?;
        Ok(None)
    }

    /// Adds the paths that are not sent to `unsent`, and reports those that are held back. Returns the excluded ones.
    fn report(
        &mut self,
        evaluation: &BatchEvaluation,
        unsent: &mut UnsentPaths,
    ) -> Vec<(PathInfo, String)> {
        if let Some(hint) = upstream_skip_hint(&evaluation.planned)
            && !self.hinted_upstream_skip
        {
            self.context.ui.hint(hint);
            self.hinted_upstream_skip = true;
        }
        let PushPolicyEvaluator { cache, store, .. } = &self.evaluator;
        let mut excluded = Vec::new();
        for (index, planned) in evaluation.planned.iter().enumerate() {
            let info = &planned.path.info;
            let decision = &evaluation.decisions[index];
            if let Some((hold, reason)) = evaluation.explain_hold(index, cache, &store.store_dir) {
                self.observer
                    .event(&PushEvent::Failed(&info.path.to_string(), &reason));
                unsent.failed.push((info.path.clone(), reason));
                let mut inputs = DirectInputs::new();
                for index in &decision.bad_inputs {
                    let input = evaluation.at(*index);
                    inputs.insert(input.path.clone(), input.derivation.clone());
                }
                unsent.held_back.insert(info.path.clone(), (hold, inputs));
            } else if let Some(reason) = evaluation.explain_omission(index) {
                unsent.excluded += u64::from(evaluation.at(index).attributes.is_queued);
                excluded.push((info.clone(), reason));
                unsent.stayed.extend(evaluation.kept_build(index));
            } else if decision.action == PushAction::LeaveOut(OmissionReason::Reserved)
                && evaluation.at(index).attributes.kind != PathKind::Shell
            {
                unsent.reserved.push(info.path.clone());
            }
        }
        excluded
    }

    /// Warns of uploads that may contain parts of a private path: their input is tooling, or cannot be found.
    fn warn_of_inputs(&mut self, evaluation: &BatchEvaluation, batch: &QueueBatch) {
        let PushPolicyEvaluator { cache, store, .. } = &self.evaluator;
        let ui = &self.context.ui;
        for tooling in evaluation.private_tooling() {
            if self.named_tooling.insert(tooling.clone()) {
                ui.note(format_args!(
                    "{tooling} is private, but as a small text it holds no build back: whatever a build copies from it is public in \"{cache}\""
                ));
            }
        }
        for index in (0..evaluation.planned.len()).filter(|index| evaluation.is_uploaded(*index)) {
            let path = &evaluation.at(index).path;
            if evaluation.reply.check_private
                && !self.warned_of_missing_derivation
                && let Some(derivation) =
                    batch.get(path).and_then(|entry| entry.derivation.as_ref())
                && !store.location(derivation).exists()
            {
                ui.warn(format_args!(
                    "the inputs of {path} cannot be judged without its derivation, which a remote builder does not get: whatever such builds copy from a private cache is public in \"{cache}\""
                ));
                self.warned_of_missing_derivation = true;
            }
        }
    }

    /// Records the excluded paths for the command's final report, or reports them now if there is none or that fails.
    fn report_excluded(&self, paths: &[(PathInfo, String)], is_user_unknown: bool) {
        if paths.is_empty() {
            return;
        }
        if let Some(excluded) = &self.excluded {
            let mut batch = QueueBatch::new();
            for (info, reason) in paths {
                let mut entry = QueueEntry::new(unix_now());
                entry.reason = Some(reason.clone());
                entry.is_user_unknown = is_user_unknown;
                batch.insert(info.path.clone(), entry);
            }
            match excluded.add_new(batch) {
                Ok(()) => return,
                Err(error) => self.context.ui.warn(chain(&error)),
            }
        }
        for (info, reason) in paths {
            self.observer.event(&PushEvent::Excluded(info, reason));
        }
    }

    /// Removes and reports the paths that `filter` excludes. It comes from the earlier run that queued `batch`.
    pub(crate) async fn apply_filter(
        &self,
        filter: FilterArgs,
        batch: &mut QueueBatch,
    ) -> Result<()> {
        let PushPolicyEvaluator {
            cache, args, store, ..
        } = &self.evaluator;
        if filter.is_empty() || filter == args.filter {
            return Ok(());
        }
        let args = CommonPushArgs {
            filter,
            no_closure: true,
            ..args.clone()
        };
        let paths: BTreeSet<StorePath> = batch.keys().cloned().collect();
        let queried = store.clone();
        let selected = spawn_blocking(move || queried.query(&paths, QueryExtent::Paths)).await??;
        let options = PlanOptions {
            dry_run: true,
            ..args.plan_options()
        };
        let client = self.context.client()?;
        let plan = args.plan(&client, cache, store, selected, options).await?;
        for (info, reason) in &plan.excluded {
            self.observer.event(&PushEvent::Excluded(info, reason));
            batch.remove(&info.path);
        }
        Ok(plan.abandon().await?)
    }

    /// Removes and returns the paths of `batch` that an earlier run has held back, unless this pusher would hold them
    /// back too. This pusher's token may see fewer private caches, and it would then upload private paths as public.
    pub(crate) async fn take_held_back(&self, batch: &mut QueueBatch) -> QueueBatch {
        if batch.values().all(|entry| entry.hold.is_none()) {
            return QueueBatch::new();
        }
        if matches!(self.would_keep_private(batch).await, Ok(true)) {
            return QueueBatch::new();
        }
        let (held_back, others) = split_held_back(std::mem::take(batch));
        *batch = others;
        held_back
    }

    /// Whether this pusher would keep the private paths in `batch` secret. The node must look for private paths,
    /// which it does not if it sees no private cache. And the policy must upload none of them, except those that the
    /// cluster has already.
    async fn would_keep_private(&self, batch: &QueueBatch) -> Result<bool> {
        let mut private = batch.clone();
        private.retain(|_, entry| entry.is_private());
        let closure = self.closure_of(&private).await?;
        let client = self.context.client()?;
        let evaluator = &self.evaluator;
        let evaluating = evaluator.evaluate(&client, closure, &private, batch);
        let evaluation = evaluating.await?;
        let discloses = |index: usize| {
            let input = evaluation.at(index);
            input.attributes.is_queued
                && evaluation.is_uploaded(index)
                && !evaluation.reply.in_cluster.contains(input.path.hash())
        };
        Ok(evaluation.reply.check_private && !(0..evaluation.planned.len()).any(discloses))
    }

    fn warn_once(&mut self, error: &CliError) {
        let text = chain(error);
        if self.last_warning.as_ref() != Some(&text) {
            self.context.ui.warn(format_args!("{text}; trying again"));
            self.last_warning = Some(text);
        }
    }
}

fn fail_if_postponed(reply: &PushPlanReply) -> Result<()> {
    match &reply.wait_because {
        Some(why) => Err(CliError::Postponed(why.to_owned())),
        None => Ok(()),
    }
}

/// The paths that were held back at their last attempt, and the others.
fn split_held_back(batch: QueueBatch) -> (QueueBatch, QueueBatch) {
    let entries = batch.into_iter();
    entries.partition(|(_, entry)| entry.hold.is_some())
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

/// Whether the error comes from this machine's setup, so that no path of the batch is at fault.
fn is_setup_error(error: &CliError) -> bool {
    matches!(
        error,
        CliError::Config(_)
            | CliError::Usage(_)
            | CliError::DataFile(_)
            | CliError::Token { .. }
            | CliError::Interrupted
    )
}

/// The most paths in a batch, which is as many as one query to Nix takes.
const BATCH_MAX: usize = 2000;
/// The longest pause after failures, so that a node that comes back is noticed within a minute.
const PAUSE_MAX: Duration = Duration::from_secs(60);
const POSTPONED_PAUSE: Duration = Duration::from_secs(5);
