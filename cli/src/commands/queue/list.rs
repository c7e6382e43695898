//! `queue list`: prints the queued paths, and the builds that have stayed on this machine.

use attic_node_core::auto_push::queue::kept_local::{self, KeptBuild};
use attic_store::StorePath;
use serde_json::json;

use crate::args::unattended::QueueDirArgs;
use crate::context::Context;
use crate::exit::Result;
use crate::format::{count, date, suffix};
use crate::nix::LocalStore;
use crate::queue::PushQueue;
use crate::queue::backlog::QueueEntry;
use crate::ui::unix_now;

/// Prints the queued paths. The builds that stayed follow on standard error, since scripts read the table.
pub(super) async fn print_queued(context: &Context, args: &QueueDirArgs, json: bool) -> Result<()> {
    let ui = &context.ui;
    let backlog = PushQueue::new(context.queue_dir(args)?).read()?;
    let mut entries: Vec<_> = backlog.entries().iter().collect();
    entries.sort_by_key(|(_, entry)| entry.since);
    if json {
        let object = |(path, entry): (&StorePath, &QueueEntry)| {
            json!({
                "path": path, "derivation": entry.derivation, "queued_at": entry.since,
                "failures": entry.failures, "next_at": entry.due, "reason": entry.reason,
            })
        };
        return ui.json(&entries.into_iter().map(object).collect::<Vec<_>>());
    }
    if entries.is_empty() {
        ui.note("🤷 Nothing is queued.");
    } else {
        let row = |(path, entry): (&StorePath, &QueueEntry)| {
            let reason = ui.advice(entry.reason.as_deref().unwrap_or_default());
            let failures = entry.failures.to_string();
            [date(entry.since), failures, path.to_string(), reason]
        };
        let head = ["QUEUED", "FAILED", "PATH", "REASON"];
        ui.table(head, 1..2, entries.into_iter().map(row))?;
    }
    let stayed = find_stayed(context, args).await?;
    if !stayed.is_empty() {
        let builds = count(stayed.len() as u64, "build");
        ui.note(format_args!(
            "{builds} stayed on this machine in the last week:"
        ));
        let (texts, others): (Vec<_>, Vec<_>) = stayed
            .iter()
            .partition(|(_, reason)| reason.as_deref() == Some(KeptBuild::SMALL_TEXT));
        for (path, reason) in others.iter().take(NAMED_MAX) {
            let reason = suffix(reason.as_ref().map(|reason| format!(": {reason}")));
            ui.note(format_args!("  {path}{reason}"));
        }
        if !texts.is_empty() {
            let texts = count(texts.len() as u64, "small text");
            ui.note(format_args!("  {texts}, such as scripts and settings"));
        }
        if others.len() > NAMED_MAX || !texts.is_empty() {
            ui.note("  …; add --stayed to list all");
        }
        ui.hint(WHY_HINT);
    }
    Ok(())
}

pub(super) async fn print_stayed(context: &Context, args: &QueueDirArgs, json: bool) -> Result<()> {
    let ui = &context.ui;
    // This fails with the usual hint if the queue is missing, or belongs to another user.
    PushQueue::new(context.queue_dir(args)?).read()?;
    let stayed = find_stayed(context, args).await?.into_iter();
    let stayed: Vec<String> = stayed.map(|(path, _)| path).collect();
    if json {
        return ui.json(&stayed);
    }
    ui.lines(&stayed)?;
    if stayed.is_empty() {
        ui.note("🤷 No build stayed on this machine in the last week.");
    } else {
        ui.hint(WHY_HINT);
    }
    Ok(())
}

/// Returns the store paths with their reasons: first those that have one, and then by name.
async fn find_stayed(
    context: &Context,
    args: &QueueDirArgs,
) -> Result<Vec<(String, Option<String>)>> {
    let mut builds = kept_local::read(&context.queue_dir(args)?, unix_now());
    // Only the node knows which of them were pushed since, and only for its own queue.
    if !builds.is_empty()
        && args.dir.is_none()
        && let Ok(node) = context.own_node_client()
        && let Ok(unsent) = node.stayed_builds().await
    {
        builds.retain(|hash, _| unsent.contains(hash));
    }
    let mut builds: Vec<_> = builds.into_values().collect();
    builds.sort_by_cached_key(|build| (build.reason.is_none(), build.path.name().to_owned()));
    let store_dir = LocalStore::assumed().store_dir;
    let texts = builds
        .into_iter()
        .map(|build| (build.path.full(&store_dir), build.reason));
    Ok(texts.collect())
}

const NAMED_MAX: usize = 20;
const WHY_HINT: &str = "`attic-node doctor PATH` says why a build stayed, and how to push it";
