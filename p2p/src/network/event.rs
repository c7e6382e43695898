//! The events that the network delivers to the node.

use bytes::Bytes;
use libp2p::Multiaddr;
use libp2p::gossipsub::MessageId;
use serde::{Deserialize, Serialize};
use thiserror::Error;
use tokio::sync::oneshot;

use crate::ids::NodeId;
use crate::network::options::GossipTopic;

/// An event from the network. At most [`super::EVENTS_MAX`] are queued. [`super::NetworkCounters`] counts drops.
#[derive(Debug)]
pub enum NetworkEvent {
    /// The first connection to an admitted node opened. Never dropped.
    PeerUp {
        node: NodeId,
        /// The remote address. For an inbound connection, this is not a listen address.
        address: Multiaddr,
        /// The side that dialed.
        direction: ConnectionDirection,
    },
    /// The last connection to a node closed. Never dropped, but an undelivered up and down may cancel out.
    PeerDown { node: NodeId },
    /// A usable address of a peer was found: a dial succeeded, the peer listens on the host from which it dialed, or it
    /// has a host name. The address can be saved for [`super::NetworkOptions::remembered`]. Dropped when the queue is
    /// full, since the event recurs.
    AddressLearned {
        node: NodeId,
        /// The address, without `/p2p/…`.
        address: Multiaddr,
    },
    /// A peer has told where it listens. These addresses are untried, and may work only from another network. Dropped
    /// when the queue is full, since the event recurs.
    AddressesAdvertised {
        node: NodeId,
        addresses: Vec<Multiaddr>,
    },
    /// A gossip message. It is forwarded only after [`super::NetworkHandle::report_validation`] accepts it. Dropped
    /// when the queue is full or the sender is rate-limited. The periodic comparison of logs with peers recovers it.
    Gossip {
        /// The forwarding peer, not necessarily the author.
        from: NodeId,
        topic: GossipTopic,
        /// At most [`super::GOSSIP_LEN_MAX`].
        bytes: Bytes,
        /// Identifies the message for [`super::NetworkHandle::report_validation`].
        token: GossipToken,
    },
    /// Gossip for a peer was dropped, as it is slow or its connection was replaced, so the peer may have missed
    /// changes. Dropped when the queue is full. The periodic comparison of logs then catches the peer up.
    GossipUnsent { node: NodeId },
    /// A peer's control request. Dropping `reply` fails the request, as does a full queue.
    Request {
        from: NodeId,
        /// At most [`crate::control::REQUEST_LEN_MAX`].
        bytes: Bytes,
        /// Takes the response, of at most [`crate::control::RESPONSE_LEN_MAX`] bytes, within five seconds.
        reply: oneshot::Sender<Bytes>,
    },
    /// A peer far exceeded a rate limit. The node decides whether to call [`super::NetworkHandle::ban`]. The event is
    /// repeated for each further flood.
    Misbehaved {
        node: NodeId,
        what: PeerMisbehaviour,
    },
    /// This node has begun to listen at this address. Never dropped.
    Listening(Multiaddr),
}

/// Abuse by a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum PeerMisbehaviour {
    #[error("floods with gossip")]
    GossipFlood,
    #[error("floods with requests")]
    RequestFlood,
    #[error("floods with streams")]
    StreamFlood,
    #[error("floods with connections")]
    ConnectionFlood,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ConnectionDirection {
    /// The peer.
    Inbound,
    /// This node.
    Outbound,
}

/// Identifies a gossip message that waits for the node to validate it.
#[derive(Debug)]
pub struct GossipToken {
    pub(crate) id: MessageId,
    pub(crate) from: NodeId,
}
