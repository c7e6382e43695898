//! The task that owns all connections. Turns libp2p events into network events, and commands into
//! libp2p calls.
//!
//! It never blocks: no disk I/O, no hashing beyond one message, no waiting on a full queue.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use libp2p::gossipsub::{self, IdentTopic, MessageAcceptance, MessageId};
use libp2p::multiaddr::Protocol;
use libp2p::request_response::{
    InboundFailure, Message, OutboundFailure, OutboundRequestId, ResponseChannel,
};
use libp2p::swarm::{ConnectionId, Swarm, SwarmEvent};
use libp2p::{Multiaddr, identify, mdns};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::{MissedTickBehavior, interval, sleep_until, timeout};

use crate::bulk::behaviour::Opener;
use crate::bulk::{self, OpenError};
use crate::control::{self, REQUEST_DEADLINE};
use crate::dialer::{Origin, Target, bare, is_circuit, is_dialable, join, split};
use crate::ids::NodeId;
use crate::network::behaviour::{Behaviour, BehaviourEvent};
use crate::network::command::{Command, Reply};
use crate::network::error::{DialError, PublishError, RequestError};
use crate::network::event::{Direction, GossipToken, NetworkEvent};
use crate::network::options::Topic;
use crate::network::swarm::peers::{Connection, Peer};
use crate::network::swarm::rate_limit::{Activity, Decision};
use crate::network::swarm::reservation::Reservation;
use crate::network::swarm::state::NetworkState;
use crate::replica::Verdict;

mod dialing;
mod peers;
pub(crate) mod rate_limit;
mod relays;
mod reservation;
mod resolve;
pub(crate) mod state;

/// Housekeeping.
const TICK: Duration = Duration::from_secs(1);

/// A difference between the two clocks that means the machine slept.
const SLEEP_THRESHOLD: Duration = Duration::from_secs(30);

/// Maximum listen addresses accepted from a peer.
const LISTEN_ADDRESSES_MAX: usize = 16;

/// Why a swarm ended.
pub(crate) enum End {
    Shutdown,
    /// It panicked, or can no longer do its work.
    Broken,
}

/// The network's task.
pub(crate) struct Task<'a> {
    swarm: Swarm<Behaviour>,
    state: &'a mut NetworkState,
    peers: BTreeMap<NodeId, Peer>,
    listen_addresses: Vec<Multiaddr>,
    /// Other addresses at which this node is reachable.
    external_addresses: Vec<Multiaddr>,
    reservations: Vec<Reservation>,
    /// Attempts in progress.
    attempts: HashMap<ConnectionId, Attempt>,
    /// Attempts whose host names are being resolved.
    lookups: FuturesUnordered<BoxFuture<'static, (Attempt, Vec<Multiaddr>)>>,
    /// Our requests that wait for a response.
    requests: HashMap<OutboundRequestId, (OwnedSemaphorePermit, Reply<Bytes, RequestError>)>,
    /// Peers' requests that wait for the node.
    replies: FuturesUnordered<BoxFuture<'static, (ResponseChannel<Bytes>, Option<Bytes>)>>,
    /// When the dialer has something to do.
    wake: Option<Instant>,
    /// Both clocks at the last tick.
    clocks: (Instant, SystemTime),
}

/// A connection that is being made.
struct Attempt {
    /// Set if the dialer started the attempt.
    target: Option<Target>,
    /// The expected node.
    node: Option<NodeId>,
    /// Fallback addresses.
    fallbacks: Vec<Multiaddr>,
    /// Returns the result to the caller.
    reply: Option<Reply<NodeId, DialError>>,
}

