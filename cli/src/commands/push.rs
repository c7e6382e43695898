//! `push`: selects store paths, has the node plan which of them are missing, uploads those, and reports the result.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_node_core::auto_push::policy::inputs::InputGraph;
use attic_store::StorePath;

use self::selection::{PathSelection, UnusableArguments, may_build, path_arguments, select};
use crate::args::{PushArgs, PushWaitCondition};
use crate::client::Client;
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::count;
use crate::nix::{Closure, LocalStore};
use crate::push::plan::{DecisionTally, SendDecision};
use crate::push::pushed_privately::PrivatePushRecords;
use crate::push::uses::BuildInputReporter;
use crate::push::{PlanOptions, PlannedPush, PushEvent, PushObserver};
use crate::sending::{
    empty_plan, new_observer, report_private_push, report_skipped, report_too_large,
    upstream_skip_hint, warn_of_disclosed, warn_of_quarantined,
};
use crate::steps::copies;
use crate::steps::private_builds::reserver::BuildReserver;
use crate::steps::watch_builds::ExecBuildWatcher;
use crate::steps::watch_builds::dir::private_dir;
use crate::unattended::run::PerRunQueues;

mod replan;
mod report;
mod selection;
mod unnamed;
mod wait;

pub(super) async fn run(context: &Context, args: PushArgs) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    let arguments = path_arguments(&args).await?;
    let PathSelection {
        store,
        closure,
        arguments,
        unusable,
    } = select_privately(context, &client, &args, arguments).await?;
    if closure.paths.is_empty() && unusable.reasons.is_empty() {
        ui.note("🤷 Nothing selected.");
        // With `--json`, emit the usual events even for an empty push.
        if !args.json {
            return Ok(());
        }
    }
    if args.build_closure {
        ui.note("Not included is what Nix builds during evaluation (import from derivation); `attic-node exec` pushes that too.");
    }
    let mut push = PushInvocation {
        context,
        args: &args,
        client,
        store,
        closure,
        arguments,
        unusable,
        held_back: Vec::new(),
        tally: DecisionTally::default(),
    };
    // Nix marks the paths that it has built locally as "ultimate".
    let builds = BuildInputReporter::of(&push.closure, |path| path.registration.is_ultimate);
    let plan = push.make_plan().await?;
    report::print_plan(&push)?;
    if args.dry_run {
        push.explain(plan).await
    } else {
        push.send(plan, builds).await
    }
}

/// Selects the paths, and keeps what Nix builds for a private cache from the machine's other ways of publishing it.
async fn select_privately(
    context: &Context,
    client: &Client,
    args: &PushArgs,
    arguments: Vec<PathBuf>,
) -> Result<PathSelection> {
    if !may_build(args, &arguments) {
        return select(args, arguments, None).await;
    }
    let mut store = args.send.local_store()?;
    let checked = empty_plan(client, &args.cache, &store.store_dir).await;
    let reply = checked.map_err(|error| error.for_push_to(&args.cache))?;
    let mut reserver = None;
    if reply.is_private {
        reserver = BuildReserver::start(context, &args.cache).await;
    }
    let Some(reserver) = reserver else {
        return select(args, arguments, Some(store)).await;
    };
    // The watcher queues the builds, but this command sends only what it has selected.
    let parent = private_dir(&store, |_| true)?;
    let (run, _lock) = PerRunQueues::begin(&parent.join("pushes"), &[])?;
    let watcher = ExecBuildWatcher::start(&context.ui, &store, &run, Some(&reserver))?;
    store.build_env.clone_from(&watcher.env);
    let selected = select(args, arguments, Some(store)).await;
    // A build that was not queued was still reserved.
    let _ = watcher.stop().await;
    reserver.stop().await;
    let _ = fs::remove_dir_all(run.queue.dir());
    let mut selected = selected?;
    selected.store.build_env.clear();
    Ok(selected)
}

struct PushInvocation<'a> {
    context: &'a Context,
    args: &'a PushArgs,
    client: Client,
    store: LocalStore,
    closure: Closure,
    arguments: BTreeSet<StorePath>,
    unusable: UnusableArguments,
    /// The paths that must not be sent unless the user names them, with reasons. They are not in the plan.
    held_back: Vec<(StorePath, String)>,
    tally: DecisionTally,
}

