//! `install`: sets up the node as a system service, joins a cluster, and makes Nix use the caches and push builds.
//!
//! Each change applies only the difference to the current [`MachineSetup`], so the command can be repeated. Checks and
//! questions come before the first change.

use std::env;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use attic_node_core::api::cluster::ticket_cluster;
use attic_node_core::api::sharing::ShareState;
use attic_node_core::api::{JoinRequest, advice};
use attic_node_core::config::data_dir::DataDir;
use attic_node_core::sys::service_manager::is_launchd;
use tokio::time::sleep;

use crate::args::setup::InstallArgs;
use crate::args::share::ShareConsentArgs;
use crate::client::{Client, RetryPolicy};
use crate::context::Context;
use crate::doctor::report::DoctorReport;
use crate::exit::{CliError, Result};
use crate::files;
use crate::format::count;
use crate::input::{secret, ticket};
use crate::machine::apply::DaemonRestart;
use crate::machine::build_hook::BuildHookSetup;
use crate::machine::caches::{NodeCaches, is_abandoned, store_dir};
use crate::machine::changes::ChangeReporter;
use crate::machine::conf::{ConfScope, sudo_user};
use crate::machine::data::{has_vanished, warn_of_other_nodes};
use crate::machine::hook::{self, ForeignHook, HookState};
use crate::machine::new_caches::NewCachePolicy;
use crate::machine::service_manager::ServiceManager;
use crate::machine::setup::{MachineSetup, ServiceGoal};
use crate::machine::unit::{forbids_proc_mounts, push_filter, pusher_cache};
use crate::machine::{LockedMachine, allowed_users, offline, service};
use crate::nix::NixError;
use crate::nix::program::NixRunError;
use crate::nix::settings::NixSettings;
use crate::nix_conf::Substituter;
use crate::queue::PushQueue;
use crate::sending::check_cache;
use crate::shell::quote_path;
use crate::steps::{build_once, joining, pushing, sharing};
use crate::ui::Ui;

mod questions;
mod rights;
mod summary;

