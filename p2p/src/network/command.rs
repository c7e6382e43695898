//! The messages from a network handle to the task that owns the swarm.

use std::time::Duration;

use bytes::Bytes;
use libp2p::Multiaddr;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::bulk::{BulkStream, OpenError};
use crate::ids::NodeId;
use crate::network::error::{DialError, PublishError, RequestError};
use crate::network::event::GossipToken;
use crate::network::options::Topic;
use crate::replica::Verdict;

pub(crate) type Reply<T, E> = oneshot::Sender<Result<T, E>>;

/// A command for the network task. If it is dropped unanswered, the caller gets `Unavailable`.
#[derive(Debug)]
pub(crate) enum Command {
    Publish(Topic, Bytes, Reply<(), PublishError>),
    Report(GossipToken, Verdict),
    Request(
        NodeId,
        Bytes,
        OwnedSemaphorePermit,
        Reply<Bytes, RequestError>,
    ),
    OpenBulk(NodeId, Reply<BulkStream, OpenError>),
    Dial(Multiaddr, Reply<NodeId, DialError>),
    Suggest(Vec<Multiaddr>),
    Retry,
    Ban(NodeId, Duration, String),
    Shutdown,
    #[cfg(test)]
    Panic,
}
