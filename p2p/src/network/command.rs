//! The messages from a network handle to the task that owns the swarm.

use std::time::Duration;

use bytes::Bytes;
use libp2p::Multiaddr;
use tokio::sync::oneshot;

use crate::bulk::{BulkStream, OpenError};
use crate::ids::NodeId;
use crate::network::error::{DialError, PublishError, RequestError};
use crate::network::event::{GossipToken, Verdict};
use crate::network::options::Topic;

/// A command for the network task. If it is dropped unanswered, the caller gets `Unavailable`.
#[derive(Debug)]
pub(crate) enum Command {
    Publish {
        topic: Topic,
        bytes: Bytes,
        reply: oneshot::Sender<Result<(), PublishError>>,
    },
    Report {
        token: GossipToken,
        verdict: Verdict,
    },
    Request {
        node: NodeId,
        bytes: Bytes,
        reply: oneshot::Sender<Result<Bytes, RequestError>>,
    },
    OpenBulk {
        node: NodeId,
        reply: oneshot::Sender<Result<BulkStream, OpenError>>,
    },
    Dial {
        address: Multiaddr,
        reply: oneshot::Sender<Result<NodeId, DialError>>,
    },
    Learn {
        addresses: Vec<Multiaddr>,
    },
    Suggest {
        addresses: Vec<Multiaddr>,
    },
    Retry,
    Ban {
        node: NodeId,
        time: Duration,
        why: String,
    },
    Disconnect {
        node: NodeId,
    },
    Shutdown,
    #[cfg(test)]
    Panic,
}