pub(super) async fn run(context: &Context, args: &InstallArgs) -> Result<()> {
    let ui = &context.ui;
    // The patterns go into `nix-store.exclude`, where such a one excludes everything.
    if args.filter.regex_like().next().is_some() {
        let message = "the service takes no regular expression: correct --exclude";
        return Err(CliError::Usage(message.to_owned()));
    }
    let ticket = read_ticket(ui, args)?;
    // On NixOS and nix-darwin, nix.conf is generated and cannot be edited.
    let ConfScope::System(file) = service::scope() else {
        print_module(ui, args)?;
        return Err(CliError::Incomplete(GENERATED.to_owned()));
    };
    let service = context.for_service()?;
    let changes = ChangeReporter::as_root(ui, args.share.dry_run)?;
    let other_hook = check_machine(&service, args, file.path())?;
    rights::check(&service, args, ticket.as_deref()).await?;
    warn_of_manual_node(ui);
    warn_of_moved_data_dir(ui);
    let share = questions::ask(&service, args.share, ticket.as_deref()).await?;

    // The service comes first, since only the node and its cluster know the keys.
    let scope = ConfScope::System(file.clone());
    let machine = LockedMachine::lock(changes, scope.clone())?;
    let earlier = machine.setup();
    // Without the option, a build hook whose line has vanished from nix.conf is restored.
    let restored = earlier.build_hook.is_lost().then_some(true);
    let build_hook = match args.build_once.or(restored) {
        Some(true) => Some(or_warn(ui, BuildHookSetup::for_this_nix())?),
        Some(false) => Some(BuildHookSetup::default()),
        None => None,
    };
    let builds_once = build_hook
        .as_ref()
        .is_some_and(|hook| *hook != BuildHookSetup::default());
    let was_enabled = machine.is_service_enabled();
    // Nix would keep waiting for an unreachable cache.nixos.org, so an offline machine's Nix must not query it.
    let is_offline = offline::is_offline(&file, earlier.is_offline);
    let client = start_service(&service, machine, args, is_offline).await?;
    warn_of_replaceable_program(ui);
    let has_joined = join_with(changes, &client, ticket).await?;
    // If the node may not push to the cache, the rest is still installed, and the error is returned at the end.
    let may_push = match &args.push {
        Some(cache) if !changes.dry_run => check_cache(&service, cache).await,
        Some(_) | None => Ok(()),
    };

    // Now that the node knows its caches, configure Nix: restore lost lines, `correct` keys and URLs, and add caches.
    let machine = LockedMachine::lock(changes, scope)?;
    let mut desired = machine.setup();
    desired.is_offline = is_offline;
    desired.restore_caches();
    match NodeCaches::fetch(&client).await {
        Ok(node) => {
            node.correct(&mut desired, is_abandoned);
            // `install` sets `new_caches`, but older versions did not. Their trace is an enabled service whose caches
            // Nix uses.
            let was_installed =
                desired.new_caches.is_some() || (was_enabled && node.is_used_in(&desired));
            let is_first = !was_installed || has_joined;
            let pushed = args.push.as_ref();
            let follows = args.follow_new_caches.or_else(NewCachePolicy::saved_answer);
            node.install(&mut desired, &store_dir(), is_first, pushed, follows);
        }
        Err(_) if changes.dry_run => add_placeholder(&mut desired, &client),
        Err(error) => return Err(error),
    }
    set_packages_only(&mut desired, args);
    if may_push.is_ok() {
        set_pushing(&mut desired, args, other_hook.is_some());
    }
    if let Some(build_hook) = build_hook {
        desired.build_hook = build_hook;
    }
    // Pushing and sharing read the Nix store, so the daemon's `allowed-users` must admit the service.
    if desired.pusher.is_some() || will_share(&client, share).await {
        desired.needs_daemon = Some(true);
    }
    let applied = machine.apply(&desired, DaemonRestart::AfterBuilds);
    if let Some(former) = &earlier.pusher
        && desired.pusher.as_ref().is_some_and(|cache| cache != former)
    {
        ui.warn(format_args!(
            "this ends pushing to \"{former}\": a machine pushes its builds to one cache"
        ));
    }
    if args.no_push {
        pushing::warn_of_leftovers(changes, Some(&earlier.push_filter));
    }
    if changes.dry_run {
        applied?;
        return sharing::preview(&service, share, desired.packages_only, &args.filter);
    }

    // Errors of applying, pushing and sharing are returned only now, so that none keeps the others from being done.
    let shared = sharing::set(&service, share).await;
    match &shared {
        // A terminal gets the state in the summary.
        Ok(Some(status)) if ui.is_terminal() => sharing::hint_at_builds(ui, status),
        Ok(Some(status)) => sharing::report_state(ui, status),
        Ok(None) | Err(_) => {}
    }
    applied?;
    if builds_once {
        or_warn(ui, build_once::confirm(changes))?;
    }
    may_push.inspect_err(|_| match &desired.pusher {
        Some(cache) => ui.note(format_args!("Builds are still pushed to \"{cache}\".")),
        None => ui.note("Nix uses the cache, but its builds are not pushed."),
    })?;
    shared.inspect_err(|_| ui.note("Nix uses the cache, but its store is not shared."))?;
    if desired.needs_daemon == Some(true) {
        allowed_users::confirm()?;
    }
    explain_what_leaves(ui, &client, args, share, &desired).await;
    warn_of_tenant(ui, &client, &desired).await;
    if let Some(other) = other_hook
        && !other.is_chained
        && desired.push_hook.is_desired()
    {
        let hint = other.chaining_hint();
        ui.warn(format_args!("builds are not pushed. {hint}"));
    }
    if desired.caches.is_empty() {
        ui.note("Nix uses no cache of the node: `sudo attic-node use CACHE --system` adds one.");
    }
    // Run `doctor`'s checks, unless this only repeats an `install` after the operator has removed all caches.
    if !desired.caches.is_empty() || !was_enabled || has_joined {
        let waiting = ui.wait_with_notice("Checking the node and Nix");
        let mut report = DoctorReport::check_caches(ui.shell(), &client, None, false).await;
        report.check_publishing(&client).await;
        drop(waiting);
        // If all works, the summary stands for the checks that have passed, and `status` has the notices.
        if ui.is_terminal() && ui.data_screen().is_some() && report.to_result().is_ok() {
            report.print_faults(ui)?;
        } else {
            report.print(ui)?;
        }
        report.to_result()?;
    }
    if ui.is_terminal()
        && let Some(screen) = ui.message_screen()
    {
        summary::print(&service, &desired, screen).await?;
    }
    Ok(())
}

