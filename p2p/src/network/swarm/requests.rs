//! Sends control requests to peers, passes theirs to the rest of this node, and opens bulk streams.

use std::time::Instant;

use bytes::Bytes;
use libp2p::request_response::{InboundFailure, Message, OutboundFailure, ResponseChannel};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::bulk::behaviour::OpenStreamRequest;
use crate::bulk::{BulkStream, OpenStreamError};
use crate::control::{self, REQUEST_DEADLINE};
use crate::ids::NodeId;
use crate::network::command::{NetworkCommand, OutboundControlRequest, ReplySender};
use crate::network::error::RequestError;
use crate::network::event::NetworkEvent;
use crate::network::swarm::SwarmTask;
use crate::network::swarm::rate_limit::{PeerActivity, RateLimitDecision};

impl SwarmTask<'_> {
    pub(super) fn open_bulk(
        &mut self,
        node: NodeId,
        reply: ReplySender<BulkStream, OpenStreamError>,
    ) {
        if let Some(peer) = self.peers.get(&node) {
            let link = self.state.links.link_to(node);
            let bulk = &mut self.swarm.behaviour_mut().bulk;
            bulk.open(peer.id, peer.best().id, OpenStreamRequest { link, reply });
        } else {
            let _ = reply.send(Err(OpenStreamError::NotConnected));
        }
    }

    pub(super) fn request(&mut self, request: OutboundControlRequest) {
        if let Some(peer) = self.peers.get(&request.node) {
            let message = control::ControlRequest {
                body: request.body.clone(),
                link: Some(self.state.links.link_to(request.node)),
                observer: request.observer.clone(),
            };
            let control = &mut self.swarm.behaviour_mut().control;
            let id = control.send_request(&peer.id, message);
            self.requests.insert(id, (request, Instant::now()));
        } else {
            let _ = request.reply.send(Err(RequestError::NotConnected));
        }
    }

    pub(super) fn on_control(&mut self, event: control::ControlEvent) -> Option<()> {
        // A peer that has sent messages recently counts as busy when surplus connections are closed.
        if let control::ControlEvent::Message { peer, .. } = &event
            && let Some(peer) = self.peers.get_mut(&NodeId::from_peer_id(peer)?)
        {
            peer.last_message_at = Instant::now();
        }
        match event {
            control::ControlEvent::Message {
                peer,
                connection_id,
                message,
            } => match message {
                Message::Request {
                    request, channel, ..
                } => self.on_request(NodeId::from_peer_id(&peer)?, request.body, channel),
                Message::Response {
                    request_id,
                    response,
                } => {
                    let (request, sent_at) = self.requests.remove(&request_id)?;
                    let _ = request.reply.send(Ok(response));
                    let peer = self.peers.get_mut(&request.node)?;
                    let connection = peer.connection(connection_id)?;
                    connection.record_rtt(sent_at.elapsed());
                }
            },
            control::ControlEvent::OutboundFailure {
                request_id, error, ..
            } => {
                let (request, _) = self.requests.remove(&request_id)?;
                self.on_request_failed(request, &error);
            }
            control::ControlEvent::InboundFailure { peer, error, .. } => match error {
                // The node chose not to reply, which is no error.
                InboundFailure::ResponseOmission => {}
                error => tracing::debug!(%peer, %error, "request of a peer"),
            },
            control::ControlEvent::ResponseSent { .. } => {}
        }
        Some(())
    }

    fn on_request_failed(&mut self, request: OutboundControlRequest, failure: &OutboundFailure) {
        // If only one connection has closed, the request is sent again over the peer's other or next connection.
        let may_repeat = self.peers.contains_key(&request.node) && !request.reply.is_closed();
        let error = match failure {
            OutboundFailure::ConnectionClosed if may_repeat => {
                return self.on_command(NetworkCommand::Request(request));
            }
            OutboundFailure::Timeout => RequestError::Deadline,
            OutboundFailure::DialFailure => RequestError::NotConnected,
            OutboundFailure::ConnectionClosed
            | OutboundFailure::UnsupportedProtocols
            | OutboundFailure::Io(_) => RequestError::Failed,
        };
        let _ = request.reply.send(Err(error));
    }

    /// Passes a peer's request to the node. If the peer is over its rate limit or the queue is full, it gets no reply.
    fn on_request(&mut self, from: NodeId, bytes: Bytes, channel: ResponseChannel<Bytes>) {
        let (reply, response) = oneshot::channel();
        let event = NetworkEvent::Request { from, bytes, reply };
        if self.state.rate_limit(from, PeerActivity::Request) != RateLimitDecision::Allow {
            self.state.counters.requests_limited += 1;
        } else if self.state.to_node.offer(event) {
            self.replies.push(Box::pin(async move {
                let response = timeout(REQUEST_DEADLINE, response).await;
                (channel, response.ok().and_then(Result::ok))
            }));
        } else {
            self.state.counters.requests_dropped += 1;
        }
    }
}