impl PushInvocation<'_> {
    /// Returns `None` if there are no paths.
    async fn make_plan(&mut self) -> Result<Option<PlannedPush>> {
        if self.closure.paths.is_empty() {
            return Ok(None);
        }
        let plan = self.plan_closure().await?;
        self.tally = DecisionTally::from_plan(&plan.paths);
        let ui = &self.context.ui;
        warn_of_disclosed(ui, &plan).await?;
        warn_of_quarantined(ui, &plan);
        report::warn_if_not_shared(ui, &plan, self.args);
        Ok(Some(plan))
    }

    async fn plan_closure(&mut self) -> Result<PlannedPush> {
        let args = self.args;
        let options = PlanOptions {
            recheck: args.recheck,
            dry_run: args.dry_run,
            ..args.send.plan_options()
        };
        let send = &args.send;
        let planned = send.plan(
            &self.client,
            &args.cache,
            &self.store,
            self.closure.clone(),
            options,
        );
        let mut plan = planned
            .await
            .map_err(|error| error.for_push_to(&args.cache))?;
        unnamed::hold_back(self, &mut plan).await?;
        Ok(plan)
    }

    /// Prints the plan of a dry run, and closes its session on the node.
    async fn explain(&self, plan: Option<PlannedPush>) -> Result<()> {
        let planned = plan.as_ref().map_or(&[][..], |plan| &plan.paths[..]);
        let excluded = plan.as_ref().map_or(&[][..], |plan| &plan.excluded[..]);
        let bad = self.count_unplanned() + self.tally.too_large;
        report::print_dry_run(self, planned, excluded)?;
        self.print_hints(upstream_skip_hint(planned));
        if let Some(plan) = plan {
            plan.abandon().await?;
        }
        if bad > 0 {
            let paths = count(bad, "path");
            return Err(CliError::Incomplete(format!("{paths} cannot be pushed")));
        }
        Ok(())
    }

    async fn send(mut self, plan: Option<PlannedPush>, builds: BuildInputReporter) -> Result<()> {
        let ui = &self.context.ui;
        let args = self.args;
        let planned = plan.as_ref().map_or(&[][..], |plan| &plan.paths[..]);
        let excluded = plan.as_ref().map_or(0, |plan| plan.excluded.len() as u64);
        let left_out = upstream_skip_hint(planned);
        // `--wait` covers all paths except those that are left to an upstream cache, or that fail.
        let mut awaited: Vec<StorePath> = planned
            .iter()
            .filter(|planned| !matches!(planned.decision, SendDecision::Upstream { .. }))
            .map(|planned| planned.path.info.path.clone())
            .collect();
        // Without `--wait`, the user is told if the paths still depend on this machine.
        let outlook = match &plan {
            Some(plan) if self.client.is_on_this_machine() => report::outlook(plan, &awaited),
            Some(_) | None => None,
        };
        let observer = new_observer(ui, args.json, true);
        let failed = self.upload(plan, builds, &observer).await?;
        awaited.retain(|path| failed.iter().all(|(failed, _)| failed != path));
        let awaits_any = !awaited.is_empty();
        let deadline = Instant::now() + Duration::from_secs(args.wait_timeout.seconds());
        let mut not_durable = Vec::new();
        let safety = match args.wait {
            Some(PushWaitCondition::Copied) => {
                let hashes: Vec<_> = awaited.iter().map(|path| *path.hash()).collect();
                let copied = copies::wait(ui, &self.client, &args.cache, Some(&hashes), deadline);
                (copied.await? && awaits_any).then(|| "safely copied.".to_owned())
            }
            Some(PushWaitCondition::Durable) => {
                not_durable = wait::until_durable(&self, awaited, deadline).await?;
                (not_durable.is_empty() && awaits_any).then(|| "in the bucket.".to_owned())
            }
            None => outlook.map(|outlook| format!("{outlook}. {HOW_TO_WAIT}")),
        };
        if excluded > 0 && !args.json {
            ui.note(format_args!("Excluded {}", count(excluded, "path")));
        }
        let concluded = report::print_result(&self, &failed, observer.summary());
        self.print_hints(left_out);
        concluded?;
        if !args.json {
            ui.notes(safety.map(|safety| format!("The paths are {safety}")));
        }
        for path in &not_durable {
            ui.note(format_args!("not durable: {path}"));
        }
        if !not_durable.is_empty() {
            let paths = count(not_durable.len() as u64, "path");
            return Err(CliError::Incomplete(format!(
                "{paths} pushed, and not durable within the time given"
            )));
        }
        Ok(())
    }

    /// Returns the failed paths with reasons.
    async fn upload(
        &mut self,
        plan: Option<PlannedPush>,
        builds: BuildInputReporter,
        observer: &Arc<dyn PushObserver>,
    ) -> Result<Vec<(StorePath, String)>> {
        let args = self.args;
        for (argument, reason) in &self.unusable.reasons {
            observer.event(&PushEvent::Failed(argument, reason));
        }
        let Some(plan) = plan else {
            wait::check(&self.client, args).await?;
            return Ok(Vec::new());
        };
        for (info, reason) in &plan.excluded {
            observer.event(&PushEvent::Excluded(info, reason));
        }
        for (path, reason) in &self.held_back {
            observer.event(&PushEvent::Failed(&path.to_string(), reason));
        }
        report_skipped(&**observer, &plan.paths);
        let too_large = report_too_large(&**observer, &plan.paths);
        wait::check(&self.client, args).await?;
        wait::await_signer(self, &plan).await?;
        // For a private cache, the local node must remember that these paths are private.
        report_private_push(self.context, &plan, PrivatePushRecords::of_user()).await;
        let sends_any = plan.to_send().next().is_some();
        let mut failed = replan::push_to_the_end(self, plan, observer).await?;
        // Build inputs are reported as used, so that the cache keeps compilers. A repeated push is no new build.
        if sends_any && failed.is_empty() {
            let inputs = InputGraph::default();
            builds
                .report_inputs(&self.client, &args.cache, &self.store, inputs)
                .await;
        }
        failed.extend(too_large);
        Ok(failed)
    }

    /// Counts the failures that are not in the plan.
    fn count_unplanned(&self) -> u64 {
        (self.unusable.reasons.len() + self.held_back.len()) as u64
    }

    /// Says how to send the paths that were held back, and those that were `left_out` for an upstream cache.
    fn print_hints(&self, left_out: Option<String>) {
        for hint in unnamed::hint(self).into_iter().chain(left_out) {
            self.context.ui.hint(hint);
        }
    }
}

const HOW_TO_WAIT: &str = "To wait for a safe copy, push with --wait=copied.";
