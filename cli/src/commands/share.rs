//! `share on | off | pause | resume | status`: controls whether members may fetch from this machine's Nix store.

use attic_node_core::api::diagnosis::PathOfferStatus;
use attic_node_core::api::sharing::{ShareChange, ShareState};
use serde_json::json;

use crate::args::share::ShareCommand;
use crate::context::Context;
use crate::doctor::path::why_withheld;
use crate::exit::Result;
use crate::steps::sharing::{apply_change, hint_at_builds, print, print_offered_paths};

pub(super) async fn run(context: &Context, subcommand: ShareCommand) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    let change = match subcommand {
        ShareCommand::Status(args) => return print_status(context, args.json).await,
        ShareCommand::On {
            builds,
            dry_run: true,
        } => return print_offered_paths(ui, &client.offered_paths(builds).await?),
        ShareCommand::On {
            builds,
            dry_run: false,
        } => {
            if let Some(builds) = builds {
                client.change_sharing(ShareChange::Builds(builds)).await?;
            }
            ShareChange::Share(true)
        }
        ShareCommand::Off => ShareChange::Share(false),
        ShareCommand::Pause { time } => ShareChange::Pause {
            seconds: time.map(|time| time.seconds()),
        },
        ShareCommand::Resume => ShareChange::Resume,
    };
    apply_change(context, change).await
}

async fn print_status(context: &Context, json: bool) -> Result<()> {
    let ui = &context.ui;
    let client = context.viewer()?;
    let status = client.sharing().await?;
    // Only the node's operator may see the names of paths, so for other users the list stays empty.
    let missing = client.missing_references().await.unwrap_or_default();
    if json {
        let mut report = json!(status);
        report["missing_references"] = json!(missing);
        return ui.json(&report);
    }
    print(ui, &status)?;
    for entry in &missing {
        let build = &entry.build;
        let reference = &entry.reference;
        let offer = &entry.offer;
        let push = ui.command(format_args!("push CACHE /nix/store/{reference}"));
        if *offer == PathOfferStatus::Source {
            ui.note(format_args!(
                "{build} needs the source or download {reference}, which is not offered: members get it from their own checkout"
            ));
            ui.hint(format_args!("for those without one, run: {push}"));
        } else if *offer == PathOfferStatus::LocalBuild {
            // The usual hint, to share builds, does not apply: only shared builds have missing references.
            ui.warn(format_args!(
                "to fetch {build}, members must build {reference} or get it elsewhere: it is not offered"
            ));
            ui.hint(format_args!(
                "`attic-node doctor /nix/store/{reference}` says why; or run: {push}"
            ));
        } else if let Some((why, hint)) = why_withheld(offer) {
            ui.warn(format_args!(
                "to fetch {build}, members must build {reference} or get it elsewhere: it is not offered, as {why}"
            ));
            ui.hint(format_args!("{hint}, or run: {push}"));
        }
    }
    hint_at_builds(ui, &status);
    if status.offer.includes_builds() && status.offer.state == ShareState::On {
        ui.note("Results of remote builders are left out, as Nix records them like any unsigned import; `attic-node exec` pushes them.");
    }
    Ok(())
}
