//! `uninstall`: undoes `install`. It hands the node's paths over, restores Nix's settings, leaves the cluster, and
//! removes the service.
//!
//! The last node that has the cluster key stays in the cluster, unless it is purged.

use std::path::Path;

use attic_node_core::api::{ClusterView, ErrorKind, LeaveRequest};

use crate::args::setup::UninstallArgs;
use crate::client::Client;
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::{chain, count};
use crate::machine::apply::{DaemonRestart, save_cluster_key};
use crate::machine::changes::ChangeReporter;
use crate::machine::conf::ConfScope;
use crate::machine::options::install_options;
use crate::machine::service::{self, COPIED_PROGRAM, DATA_DIR, GC_ROOTS, data_dir};
use crate::machine::setup::ServiceGoal;
use crate::machine::unit::push_filter;
use crate::machine::{LockedMachine, token};
use crate::shell::quote;
use crate::show::cluster::show_left;
use crate::steps::pushing;

pub(super) async fn run(context: &Context, args: &UninstallArgs) -> Result<()> {
    let ui = &context.ui;
    let scope = service::scope();
    if matches!(scope, ConfScope::Generated) {
        return Err(CliError::Incomplete(GENERATED.to_owned()));
    }
    let service = context.for_service()?;
    let changes = ChangeReporter::as_root(ui, args.dry_run)?;
    if !args.dry_run && !args.keep_node {
        confirm(&service, args).await?;
        // Without a purge, an earlier run that has removed the service has left nothing to lose.
        if !args.force && (args.purge || service::is_set_up()) {
            hand_over(&service).await?;
        }
    }
    let filter = push_filter();
    let options = current_options(&service, changes, scope.clone()).await?;
    // Restore Nix's settings first, so that Nix stops using the node before the node stops.
    match clear_nix(&service, changes, scope.clone()).await {
        Err(CliError::LeftToOperator(rest)) => {
            return Err(CliError::LeftToOperator(format!(
                "{rest}; then run this command again"
            )));
        }
        cleared => cleared?,
    }
    // Warn of builds that are still queued, and will no longer be pushed.
    pushing::warn_of_leftovers(changes, (!args.purge).then_some(&filter));
    if args.keep_node {
        return Ok(());
    }
    leave_cluster(&service, changes, args).await?;
    let machine = LockedMachine::lock(changes, scope)?;
    let mut desired = machine.setup();
    desired.service = Some(if args.purge {
        ServiceGoal::Purged
    } else {
        ServiceGoal::Removed
    });
    machine.apply(&desired, DaemonRestart::Never)?;
    let data = data_dir();
    if !args.purge && data.exists() {
        let hint = if data.starts_with(DATA_DIR) {
            format!("; to delete them, run: sudo rm -r {DATA_DIR}")
        } else {
            String::new()
        };
        ui.note(format_args!(
            "Paths and keys stay in {}{hint}.",
            data.display()
        ));
    }
    if args.dry_run {
        ui.note("Nothing was changed.");
        return Ok(());
    }
    if Path::new(COPIED_PROGRAM).exists() {
        let roots = Path::new(GC_ROOTS).exists().then_some(GC_ROOTS);
        let files: Vec<&str> = [COPIED_PROGRAM].into_iter().chain(roots).collect();
        ui.note(format_args!(
            "The program stays; to delete it, run: sudo rm -r {}",
            files.join(" ")
        ));
    }
    ui.note("✅ This machine no longer uses attic-node");
    let Some(options) = options else {
        return Ok(());
    };
    ui.note(format_args!("Its options for `install` were: {options}"));
    if ui.data_screen().is_none() {
        ui.data(options)?;
    }
    Ok(())
}

/// Returns the machine's options for `install`, quoted for a shell or for `xargs`. `None` if it is not set up.
async fn current_options(
    service: &Context,
    changes: ChangeReporter<'_>,
    scope: ConfScope,
) -> Result<Option<String>> {
    let sharing = match service.client() {
        Ok(client) => client.sharing().await.ok(),
        Err(_) => None,
    };
    let setup = LockedMachine::lock(changes, scope)?.setup();
    if sharing.is_none() && setup.new_caches.is_none() && setup.caches.is_empty() {
        return Ok(None);
    }
    let options = install_options(&setup, sharing.as_ref().map(|sharing| &sharing.offer));
    let words: Vec<_> = options.iter().map(|option| quote(option)).collect();
    Ok(Some(words.join(" ")))
}

