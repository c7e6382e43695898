//! `leave`: takes the node out of its cluster, and updates the caches and their keys in nix.conf.

use attic_node_core::api::LeaveRequest;

use crate::args::cluster::LeaveArgs;
use crate::context::Context;
use crate::exit::Result;
use crate::machine::{refresh, service};
use crate::show::cluster::show_left;
use crate::steps::pushing;

pub(super) async fn run(context: &Context, args: &LeaveArgs) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    let name = client.cluster().await?.name;
    let loss = if args.delete_cluster_key {
        "The cluster key is deleted here: without another administrator or a backup, members can no longer be admitted or revoked."
    } else {
        "Coming back takes a new ticket."
    };
    let question = format_args!("Leave cluster \"{name}\"? {loss}");
    ui.confirm(args.confirm, question)?;
    let request = LeaveRequest {
        delete_cluster_key: args.delete_cluster_key,
        force: args.force,
        hand_over_only: false,
    };
    let waiting = ui.wait("Handing paths over to the members");
    let reply = client.leave(request).await?;
    drop(waiting);
    if args.json.json {
        ui.json(&reply)?
    } else {
        show_left(ui, &name, &reply)
    }
    // `install --push` may have set up the service to push every build to a cache, which is now only local.
    if context.is_for_service()
        && let Some(cache) = pushing::cache()
    {
        ui.warn(format_args!(
            "Nix still queues each build for \"{cache}\", and no member gets it now"
        ));
        ui.hint(if service::is_from_module() {
            "join again with `attic-node join TICKET`, or unset `services.attic-node.push` and rebuild"
        } else {
            "join again with `sudo attic-node install -`, or stop that with `sudo attic-node install --no-push`"
        });
    }
    refresh(ui, &client, &[]).await
}
