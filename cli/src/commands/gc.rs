//! `gc`, `gc status`

use std::pin::pin;
use std::time::Duration;

use attic_node_core::api::{GcFailure, GcProgress, GcReply, GcRequest, GcStatus};
use tokio::time::sleep;

use crate::args::{GcArgs, GcVerb, JsonArgs};
use crate::client::{Client, ClientError};
use crate::commands::s3::print_collected;
use crate::context::Context;
use crate::exit::CliError;
use crate::ui::{Ui, Waiting};
use crate::words::{bytes, count, date, span};

pub(super) async fn run(context: &Context, args: &GcArgs) -> Result<(), CliError> {
    match &args.verb {
        Some(GcVerb::Status(json)) => status(context, *json).await,
        None => collect(context, args).await,
    }
}

async fn collect(context: &Context, args: &GcArgs) -> Result<(), CliError> {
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
    let reply = match context.ui.is_terminal() && !args.dry_run {
        true => watched(&client, &request, &waiting).await,
        false => client.gc(&request).await,
    };
    drop(waiting);
    let reply = reply?;
    if args.json {
        context.ui.json(&reply)?;
    } else {
        print(&context.ui, &reply)?;
    }
    let stops = reply.bucket.iter().flat_map(|bucket| &bucket.stops);
    let against: Vec<&str> = stops
        .chain(&reply.bucket_failed)
        .map(String::as_str)
        .collect();
    match against.is_empty() {
        true => Ok(()),
        false => Err(CliError::Incomplete(against.join("; "))),
    }
}

/// Runs a collection while showing its progress.
async fn watched(
    client: &Client,
    request: &GcRequest,
    waiting: &Waiting,
) -> Result<GcReply, ClientError> {
    let mut reply = pin!(client.gc(request));
    loop {
        let look = async {
            sleep(LOOK_INTERVAL).await;
            client.gc_status().await
        };
        tokio::select! {
            reply = &mut reply => return reply,
            status = look => {
                if let Some(line) = status.ok().and_then(|status| progress(&status.progress)) {
                    waiting.say(line);
                }
            }
        }
    }
}

/// `None` while no packs are chosen, or all are done.
fn progress(at: &GcProgress) -> Option<String> {
    let (done, freed) = (at.packs_done, bytes(at.freed_bytes));
    let packs = count(at.packs, "pack");
    (done < at.packs).then(|| format!("Deleting and rewriting: {done} of {packs}, {freed} freed"))
}

fn print(ui: &Ui, reply: &GcReply) -> Result<(), CliError> {
    for expired in &reply.expired {
        let verb = if reply.dry_run {
            "Would expire"
        } else {
            "Expired"
        };
        ui.data(format_args!(
            "{verb}: {} of cache {}, which nobody used for {}",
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
    for held in &reply.held_back {
        ui.data(format_args!(
            "Nothing expires in cache {} now: {}",
            held.cache, held.why
        ))?;
    }
    let verb = if reply.dry_run { "Would free" } else { "Freed" };
    ui.data(format_args!("{verb}: {}", bytes(reply.freed_bytes)))?;
    ui.data(format_args!(
        "Evicted: {}; dropped: {}",
        count(reply.evicted_paths, "path"),
        count(reply.dropped_nars, "NAR"),
    ))?;
    ui.data(format_args!(
        "Packs: {} deleted, {} rewritten, {} in use and left alone",
        reply.deleted_packs, reply.rewritten_packs, reply.leased_packs,
    ))?;
    ui.data(format_args!("On disk: {}", bytes(reply.bytes_after)))?;
    match &reply.bucket {
        Some(bucket) => print_collected(ui, bucket),
        None if reply.bucket_is_keepers => {
            ui.data("Bucket: collected by a keeper; run `gc status` there")
        }
        None => Ok(()),
    }
}

async fn status(context: &Context, json: JsonArgs) -> Result<(), CliError> {
    let status = context.client()?.gc_status().await?;
    if json.json {
        return context.ui.json(&status);
    }
    print_status(&context.ui, &status)
}

fn print_status(ui: &Ui, status: &GcStatus) -> Result<(), CliError> {
    match &status.last {
        Some(last) => {
            ui.data(format_args!("Disk: collected at {}", date(last.at)))?;
            print(ui, &last.reply)?;
        }
        None => ui.data("Disk: not collected since the node's start")?,
    }
    print_failure(ui, status.failed.as_ref())?;
    ui.data(format_args!("Next: {}", date(status.next_at)))?;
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
        at => ui.data(format_args!("Next: {}", date(at))),
    }
}

fn print_failure(ui: &Ui, failed: Option<&GcFailure>) -> Result<(), CliError> {
    match failed {
        Some(failed) => ui.data(format_args!(
            "Failed at {}: {}",
            date(failed.at),
            failed.why
        )),
        None => Ok(()),
    }
}

/// Progress polling interval.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn g6_progress_is_shown_while_packs_remain() {
        let told = |packs_done, packs| {
            progress(&GcProgress {
                packs_done,
                packs,
                freed_bytes: 3 << 20,
            })
        };
        let line = "Deleting and rewriting: 2 of 7 packs, 3.00 MiB freed";
        assert_eq!(told(2, 7).as_deref(), Some(line));
        assert_eq!((told(0, 0), told(7, 7)), (None, None));
    }
}
