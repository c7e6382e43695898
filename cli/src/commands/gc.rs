//! `gc` and `gc status`: run a garbage collection on the node, or show the results of the last ones.
//!
//! A collection expires unused paths on all members, evicts local copies above the size cap, and frees packs. A keeper
//! also collects the bucket.

use attic_node_core::api::inspect::OperationProgress;
use attic_node_core::api::{ExpiringPaths, GcFailure, GcProgress, GcReply, GcRequest, GcStatus};

use crate::args::{GcArgs, GcCommand};
use crate::context::Context;
use crate::exit::{Result, fail_with};
use crate::format::{bytes, count, date, span};
use crate::show::storage::print_collected;
use crate::ui::Ui;

pub(super) async fn run(context: &Context, args: &GcArgs) -> Result<()> {
    match &args.command {
        Some(GcCommand::Status(args)) => {
            let status = context.client()?.gc_status().await?;
            context.ui.report(args.json, &status, print_status)
        }
        None => collect(context, args).await,
    }
}

async fn collect(context: &Context, args: &GcArgs) -> Result<()> {
    let request = GcRequest {
        dry_run: args.dry_run,
        full: args.full,
        force: args.force,
    };
    let waiting = context.ui.wait(if args.dry_run {
        "Scanning for live data"
    } else {
        "Scanning for live data, then deleting and rewriting packs"
    });
    let client = context.client()?;
    let poll_progress = async || progress(&client.gc_status().await.ok()?.progress);
    let reply = waiting.follow(client.gc(&request), poll_progress).await?;
    context.ui.report(args.json, &reply, print)?;
    if !args.json
        && let Ok(status) = client.gc_status().await
    {
        context.ui.field("Next collection", date(status.next_at))?;
    }
    let stops = reply.bucket.into_iter().flat_map(|bucket| bucket.stops);
    fail_with(stops.chain(reply.bucket_failed))
}

fn progress(state: &GcProgress) -> Option<OperationProgress> {
    let freed = bytes(state.freed_bytes);
    let step = format!("Deleting and rewriting packs, {freed} freed");
    (state.packs_done < state.packs).then_some(OperationProgress {
        step,
        done: state.packs_done,
        total: state.packs,
    })
}

fn print(ui: &Ui, reply: &GcReply) -> Result<()> {
    let (expire, free) = if reply.dry_run {
        ("Would expire", "Would free")
    } else {
        ("Expired", "Freed")
    };
    for expired in &reply.expired {
        ui.data(format_args!(
            "{expire}: {} of cache {}, unused for {}",
            count(expired.paths, "path"),
            expired.cache,
            span(expired.retention_seconds),
        ))?;
        for path in &expired.named {
            ui.data(format_args!("  /nix/store/{path}"))?;
        }
        let others = expired.paths - expired.named.len() as u64;
        if reply.dry_run && others > 0 {
            ui.data(format_args!("  … and {}", count(others, "other path")))?;
        }
    }
    for blocked in &reply.held_back {
        let cache = &blocked.cache;
        let why = &blocked.why;
        ui.data(format_args!("Nothing expires in cache {cache} now: {why}"))?;
    }
    ui.lines(reply.expiring.iter().map(expiring_line))?;
    ui.field(free, bytes(reply.freed_bytes))?;
    let evicted = count(reply.evicted_paths, "path");
    let dropped = count(reply.dropped_nars, "NAR");
    ui.data(format_args!("Evicted: {evicted}; dropped: {dropped}"))?;
    ui.data(format_args!(
        "Packs: {} deleted, {} rewritten, {} in use and skipped",
        reply.deleted_packs, reply.rewritten_packs, reply.leased_packs,
    ))?;
    ui.field("On disk", bytes(reply.bytes_after))?;
    match &reply.bucket {
        Some(bucket) => print_collected(ui, bucket),
        None if reply.bucket_is_keepers => {
            ui.data("Bucket: collected by a keeper; run `gc status` there")
        }
        None => Ok(()),
    }
}

fn expiring_line(expiring: &ExpiringPaths) -> String {
    let paths = count(expiring.paths, "path");
    let first = date(expiring.first_at);
    let last = date(expiring.last_at);
    let when = if first == last {
        format!("after {first}")
    } else {
        format!("the first after {first}, the last after {last}")
    };
    let cache = &expiring.cache;
    format!("Will expire unless used: {paths} of cache {cache}, {when}")
}

fn print_status(ui: &Ui, status: &GcStatus) -> Result<()> {
    match &status.last {
        Some(last) => {
            ui.data(format_args!("Disk: collected at {}", date(last.at)))?;
            print(ui, &last.reply)?;
        }
        None => ui.data("Disk: not collected since the node's start")?,
    }
    print_failure(ui, status.failed.as_ref())?;
    ui.field("Next", date(status.next_at))?;
    let Some(bucket) = &status.bucket else {
        return Ok(());
    };
    ui.data("")?;
    match &bucket.last {
        Some(last) => {
            ui.data(format_args!("Bucket: scanned at {}", date(last.at)))?;
            print_collected(ui, &last.reply)?;
            for stop in &last.reply.stops {
                ui.data(format_args!("Nothing was condemned: {stop}"))?;
            }
        }
        None => ui.data("Bucket: not collected by this node since its start")?,
    }
    print_failure(ui, bucket.failed.as_ref())?;
    match bucket.next_at {
        // A manual collection ran before the next run was scheduled.
        0 => Ok(()),
        at => ui.field("Next", date(at)),
    }
}

fn print_failure(ui: &Ui, failed: Option<&GcFailure>) -> Result<()> {
    ui.lines(failed.map(|failed| format!("Failed at {}: {}", date(failed.at), failed.why)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_shown_while_packs_remain() {
        let shown = |packs_done, packs| {
            progress(&GcProgress {
                packs_done,
                packs,
                freed_bytes: 3 << 20,
            })
            .map(|at| format!("{} {}/{}", at.step, at.done, at.total))
        };
        let line = "Deleting and rewriting packs, 3.00 MiB freed 2/7";
        assert_eq!(shown(2, 7).as_deref(), Some(line));
        assert_eq!((shown(0, 0), shown(7, 7)), (None, None));
    }
}