/// Asks before the steps that `install` cannot undo. A script may leave a cluster without being asked.
async fn confirm(service: &Context, args: &UninstallArgs) -> Result<()> {
    let ui = &service.ui;
    let mut questions = Vec::new();
    if ui.is_interactive()
        && let Ok(client) = service.client()
        && let Ok(cluster) = client.cluster().await
        && (args.purge || !is_last_admin(&client, &cluster).await)
    {
        questions.push(format!(
            "Leave cluster \"{}\", so that this machine needs a new ticket to return?",
            cluster.name
        ));
    }
    if args.purge {
        questions.push(format!(
            "Delete {DATA_DIR}, with all paths and keys of this node?"
        ));
    }
    if questions.is_empty() {
        return Ok(());
    }
    ui.confirm(args.confirm, questions.join("\n"))
}

async fn is_last_admin(client: &Client, cluster: &ClusterView) -> bool {
    let status = client.recent_status().await.ok();
    let brief = status.and_then(|status| status.cluster);
    cluster.issuer && brief.is_some_and(|cluster| cluster.admins == 1)
}

/// Has other members take over the paths that only this node keeps, and fails if the cluster might lose one.
async fn hand_over(service: &Context) -> Result<()> {
    // The file also tells of a membership while the node is stopped.
    if !data_dir().join("cluster/certificate").exists() {
        return Ok(());
    }
    let request = LeaveRequest {
        hand_over_only: true,
        ..LeaveRequest::default()
    };
    let waiting = service.ui.wait("Handing paths over to the members");
    let reply = match service.client() {
        Ok(client) => client.leave(request).await,
        Err(error) => return Err(not_handed_over(&chain(&error))),
    };
    drop(waiting);
    let reply = match reply {
        Err(error) if !error.is(ErrorKind::WouldLosePaths) => {
            return Err(not_handed_over(&chain(&error)));
        }
        reply => reply?,
    };
    if reply.handed_off > 0 {
        let nars = count(reply.handed_off, "NAR");
        service
            .ui
            .note(format_args!("{nars} handed over to other members"));
    }
    Ok(())
}

fn not_handed_over(cause: &str) -> CliError {
    CliError::Incomplete(format!(
        "the node cannot hand its paths over to the cluster ({cause}): start or upgrade it with `sudo attic-node install`, or go on without them with --force"
    ))
}

async fn clear_nix(service: &Context, changes: ChangeReporter<'_>, scope: ConfScope) -> Result<()> {
    let machine = LockedMachine::lock(changes, scope)?;
    let current = machine.setup();
    let mut desired = current.clone();
    desired.clear_nix();
    let mut urls = current.urls_missing_in(&desired);
    // An earlier run may have been interrupted after it removed the lines, and before it removed the token.
    if let Ok(node) = service.own_endpoint() {
        urls.push(format!("{node}/main"));
    }
    let client = service.client().ok();
    token::withdraw(changes, client.as_ref(), &current, &mut desired, &urls).await?;
    machine
        .apply_with_tokens(&desired, DaemonRestart::AfterBuilds, client.as_ref())
        .await
}

async fn leave_cluster(
    service: &Context,
    changes: ChangeReporter<'_>,
    args: &UninstallArgs,
) -> Result<()> {
    let Ok(client) = service.client() else {
        return Ok(());
    };
    let Ok(cluster) = client.cluster().await else {
        return Ok(());
    };
    if !changes.step(format_args!("leave cluster \"{}\"", cluster.name)) {
        return Ok(());
    }
    // Peers can falsely claim a revocation, so it counts only with the proof that the cluster key has signed.
    let revoked = cluster.revoked.as_ref();
    let is_revoked = revoked.is_some_and(|revoked| revoked.proven_at.is_some());
    let mut request = LeaveRequest {
        force: args.force,
        ..LeaveRequest::default()
    };
    let reply = match client.leave(request).await {
        Err(error) if error.is(ErrorKind::HoldsClusterKey) && args.purge => {
            save_cluster_key(changes)?;
            request.delete_cluster_key = true;
            client.leave(request).await?
        }
        Err(error) if error.is(ErrorKind::HoldsClusterKey) && is_revoked => {
            let warning = "this node was revoked, but its data still holds the cluster's key";
            changes.ui.warn(warning);
            return Ok(());
        }
        Err(error) if error.is(ErrorKind::HoldsClusterKey) => {
            changes.ui.warn("this node stays in the cluster, as it holds the cluster's key: without it no member is invited or revoked");
            return Ok(());
        }
        reply => reply?,
    };
    show_left(changes.ui, &cluster.name, &reply);
    Ok(())
}

const GENERATED: &str = "this system is built from a configuration, so nothing was changed: run `attic-node leave` if it is in a cluster, remove services.attic-node there, and rebuild";
