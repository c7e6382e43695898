//! The adversary offers another member's Nix store as its own: it relays the queries and corrupts the replies.

use attic_p2p::ids::NodeId;
use attic_p2p::network::NetworkHandle;
use attic_p2p::request_queue::SlotWaitPolicy;
use bytes::Bytes;

use super::mode::AdversaryMode;

/// The query that has a member fetch the sender's filters.
pub(super) const CHANGED: [u8; 2] = [STORE, 0];

/// Works in a cluster with two other members: the one that did not send the query is taken for the sharer.
pub(super) async fn relay(
    network: NetworkHandle,
    mode: AdversaryMode,
    from: NodeId,
    query: Bytes,
) -> Option<Bytes> {
    let kind = *query.strip_prefix(&[STORE])?.first()?;
    if mode == AdversaryMode::EmptyStore && kind >= PATH {
        return Some(Bytes::from_static(&[STORE, NOTHING]));
    }
    let sharer = network.peers().into_iter().find(|peer| peer.node != from)?;
    let mut reply = network
        .request(sharer.node, SlotWaitPolicy::Any, query)
        .await
        .ok()?
        .to_vec();
    // zstd stores random bytes as they are, so the frame stays valid.
    if kind == NAR
        && let Some(byte) = reply.get_mut(1000)
    {
        *byte ^= 1;
    }
    Some(reply.into())
}

/// The numbers of variants on the wire.
const STORE: u8 = 13;
const PATH: u8 = 3;
const NAR: u8 = 4;
const NOTHING: u8 = 0;
