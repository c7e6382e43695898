//! Prints what `push` is going to do, and what it has done.

use std::collections::BTreeSet;

use attic_store::cache_name::CacheName;
use attic_store::narinfo::PathInfo;
use attic_store::store_path::{StorePath, StorePathHash};
use serde_json::json;

use super::PushInvocation;
use crate::args::PushArgs;
use crate::exit::{CliError, Result};
use crate::format::{bytes, count, suffix};
use crate::push::PlannedPush;
use crate::push::plan::{PlannedPushPath, SendDecision};
use crate::sending::print_dry_run_line;
use crate::ui::Ui;
use crate::ui::terminal_size::width;

/// Warns if the paths or their build logs would stay on this node, and reach no other member of the cluster.
pub(super) fn warn_if_not_shared(ui: &Ui, plan: &PlannedPush, args: &PushArgs) {
    if let Some(why) = &plan.reply.wait_because
        && plan.to_send().next().is_some()
    {
        ui.warn(format_args!("this push may not reach the team: {why}"));
    }
    if plan.keeps_logs_local() && args.send.sends_logs() {
        ui.warn("build logs and realisations stay on this node, which may only read the cache: to share them, push to a member that writes it");
    }
}

/// Says in what way some of `paths` will still depend on this machine after the push.
pub(super) fn outlook(plan: &PlannedPush, paths: &[StorePath]) -> Option<&'static str> {
    let has_any = |listed: &[StorePathHash]| {
        let listed: BTreeSet<_> = listed.iter().collect();
        paths.iter().any(|path| listed.contains(path.hash()))
    };
    if has_any(&plan.reply.only_here) {
        return Some("only here so far");
    }
    has_any(&plan.reply.not_on_server).then_some("not known to be on a server yet")
}

pub(super) fn print_plan(push: &PushInvocation) -> Result<()> {
    let PushInvocation { args, tally, .. } = push;
    let ui = &push.context.ui;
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
        let node = push.client.endpoint().display_name();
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

pub(super) fn print_dry_run(
    push: &PushInvocation,
    plan: &[PlannedPushPath],
    excluded: &[(PathInfo, String)],
) -> Result<()> {
    let PushInvocation { args, tally, .. } = push;
    let ui = &push.context.ui;
    let held_back = push
        .held_back
        .iter()
        .map(|(path, reason)| (path.to_string(), reason.clone()));
    for (argument, reason) in push.unusable.reasons.clone().into_iter().chain(held_back) {
        if args.json {
            ui.json(&json!({
                "event": "path", "path": argument, "status": "fail", "reason": reason,
            }))?;
        } else {
            ui.data(format_args!("fail {argument}: {reason}"))?;
        }
    }
    for PlannedPushPath { path, decision } in plan {
        let (status, reason) = describe(decision, &args.cache);
        print_dry_run_line(ui, args.json, &path.info, status, Some(&reason))?;
    }
    for (info, reason) in excluded {
        print_dry_run_line(ui, args.json, info, "skip", Some(reason))?;
    }
    let paths = count(tally.send, "path");
    let skipped = tally.cached + tally.upstream + excluded.len() as u64;
    let summary = format!("{paths} to push, {skipped} to skip; nothing was pushed");
    ui.note(summary);
    Ok(())
}

fn describe(decision: &SendDecision, cache: &CacheName) -> (&'static str, String) {
    let exceeds = |len, limit| ("fail", format!("larger than the {} {limit}", bytes(len)));
    match decision {
        SendDecision::Send { unproven } => {
            let doubt = |key| format!("; its signature by {key} does not verify");
            let doubt = suffix(unproven.as_ref().map(doubt));
            ("push", format!("not in cache {cache}{doubt}"))
        }
        SendDecision::Cached => ("skip", format!("already in cache {cache}")),
        SendDecision::Upstream { key } => ("skip", format!("in upstream, signed by {key}")),
        SendDecision::TooLarge { nar_size_max } => exceeds(*nar_size_max, "that the node takes"),
        SendDecision::OverSizeCap { capacity, .. } => {
            exceeds(*capacity, "that fit below the size cap of the node")
        }
    }
}

pub(super) fn print_result(
    push: &PushInvocation,
    failed: &[(StorePath, String)],
    summary: Option<String>,
) -> Result<()> {
    let PushInvocation { args, tally, .. } = push;
    let ui = &push.context.ui;
    let cached = tally.cached;
    let upstream = tally.upstream;
    let unplanned = push.count_unplanned();
    let total = tally.send + tally.too_large + unplanned;
    let missed = failed.len() as u64 + unplanned;
    if args.json {
        ui.json(&json!({
            "event": "done", "pushed": total - missed, "failed": missed,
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
    for (argument, reason) in &push.unusable.reasons {
        ui.note(format_args!("not pushed: {argument}: {reason}"));
    }
    for (path, reason) in failed.iter().chain(&push.held_back) {
        ui.note(format_args!("not pushed: {path}: {reason}"));
    }
    Err(CliError::NotPushed {
        failed: missed,
        total,
        invalid: push.unusable.invalid,
    })
}
