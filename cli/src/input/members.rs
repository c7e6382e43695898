//! Finds the member that a command line names.

use attic_node_core::api::{NodeId, PeerState, PeerView};

use crate::client::Client;
use crate::exit::{CliError, Result};

pub(crate) async fn peers_in_cluster(client: &Client) -> Result<Vec<PeerView>> {
    let peers = client.peers().await?;
    if peers.is_empty() {
        // The list is also empty without a cluster; this call fails in that case.
        client.cluster().await?;
    }
    Ok(peers)
}

/// Resolves a full id, which need not be a known peer, or a peer's name or id prefix.
pub(crate) fn find(peers: &[PeerView], text: &str) -> Result<NodeId> {
    if let Ok(node) = text.parse() {
        return Ok(node);
    }
    let begins = |peer: &PeerView| peer.node.to_string().starts_with(text);
    let is_meant = |peer: &&PeerView| {
        let by_id = text.len() >= ID_PREFIX_LEN_MIN && begins(peer);
        by_id || peer.name.as_deref() == Some(text)
    };
    let mut meant: Vec<&PeerView> = peers.iter().filter(is_meant).collect();
    // Each job on a runner leaves a node with the runner's name.
    let has_left = |peer: &&PeerView| matches!(peer.state, PeerState::Left { .. });
    if !meant.iter().all(has_left) {
        meant.retain(|peer| !has_left(peer));
    }
    let meant: Vec<NodeId> = meant.iter().map(|peer| peer.node).collect();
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

pub(crate) fn name_of(peers: &[PeerView], node: NodeId) -> Option<&str> {
    peers.iter().find(|peer| peer.node == node)?.name.as_deref()
}

/// The shortest beginning of an id that [`find`] takes.
pub(crate) fn short_id(node: NodeId) -> String {
    node.to_string().chars().take(ID_PREFIX_LEN_MIN).collect()
}

/// All ids share their first eight characters; a few more make an accidental match unlikely.
const ID_PREFIX_LEN_MIN: usize = 12;