/// Starts the service without changing Nix's settings, and returns a client once the node responds.
async fn start_service(
    service: &Context,
    machine: LockedMachine<'_>,
    args: &InstallArgs,
    is_offline: bool,
) -> Result<Client> {
    let dry_run = args.share.dry_run;
    let mut desired = machine.setup();
    // An offline machine's node gets cache.nixos.org as an upstream, which it queries in place of Nix.
    desired.has_upstream = is_offline;
    desired.copies.clone_from(&args.copies);
    desired.size_cap.clone_from(&args.size_cap);
    desired.exclude = args
        .filter
        .exclude
        .iter()
        .map(ToString::to_string)
        .collect();
    desired.service = Some(ServiceGoal::Running);
    desired.forbids_proc_mounts = forbids_proc_mounts();
    // A stopped push service starts with the node and sends its queue, so `--no-push` or a new filter must apply now.
    if args.no_push && !dry_run {
        desired.pusher = None;
    } else if args.push == desired.pusher && !dry_run {
        set_push_options(&mut desired, args);
    }
    if !dry_run {
        set_packages_only(&mut desired, args);
    }
    machine.apply(&desired, DaemonRestart::Never)?;
    if !dry_run {
        await_node(service).await?;
    }
    service.client()
}

/// Waits until the node responds: launchd starts a job only after loading it, and macOS first checks a new program.
/// Each try makes a new client, because the node writes its admin token when it first starts.
async fn await_node(service: &Context) -> Result<()> {
    let _waiting = service.ui.wait_with_notice("Waiting for the node");
    let begun = Instant::now();
    loop {
        let probe = async {
            let client = service.client()?.with_retries(RetryPolicy::NONE);
            client.about().await?;
            // Without a token, only the first request would succeed.
            Ok(client.token_text().is_some())
        };
        let outcome: Result<bool> = probe.await;
        if matches!(outcome, Ok(true)) || begun.elapsed() > NODE_START_MAX {
            return outcome.map(drop);
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Turns a Nix without build-once support into a warning, since a team runs the same command on all its machines.
fn or_warn<T: Default>(ui: &Ui, result: Result<T>) -> Result<T> {
    match result {
        Err(CliError::BuildOnceUnsupported(reason)) => {
            ui.warn(format_args!(
                "--build-once is left out, and the rest is done: {reason}"
            ));
            Ok(T::default())
        }
        other => other,
    }
}

/// Applies `--push` or `--no-push`. If the operator has a post-build-hook already, that one must call our script.
fn set_pushing(desired: &mut MachineSetup, args: &InstallArgs, has_other_hook: bool) {
    if args.no_push {
        desired.push_hook = HookState::default();
        desired.pusher = None;
        desired.needs_daemon = Some(false);
        return;
    }
    let mut script = hook::script(service::program().as_ref(), &service::queue());
    if let Some(cache) = &args.push {
        desired.pusher = Some(cache.clone());
        set_push_options(desired, args);
        // A script that the operator has set up with `queue hook` is replaced by the service's own.
        desired.queue_hook = None;
    } else if !desired.push_hook.is_desired() {
        return;
    } else if let Some(earlier) = &desired.push_hook.script {
        // The existing script is kept, since the operator may have added to it.
        script.clone_from(earlier);
    }
    desired.push_hook = if has_other_hook {
        desired.push_hook.behind_other(script)
    } else {
        HookState::running(script)
    };
}

/// Excluded names go into the configuration instead, where they also hold for a shared store and outlast `--no-push`.
fn set_push_options(desired: &mut MachineSetup, args: &InstallArgs) {
    let filter = &mut desired.push_filter;
    filter.size_max = args.filter.size_max.or(filter.size_max);
    filter.logs = args.filter.logs.or(filter.logs).filter(|is_on| *is_on);
}

/// A machine that begins to push gets the default as its choice. One that has pushed all its builds without a choice
/// gets none, so that `status` goes on saying what stays now.
fn set_packages_only(desired: &mut MachineSetup, args: &InstallArgs) {
    let default = (args.push.is_some() && desired.pusher.is_none()).then_some(true);
    let chosen = args.packages.packages_only.or(desired.packages_only);
    desired.packages_only = chosen.or(default);
}

async fn will_share(client: &Client, share: ShareConsentArgs) -> bool {
    if let Some(shares) = share.should_share_store() {
        return shares;
    }
    let status = client.sharing().await;
    status
        .is_ok_and(|status| !matches!(status.offer.state, ShareState::Undecided | ShareState::Off))
}

fn read_ticket(ui: &Ui, args: &InstallArgs) -> Result<Option<String>> {
    if args.ticket.is_empty() {
        // Standard input is not read, since it may be the rest of the script that runs this command.
        if secret::is_input_redirected() {
            ui.note(
                "Standard input is not read: `attic-node install -` takes a ticket from there.",
            );
        }
        return Ok(None);
    }
    let ticket = ticket::read(&args.ticket.join(" "))?;
    ticket_cluster(&ticket).map_err(CliError::Ticket)?;
    Ok(Some(ticket))
}

/// Checks the prerequisites. Returns the operator's own post-build-hook, if Nix has one.
fn check_machine(
    service: &Context,
    args: &InstallArgs,
    conf: &Path,
) -> Result<Option<ForeignHook>> {
    if ServiceManager::find().is_none() {
        let start = if args.ticket.is_empty() {
            "up"
        } else {
            "join TICKET"
        };
        return Err(CliError::Incomplete(format!(
            "this machine runs neither systemd nor launchd: start `attic-node {start}` yourself, then run `attic-node use main`"
        )));
    }
    let settings = match NixSettings::of_system() {
        Ok(settings) => settings,
        Err(NixRunError::Start(error)) => return Err(NixError::Run(error).into()),
        Err(error) => return Err(CliError::NixSettings(error)),
    };
    service.config()?;
    match ForeignHook::find(&settings, conf) {
        // A hook that does not call ours is an error only when pushing is first set up. A repair must do the rest.
        Some(other) if args.push.is_some() && !other.is_chained && pusher_cache().is_none() => {
            Err(CliError::Incomplete(other.chaining_hint()))
        }
        other => Ok(other),
    }
}

fn warn_of_replaceable_program(ui: &Ui) {
    let program = service::program();
    if let Some(folder) = files::first_user_writable_dir(Path::new(program)) {
        ui.warn(format_args!(
            "root runs {program}, which a user can replace, because not only root may write {}",
            folder.display()
        ));
        ui.hint(format_args!(
            "unless another tool needs that, run `sudo chown root {0}` and `sudo chmod go-w {0}`",
            quote_path(&folder)
        ));
    }
}

/// Warns if builds are pushed to a tenant's cache.
async fn warn_of_tenant(ui: &Ui, client: &Client, setup: &MachineSetup) {
    if let Some(cache) = &setup.pusher
        && client.cache(cache).await.is_ok_and(|view| view.tenant)
    {
        ui.warn(format_args!(
            "\"{cache}\" is a tenant's cache: the tenant can read this machine's builds, and Nix fetches them only after `sudo attic-node use {cache} --system`"
        ));
    }
}

/// Tells the user which builds are pushed or shared, if this command has changed that. The filter may come from an
/// earlier `install`.
async fn explain_what_leaves(
    ui: &Ui,
    client: &Client,
    args: &InstallArgs,
    share: ShareConsentArgs,
    setup: &MachineSetup,
) {
    let is_changed = args.push.is_some()
        || args.packages.packages_only.is_some()
        || share.should_share_store() == Some(true);
    let status = client.sharing().await.unwrap_or_default();
    if setup.pusher.is_none() && !sharing::are_builds_shared(&status.offer) {
        return;
    }
    if is_changed && status.offer.packages_only {
        ui.note(advice::WHAT_LEAVES);
    } else if is_changed {
        ui.note("This machine also publishes builds that are no packages, such as dotfiles, systems and images.");
    }
    let options = push_filter().to_words().join(" ");
    if !options.is_empty() {
        ui.note(format_args!("Builds are published with {options}"));
    }
}

/// Warns that the data of `attic-node up` is not taken over: a copy would give two nodes one identity.
fn warn_of_manual_node(ui: &Ui) {
    if service::data_dir().exists() {
        return;
    }
    let mut homes: Vec<PathBuf> = env::home_dir().into_iter().collect();
    homes.extend(sudo_user().and_then(|user| service::home_of(&user)));
    homes.dedup();
    for home in homes {
        let data = DataDir::new(home.join(".local/share/attic-node"));
        if service::has_node(data.root()) {
            ui.warn(format_args!(
                "the service is a new node: the paths, keys and membership of `attic-node up` stay behind in {}",
                data.root().display()
            ));
            ui.hint("to keep them, have the service join that node's cluster, as \"From up to install\" in docs/guides/install.md shows; never copy the directory");
        }
    }
}

/// Warns of the data and the queue that a change of `data-dir` has left in the default directory.
fn warn_of_moved_data_dir(ui: &Ui) {
    let old = DataDir::new(service::DATA_DIR);
    let new = DataDir::new(service::data_dir());
    if has_vanished(new.root()) {
        ui.warn(format_args!(
            "the service is a new node, since its data is no longer in {}",
            new.root().display()
        ));
        ui.hint("if a disk is missing there, stop the service, mount the disk, and run this command again");
    }
    if !service::has_node(new.root()) {
        warn_of_other_nodes(ui, new.root());
    }
    if old.queue().canonicalize().ok() != new.queue().canonicalize().ok()
        && let Ok(queue) = PushQueue::new(old.queue()).read()
        && queue.len() > 0
    {
        let paths = count(queue.len() as u64, "path");
        ui.warn(format_args!(
            "the service no longer reads its former queue, which has {paths}"
        ));
        ui.hint(format_args!(
            "run `sudo attic-node queue flush CACHE --queue {}{}`",
            quote_path(&old.queue()),
            push_filter().for_shell()
        ));
    }
}

/// Returns whether the node is new in the ticket's cluster.
async fn join_with(
    changes: ChangeReporter<'_>,
    client: &Client,
    ticket: Option<String>,
) -> Result<bool> {
    let ui = changes.ui;
    let Some(ticket) = ticket else {
        return Ok(false);
    };
    let cluster = ticket_cluster(&ticket).map_err(CliError::Ticket)?;
    if !changes.minor_step(format_args!("join cluster {cluster}")) {
        return Ok(false);
    }
    let request = JoinRequest {
        ticket,
        ..JoinRequest::default()
    };
    let joined = joining::for_install(ui, client, &request).await;
    joined.inspect_err(|_| {
        ui.note("The service runs, but Nix's settings were not changed.");
        ui.note("You can repeat this command; `attic-node uninstall` removes the service.");
    })
}

/// Adds a cache `main` with a dummy key, for a dry run before the node has made its key.
fn add_placeholder(desired: &mut MachineSetup, client: &Client) {
    let main = "main".parse().expect("the name is well-formed");
    let url = format!("{}/{main}", client.endpoint());
    let public_keys = vec!["main:KEY".to_owned()];
    desired.use_cache(&main, &Substituter { url, public_keys });
}

/// Prints the NixOS or nix-darwin module settings that are equivalent to `args`.
fn print_module(ui: &Ui, args: &InstallArgs) -> Result<()> {
    let system = if is_launchd() { "darwin" } else { "nixos" };
    let mut lines = vec!["enable = true;".to_owned()];
    if !is_launchd() {
        lines.push("openFirewall = true;".to_owned());
    }
    let followed = if args.follow_new_caches == Some(true) {
        "*"
    } else {
        "main"
    };
    lines.push(format!("followCaches = [ \"{followed}\" ];"));
    if let Some(cache) = &args.push {
        lines.push(format!("push = \"{cache}\";"));
    }
    if let Some(is_on) = args.packages.packages_only {
        lines.push(format!("packagesOnly = {is_on};"));
    }
    if !args.filter.exclude.is_empty() {
        let patterns = args.filter.exclude.iter();
        let patterns: Vec<String> = patterns.map(|pattern| format!("\"{pattern}\"")).collect();
        lines.push(format!("pushExclude = [ {} ];", patterns.join(" ")));
    }
    if let Some(size) = args.filter.size_max {
        lines.push(format!("pushSizeMax = {size};"));
    }
    if let Some(is_on) = args.filter.logs {
        lines.push(format!("logs = {is_on};"));
    }
    if args.no_push {
        lines.push("push = null;".to_owned());
    }
    if let Some(copies) = &args.copies {
        lines.push(format!("copies = \"{copies}\";"));
    }
    if let Some(size) = &args.size_cap {
        lines.push(format!("settings.store.size-cap = \"{size}\";"));
    }
    let shares_store = args.share.share_store == Some(true);
    let switches = [
        ("buildOnce", args.build_once == Some(true)),
        ("shareBuilds", args.share.share_builds == Some(true)),
        ("settings.nix-store.share", shares_store),
    ];
    for (option, is_on) in switches {
        if is_on {
            lines.push(format!("{option} = true;"));
        }
    }
    if !args.ticket.is_empty() {
        lines.push("settings.mesh.ticket-file = \"/run/secrets/attic-node-ticket\";  # put the ticket there".to_owned());
    }
    ui.data(format_args!("# With the input attic-node, add attic-node.{system}Modules.default to the system's modules, and:"))?;
    ui.data("{ services.attic-node = {")?;
    ui.lines(lines.iter().map(|line| format!("  {line}")))?;
    ui.data("}; }")
}

const NODE_START_MAX: Duration = Duration::from_secs(60);
const GENERATED: &str = "this system is built from a configuration, so nothing was changed: add the module above, and rebuild";
