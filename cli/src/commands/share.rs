//! `attic-node share`, and the question that `install`, `up` and `join` ask.

use std::collections::BTreeSet;

use attic_node_core::api::sharing::{ShareChange, ShareState, SharingStatus};
use attic_node_core::nix_store;
use attic_store::StorePath;
use tokio::task::spawn_blocking;

use crate::args::share::{ShareArgs, ShareVerb};
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::{bytes, count, date};
use crate::ui::Ui;

pub(super) async fn run(context: &Context, verb: ShareVerb) -> Result<()> {
    let (ui, client) = (&context.ui, context.client()?);
    let change = match verb {
        ShareVerb::Status(args) => {
            return ui.report(args.json, &context.viewer()?.sharing().await?, print);
        }
        ShareVerb::On { dry_run: true } => return list(ui, &client.offered_paths().await?),
        ShareVerb::On { dry_run: false } => ShareChange::Share(true),
        ShareVerb::Off => ShareChange::Share(false),
        ShareVerb::Pause { time } => ShareChange::Pause {
            seconds: time.map(|time| time.seconds()),
        },
        ShareVerb::Resume => ShareChange::Resume,
    };
    apply(context, change).await
}

/// Follows `--share-store`, or asks unless the question was answered before.
pub(super) async fn decide(context: &Context, args: ShareArgs) -> Result<()> {
    let mut share = args.share_store;
    if share.is_none() && context.ui.can_ask() {
        // A node of an older version has no such route.
        let status = context.client()?.sharing().await;
        if status.is_ok_and(|status| status.offer.state == ShareState::Undecided) {
            let ui = context.ui.clone();
            share = spawn_blocking(move || ui.ask(QUESTION)).await.ok();
        }
    }
    match share {
        Some(share) => apply(context, ShareChange::Share(share)).await,
        None => Ok(()),
    }
}

/// The dry run of [`decide`], which needs no node.
pub(super) fn preview(context: &Context, args: ShareArgs) -> Result<()> {
    let config = context.config()?.nix_store;
    if args.share_store.or(config.share) != Some(true) {
        context.ui.note(
            "Nothing was changed. Add --share-store to list the paths that would be offered.",
        );
        return Ok(());
    }
    let paths =
        nix_store::preview(&config).map_err(|error| CliError::Incomplete(error.to_string()))?;
    list(&context.ui, &paths)
}

async fn apply(context: &Context, change: ShareChange) -> Result<()> {
    let ui = &context.ui;
    let status = context.client()?.change_sharing(change).await?;
    ui.note(format_args!("The Nix store is {}", state(&status)));
    Ok(())
}

fn list(ui: &Ui, paths: &BTreeSet<StorePath>) -> Result<()> {
    ui.lines(paths.iter().map(|path| format!("/nix/store/{path}")))?;
    let paths = count(paths.len() as u64, "path");
    ui.note(format!("{paths} would be offered; nothing was changed"));
    Ok(())
}

pub(super) fn print(ui: &Ui, status: &SharingStatus) -> Result<()> {
    let [served, reused, taken] =
        [status.served_bytes, status.reused_bytes, status.taken_bytes].map(bytes);
    ui.data(format_args!(
        "Nix store: {}; {served} sent to members, {reused} reused as chunks",
        state(status)
    ))?;
    ui.data(format_args!(
        "Members that share theirs: {}; {taken} came from them instead of the internet",
        status.sources
    ))
}

fn state(status: &SharingStatus) -> String {
    match (status.offer.state, &status.offer.unreadable) {
        (ShareState::Undecided | ShareState::Off, _) => "not shared".to_owned(),
        (ShareState::On, None) => format!("shared ({})", count(status.offer.paths, "path")),
        (ShareState::On, Some(cause)) => format!("not readable ({cause})"),
        (ShareState::Paused { until: Some(until) }, _) => format!("paused until {}", date(until)),
        (ShareState::Paused { until: None }, _) => {
            "paused until `attic-node share resume`".to_owned()
        }
        (ShareState::PausedByHook, _) => "paused by nix-store.pause-when".to_owned(),
    }
}

const QUESTION: &str = "Other members can fetch paths from this machine's Nix store instead of the internet.\n\
    Members can find out which programs are installed here. Share?";
