//! Finds the member of the cluster that a command line names by its machine name, its node id or a prefix of that.

use std::collections::BTreeSet;

use attic_node_core::api::pushers::KnownNode;
use attic_node_core::api::{NodeId, PeerState, PeerView};

use crate::client::Client;
use crate::exit::{CliError, Result};

/// Returns `peers` unchanged, or fails if the node is in no cluster.
pub(crate) async fn require_cluster(
    client: &Client,
    peers: Vec<PeerView>,
) -> Result<Vec<PeerView>> {
    if peers.is_empty() {
        // The list is also empty without a cluster; this call fails in that case.
        client.cluster().await?;
    }
    Ok(peers)
}

/// Resolves a full id, which need not be a known peer, or a peer's name or id prefix.
pub(crate) fn find_member(peers: &[PeerView], text: &str) -> Result<NodeId> {
    // Current members win over nodes that have left, since each CI job leaves a node behind with its runner's name.
    let has_left = |peer: &PeerView| matches!(peer.state, PeerState::Left { .. });
    let is_named = |peer: &PeerView| is_match(text, peer.node, peer.name.as_deref());
    let matches_a_member = peers.iter().any(|peer| !has_left(peer) && is_named(peer));
    let known = peers
        .iter()
        .filter(|peer| !(matches_a_member && has_left(peer)))
        .map(|peer| KnownNode {
            node: peer.node,
            name: peer.name.clone(),
        });
    let known: Vec<KnownNode> = known.collect();
    let is_listed = peers.iter().any(is_named);
    match find_known(&known, text) {
        Err(CliError::PeerNotIdentified(reason)) if !is_listed => Err(CliError::PeerNotIdentified(
            format!("{reason}; one that is already revoked is no longer listed"),
        )),
        found => found,
    }
}

/// Resolves a full id, or the name or id prefix of one of the `known` nodes.
pub(crate) fn find_known(known: &[KnownNode], text: &str) -> Result<NodeId> {
    if let Ok(node) = text.parse() {
        return Ok(node);
    }
    let begins = |known: &KnownNode| known.node.to_string().starts_with(text);
    let matching: BTreeSet<NodeId> = known
        .iter()
        .filter(|known| is_match(text, known.node, known.name.as_deref()))
        .map(|known| known.node)
        .collect();
    let ids: Vec<_> = matching.iter().map(ToString::to_string).collect();
    let reason = match Vec::from_iter(matching)[..] {
        [node] => return Ok(node),
        [] if known.iter().any(begins) => format!(
            "no member is called {text}; of an id, at least {ID_PREFIX_LEN_MIN} characters are needed"
        ),
        [] => format!("no member is called {text}"),
        _ => format!("{text} could be {}", ids.join(" or ")),
    };
    Err(CliError::PeerNotIdentified(reason))
}

fn is_match(text: &str, node: NodeId, name: Option<&str>) -> bool {
    let by_id = text.len() >= ID_PREFIX_LEN_MIN && node.to_string().starts_with(text);
    by_id || name == Some(text)
}

pub(crate) fn name_of(peers: &[PeerView], node: NodeId) -> Option<&str> {
    peers.iter().find(|peer| peer.node == node)?.name.as_deref()
}

/// The shortest prefix of an id that [`find_member`] accepts.
pub(crate) fn short_id(node: NodeId) -> String {
    node.to_string().chars().take(ID_PREFIX_LEN_MIN).collect()
}

/// All ids share their first eight characters; a few more make an accidental match unlikely.
const ID_PREFIX_LEN_MIN: usize = 12;