impl<'a> Task<'a> {
    pub(crate) fn new(mut swarm: Swarm<Behaviour>, state: &'a mut NetworkState) -> Task<'a> {
        for peer in state.bans.keys().filter_map(NodeId::peer_id) {
            swarm.behaviour_mut().blocked.block_peer(peer);
        }
        Task {
            swarm,
            reservations: Reservation::of_all(&state.options.relays),
            external_addresses: state.options.external.clone(),
            state,
            peers: BTreeMap::new(),
            listen_addresses: Vec::new(),
            attempts: HashMap::new(),
            lookups: FuturesUnordered::new(),
            requests: HashMap::new(),
            replies: FuturesUnordered::new(),
            wake: None,
            clocks: (Instant::now(), SystemTime::now()),
        }
    }

    pub(crate) async fn run(mut self, inbox: &mut mpsc::Receiver<Command>) -> End {
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
        self.dial_due();
        loop {
            let wake = self.wake.unwrap_or_else(|| Instant::now() + TICK);
            tokio::select! {
                event = self.swarm.select_next_some() => {
                    if let Some(end) = self.on_swarm_event(event) {
                        return end;
                    }
                }
                command = inbox.recv() => match command {
                    None | Some(Command::Shutdown) => return End::Shutdown,
                    Some(command) => self.on_command(command),
                },
                Some((channel, body)) = self.replies.next() => {
                    if let Some(body) = body {
                        let control = &mut self.swarm.behaviour_mut().control;
                        // Fails only if the peer is gone.
                        let _ = control.send_response(channel, body);
                    }
                }
                Some((attempt, addresses)) = self.lookups.next() => self.dial(attempt, addresses),
                () = self.state.outbox.flush() => {}
                () = sleep_until(wake.into()) => self.dial_due(),
                _ = tick.tick() => self.on_tick(),
            }
        }
    }

    fn on_command(&mut self, command: Command) {
        match command {
            Command::Publish(topic, bytes, reply) => {
                let _ = reply.send(self.publish(&topic, bytes));
            }
            Command::Report(token, verdict) => self.report(&token, verdict),
            Command::Request(node, bytes, turn, reply) => self.request(node, bytes, turn, reply),
            Command::OpenBulk(node, reply) => {
                let direct = self.peers.get(&node).and_then(Peer::direct);
                if let Some(peer) = node.peer_id()
                    && let Some(via) = direct
                {
                    let link = self.state.links.to(node);
                    let opener = Opener { link, reply };
                    self.swarm.behaviour_mut().bulk.open(peer, via.id, opener);
                } else {
                    drop(reply.send(Err(OpenError::NotConnected)));
                }
            }
            Command::Dial(address, reply) => self.dial_for(&address, reply),
            Command::Suggest(addresses) => {
                self.state.suggest(&addresses);
                self.dial_due();
            }
            Command::Retry => self.on_network_change(),
            Command::Ban(node, time, why) => self.ban(node, time, why),
            // The loop ends before it gets here.
            Command::Shutdown => {}
            #[cfg(test)]
            Command::Panic => panic!("asked to"),
        }
    }

    fn on_swarm_event(&mut self, event: SwarmEvent<BehaviourEvent>) -> Option<End> {
        match event {
            SwarmEvent::Behaviour(event) => self.on_behaviour_event(event)?,
            SwarmEvent::ConnectionEstablished {
                peer_id,
                connection_id,
                endpoint,
                ..
            } => {
                let node = NodeId::from_peer_id(&peer_id)?;
                self.on_connected(node, Connection::new(connection_id, &endpoint));
            }
            SwarmEvent::ConnectionClosed {
                peer_id,
                connection_id,
                cause,
                ..
            } => {
                let node = NodeId::from_peer_id(&peer_id)?;
                tracing::debug!(%node, ?cause, "connection closed");
                let connections = &mut self.peers.get_mut(&node)?.connections;
                connections.retain(|connection| connection.id != connection_id);
                if connections.is_empty() {
                    self.on_disconnected(node);
                }
            }
            SwarmEvent::OutgoingConnectionError {
                connection_id,
                error,
                ..
            } => {
                let attempt = self.attempts.remove(&connection_id)?;
                self.on_dial_failed(attempt, &error);
            }
            SwarmEvent::IncomingConnectionError {
                send_back_addr,
                error,
                ..
            } => {
                self.state.counters.inbound_failed += 1;
                tracing::debug!(from = %send_back_addr, %error, "inbound connection");
            }
            SwarmEvent::NewListenAddr {
                listener_id,
                address,
            } if is_circuit(&address) => self.on_reserved(listener_id, address),
            SwarmEvent::NewListenAddr {
                listener_id,
                address,
            } => {
                tracing::debug!(%address, "listening");
                self.announce_as_relay(&address);
                self.state.keep_port(listener_id, &address);
                self.listen_addresses.push(address.clone());
                self.state.outbox.send(NetworkEvent::Listening(address));
                self.on_network_change();
            }
            SwarmEvent::ExpiredListenAddr { address, .. } => {
                self.withdraw_as_relay(&address);
                self.listen_addresses.retain(|other| *other != address);
                self.on_network_change();
            }
            SwarmEvent::ListenerClosed { listener_id, .. } if self.on_unreserved(listener_id) => {}
            SwarmEvent::ExternalAddrConfirmed { address } => self.on_reachable(address),
            SwarmEvent::ExternalAddrExpired { address } => {
                let address = bare(address);
                self.external_addresses.retain(|other| *other != address);
            }
            SwarmEvent::ListenerClosed {
                reason, addresses, ..
            } => {
                tracing::warn!(?addresses, ?reason, "listener closed");
                return Some(End::Broken);
            }
            SwarmEvent::ListenerError { error, .. } => tracing::warn!(%error, "listener failed"),
            // Attempts under way, and addresses that may be ours.
            _ => {}
        }
        None
    }

    /// `None` if the event concerns no connected node.
    fn on_behaviour_event(&mut self, event: BehaviourEvent) -> Option<()> {
        match event {
            BehaviourEvent::Gossip(gossipsub::Event::Message {
                propagation_source,
                message_id,
                message,
            }) => {
                let from = NodeId::from_peer_id(&propagation_source)?;
                self.on_gossip(from, message_id, message);
            }
            BehaviourEvent::Gossip(gossipsub::Event::SlowPeer {
                peer_id,
                failed_messages,
            }) => {
                let node = NodeId::from_peer_id(&peer_id)?;
                let messages = failed_messages.priority + failed_messages.non_priority;
                tracing::info!(%node, messages, "gossip dropped: the peer is too slow");
                self.state.counters.gossip_unsent += messages as u64;
                let unsent = NetworkEvent::GossipUnsent { node };
                self.state.outbox.offer(unsent);
            }
            BehaviourEvent::Identify(identify::Event::Received { peer_id, info, .. }) => {
                self.on_identified(NodeId::from_peer_id(&peer_id)?, &info);
            }
            BehaviourEvent::Ping(ping) => self.on_ping(&ping)?,
            BehaviourEvent::Control(event) => self.on_control(event),
            BehaviourEvent::Bulk(bulk::behaviour::Event::Opened(stream)) => {
                let dropped = self.state.streams.try_send(stream).is_err();
                self.state.counters.bulk_dropped += u64::from(dropped);
            }
            BehaviourEvent::Bulk(bulk::behaviour::Event::Surplus(node)) => {
                tracing::debug!(%node, "surplus bulk stream reset");
                self.state.counters.bulk_dropped += 1;
                self.state.rate_limit(node, Activity::Surplus);
            }
            BehaviourEvent::Mdns4(mdns::Event::Discovered(found))
            | BehaviourEvent::Mdns6(mdns::Event::Discovered(found)) => {
                let now = Instant::now();
                for (peer, address) in found {
                    let address = bare(address).with(Protocol::P2p(peer));
                    self.state.dialer.add(now, &address, Origin::Discovered);
                }
                self.dial_due();
            }
            BehaviourEvent::Relay(event) => self.on_relay(event),
            BehaviourEvent::Punch(event) => self.on_punch(event),
            // Subscriptions, sent identifications and expiries need no action.
            _ => {}
        }
        Some(())
    }

    fn on_connected(&mut self, node: NodeId, connection: Connection) {
        let id = connection.id;
        let direction = connection.direction;
        let address = connection.address.clone();
        tracing::debug!(%node, %address, ?direction, "connected");
        let now = Instant::now();
        let attempt = self.attempts.remove(&id);
        let target = attempt.as_ref().and_then(|attempt| attempt.target.as_ref());
        if direction == Direction::Outbound {
            let whole = join(Some(node), &address);
            self.state.dialer.add(now, &whole, Origin::Remembered);
        }
        self.state.dialer.connected(now, node, target);
        if direction == Direction::Inbound {
            self.state.rate_limit(node, Activity::Connection);
        }
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.connections.push(connection);
        } else {
            self.peers.insert(node, Peer::new(connection));
            tracing::debug!(%node, %address, "peer up");
            self.state.outbox.send(NetworkEvent::PeerUp {
                node,
                address: address.clone(),
                direction,
            });
            self.publish_status();
        }
        if direction == Direction::Outbound {
            let reached = NetworkEvent::Reached { node, address };
            self.state.outbox.offer(reached);
        }
        if let Some(reply) = attempt.and_then(|attempt| attempt.reply) {
            let _ = reply.send(Ok(node));
        }
        // After a simultaneous dial, the node with the lower id picks the connection to keep. A
        // second connection to an established peer is a reachability probe, whose result may need
        // the first.
        if self.state.me < node && self.peers[&node].is_fresh(now) {
            for id in self.peers[&node].all_but_best() {
                self.swarm.close_connection(id);
            }
        }
    }

