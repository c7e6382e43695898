//! The messages from a network handle to the task that owns the swarm.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use libp2p::Multiaddr;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::bulk::{BulkStream, OpenError};
use crate::ids::NodeId;
use crate::member_list::MemberList;
use crate::network::error::{DialError, PublishError, RequestError};
use crate::network::event::GossipToken;
use crate::network::options::Topic;
use crate::replica::Verdict;

pub(crate) type Reply<T, E> = oneshot::Sender<Result<T, E>>;

/// A command for the network task. If it is dropped without a reply, the caller gets `Unavailable`.
#[derive(Debug)]
pub(crate) enum Command {
    Publish(Topic, Bytes, Reply<(), PublishError>),
    Report(GossipToken, Verdict),
    Request(Request),
    OpenBulk(NodeId, Reply<BulkStream, OpenError>),
    Dial(Multiaddr, Reply<NodeId, DialError>),
    Suggest(Vec<Multiaddr>),
    Seek(Vec<NodeId>, oneshot::Sender<()>),
    SpareRelays(BTreeSet<NodeId>),
    SetMembers(Arc<MemberList>),
    /// Requests a connection to one of the nodes. The reply says whether one of them may still connect.
    Need(Vec<NodeId>, oneshot::Sender<bool>),
    Retry,
    Ban(NodeId, Duration, String),
    Shutdown,
    #[cfg(test)]
    Panic,
}

/// A control request from this node to a peer. `_turn` occupies a slot in that peer's request queue.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) node: NodeId,
    pub(crate) body: Bytes,
    pub(crate) _turn: OwnedSemaphorePermit,
    pub(crate) reply: Reply<Bytes, RequestError>,
}
