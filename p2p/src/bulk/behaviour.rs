//! The libp2p behaviour that opens and accepts bulk streams.
//!
//! Inbound streams reach the swarm's task as ordinary events, so they are never lost. Each open stream takes one of its
//! connection's slots, which are semaphore permits. A stream over the peer's limit is reset on arrival.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use libp2p::core::Endpoint;
use libp2p::core::transport::PortUse;
use libp2p::core::upgrade::ReadyUpgrade;
use libp2p::swarm::handler::{ConnectionEvent, ConnectionHandler, ConnectionHandlerEvent};
use libp2p::swarm::{
    ConnectionDenied, ConnectionId, FromSwarm, NetworkBehaviour, NotifyHandler, SubstreamProtocol,
    ToSwarm,
};
use libp2p::{Multiaddr, PeerId, StreamProtocol};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::{BulkStream, OpenStreamError, STREAMS_IN_MAX, STREAMS_OUT_MAX};
use crate::ids::NodeId;
use crate::link::PeerLink;

const PROTOCOL: StreamProtocol = StreamProtocol::new("/attic-node/bulk/1");

/// A request to open a stream. `link` records the stream's progress, and the caller waits on `reply`.
#[derive(Debug)]
pub(crate) struct OpenStreamRequest {
    pub(crate) link: PeerLink,
    pub(crate) reply: oneshot::Sender<Result<BulkStream, OpenStreamError>>,
}

#[derive(Debug)]
pub(crate) enum BulkEvent {
    Opened(BulkStream),
    LimitExceeded(NodeId),
}

#[derive(Default)]
pub(crate) struct BulkBehaviour {
    events: VecDeque<ToSwarm<BulkEvent, OpenStreamRequest>>,
    /// The outbound and the inbound slots of each connection. They are weak, so that closed connections can be pruned.
    slots: HashMap<ConnectionId, [Weak<Semaphore>; 2]>,
}

impl BulkBehaviour {
    pub(crate) fn open(
        &mut self,
        peer_id: PeerId,
        connection: ConnectionId,
        request: OpenStreamRequest,
    ) {
        self.events.push_back(ToSwarm::NotifyHandler {
            peer_id,
            handler: NotifyHandler::One(connection),
            event: request,
        });
    }

    /// Whether either end has a stream open on this connection, in which case not all of its slots are free.
    pub(crate) fn has_streams(&self, connection: ConnectionId) -> bool {
        let slots = self.slots.get(&connection).into_iter().flatten();
        let free: usize = slots
            .filter_map(Weak::upgrade)
            .map(|slots| slots.available_permits())
            .sum();
        free < STREAMS_OUT_MAX + STREAMS_IN_MAX
    }

    fn new_handler(
        &mut self,
        connection: ConnectionId,
        peer: PeerId,
    ) -> Result<BulkConnectionHandler, ConnectionDenied> {
        // The transport already rejects keys that are no node ids, so this error does not occur.
        let no_node = || ConnectionDenied::new("the peer's key is not a node key");
        let handler = BulkConnectionHandler {
            node: NodeId::from_peer_id(&peer).ok_or_else(no_node)?,
            outbound: Arc::new(Semaphore::new(STREAMS_OUT_MAX)),
            inbound: Arc::new(Semaphore::new(STREAMS_IN_MAX)),
            events: VecDeque::new(),
        };
        self.slots
            .retain(|_, [outbound, _]| outbound.strong_count() > 0);
        let slots = [&handler.outbound, &handler.inbound].map(Arc::downgrade);
        self.slots.insert(connection, slots);
        Ok(handler)
    }
}

impl NetworkBehaviour for BulkBehaviour {
    type ConnectionHandler = BulkConnectionHandler;
    type ToSwarm = BulkEvent;

    fn handle_established_inbound_connection(
        &mut self,
        connection: ConnectionId,
        peer: PeerId,
        _: &Multiaddr,
        _: &Multiaddr,
    ) -> Result<BulkConnectionHandler, ConnectionDenied> {
        self.new_handler(connection, peer)
    }

