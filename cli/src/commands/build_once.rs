//! `build-once on | off | status`: adds a build hook to the system's nix.conf, or removes it. With the hook, Nix waits
//! for a build that another cluster member is running, and fetches the result.

use serde_json::json;

use crate::args::setup::BuildOnceCommand;
use crate::context::Context;
use crate::doctor::build_once::{check_builds_published, check_settings};
use crate::doctor::describe;
use crate::exit::{CliError, Result};
use crate::machine::build_hook::{self, BuildHookSetup};
use crate::machine::changes::ChangeReporter;
use crate::machine::conf::ConfScope;
use crate::machine::service;
use crate::show::builds::print;
use crate::steps::build_once::{confirm, set};

pub(super) async fn run(context: &Context, subcommand: BuildOnceCommand) -> Result<()> {
    let ui = &context.ui;
    let (is_on, dry_run) = match subcommand {
        BuildOnceCommand::Status(args) => return print_status(context, args.json).await,
        BuildOnceCommand::On { dry_run } => (true, dry_run),
        BuildOnceCommand::Off { dry_run } => (false, dry_run),
    };
    let scope = service::scope();
    // On NixOS and nix-darwin, nix.conf is generated and cannot be edited.
    if matches!(scope, ConfScope::Generated) {
        return Err(CliError::Incomplete(format!(
            "this system is built from a configuration: set services.attic-node.buildOnce = {is_on} there, and rebuild"
        )));
    }
    let changes = ChangeReporter::as_root(ui, dry_run)?;
    if is_on {
        if !service::is_installed() || scope.read().caches().is_empty() {
            let message = "building once needs the service: run `attic-node install --build-once`";
            return Err(CliError::Incomplete(message.to_owned()));
        }
        set(changes, BuildHookSetup::for_this_nix()?)?;
        // Check that Nix really calls the hook, and then that members can get this machine's builds in return.
        confirm(changes)?;
        if let Some(problem) = check_builds_published(&context.viewer()?).await {
            ui.notes(describe(&problem));
        }
    } else {
        set(changes, BuildHookSetup::default())?;
    }
    ui.note(match (dry_run, is_on) {
        (true, _) => "Nothing was changed.",
        (false, true) => "✅ Nix now waits for builds that members run, and fetches their results",
        (false, false) => "✅ Nix no longer waits for builds that members run",
    });
    Ok(())
}

async fn print_status(context: &Context, json: bool) -> Result<()> {
    let ui = &context.ui;
    let builds = context.viewer()?.recent_status().await?.builds;
    if json {
        let mut report = json!(builds);
        report["on"] = json!(build_hook::is_on());
        return ui.json(&report);
    }
    ui.lines(check_settings().iter().flat_map(describe))?;
    print(ui, Some(build_hook::is_on()), &builds)
}
