//! Turns the sharing of the Nix store on and off, asks the operator about it, and prints its state.
//!
//! Local builds are shared only on request, as the node signs them. A pause applies to the entire machine, even if its
//! store is not shared: members then use it only as a last resort.

use std::collections::BTreeSet;

use attic_node_core::api::sharing::{ShareChange, ShareState, SharingStatus, StoreOfferStatus};
use attic_node_core::nix_store;
use attic_store::StorePath;
use tokio::task::spawn_blocking;

use crate::args::share::ShareConsentArgs;
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::{bytes, count, date};
use crate::path_filter::FilterArgs;
use crate::steps::pushing;
use crate::ui::Ui;

/// Applies `--share-store` and `--share-builds`, and asks the operator if the choice has not been made yet.
pub(crate) async fn ask_and_set(context: &Context, mut args: ShareConsentArgs) -> Result<()> {
    if context.ui.is_interactive() {
        let offer = context.client()?.sharing().await?.offer;
        let ui = context.ui.clone();
        args = spawn_blocking(move || ask(&ui, args, &offer)).await?;
    }
    if let Some(status) = set(context, args).await? {
        report_state(&context.ui, &status);
    }
    Ok(())
}

/// Whether local builds are offered, or will be after a pause.
pub(crate) fn are_builds_shared(offer: &StoreOfferStatus) -> bool {
    offer.includes_builds() && !matches!(offer.state, ShareState::Off | ShareState::Undecided)
}

/// Asks what neither `args` nor an earlier choice answers. Blocks on the terminal.
pub(crate) fn ask(
    ui: &Ui,
    mut args: ShareConsentArgs,
    offer: &StoreOfferStatus,
) -> ShareConsentArgs {
    if args.should_share_store().is_some() || offer.state != ShareState::Undecided {
        return args;
    }
    let shares = ui.ask(QUESTION);
    args.share_store = Some(shares);
    if shares && args.share_builds.or(offer.builds).is_none() && offer.cannot_sign.is_none() {
        args.share_builds = Some(ui.ask(BUILDS_QUESTION));
    }
    args
}

/// Applies the options that were given, without asking. Returns the new state if they say whether to share the store.
pub(crate) async fn set(
    context: &Context,
    args: ShareConsentArgs,
) -> Result<Option<SharingStatus>> {
    if let Some(builds) = args.share_builds {
        let change = ShareChange::Builds(builds);
        context.client()?.change_sharing(change).await?;
    }
    let Some(share) = args.should_share_store() else {
        return Ok(None);
    };
    let change = ShareChange::Share(share);
    Ok(Some(context.client()?.change_sharing(change).await?))
}

/// Lists the paths that these options would share, for a dry run. It needs no running node.
pub(crate) fn preview(
    context: &Context,
    args: ShareConsentArgs,
    packages_only: Option<bool>,
    filter: &FilterArgs,
) -> Result<()> {
    let mut config = context.config()?;
    let names = filter.exclude.iter().map(ToString::to_string);
    config.nix_store.exclude.extend(names);
    let configured = &config.nix_store;
    let with_builds = args.share_builds.unwrap_or(configured.share_local_builds);
    if args.share_store.or(args.share_builds).or(configured.share) != Some(true) {
        context.ui.note(
            "Nothing was changed. Add --share-store to list the paths that would be offered.",
        );
        return Ok(());
    }
    let paths = nix_store::preview(&config, with_builds, packages_only)
        .map_err(|error| CliError::Incomplete(error.to_string()))?;
    print_offered_paths(&context.ui, &paths)
}

pub(crate) async fn apply_change(context: &Context, change: ShareChange) -> Result<()> {
    let ui = &context.ui;
    let is_resuming = matches!(change, ShareChange::Resume);
    let status = context.client()?.change_sharing(change).await?;
    report_state(ui, &status);
    if is_resuming && status.offer.pause.is_none() {
        ui.note("Members no longer spare this machine.");
    }
    Ok(())
}

pub(crate) fn report_state(ui: &Ui, status: &SharingStatus) {
    ui.note(format_args!("The Nix store is {}", state_text(status)));
    if status.offer.pause.is_some() {
        ui.note("Members turn to this machine only if no other can help.");
    }
    hint_at_builds(ui, status);
}

/// Says if local builds are left out. That needs no hint if the machine pushes them anyway, or may not share them.
pub(crate) fn hint_at_builds(ui: &Ui, SharingStatus { offer, .. }: &SharingStatus) {
    match (offer.state, offer.builds, &offer.cannot_sign) {
        (ShareState::On, Some(true), Some(cause)) => ui.warn(format_args!("local builds are not shared: {cause}")),
        (ShareState::On, None | Some(false), None) if pushing::cache().is_none() => ui.note("Paths that are built here are left out; `attic-node share on --builds` offers them too."),
        _ => {}
    }
}

pub(crate) fn print_offered_paths(ui: &Ui, paths: &BTreeSet<StorePath>) -> Result<()> {
    ui.lines(paths.iter().map(|path| format!("/nix/store/{path}")))?;
    let paths = count(paths.len() as u64, "path");
    ui.note(format!("{paths} would be offered; nothing was changed"));
    Ok(())
}

pub(crate) fn print(ui: &Ui, status: &SharingStatus) -> Result<()> {
    let [served, reused, taken] =
        [status.served_bytes, status.reused_bytes, status.taken_bytes].map(bytes);
    ui.data(format_args!(
        "Nix store: {}; {served} sent to members, {reused} reused as chunks",
        ui.advice(&state_text(status))
    ))?;
    ui.data(format_args!(
        "Members that share theirs: {}; {taken} came from them instead of the internet",
        status.sources
    ))
}

/// Describes the store's state. The pause is named separately if that state does not show it, as for an unshared store.
pub(crate) fn state_text(status: &SharingStatus) -> String {
    let offer = &status.offer;
    let store = describe(offer.state, offer);
    match offer.pause {
        Some(pause) if pause != offer.state => {
            format!("{store}, and this machine is {}", describe(pause, offer))
        }
        Some(_) | None => store,
    }
}

fn describe(state: ShareState, offer: &StoreOfferStatus) -> String {
    match (state, &offer.unreadable) {
        (ShareState::Undecided | ShareState::Off, _) => "not shared".to_owned(),
        (ShareState::On, None) if offer.includes_builds() => {
            format!("shared ({}), with local builds", count(offer.paths, "path"))
        }
        (ShareState::On, None) => format!("shared ({})", count(offer.paths, "path")),
        (ShareState::On, Some(cause)) => format!("not readable ({cause})"),
        (ShareState::Paused { until: Some(until) }, _) => format!("paused until {}", date(until)),
        (ShareState::Paused { until: None }, _) => {
            "paused until `attic-node share resume`".to_owned()
        }
        (ShareState::PausedByHook, _) => "paused by nix-store.pause-when".to_owned(),
    }
}

const QUESTION: &str = "\
Members can fetch from this machine's Nix store instead of the internet.
They can then find out which programs are installed here.
Share the Nix store?";

const BUILDS_QUESTION: &str = "\
Members can also fetch the packages built here, instead of building them again.
They can then read those packages, and trust every user of this machine's Nix.
Share builds?";
