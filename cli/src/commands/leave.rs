//! `leave`

use attic_node_core::api::LeaveReply;

use crate::args::cluster::LeaveArgs;
use crate::context::Context;
use crate::exit::Result;
use crate::format::count;
use crate::machine::refresh;
use crate::ui::Ui;

pub(super) async fn run(context: &Context, args: &LeaveArgs) -> Result<()> {
    let (ui, client) = (&context.ui, context.client()?);
    let name = client.cluster().await?.name;
    let loss = if args.delete_cluster_key {
        "The cluster key is deleted here: without another administrator or a backup, members can no longer be admitted or revoked."
    } else {
        "Coming back takes a new ticket."
    };
    let question = format_args!("Leave cluster \"{name}\"? {loss}");
    ui.confirm(args.confirm, question)?;
    let reply = client.leave(args.delete_cluster_key).await?;
    if args.json.json {
        ui.json(&reply)?
    } else {
        show(ui, &name, &reply)
    }
    refresh(ui, &client, &[]).await
}

pub(super) fn show(ui: &Ui, name: &str, reply: &LeaveReply) {
    ui.note(format_args!(
        "✅ Left cluster \"{name}\" ({} handed over to other nodes)",
        count(reply.handed_off, "NAR")
    ));
    if reply.only_here > 0 {
        ui.warn(format_args!(
            "{} on no other node that is connected: not available to the cluster now",
            count(reply.only_here, "NAR")
        ));
    }
}
