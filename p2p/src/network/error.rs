//! The errors of the network.

use std::io;

use libp2p::Multiaddr;
use thiserror::Error;

use crate::ids::NodeId;
use crate::transport::gate::RefusalReason;

#[derive(Debug, Error)]
pub enum NetworkStartError {
    #[error("listen at {address}")]
    Listen {
        address: Multiaddr,
        source: io::Error,
    },
    #[error("prepare handshakes")]
    Identity(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The settings of gossip contradict each other.
    #[error("set up gossip: {0}")]
    Gossip(String),
}

/// Why a gossip message was not sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum GossipPublishError {
    /// Longer than [`super::GOSSIP_LEN_MAX`].
    #[error("gossip message of {0} bytes is too long")]
    Length(usize),
    #[error("no peer follows this topic")]
    NoPeers,
    /// The same bytes were sent within two minutes.
    #[error("published already")]
    Duplicate,
    /// All subscribed peers are too slow.
    #[error("the peers are too slow")]
    Congested,
    #[error("the network is not available")]
    Unavailable,
}

/// Why a control request got no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum RequestError {
    /// Longer than [`crate::control::REQUEST_LEN_MAX`].
    #[error("request of {0} bytes is too long")]
    Length(usize),
    #[error("not connected")]
    NotConnected,
    /// All request slots for the peer are taken, and this kind of request does not wait for one.
    #[error("too many requests in flight to this peer")]
    TooMany,
    /// The connection was silent for five seconds, or slower than the minimum rate.
    #[error("no response in time")]
    Deadline,
    /// The peer went away, or did not answer this request.
    #[error("the peer did not answer")]
    Failed,
    #[error("the network is not available")]
    Unavailable,
}

#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DialError {
    /// Either side refused the other as a member of the cluster.
    #[error("{0}")]
    Refused(RefusalReason),
    /// No compatible node answered.
    #[error("{0}")]
    Unreachable(String),
    /// The connection was accepted, then dropped or ignored during the handshake, as by a busy node.
    #[error("{0}")]
    TurnedAway(String),
    #[error("{0} is not an address of a node")]
    Address(Multiaddr),
    #[error("this is the address of this node")]
    OwnAddress,
    #[error("another node answers there: {0}")]
    WrongNode(NodeId),
    /// A connection limit was reached, or the peer is banned.
    #[error("connection denied by a limit or a ban")]
    Denied,
    #[error("the network is not available")]
    Unavailable,
}
