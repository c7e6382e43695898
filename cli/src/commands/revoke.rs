//! `revoke`: permanently removes a member from the cluster, and tells the user what else must be done.

use serde_json::json;

use crate::args::cluster::RevokeArgs;
use crate::context::Context;
use crate::exit::Result;
use crate::input::members::{find_member, name_of, require_cluster, short_id};
use crate::show::caveats::show_caveats;
use crate::show::cluster::name_or_id;
use crate::ui::inline;

pub(super) async fn run(context: &Context, args: &RevokeArgs) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    let peers = require_cluster(&client, client.peers().await?).await?;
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
    let caches = client.caches().await.unwrap_or_default();
    let caveats = reply.caveats(node, &caches);
    if args.json.json {
        show_caveats(ui, &caveats);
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
    show_caveats(ui, &caveats);
    if reply.keys_to_rotate.is_empty() && peers.iter().any(|peer| peer.node == node && peer.no_key)
    {
        ui.hint(format_args!("it never had a signing key, and its builds stay; only if you distrust them, as after a theft, remove them with `attic-node quarantine CACHE --by-member {node}`"));
    }
    Ok(())
}
