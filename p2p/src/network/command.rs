//! The messages from a `NetworkHandle` to the task that owns all connections. Each variant carries the arguments of one
//! of the handle's methods.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use libp2p::Multiaddr;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::bulk::{BulkStream, OpenStreamError};
use crate::control::ResponseObserver;
use crate::ids::NodeId;
use crate::member_list::MemberList;
use crate::network::error::{DialError, GossipPublishError, RequestError};
use crate::network::event::GossipToken;
use crate::network::options::GossipTopic;
use crate::replica::GossipDecision;
use crate::transport::web::IncomingWebStream;

pub(crate) type ReplySender<T, E> = oneshot::Sender<Result<T, E>>;

/// A command for the network task. If it is dropped without a reply, the caller gets `Unavailable`.
#[derive(Debug)]
pub(crate) enum NetworkCommand {
    Publish(GossipTopic, Bytes, ReplySender<(), GossipPublishError>),
    ReportValidation(GossipToken, GossipDecision),
    Request(OutboundControlRequest),
    OpenBulk(NodeId, ReplySender<BulkStream, OpenStreamError>),
    Dial(Multiaddr, ReplySender<NodeId, DialError>),
    AcceptWeb(IncomingWebStream),
    SuggestAddresses(Vec<Multiaddr>),
    /// Connects to these nodes directly or through a relay. The reply only says that the search has begun.
    Seek(Vec<NodeId>, oneshot::Sender<()>),
    /// Sets the peers that are used as relays only if no other peer can relay.
    SpareRelays(BTreeSet<NodeId>),
    SetMembers(Arc<MemberList>),
    /// Requests a connection to one of the nodes. The reply says whether one of them may still connect.
    RequestConnection(Vec<NodeId>, oneshot::Sender<bool>),
    Redial(NodeId),
    RedialAll,
    Ban(NodeId, Duration, String),
    Shutdown,
    #[cfg(test)]
    Panic,
}

/// A control request from this node to a peer. `_turn` occupies a slot in that peer's request queue.
#[derive(Debug)]
pub(crate) struct OutboundControlRequest {
    pub(crate) node: NodeId,
    pub(crate) body: Bytes,
    pub(crate) observer: Option<Arc<dyn ResponseObserver>>,
    pub(crate) _turn: OwnedSemaphorePermit,
    pub(crate) reply: ReplySender<Bytes, RequestError>,
}
