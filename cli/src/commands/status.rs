//! `status`: shows the node's health and activity, once or every two seconds.

use tokio::time::sleep;

use self::snapshot::{StatusSnapshot, WATCH_INTERVAL};
use crate::args::StatusArgs;
use crate::context::Context;
use crate::doctor::trim_for_terminal;
use crate::exit::{CliError, Result};
use crate::signals::StopSignals;

mod layout;
mod plain;
mod snapshot;
mod summary;

pub(super) async fn run(context: &Context, args: StatusArgs) -> Result<()> {
    if args.watch {
        StopSignals::new().stop(watch(context, args)).await
    } else {
        let waiting = context.ui.wait_with_notice("Waiting for the node");
        let taken = StatusSnapshot::fetch(context, None).await;
        drop(waiting);
        print_snapshot(context, args, taken).await.map(drop)
    }
}

/// Prints a snapshot. Returns it, so that the next one can reuse parts of it.
async fn print_snapshot(
    context: &Context,
    args: StatusArgs,
    taken: Result<StatusSnapshot>,
) -> Result<Option<StatusSnapshot>> {
    let ui = &context.ui;
    match taken {
        Ok(mut snapshot) => {
            if args.json {
                ui.json(&snapshot)?;
            } else if let Some(screen) = ui.data_screen() {
                trim_for_terminal(ui, &mut snapshot.status.problems);
                ui.lines(summary::summarize(ui, &snapshot).fit(screen))?;
            } else {
                plain::print(ui, &snapshot)?;
            }
            Ok(Some(snapshot))
        }
        // This user may not see the full status of the local node, so show only its health, which anybody may see.
        Err(CliError::Client(error))
            if error.status() == Some(403) && !context.has_named_endpoint() =>
        {
            let mut about = context.client()?.about().await?;
            ui.shell().adapt_problems(&mut about.problems);
            if args.json {
                ui.json(&about)?;
            } else if let Some(screen) = ui.data_screen() {
                trim_for_terminal(ui, &mut about.problems);
                ui.lines(summary::summarize_health(&about.problems, about.in_cluster).fit(screen))?;
            } else {
                plain::print_health(ui, &about.problems, about.in_cluster)?;
            }
            ui.hint("to see more, leave out ATTIC_NODE_TOKEN and --token-file");
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

/// Prints the status repeatedly, and keeps going while the node is down.
async fn watch(context: &Context, args: StatusArgs) -> Result<()> {
    let ui = &context.ui;
    let mut before = None;
    loop {
        let taken = StatusSnapshot::fetch(context, before.take()).await;
        if !args.json {
            let is_screen = ui.is_terminal() && ui.data_screen().is_some();
            ui.text(if is_screen { CLEAR_SCREEN } else { "\n" })?;
        }
        match print_snapshot(context, args, taken).await {
            Ok(snapshot) => before = snapshot,
            Err(error @ CliError::Client(_)) => ui.fail(&error),
            Err(error) => return Err(error),
        }
        sleep(WATCH_INTERVAL).await;
    }
}

const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";
