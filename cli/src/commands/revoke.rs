//! `revoke`

use attic_node_core::api::{NodeId, PeerView};
use serde_json::json;

use crate::args::RevokeArgs;
use crate::client::Client;
use crate::context::Context;
use crate::exit::{CliError, ID_PREFIX_LEN_MIN};
use crate::words::count;

/// Revokes a node after confirmation.
pub(super) async fn run(context: &Context, args: &RevokeArgs) -> Result<(), CliError> {
    let client = context.client()?;
    let node = find(&client, &args.peer).await?;
    let question =
        format_args!("Shut {node} out of the cluster? Under this id it can never come back.");
    context.ui.confirm(args.confirm, question)?;
    let reply = client.revoke(&node).await?;
    if args.json.json {
        let withdrawn = reply.tickets_withdrawn;
        let said = json!({
            "node": node.to_string(), "tickets_withdrawn": withdrawn, "caches": reply.caches,
        });
        return context.ui.json(&said);
    }
    context.ui.note(format_args!(
        "✅ Revoked {node}; no node of the cluster talks to it any more"
    ));
    if reply.tickets_withdrawn > 0 {
        context.ui.note(format_args!(
            "{} that admitted this node and could admit others: withdrawn",
            count(reply.tickets_withdrawn, "ticket")
        ));
    }
    for cache in &reply.caches {
        context.ui.warn(format_args!(
            "it made the cache \"{cache}\", and can still sign for it; no other node can rotate that key"
        ));
    }
    if let Some(cache) = reply.caches.first() {
        context.ui.hint(format_args!(
            "replace such a cache by one of the same name, and push again: \
             attic-node cache destroy {cache}, then attic-node cache create {cache}"
        ));
    }
    context.ui.hint(
        "it may know the signing keys of other caches that it could write. Replace each on the node that made the cache: \
         attic-node key rotate CACHE --keep-old 7d",
    );
    context.ui.hint(
        "the old key ends after these 7 days; run `attic-node use CACHE` on every machine before, and again after, so that \
         Nix trusts the new key alone",
    );
    Ok(())
}

/// Resolves a full id, which need not be a known peer, or a peer's name or id prefix.
async fn find(client: &Client, text: &str) -> Result<NodeId, CliError> {
    if let Ok(node) = text.parse() {
        return Ok(node);
    }
    let peers = client.peers().await?;
    if peers.is_empty() {
        // The list is also empty without a cluster; this call fails in that case.
        client.cluster().await?;
    }
    let begins = |peer: &PeerView| peer.node.to_string().starts_with(text);
    let is_meant = |peer: &&PeerView| {
        let by_id = text.len() >= ID_PREFIX_LEN_MIN && begins(peer);
        by_id || peer.name.as_deref() == Some(text)
    };
    let meant: Vec<_> = peers.iter().filter(is_meant).map(|p| p.node).collect();
    match meant[..] {
        [node] => Ok(node),
        [] if peers.iter().any(begins) => Err(CliError::ShortId {
            text: text.to_owned(),
        }),
        _ => Err(CliError::WhichPeer {
            text: text.to_owned(),
            meant: meant.iter().map(ToString::to_string).collect(),
        }),
    }
}
