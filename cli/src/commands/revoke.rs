//! `revoke`: permanently removes a member from the cluster, and tells the user what else must be done.

use attic_node_core::api::cluster::{LostPath, LostPaths};
use serde_json::json;

use crate::args::cluster::RevokeArgs;
use crate::context::Context;
use crate::exit::Result;
use crate::format::count;
use crate::input::members::{find_member, name_of, peers_in_cluster, short_id};
use crate::show::cluster::{advise_rotation, name_or_id, warn_of_missing_keeper};
use crate::ui::{Ui, inline};

pub(super) async fn run(context: &Context, args: &RevokeArgs) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    let peers = peers_in_cluster(&client).await?;
    let node = find_member(&peers, &args.peer)?;
    let name = name_of(&peers, node);
    // Members choose their own names, and two may have the same.
    let whom = name.map_or(node.to_string(), |name| {
        format!("{} ({})", inline(name), short_id(node))
    });
    let question = format_args!("Revoke {whom}? It can never rejoin under this id.");
    // Any other node refuses, and says why.
    if client.cluster().await?.issuer {
        ui.confirm(args.confirm, question)?;
    }
    let reply = client.revoke(&node).await?;
    if reply.unheard {
        ui.warn("no other member was reached: they go on talking to it until one of them meets this node");
    }
    if args.json.json {
        let withdrawn = reply.tickets_withdrawn;
        return ui.json(&json!({
            "node": node.to_string(), "tickets_withdrawn": withdrawn, "caches": reply.caches,
            "keys_to_rotate": reply.keys_to_rotate, "was_admin": reply.was_admin,
            "open_tickets": reply.open_tickets, "unheard": reply.unheard,
            "without_copy": reply.without_copy, "lacks_keeper": reply.lacks_keeper,
        }));
    }
    let member = name_or_id(ui, node, name);
    if reply.unheard {
        ui.note(format_args!("Revoked {member}, so far only on this node"));
    } else {
        ui.note(format_args!(
            "✅ Revoked {member}; no node of the cluster talks to it any more"
        ));
    }
    if reply.lacks_keeper {
        warn_of_missing_keeper(ui);
    }
    warn_of_lost(ui, &reply.without_copy);
    if reply.tickets_withdrawn > 0 {
        ui.note(format_args!(
            "{} that admitted this node and could admit others: withdrawn",
            count(reply.tickets_withdrawn, "ticket")
        ));
    }
    // A certificate that an administrator has issued or renewed does not show the ticket with which the node joined.
    for id in &reply.open_tickets {
        ui.warn(format_args!(
            "if its user knows the open ticket {id}, it can join again under a new id"
        ));
        ui.hint(format_args!(
            "only then withdraw that ticket, which also stops the CI jobs that use it: {}",
            ui.command(format_args!("ticket revoke {id}"))
        ));
    }
    for cache in &reply.caches {
        ui.warn(format_args!(
            "it made the cache \"{cache}\", and can still sign for it; no other member can rotate that key"
        ));
    }
    if let Some(cache) = reply.caches.first() {
        let known = client.caches().await.unwrap_or_default();
        let is_public = known.iter().any(|view| view.public && view.name == *cache);
        let option = if is_public { " --public" } else { "" };
        ui.hint(format_args!(
            "replace each of these caches by one of the same name, and push again: {}, then {}",
            ui.command(format_args!("cache destroy {cache}")),
            ui.command(format_args!("cache create {cache}{option}"))
        ));
    }
    if reply.was_admin {
        ui.warn("it was an administrator, and may still have the cluster key");
        ui.hint(format_args!(
            "if somebody else may read its disk, move to a new cluster: {}",
            ui.command("cluster refound")
        ));
    }
    advise_rotation(ui, node, &reply.keys_to_rotate);
    if reply.keys_to_rotate.is_empty() && peers.iter().any(|peer| peer.node == node && peer.no_key)
    {
        ui.hint(format_args!("it never had a signing key, and its builds stay; only if you distrust them, as after a theft, remove them with `attic-node quarantine CACHE --by-member {node}`"));
    }
    Ok(())
}

fn warn_of_lost(ui: &Ui, lost: &LostPaths) {
    if lost.unchecked > 0 {
        ui.note(format_args!(
            "Still checking whether a copy is left of {}; {} will tell",
            count(lost.unchecked, "path"),
            ui.command("status")
        ));
    }
    let Some(first) = lost.paths.first() else {
        return;
    };
    ui.warn(format_args!(
        "no copy is left of {}:",
        count(lost.count, "path")
    ));
    for LostPath { cache, path } in &lost.paths {
        ui.note(format_args!("  {path} in \"{cache}\""));
    }
    ui.hint(format_args!(
        "push each again from a machine that has or builds it, or remove it: {}",
        ui.command(format_args!("rm {} PATH...", first.cache))
    ));
}
