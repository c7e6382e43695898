//! `admin add`, `admin remove` and `member set`: change the rights of a cluster member. A change is `pending` until the
//! member connects and applies it.

use attic_node_core::api::admins::{MemberRightsChange, MemberRightsReply};
use attic_node_core::api::{PeerState, PeerView};

use crate::args::admin::{AdminCommand, MemberCommand};
use crate::context::Context;
use crate::exit::Result;
use crate::input::members::{find_member, require_cluster};
use crate::show::caveats::show_caveats;
use crate::show::cluster::{no_key_suffix, patterns_text, warn_of_unshared};
use crate::ui::Ui;

pub(super) async fn run(context: &Context, subcommand: AdminCommand) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    let (AdminCommand::Add(args) | AdminCommand::Remove(args)) = &subcommand;
    let members = require_cluster(&client, client.members().await?).await?;
    let node = find_member(&members, &args.node)?;
    let name = &args.node;
    // `done` and `pending` are the messages for a change that the member has applied, and for one that it has not.
    let (reply, done, pending) = match subcommand {
        AdminCommand::Add(_) => {
            let question = format_args!(
                "{name} will control the cluster and read every private cache. Only a new cluster \
                 undoes this against its will. Go on?"
            );
            ui.confirm(args.confirm, question)?;
            let pending =
                "becomes an administrator when it next meets one, and has no key until then";
            let reply = client.add_admin(&node).await?;
            (reply, "is an administrator", pending)
        }
        AdminCommand::Remove(_) => {
            let is_connected =
                |member: &PeerView| member.is_self || member.state == PeerState::Connected;
            let mut admins = members.iter().filter(|member| member.admin);
            if !admins.any(|member| member.node != node && is_connected(member)) {
                ui.warn("no other administrator is connected: nobody could invite or revoke until one is");
                if ui.is_interactive() {
                    ui.confirm(args.confirm, "Go on?")?;
                }
            }
            let done = "is no administrator any more; it reads and writes all caches, unless `attic-node member set` narrows that";
            let pending = "is away: if it has the cluster key, it keeps that until it is back. It then reads and writes \
                           all caches, unless `attic-node member set` narrows that";
            (client.remove_admin(&node).await?, done, pending)
        }
    };
    match (args.json.json, reply.pending) {
        (true, _) => return ui.json(&reply),
        (false, true) => ui.note(format_args!("⏳ {name} {pending}")),
        (false, false) => ui.note(format_args!("✅ {name} {done}")),
    }
    show_caveats(ui, &reply.caveats(node));
    Ok(())
}

pub(super) async fn run_member(
    context: &Context,
    MemberCommand::Set(args): MemberCommand,
) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    let members = require_cluster(&client, client.members().await?).await?;
    let node = find_member(&members, &args.node)?;
    // An option that is left out changes nothing, while an empty argument clears the list.
    let given = |texts: Vec<String>| {
        (!texts.is_empty()).then(|| texts.into_iter().filter(|text| !text.is_empty()).collect())
    };
    let change = MemberRightsChange {
        role: args.role.map(Into::into),
        read: given(args.read),
        write: given(args.write),
        no_key: args.no_key,
        demote: false,
    };
    let reply = client.set_rights(&node, &change).await?;
    if args.json.json {
        return ui.json(&reply);
    }
    print_rights(ui, &args.node, &reply);
    show_caveats(ui, &reply.caveats(node));
    if let Ok(caches) = client.caches().await {
        warn_of_unshared(ui, &reply.read, &reply.write, &caches);
    }
    Ok(())
}

fn print_rights(ui: &Ui, name: &str, reply: &MemberRightsReply) {
    let role = reply.role;
    let read = patterns_text(&reply.read);
    let write = patterns_text(&reply.write) + no_key_suffix(reply.no_key);
    let mark = if reply.pending { "⏳" } else { "✅" };
    ui.note(format_args!(
        "{mark} {name} is a {role}; reads: {read}; writes: {write}"
    ));
    if reply.pending {
        ui.note("It gains the new rights when it next connects to an administrator");
    }
}
