//! `install`

use attic_node_core::api::cluster::ticket_cluster;
use attic_node_core::api::{CacheView, JoinRequest};

use crate::args::setup::InstallArgs;
use crate::client::{Client, RetryPolicy};
use crate::commands::doctor::Report;
use crate::commands::sending::check_cache;
use crate::commands::{build_once, join, share};
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::nix::NixError;
use crate::nix::effect::Settings;
use crate::nix::program::RunError;
use crate::nix_conf::{NixConf, Substituter};
use crate::system::build_hook::Plan;
use crate::system::changes::Changes;
use crate::system::conf::SystemConf;
use crate::system::new_caches::NewCaches;
use crate::system::service_manager::ServiceManager;
use crate::system::substituters::{self, correct, is_for_all, substituter};
use crate::system::{hook, offline, push_service, service};
use crate::ticket;
use crate::ui::Ui;

pub(super) async fn run(context: &Context, args: &InstallArgs) -> Result<()> {
    let ui = &context.ui;
    let ticket = if args.ticket.is_empty() {
        // It may be the rest of the script that runs this command.
        if ticket::is_input_redirected() {
            ui.note(
                "Standard input is not read: `attic-node install -` takes a ticket from there.",
            );
        }
        None
    } else {
        Some(ticket::read(&args.ticket.join(" "))?)
    };
    let cluster = ticket.as_deref().map(ticket_cluster).transpose();
    let cluster = cluster.map_err(CliError::Ticket)?;
    let SystemConf::File(file) = SystemConf::find() else {
        print_module(ui, args)?;
        return Err(CliError::Incomplete(GENERATED.to_owned()));
    };
    let service = context.of_service()?;
    let changes = Changes::as_root(ui, args.share.dry_run)?;
    let manager =
        ServiceManager::find().ok_or_else(|| CliError::Incomplete(NO_MANAGER.to_owned()))?;
    match Settings::of_system() {
        Ok(_) => {}
        Err(RunError::Start(error)) => return Err(NixError::Run(error).into()),
        Err(error) => return Err(CliError::NixSettings(error)),
    }
    service.config()?;
    if args.push.is_some() {
        hook::refuse_other()?;
    }
    let plan = (args.build_once == Some(true))
        .then(Plan::make)
        .transpose()?;

    let is_offline = offline::is_offline(&file, substituters::was_offline(&file));
    manager.install(&changes, is_offline)?;
    let client = service.client()?;
    if !changes.dry_run {
        // launchd does not wait until the node is ready.
        let retries = RetryPolicy {
            attempts_max: 8,
            connects_max: 8,
        };
        client.with_retries(retries).about().await?;
    }
    if let Some((ticket, cluster)) = ticket.zip(cluster)
        && changes.step(format_args!("join cluster {cluster}"))
    {
        let joined = join::for_install(
            ui,
            &client,
            &JoinRequest {
                ticket,
                temporary: false,
            },
        )
        .await;
        joined
            .inspect_err(|_| ui.note("The service runs, but Nix's settings were not changed."))?;
    }
    let caches = match client.about().await {
        Err(_) if changes.dry_run => None,
        about => Some(Vec::from_iter(
            about?.caches.into_iter().map(|cache| cache.view),
        )),
    };
    let mut is_changed = substituters::write(&changes, &file, is_offline, |conf| match &caches {
        Some(caches) => add_caches(conf, &client, caches),
        None => add_placeholder(conf, &client),
    })?;
    let mut may_push = Ok(());
    if let Some(cache) = &args.push {
        if !changes.dry_run {
            may_push = check_cache(&service, cache).await;
        }
        if may_push.is_ok() {
            push_service::install(manager, &changes, cache)?;
            is_changed |= hook::add(
                &changes,
                &file,
                service::program().as_ref(),
                push_service::QUEUE.as_ref(),
            )?;
        }
    }
    if let Some(plan) = &plan {
        is_changed |= plan.apply(&changes, &file)?;
    }
    substituters::apply(&changes, &file, is_changed)?;
    if plan.is_some() {
        build_once::confirm(&changes, &file)?;
    } else if args.build_once == Some(false) {
        build_once::turn_off(&changes, &file)?;
    }
    may_push.inspect_err(|_| ui.note("Nix uses the cache, but its builds are not pushed."))?;
    if changes.dry_run {
        return share::preview(&service, args.share);
    }
    share::decide(&service, args.share).await?;
    decide_on_new_caches(
        &changes,
        args.follow_new_caches,
        &caches.unwrap_or_default(),
    )?;
    let mut report = Report::make(&client, None, false).await;
    report.check_publishing(&client).await;
    report.print(ui)?;
    report.outcome()
}

/// Follows `--follow-new-caches`, or asks unless the question was answered before.
fn decide_on_new_caches(
    changes: &Changes,
    given: Option<bool>,
    caches: &[CacheView],
) -> Result<()> {
    let before = NewCaches::read().map(|it| it.is_agreed);
    let asked = || {
        changes
            .ui
            .can_ask()
            .then(|| changes.ui.ask(NEW_CACHES_QUESTION))
    };
    let known = caches
        .iter()
        .filter(|it| it.shared)
        .map(|it| it.name.clone())
        .collect();
    given.or(before).or_else(asked).map_or(Ok(()), |is_agreed| {
        NewCaches { is_agreed, known }.write(changes)
    })
}

/// Private caches are left to `use --system`, since they would open to all users of the machine.
fn add_caches(conf: &mut NixConf, client: &Client, caches: &[CacheView]) {
    correct(conf, client.endpoint(), caches, &[]);
    for cache in caches.iter().filter(|cache| is_for_all(cache)) {
        if let Some(substituter) = substituter(client.endpoint(), cache) {
            conf.add(&cache.name, &substituter);
        }
    }
}

/// For a dry run before the node has made its key.
fn add_placeholder(conf: &mut NixConf, client: &Client) {
    let main = "main".parse().expect("the name is well-formed");
    let url = format!("{}/{main}", client.endpoint());
    let public_keys = vec!["main:KEY".to_owned()];
    conf.add(&main, &Substituter { url, public_keys });
}

/// Prints the module's lines for what `args` ask.
fn print_module(ui: &Ui, args: &InstallArgs) -> Result<()> {
    let system = if cfg!(target_os = "macos") {
        "darwin"
    } else {
        "nixos"
    };
    let mut lines = vec!["enable = true;".to_owned()];
    if !cfg!(target_os = "macos") {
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
    let switches = [
        ("buildOnce", args.build_once == Some(true)),
        (
            "settings.nix-store.share",
            args.share.share_store == Some(true) || args.share.share_builds == Some(true),
        ),
        (
            "settings.nix-store.share-local-builds",
            args.share.share_builds == Some(true),
        ),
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

const GENERATED: &str = "this system is built from a configuration, so nothing was changed: add the module above, and rebuild";
const NO_MANAGER: &str = "this machine runs neither systemd nor launchd: start `attic-node up` yourself, \
    then run `attic-node use main --system`";
const NEW_CACHES_QUESTION: &str = "Nix can also use the public caches that the cluster gains later, without asking.\n\
    Whoever may create or write such a cache can then run code on this machine. Follow new caches?";