    fn handle_established_outbound_connection(
        &mut self,
        connection: ConnectionId,
        peer: PeerId,
        _: &Multiaddr,
        _: Endpoint,
        _: PortUse,
    ) -> Result<BulkConnectionHandler, ConnectionDenied> {
        self.new_handler(connection, peer)
    }

    fn on_swarm_event(&mut self, _: FromSwarm<'_>) {}

    fn on_connection_handler_event(&mut self, _: PeerId, _: ConnectionId, event: BulkEvent) {
        self.events.push_back(ToSwarm::GenerateEvent(event));
    }

    fn poll(&mut self, _: &mut Context<'_>) -> Poll<ToSwarm<BulkEvent, OpenStreamRequest>> {
        self.events.pop_front().map_or(Poll::Pending, Poll::Ready)
    }
}

/// The bulk streams of one connection. Keeps the connection alive, since only members can connect.
pub(crate) struct BulkConnectionHandler {
    node: NodeId,
    outbound: Arc<Semaphore>,
    inbound: Arc<Semaphore>,
    /// At most one event per accepted or requested stream.
    events: VecDeque<BulkHandlerEvent>,
}

/// A stream that is being negotiated, with the slot it takes.
type PendingStream = (OpenStreamRequest, OwnedSemaphorePermit);
type BulkUpgrade = ReadyUpgrade<StreamProtocol>;
type BulkHandlerEvent = ConnectionHandlerEvent<BulkUpgrade, PendingStream, BulkEvent>;

impl ConnectionHandler for BulkConnectionHandler {
    type FromBehaviour = OpenStreamRequest;
    type ToBehaviour = BulkEvent;
    type InboundProtocol = BulkUpgrade;
    type OutboundProtocol = BulkUpgrade;
    type InboundOpenInfo = ();
    type OutboundOpenInfo = PendingStream;

    fn listen_protocol(&self) -> SubstreamProtocol<BulkUpgrade> {
        SubstreamProtocol::new(ReadyUpgrade::new(PROTOCOL), ())
    }

    fn connection_keep_alive(&self) -> bool {
        true
    }

    fn on_behaviour_event(&mut self, request: OpenStreamRequest) {
        let Ok(slot) = Arc::clone(&self.outbound).try_acquire_owned() else {
            let _ = request.reply.send(Err(OpenStreamError::TooMany));
            return;
        };
        let protocol = SubstreamProtocol::new(ReadyUpgrade::new(PROTOCOL), (request, slot));
        self.events
            .push_back(BulkHandlerEvent::OutboundSubstreamRequest { protocol });
    }

    fn on_connection_event(
        &mut self,
        event: ConnectionEvent<'_, BulkUpgrade, BulkUpgrade, (), PendingStream>,
    ) {
        match event {
            ConnectionEvent::FullyNegotiatedInbound(stream) => {
                let event = match Arc::clone(&self.inbound).try_acquire_owned() {
                    Ok(slot) => {
                        BulkEvent::Opened(BulkStream::new(self.node, stream.protocol, slot, None))
                    }
                    Err(_) => BulkEvent::LimitExceeded(self.node),
                };
                self.events
                    .push_back(BulkHandlerEvent::NotifyBehaviour(event));
            }
            ConnectionEvent::FullyNegotiatedOutbound(stream) => {
                let (request, slot) = stream.info;
                let opened = BulkStream::new(self.node, stream.protocol, slot, Some(request.link));
                let _ = request.reply.send(Ok(opened));
            }
            ConnectionEvent::DialUpgradeError(error) => {
                let (request, _) = error.info;
                let _ = request.reply.send(Err(OpenStreamError::Unsupported));
            }
            // Addresses and protocols of the peer make no difference here.
            _ => {}
        }
    }

    fn poll(&mut self, _: &mut Context<'_>) -> Poll<BulkHandlerEvent> {
        self.events.pop_front().map_or(Poll::Pending, Poll::Ready)
    }
}