    fn on_disconnected(&mut self, node: NodeId) {
        self.peers.remove(&node);
        tracing::debug!(%node, "peer down");
        self.state.outbox.send(NetworkEvent::PeerDown { node });
        self.state.dialer.disconnected(Instant::now(), node);
        self.publish_status();
        self.dial_due();
    }

    fn on_identified(&mut self, node: NodeId, info: &identify::Info) {
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };
        if peer.runs_as(&info.protocol_version) {
            tracing::debug!(%node, "peer restarted, reconnecting");
            if let Some(peer) = node.peer_id() {
                // Both sides dial again.
                let _ = self.swarm.disconnect_peer_id(peer);
            }
            return;
        }
        let near = peer.is_on_this_host();
        let uses_relays = self.state.options.uses_relays();
        let listening = (info.listen_addrs.iter())
            .take(LISTEN_ADDRESSES_MAX)
            .filter_map(|address| match split(address)? {
                (Some(other), _) if other != node => None,
                (_, address) => Some(address),
            })
            // Its loopback address is not ours, unless it is on this machine.
            .filter(|address| is_dialable(address) && (near || !peers::is_loopback(address)))
            .filter(|address| uses_relays || !is_circuit(address));
        let listening: Vec<_> = listening.collect();
        for address in &listening {
            let whole = join(Some(node), address);
            (self.state.dialer).add(Instant::now(), &whole, Origin::Remembered);
        }
        peer.identified(&info.agent_version, listening);
        if let Some(address) = peer.listening_where_it_came_from() {
            self.state
                .outbox
                .offer(NetworkEvent::Reached { node, address });
        }
    }

    fn on_ping(&mut self, ping: &libp2p::ping::Event) -> Option<()> {
        let node = NodeId::from_peer_id(&ping.peer)?;
        let link = self.state.links.to(node);
        if let Ok(round_trip) = ping.result {
            link.pinged(round_trip);
        }
        // The answer to a ping may be queued behind the answers that do arrive.
        if self
            .peers
            .get_mut(&node)?
            .pinged(ping.connection, &ping.result)
            && link.silence() >= REQUEST_DEADLINE
        {
            tracing::info!(%node, "peer stopped responding to pings");
            self.swarm.close_connection(ping.connection);
        }
        Some(())
    }

    fn on_gossip(&mut self, from: NodeId, id: MessageId, message: gossipsub::Message) {
        let decision = self.state.rate_limit(from, Activity::Gossip);
        let topics = &self.state.options.topics;
        // Topic names are their own hashes.
        let topic = (topics.iter()).find(|topic| topic.as_str() == message.topic.as_str());
        let token = || GossipToken {
            id: id.clone(),
            from,
        };
        let taken = match topic {
            Some(topic) if self.peers.contains_key(&from) && decision == Decision::Allow => {
                let taken = self.state.outbox.offer(NetworkEvent::Gossip {
                    from,
                    topic: topic.clone(),
                    bytes: message.data.into(),
                    token: token(),
                });
                self.state.counters.gossip_dropped += u64::from(!taken);
                taken
            }
            Some(_) => {
                self.state.counters.gossip_limited += 1;
                false
            }
            // The subscription filter lets none of these in.
            None => false,
        };
        if !taken {
            self.report(&token(), Verdict::Ignore);
        }
    }

    fn on_control(&mut self, event: control::Event) {
        match event {
            control::Event::Message { peer, message, .. } => match message {
                Message::Request {
                    request, channel, ..
                } => {
                    if let Some(from) = NodeId::from_peer_id(&peer) {
                        self.on_request(from, request.body, channel);
                    }
                }
                Message::Response {
                    request_id,
                    response,
                } => self.complete_request(request_id, Ok(response)),
            },
            control::Event::OutboundFailure {
                request_id, error, ..
            } => {
                let error = match error {
                    OutboundFailure::Timeout => RequestError::Deadline,
                    OutboundFailure::DialFailure => RequestError::NotConnected,
                    OutboundFailure::ConnectionClosed
                    | OutboundFailure::UnsupportedProtocols
                    | OutboundFailure::Io(_) => RequestError::Failed,
                };
                self.complete_request(request_id, Err(error));
            }
            control::Event::InboundFailure { peer, error, .. } => match error {
                // The node chose not to answer.
                InboundFailure::ResponseOmission => {}
                error => tracing::debug!(%peer, %error, "request of a peer"),
            },
            control::Event::ResponseSent { .. } => {}
        }
    }

    fn on_request(&mut self, from: NodeId, bytes: Bytes, channel: ResponseChannel<Bytes>) {
        let (reply, response) = oneshot::channel();
        let event = NetworkEvent::Request { from, bytes, reply };
        if self.state.rate_limit(from, Activity::Request) != Decision::Allow {
            self.state.counters.requests_limited += 1;
        } else if self.state.outbox.offer(event) {
            self.replies.push(Box::pin(async move {
                let response = timeout(REQUEST_DEADLINE, response).await;
                (channel, response.ok().and_then(Result::ok))
            }));
        } else {
            self.state.counters.requests_dropped += 1;
        }
    }

    fn on_tick(&mut self) {
        let now = (Instant::now(), SystemTime::now());
        let ran = now.0.duration_since(self.clocks.0);
        let passed = now.1.duration_since(self.clocks.1).unwrap_or(ran);
        self.clocks = now;
        if passed.saturating_sub(ran) > SLEEP_THRESHOLD {
            tracing::info!("the machine slept");
            self.on_network_change();
        }
        for node in self.state.ended_bans() {
            self.lift_ban(node);
        }
        let settled = self.peers.values().filter(|peer| peer.is_settled(now.0));
        for id in settled.flat_map(Peer::all_but_best) {
            self.swarm.close_connection(id);
        }
        self.reserve_due(now.0);
        let me = *self.swarm.local_peer_id();
        let behaviour = self.swarm.behaviour_mut();
        behaviour.cap_discovery(me, &self.listen_addresses);
        self.publish_status();
    }

    fn on_network_change(&mut self) {
        self.state.dialer.network_changed(Instant::now());
        self.dial_due();
        self.publish_status();
    }

    fn publish(&mut self, topic: &Topic, bytes: Bytes) -> Result<(), PublishError> {
        let topic = IdentTopic::new(topic.as_str());
        let gossip = &mut self.swarm.behaviour_mut().gossip;
        let published = gossip.publish(topic, bytes);
        published.map(drop).map_err(|error| match error {
            gossipsub::PublishError::Duplicate => PublishError::Duplicate,
            gossipsub::PublishError::NoPeersSubscribedToTopic => PublishError::NoPeers,
            gossipsub::PublishError::AllQueuesFull(_) => PublishError::Congested,
            gossipsub::PublishError::MessageTooLarge
            | gossipsub::PublishError::SigningError(_)
            | gossipsub::PublishError::TransformFailed(_) => PublishError::Unavailable,
        })
    }

    fn report(&mut self, token: &GossipToken, verdict: Verdict) {
        let acceptance = match verdict {
            Verdict::Accept => MessageAcceptance::Accept,
            Verdict::Ignore => MessageAcceptance::Ignore,
            Verdict::Reject => MessageAcceptance::Reject,
        };
        if let Some(peer) = token.from.peer_id() {
            let gossip = &mut self.swarm.behaviour_mut().gossip;
            // `false` for a message that is no longer remembered.
            gossip.report_message_validation_result(&token.id, &peer, acceptance);
        }
    }

    fn request(
        &mut self,
        node: NodeId,
        body: Bytes,
        turn: OwnedSemaphorePermit,
        reply: Reply<Bytes, RequestError>,
    ) {
        if self.peers.contains_key(&node)
            && let Some(peer) = node.peer_id()
        {
            let link = Some(self.state.links.to(node));
            let control = &mut self.swarm.behaviour_mut().control;
            let id = control.send_request(&peer, control::Request { body, link });
            self.requests.insert(id, (turn, reply));
        } else {
            let _ = reply.send(Err(RequestError::NotConnected));
        }
    }

    fn complete_request(&mut self, id: OutboundRequestId, outcome: Result<Bytes, RequestError>) {
        if let Some((_turn, reply)) = self.requests.remove(&id) {
            let _ = reply.send(outcome);
        }
    }

    fn ban(&mut self, node: NodeId, time: Duration, why: String) {
        tracing::warn!(%node, ?time, why, "peer banned");
        if let Some(peer) = node.peer_id() {
            self.swarm.behaviour_mut().blocked.block_peer(peer);
        }
        if let Some(other) = self.state.ban(node, time, why) {
            self.lift_ban(other);
        }
    }

    fn lift_ban(&mut self, node: NodeId) {
        if let Some(peer) = node.peer_id() {
            self.swarm.behaviour_mut().blocked.unblock_peer(peer);
        }
    }

    fn publish_status(&mut self) {
        let peers = self.peers.iter().map(|(node, peer)| peer.info(*node));
        let others = self
            .external_addresses
            .iter()
            .filter(|other| !self.listen_addresses.contains(other));
        let addresses = self.listen_addresses.iter().chain(others).cloned();
        self.state
            .publish_status(peers.collect(), addresses.collect());
    }
}
