//! `push`

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use attic_node_core::api::bucket::{DURABLE_PATHS_MAX, DurableRequest};
use attic_node_core::nix_store::inputs::Inputs;
use attic_store::StoreDir;
use attic_store::cache_name::CacheName;
use attic_store::narinfo::PathInfo;
use attic_store::store_path::{StorePath, StorePathHash};
use serde_json::json;
use tokio::time::sleep;

use self::selection::{Selection, Unusable, select};
use crate::args::{PushArgs, PushWait};
use crate::client::{Client, Endpoint};
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::{bytes, count, suffix};
use crate::nix::Closure;
use crate::push::plan::{Planned, SendVerdict, Tally};
use crate::push::private::PrivatePaths;
use crate::push::uses::Builds;
use crate::push::{Event, Plan, PlanOptions};
use crate::sending::{
    explain_path, left_out, observer, report_private_push, report_skipped, report_too_large,
    warn_of_disclosed, warn_of_quarantined,
};
use crate::steps::copies;
use crate::ui::Ui;
use crate::ui::screen::width;

mod selection;

pub(super) async fn run(context: &Context, args: PushArgs) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    let Selection {
        store,
        closure,
        unusable,
    } = select(&args).await?;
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
    let options = PlanOptions {
        ignore_upstream: args.send.ignore_upstream_cache_filter,
        recheck: args.recheck,
        dry_run: args.dry_run,
        skip_removed: false,
        private: PrivatePaths::Report,
    };
    let builds = Builds::of(&closure, |path| path.registration.is_ultimate);
    let plan = if closure.paths.is_empty() {
        None
    } else {
        let plan = args
            .send
            .plan(&client, &args.cache, &store, closure, options)
            .await;
        let plan = plan.map_err(|error| error.of_push_to(&args.cache))?;
        warn_of_disclosed(ui, &plan);
        warn_of_quarantined(ui, &plan);
        warn_of_reach(ui, &plan, &args);
        Some(plan)
    };
    let planned = plan.as_ref().map_or(&[][..], Plan::paths);
    let excluded = plan.as_ref().map_or(&[][..], |plan| &plan.excluded[..]);
    let excluded_count = excluded.len() as u64;
    let tally = Tally::of(planned);
    let left_out = left_out(planned);
    announce(ui, &args, client.endpoint(), tally)?;
    if args.dry_run {
        explain(ui, &args, planned, excluded, &unusable)?;
        if let Some(left_out) = &left_out {
            ui.hint(left_out);
        }
        if let Some(plan) = plan {
            plan.abandon().await?;
        }
        let bad = unusable.reasons.len() as u64 + tally.too_large;
        if bad > 0 {
            return Err(CliError::Incomplete(format!(
                "{} cannot be pushed",
                count(bad, "path")
            )));
        }
        return Ok(());
    }
    let mut awaited: Vec<StorePath> = planned
        .iter()
        .filter(|planned| !matches!(planned.verdict, SendVerdict::Upstream { .. }))
        .map(|planned| planned.path.info.path.clone())
        .collect();
    let observer = observer(ui, args.json, true);
    for (argument, reason) in &unusable.reasons {
        observer.event(&Event::Unusable(argument, reason));
    }
    for (info, reason) in excluded {
        observer.event(&Event::Excluded(info, reason));
    }
    report_skipped(&*observer, planned);
    let too_large = report_too_large(&*observer, planned);
    // Fail before uploading if the wait could never end.
    match args.wait {
        Some(PushWait::Copied) => copies::check(&client, &args.cache).await?,
        Some(PushWait::Durable) => {
            let nothing = DurableRequest {
                cache: args.cache.clone(),
                paths: Vec::new(),
                timeout_seconds: 0,
            };
            client.await_durable(&nothing).await?;
        }
        None => {}
    }
    let mut is_only_here = false;
    if let Some(plan) = &plan {
        await_signer(ui, plan, &args, &store.store_dir).await?;
        is_only_here = plan.is_any_only_here(&awaited) && client.is_of_machine();
    }
    let mut failed = match plan {
        Some(plan) => {
            report_private_push(context, &plan).await;
            plan.push(&args.send.options(&store), observer.clone())
                .await?
        }
        None => Vec::new(),
    };
    // Pushing the same paths again is no new build, and should cost one request.
    if tally.send > 0 && failed.is_empty() {
        builds
            .report_inputs(&client, &args.cache, &store, Inputs::default())
            .await;
    }
    failed.extend(too_large);
    awaited.retain(|path| failed.iter().all(|(failed, _)| failed != path));
    let awaits_any = !awaited.is_empty();
    let mut not_durable = Vec::new();
    match args.wait {
        Some(PushWait::Copied) => {
            let hashes: Vec<StorePathHash> = awaited.iter().map(|path| *path.hash()).collect();
            let deadline = Instant::now() + Duration::from_secs(args.wait_timeout.seconds());
            copies::wait(ui, &client, &args.cache, Some(&hashes), deadline).await?;
        }
        Some(PushWait::Durable) => {
            not_durable = wait_until_durable(ui, &client, &args, awaited).await?;
        }
        None => {}
    }
    if excluded_count > 0 && !args.json {
        ui.note(format_args!("Excluded {}", count(excluded_count, "path")));
    }
    let concluded = conclude(ui, &args, tally, &failed, &unusable, observer.summary());
    if let Some(left_out) = &left_out {
        ui.hint(left_out);
    }
    concluded?;
    match args.wait {
        _ if args.json => {}
        Some(PushWait::Copied) if awaits_any => ui.note("The paths are with the team."),
        None if is_only_here => ui.note(ui.advice(ONLY_HERE)),
        _ => {}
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

fn warn_of_reach(ui: &Ui, plan: &Plan, args: &PushArgs) {
    if let Some(why) = plan.hindrance()
        && plan.to_send().next().is_some()
    {
        ui.warn(format_args!("this push may not reach the team: {why}"));
    }
    if plan.keeps_logs_local() && !args.send.no_logs {
        ui.warn("build logs and realisations stay on this node, which may only read the cache: to share them, push to a member that writes it");
    }
}

/// Nothing could be published without a signer, so the upload does not begin.
async fn await_signer(ui: &Ui, plan: &Plan, args: &PushArgs, store_dir: &StoreDir) -> Result<()> {
    if !plan.lacks_signer() || !plan.needs_signer() {
        return Ok(());
    }
    let patience = match args.wait {
        Some(_) => Duration::from_secs(args.wait_timeout.seconds()),
        None => SIGNER_PATIENCE,
    };
    let deadline = Instant::now() + patience;
    let _waiting = ui.wait("Waiting for a signer");
    while Instant::now() < deadline {
        sleep(SIGNER_PATIENCE / 10).await;
        let nothing = Closure::new(store_dir.clone(), Vec::new());
        let now = Plan::make(&plan.client, &plan.cache, nothing, PlanOptions::default()).await?;
        if !now.lacks_signer() {
            return Ok(());
        }
    }
    Err(CliError::Incomplete(
        "nothing was pushed: this member has no signing key, and no signer is on; push again when \
         one is, or wait for it with --wait=copied"
            .to_owned(),
    ))
}

/// Waits until the bucket has these paths. Returns the paths still missing at the timeout.
async fn wait_until_durable(
    ui: &Ui,
    client: &Client,
    args: &PushArgs,
    paths: Vec<StorePath>,
) -> Result<Vec<StorePath>> {
    let deadline = Instant::now() + Duration::from_secs(args.wait_timeout.seconds());
    let mut left: BTreeMap<StorePathHash, StorePath> =
        paths.into_iter().map(|path| (*path.hash(), path)).collect();
    let _waiting = (!args.json).then(|| ui.wait("Waiting for the bucket"));
    let mut trouble = None;
    while !left.is_empty() {
        let rest = deadline.saturating_duration_since(Instant::now());
        let seconds = rest.as_secs().min(WAIT_SECONDS);
        let request = DurableRequest {
            cache: args.cache.clone(),
            paths: left.keys().take(DURABLE_PATHS_MAX).copied().collect(),
            timeout_seconds: seconds,
        };
        let reply = client.await_durable(&request).await?;
        for hash in &request.paths {
            if !reply.left.contains(hash) {
                left.remove(hash);
            }
        }
        if let Some(why) = &reply.trouble
            && reply.trouble != trouble
        {
            ui.note(format_args!("warning: not durable yet: {why}"));
        }
        trouble = reply.trouble;
        if seconds == 0 {
            break;
        }
    }
    Ok(left.into_values().collect())
}

fn announce(ui: &Ui, args: &PushArgs, endpoint: &Endpoint, tally: Tally) -> Result<()> {
    let cache = &args.cache;
    let cached = tally.cached;
    let upstream = tally.upstream;
    if args.json {
        return ui.json(&json!({
            "event": "plan", "cache": cache, "send": tally.send, "cached": cached,
            "upstream": upstream, "too_large": tally.too_large,
        }));
    }
    if tally.send > 0 && !args.dry_run {
        let paths = count(tally.send, "path");
        let node = endpoint.display_name();
        let what = format!("⚙️ Pushing {paths} to \"{cache}\" on \"{node}\"");
        let rest = format!("({cached} already cached, {upstream} in upstream)...");
        let line = format!("{what} {rest}");
        match ui.message_screen() {
            Some(screen) if width(&line) > screen.columns => ui.notes([what, format!("   {rest}")]),
            Some(_) | None => ui.note(line),
        }
    }
    Ok(())
}

/// Prints the `--dry-run` report.
fn explain(
    ui: &Ui,
    args: &PushArgs,
    plan: &[Planned],
    excluded: &[(PathInfo, String)],
    unusable: &Unusable,
) -> Result<()> {
    for (argument, reason) in &unusable.reasons {
        if args.json {
            ui.json(&json!({
                "event": "path", "path": argument, "status": "fail", "reason": reason,
            }))?;
        } else {
            ui.data(format_args!("fail {argument}: {reason}"))?;
        }
    }
    for Planned { path, verdict } in plan {
        let (status, reason) = describe(verdict, &args.cache);
        explain_path(ui, args.json, &path.info, status, Some(&reason))?;
    }
    for (info, reason) in excluded {
        explain_path(ui, args.json, info, "skip", Some(reason))?;
    }
    let tally = Tally::of(plan);
    let paths = count(tally.send, "path");
    let skipped = tally.cached + tally.upstream + excluded.len() as u64;
    ui.note(format_args!(
        "{paths} to push, {skipped} to skip; nothing was pushed"
    ));
    Ok(())
}

fn describe(verdict: &SendVerdict, cache: &CacheName) -> (&'static str, String) {
    let exceeds = |len, limit| ("fail", format!("larger than the {} {limit}", bytes(len)));
    match verdict {
        SendVerdict::Send { unproven } => {
            let doubt = |key| format!("; its signature by {key} does not verify");
            let doubt = suffix(unproven.as_ref().map(doubt));
            ("push", format!("not in cache {cache}{doubt}"))
        }
        SendVerdict::Cached => ("skip", format!("already in cache {cache}")),
        SendVerdict::Upstream { key } => ("skip", format!("in upstream, signed by {key}")),
        SendVerdict::TooLarge { nar_size_max } => exceeds(*nar_size_max, "that the node takes"),
        SendVerdict::NoRoom { room, .. } => {
            exceeds(*room, "that fit below the size cap of the node")
        }
        SendVerdict::HeldBack { needed, cause, .. } => {
            ("fail", format!("{needed} {}", cause.words()))
        }
    }
}

fn conclude(
    ui: &Ui,
    args: &PushArgs,
    tally: Tally,
    failed: &[(StorePath, String)],
    unusable: &Unusable,
    summary: Option<String>,
) -> Result<()> {
    let cached = tally.cached;
    let upstream = tally.upstream;
    let wanted = tally.send + tally.too_large + unusable.reasons.len() as u64;
    let missed = (failed.len() + unusable.reasons.len()) as u64;
    if args.json {
        ui.json(&json!({
            "event": "done", "pushed": wanted - missed, "failed": missed,
            "cached": cached, "upstream": upstream,
        }))?;
    }
    if missed == 0 {
        if let Some(summary) = summary {
            ui.note(format_args!("✅ All done! {summary}"));
        } else if !args.json {
            ui.note(format_args!(
                "✅ All done! ({cached} already cached, {upstream} in upstream)"
            ));
        }
        return Ok(());
    }
    ui.notes(summary.map(|summary| format!("Pushed {summary}")));
    for (argument, reason) in &unusable.reasons {
        ui.note(format_args!("not pushed: {argument}: {reason}"));
    }
    for (path, reason) in failed {
        ui.note(format_args!("not pushed: {path}: {reason}"));
    }
    Err(CliError::NotPushed {
        failed: missed,
        wanted,
        invalid: unusable.invalid,
    })
}

/// How long one request waits.
const WAIT_SECONDS: u64 = 20;
/// A node that has just started is still connecting.
const SIGNER_PATIENCE: Duration = Duration::from_secs(3);
const ONLY_HERE: &str = "The paths are only here so far. `attic-node status` tells when they are with the team; --wait=copied waits for that.";
