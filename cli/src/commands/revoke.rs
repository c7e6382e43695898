//! `revoke`

use attic_node_core::api::{NodeId, PeerView};
use serde_json::json;

use crate::args::cluster::RevokeArgs;
use crate::client::Client;
use crate::commands::peers::peers_in_cluster;
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::count;

pub(super) async fn run(context: &Context, args: &RevokeArgs) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    let node = find(&client, &args.peer).await?;
    let question = format_args!("Revoke {node}? It can never rejoin the cluster under this id.");
    ui.confirm(args.confirm, question)?;
    let reply = client.revoke(&node).await?;
    if args.json.json {
        let withdrawn = reply.tickets_withdrawn;
        return ui.json(&json!({
            "node": node.to_string(), "tickets_withdrawn": withdrawn, "caches": reply.caches,
        }));
    }
    ui.note(format_args!(
        "✅ Revoked {node}; no node of the cluster talks to it any more"
    ));
    if reply.tickets_withdrawn > 0 {
        ui.note(format_args!(
            "{} that admitted this node and could admit others: withdrawn",
            count(reply.tickets_withdrawn, "ticket")
        ));
    }
    for cache in &reply.caches {
        ui.warn(format_args!(
            "it made the cache \"{cache}\", and can still sign for it; no other node can rotate that key"
        ));
    }
    if let Some(cache) = reply.caches.first() {
        ui.hint(format_args!(
            "replace each of these caches by one of the same name, and push again: \
             attic-node cache destroy {cache}, then attic-node cache create {cache}"
        ));
    }
    ui.hint(
        "it may know the signing keys of other caches that it could write. Replace each on the node that made the cache: \
         attic-node key rotate CACHE --keep-old 7d",
    );
    ui.hint(
        "the old key ends after these 7 days; run `attic-node use CACHE` on every machine before, and again after, so that \
         Nix trusts the new key alone",
    );
    Ok(())
}

/// Resolves a full id, which need not be a known peer, or a peer's name or id prefix.
async fn find(client: &Client, text: &str) -> Result<NodeId> {
    if let Ok(node) = text.parse() {
        return Ok(node);
    }
    let peers = peers_in_cluster(client).await?;
    let begins = |peer: &PeerView| peer.node.to_string().starts_with(text);
    let is_meant = |peer: &&PeerView| {
        let by_id = text.len() >= ID_PREFIX_LEN_MIN && begins(peer);
        by_id || peer.name.as_deref() == Some(text)
    };
    let meant: Vec<_> = peers.iter().filter(is_meant).map(|p| p.node).collect();
    let ids: Vec<_> = meant.iter().map(ToString::to_string).collect();
    Err(CliError::WhichPeer(match meant[..] {
        [node] => return Ok(node),
        [] if peers.iter().any(begins) => format!(
            "no peer is called {text}; of an id, at least {ID_PREFIX_LEN_MIN} characters are needed"
        ),
        [] => format!("no peer is called {text}"),
        _ => format!("{text} could be {}", ids.join(" or ")),
    }))
}

/// All ids share their first eight characters; a few more make an accidental match unlikely.
const ID_PREFIX_LEN_MIN: usize = 12;
