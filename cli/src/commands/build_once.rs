//! `build-once`

use attic_node_core::api::builds::{BuildView, BuildsStatus};
use serde_json::json;

use crate::args::setup::BuildOnceVerb;
use crate::context::Context;
use crate::doctor::build_once::{check_hook, misconfigured, unpublished};
use crate::doctor::describe;
use crate::exit::{CliError, Result};
use crate::format::{count, elapsed};
use crate::machine::apply::Restart;
use crate::machine::build_hook::{self, BuildHook};
use crate::machine::changes::Changes;
use crate::machine::conf::Scope;
use crate::machine::{Machine, service};
use crate::ui::Ui;

pub(super) async fn run(context: &Context, verb: BuildOnceVerb) -> Result<()> {
    let ui = &context.ui;
    let (is_on, dry_run) = match verb {
        BuildOnceVerb::Status(args) => return status(context, args.json).await,
        BuildOnceVerb::On { dry_run } => (true, dry_run),
        BuildOnceVerb::Off { dry_run } => (false, dry_run),
    };
    let scope = Scope::of_system();
    if matches!(scope, Scope::Generated) {
        return Err(CliError::Incomplete(format!(
            "this system is built from a configuration: set services.attic-node.buildOnce = {is_on} there, and rebuild"
        )));
    }
    let changes = Changes::as_root(ui, dry_run)?;
    if is_on {
        if !service::is_installed() || scope.read().caches().is_empty() {
            let message = "building once needs the service: run `attic-node install --build-once`";
            return Err(CliError::Incomplete(message.to_owned()));
        }
        set(changes, BuildHook::for_this_nix()?)?;
        confirm(changes)?;
        if let Some(problem) = unpublished(&context.viewer()?).await {
            ui.notes(describe(&problem));
        }
    } else {
        set(changes, BuildHook::default())?;
    }
    ui.note(match (dry_run, is_on) {
        (true, _) => "Nothing was changed.",
        (false, true) => "✅ Nix now waits for builds that members run, and fetches their results",
        (false, false) => "✅ Nix no longer waits for builds that members run",
    });
    Ok(())
}

/// After the daemon's restart. A hook that Nix does not call as planned is taken out again.
pub(super) fn confirm(changes: Changes) -> Result<()> {
    if changes.dry_run {
        return Ok(());
    }
    if let Err(problem) = check_hook() {
        set(changes, BuildHook::default())?;
        let detail = Some(problem.detail).filter(|it| !it.is_empty());
        let detail = detail.unwrap_or(
            "the Nix daemon did not call the hook; it may have another in its NIX_CONFIG, or be of another version than `nix`".to_owned(),
        );
        return Err(CliError::Incomplete(format!(
            "building once was turned off again: {detail}"
        )));
    }
    Ok(())
}

fn set(changes: Changes, hook: BuildHook) -> Result<()> {
    let machine = Machine::lock(changes, Scope::of_system())?;
    let mut wanted = machine.setup();
    wanted.build_hook = hook;
    machine.apply(&wanted, Restart::AfterBuilds)
}

async fn status(context: &Context, json: bool) -> Result<()> {
    let builds = context.viewer()?.recent_status().await?.builds;
    if json {
        let mut report = json!(builds);
        report["on"] = json!(build_hook::is_on());
        return context.ui.json(&report);
    }
    context
        .ui
        .lines(misconfigured().iter().flat_map(describe))?;
    print(&context.ui, Some(build_hook::is_on()), &builds)
}

/// `is_on` is unknown for the node of another machine.
pub(super) fn print(ui: &Ui, is_on: Option<bool>, builds: &BuildsStatus) -> Result<()> {
    let state = is_on.map_or("", |is_on| if is_on { "on; " } else { "off; " });
    let (fetched, saved) = (
        count(builds.fetched, "build"),
        elapsed(builds.saved_seconds),
    );
    let under_way = count(builds.under_way.len() as u64, "build");
    ui.data(format_args!(
        "Build once: {state}{under_way} under way; {fetched} fetched instead, which saved {saved}"
    ))?;
    ui.lines(builds.under_way.iter().take(LINES_MAX).map(line))
}

fn line(build: &BuildView) -> String {
    let what = build
        .path
        .as_ref()
        .map_or("a derivation", |path| path.name());
    let who = build.member.as_deref().unwrap_or("this machine");
    let awaited = if build.is_awaited {
        "; Nix here waits for it"
    } else {
        ""
    };
    format!(
        "  {who} has been building {what} for {}{awaited}",
        elapsed(build.seconds)
    )
}

const LINES_MAX: usize = 10;
