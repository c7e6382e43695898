//! The task that owns the libp2p swarm, and so all connections. It turns libp2p events into network events, and
//! commands into libp2p calls.
//!
//! It never blocks: no disk I/O, no hashing beyond one message, no waiting on a full queue. `to_node` is the queue to
//! the rest of this process; if it is full, `send` keeps an event for later and `offer` drops it.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use libp2p::gossipsub::{self, IdentTopic, MessageAcceptance, MessageId};
use libp2p::request_response::{OutboundRequestId, ResponseChannel};
use libp2p::swarm::{ConnectionId, Swarm, SwarmEvent};
use libp2p::{Multiaddr, identify, relay};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, sleep_until};

use crate::bulk;
use crate::dialer::{AddressOrigin, DialTarget};
use crate::ids::NodeId;
use crate::multiaddr::{is_circuit, is_on_network, socket_address, without_peer_id};
use crate::network::behaviour::{Behaviour, BehaviourEvent};
use crate::network::command::{NetworkCommand, OutboundControlRequest, ReplySender};
use crate::network::error::{DialError, GossipPublishError};
use crate::network::event::{GossipToken, NetworkEvent};
use crate::network::mdns::MdnsDiscovery;
use crate::network::options::GossipTopic;
use crate::network::swarm::peers::{PeerConnection, PeerConnections};
use crate::network::swarm::rate_limit::{PeerActivity, RateLimitDecision};
use crate::network::swarm::reservation::RelayReservation;
use crate::network::swarm::state::PersistentNetworkState;
use crate::relay_search::{RelayRoute, RelaySearches};
use crate::replica::GossipDecision;
use crate::transport::web::IncomingWebStream;

mod connections;
mod dialing;
pub(crate) mod listening;
mod on_demand; // Connects to the members of a large cluster only while they are needed.
mod peers;
pub(crate) mod rate_limit;
mod redial; // Dials a peer that a client waits for.
mod relays; // Opens circuits, and helps with hole punching.
mod requests; // Sends and receives requests, and opens *bulk* streams, which carry NAR chunks.
mod reservation;
mod reserving; // Keeps a reservation with each relaying peer.
mod resolve;
mod route_upgrade; // Moves a connection onto a local network, or off a public URL.
pub(crate) mod state; // Stores what survives a restart of the swarm.

const TICK: Duration = Duration::from_secs(1);

/// If the wall clock gains this much on the monotonic clock within one tick, the machine has slept.
const SLEEP_THRESHOLD: Duration = Duration::from_secs(30);

const EXTERNAL_MAX: usize = 16;

/// The most listen addresses that are sent to a peer, or accepted from one.
const LISTEN_ADDRESSES_MAX: usize = 16;

pub(crate) enum SwarmExit {
    Shutdown,
    /// It panicked, or can no longer do its work.
    Broken,
}

/// The event loop of one swarm.
pub(crate) struct SwarmTask<'a> {
    swarm: Swarm<Behaviour>,
    state: &'a mut PersistentNetworkState,
    peers: BTreeMap<NodeId, PeerConnections>,
    listen_addresses: Vec<Multiaddr>,
    /// The listen addresses that identify sends to peers.
    advertised_addresses: Vec<Multiaddr>,
    /// Keeps a lasting failure to listen from being logged at every tick.
    has_listen_error: bool,
    /// Other addresses at which this node is reachable.
    external_addresses: Vec<Multiaddr>,
    /// This node's reservations, by the peer that relays.
    reservations: BTreeMap<NodeId, RelayReservation>,
    searches: RelaySearches,
    mdns: MdnsDiscovery,
    to_web_transport: mpsc::UnboundedSender<IncomingWebStream>,
    opening_circuits: HashMap<ConnectionId, RelayRoute>,
    attempts: HashMap<ConnectionId, DialAttempt>,
    /// Attempts whose addresses are being resolved or probed.
    lookups: FuturesUnordered<BoxFuture<'static, (DialAttempt, Vec<Multiaddr>)>>,
    /// Our requests that wait for a response, and when they were sent.
    requests: HashMap<OutboundRequestId, (OutboundControlRequest, Instant)>,
    /// Peers' requests that wait for this process to respond.
    replies: FuturesUnordered<BoxFuture<'static, (ResponseChannel<Bytes>, Option<Bytes>)>>,
    /// When the dialer has something to do.
    wake_at: Option<Instant>,
    /// When to check next whether peers with a long round trip are reachable on a local network.
    probe_nearer_at: Instant,
    /// Both clocks at the last tick.
    clocks: (Instant, SystemTime),
}

struct DialAttempt {
    /// Set if the dialer started the attempt.
    target: Option<DialTarget>,
    /// The expected node.
    node: Option<NodeId>,
    /// The addresses to try next if the current one fails or leads to the wrong node.
    fallbacks: Vec<Multiaddr>,
    /// The channel on which a caller waits for the result.
    reply: Option<ReplySender<NodeId, DialError>>,
    /// Whether the node may be connected already, but over a longer route or one that has fallen silent.
    replaces_connection: bool,
}

impl<'a> SwarmTask<'a> {
    pub(crate) fn new(
        mut swarm: Swarm<Behaviour>,
        to_web_transport: mpsc::UnboundedSender<IncomingWebStream>,
        state: &'a mut PersistentNetworkState,
    ) -> SwarmTask<'a> {
        for peer in state.bans.keys().filter_map(NodeId::peer_id) {
            swarm.behaviour_mut().blocked.block_peer(peer);
        }
        SwarmTask {
            swarm,
            reservations: BTreeMap::new(),
            searches: RelaySearches::default(),
            mdns: MdnsDiscovery::new(state.me),
            to_web_transport,
            opening_circuits: HashMap::new(),
            external_addresses: state.options.external.clone(),
            state,
            peers: BTreeMap::new(),
            listen_addresses: Vec::new(),
            advertised_addresses: Vec::new(),
            has_listen_error: false,
            attempts: HashMap::new(),
            lookups: FuturesUnordered::new(),
            requests: HashMap::new(),
            replies: FuturesUnordered::new(),
            wake_at: None,
            probe_nearer_at: Instant::now(),
            clocks: (Instant::now(), SystemTime::now()),
        }
    }

    pub(crate) async fn run(mut self, commands: &mut mpsc::Receiver<NetworkCommand>) -> SwarmExit {
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut address_changes = self.state.local_addresses.changes();
        self.dial_due();
        loop {
            let wake_at = self.wake_at.unwrap_or_else(Instant::now);
            tokio::select! {
                event = self.swarm.select_next_some() => {
                    if let Some(end) = self.on_swarm_event(event) {
                        return end;
                    }
                }
                command = commands.recv() => match command {
                    None | Some(NetworkCommand::Shutdown) => return SwarmExit::Shutdown,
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
                address = self.mdns.next(&self.listen_addresses), if self.state.options.mdns => {
                    self.state.dialer.add(Instant::now(), &address, AddressOrigin::Discovered);
                    self.dial_due();
                }
                () = self.state.to_node.flush() => {}
                Some(()) = address_changes.next() => self.on_network_change(),
                () = sleep_until(wake_at.into()), if self.wake_at.is_some() => self.dial_due(),
                _ = tick.tick() => self.on_tick(),
            }
        }
    }

    fn on_command(&mut self, command: NetworkCommand) {
        // The peer's circuit has closed and another is being sought, so the command waits for that instead of failing.
        if let NetworkCommand::Request(OutboundControlRequest { node, .. })
        | NetworkCommand::OpenBulk(node, _) = &command
            && let Some(peer) = self.peers.get_mut(node)
            && let Some(rerouting) = &mut peer.rerouting
        {
            return rerouting.waiting.push(command);
        }
        match command {
            NetworkCommand::Publish(topic, bytes, reply) => {
                let _ = reply.send(self.publish(&topic, bytes));
            }
            NetworkCommand::ReportValidation(token, decision) => {
                self.report_validation(&token, decision)
            }
            NetworkCommand::Request(request) => self.request(request),
            NetworkCommand::OpenBulk(node, reply) => self.open_bulk(node, reply),
            NetworkCommand::Dial(address, reply) => self.dial_for_caller(&address, reply),
            NetworkCommand::AcceptWeb(stream) => {
                let _ = self.to_web_transport.send(stream);
            }
            NetworkCommand::SuggestAddresses(addresses) => {
                self.state.suggest_addresses(&addresses);
                self.dial_due();
            }
            NetworkCommand::Seek(nodes, reply) => {
                for node in nodes {
                    self.seek(node);
                }
                self.dial_due();
                let _ = reply.send(());
            }
            NetworkCommand::SpareRelays(nodes) => {
                self.state.last_resort_relays = nodes;
                self.leave_last_resort_relays();
            }
            NetworkCommand::SetMembers(list) => {
                let links = &self.state.links;
                links.retain_members(|node| list.members.contains_key(node));
                if !list.is_large() {
                    for node in list.members.keys() {
                        links.expect_connection(*node);
                    }
                }
                self.state.dialer.set_members(list);
                self.dial_due();
                self.publish_status();
            }
            NetworkCommand::RequestConnection(nodes, reply) => {
                let _ = reply.send(self.request_connection(&nodes));
            }
            NetworkCommand::Redial(node) => self.redial(node),
            NetworkCommand::RedialAll => self.on_network_change(),
            NetworkCommand::Ban(node, time, why) => self.ban(node, time, why),
            // The loop ends before it gets here.
            NetworkCommand::Shutdown => {}
            #[cfg(test)]
            NetworkCommand::Panic => panic!("asked to"),
        }
    }

    /// Returns `Some` only if the task must end. Each `?` just skips an event about an unknown peer or attempt.
    fn on_swarm_event(&mut self, event: SwarmEvent<BehaviourEvent>) -> Option<SwarmExit> {
        match event {
            SwarmEvent::Behaviour(event) => self.on_behaviour_event(event)?,
            SwarmEvent::ConnectionEstablished {
                peer_id,
                connection_id,
                endpoint,
                ..
            } => {
                let node = NodeId::from_peer_id(&peer_id)?;
                self.on_connected(node, peer_id, PeerConnection::new(connection_id, &endpoint));
            }
            SwarmEvent::ConnectionClosed {
                peer_id,
                connection_id,
                endpoint,
                cause,
                ..
            } => {
                let node = NodeId::from_peer_id(&peer_id)?;
                tracing::debug!(%node, ?cause, "connection closed");
                self.on_closed(node, connection_id, &endpoint);
            }
            SwarmEvent::OutgoingConnectionError {
                connection_id,
                error,
                ..
            } => {
                if let Some(route) = self.opening_circuits.remove(&connection_id) {
                    tracing::debug!(?route, %error, "no circuit");
                    self.searches.on_reply(route);
                    self.dial_due();
                }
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
            } => {
                tracing::debug!(%address, "listening");
                self.state.keep_port(listener_id, &address);
                self.listen_addresses.push(address.clone());
                self.advertise_best_addresses();
                self.mdns.on_addresses_changed();
                self.state.to_node.send(NetworkEvent::Listening(address));
                self.publish_status();
            }
            SwarmEvent::ExpiredListenAddr { address, .. } => {
                self.listen_addresses.retain(|other| *other != address);
                self.advertise_best_addresses();
                self.publish_status();
            }
            // A listener that is not one of the configured addresses stands for a reservation.
            SwarmEvent::ListenerClosed { listener_id, .. }
                if !self.state.listeners.contains_key(&listener_id) =>
            {
                self.on_reservation_ended(listener_id)?
            }
            // libp2p confirms the circuit address of each reservation, but this node does not announce those.
            SwarmEvent::ExternalAddrConfirmed { address } if is_circuit(&address) => {
                self.swarm.remove_external_address(&address)
            }
            SwarmEvent::ExternalAddrConfirmed { address } => self.on_reachable(address),
            SwarmEvent::ExternalAddrExpired { address } => {
                let address = without_peer_id(address);
                self.external_addresses.retain(|other| *other != address);
            }
            SwarmEvent::ListenerClosed {
                reason, addresses, ..
            } => {
                tracing::warn!(?addresses, ?reason, "listener closed");
                return Some(SwarmExit::Broken);
            }
            SwarmEvent::ListenerError { error, .. } => tracing::warn!(%error, "listener failed"),
            _ => {}
        }
        None
    }

    /// Returns `None` only to exit early, if the event concerns no connected node.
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
                self.state.to_node.offer(unsent);
            }
            BehaviourEvent::Identify(identify::Event::Received {
                peer_id,
                connection_id,
                info,
            }) => {
                self.on_identified(NodeId::from_peer_id(&peer_id)?, connection_id, &info);
            }
            BehaviourEvent::Ping(ping) => self.on_ping(&ping)?,
            BehaviourEvent::Control(event) => self.on_control(event)?,
            BehaviourEvent::Bulk(bulk::behaviour::BulkEvent::Opened(stream)) => {
                let dropped = self.state.streams.try_send(stream).is_err();
                self.state.counters.bulk_dropped += u64::from(dropped);
            }
            BehaviourEvent::Bulk(bulk::behaviour::BulkEvent::LimitExceeded(node)) => {
                tracing::debug!(%node, "surplus bulk stream reset");
                self.state.counters.bulk_dropped += 1;
                self.state.rate_limit(node, PeerActivity::SurplusStream);
            }
            BehaviourEvent::Relay(event) => self.on_relay(&event),
            BehaviourEvent::Circuits(relay::client::Event::ReservationReqAccepted {
                relay_peer_id,
                ..
            }) => self.on_reserved(NodeId::from_peer_id(&relay_peer_id)?)?,
            BehaviourEvent::Punch(event) => self.on_punch(&event),
            _ => {}
        }
        Some(())
    }

    fn on_gossip(&mut self, from: NodeId, id: MessageId, message: gossipsub::Message) {
        let decision = self.state.rate_limit(from, PeerActivity::Gossip);
        let topics = &self.state.options.topics;
        // Topic names are their own hashes.
        let topic = (topics.iter()).find(|topic| topic.as_str() == message.topic.as_str());
        let token = || GossipToken {
            id: id.clone(),
            from,
        };
        let is_delivered = match topic {
            Some(topic)
                if self.peers.contains_key(&from) && decision == RateLimitDecision::Allow =>
            {
                let is_delivered = self.state.to_node.offer(NetworkEvent::Gossip {
                    from,
                    topic: topic.clone(),
                    bytes: message.data.into(),
                    token: token(),
                });
                self.state.counters.gossip_dropped += u64::from(!is_delivered);
                is_delivered
            }
            Some(_) => {
                self.state.counters.gossip_limited += 1;
                false
            }
            // The subscription filter keeps messages of unknown topics out.
            None => false,
        };
        if !is_delivered {
            self.report_validation(&token(), GossipDecision::Ignore);
        }
    }

    fn on_tick(&mut self) {
        self.state.links.tick();
        let now = (Instant::now(), SystemTime::now());
        let ran = now.0.duration_since(self.clocks.0);
        let wall_elapsed = now.1.duration_since(self.clocks.1).unwrap_or(ran);
        self.clocks = now;
        if wall_elapsed.saturating_sub(ran) > SLEEP_THRESHOLD {
            tracing::info!("the machine slept");
            self.state.links.record_wake();
            self.on_network_change();
        }
        for node in self.state.take_expired_bans() {
            self.lift_ban(node);
        }
        // Keep one connection per peer, but only once no new one has arrived for a moment.
        let settled = self.peers.values().filter(|peer| peer.is_stable(now.0));
        for surplus in settled.flat_map(PeerConnections::all_but_best) {
            self.swarm.close_connection(surplus.id);
        }
        self.state.dialer.forget_failed(|node| self.mdns.sees(node));
        self.close_unneeded(now.0);
        self.mdns.set_members(self.state.dialer.members());
        self.listen_on_new_addresses();
        self.probe_nearer_addresses(now.0);
        self.reserve_due();
        self.dial_due();
        self.publish_status();
    }

    fn on_network_change(&mut self) {
        self.mdns.on_addresses_changed();
        self.state.dialer.on_network_changed(Instant::now());
        self.dial_due();
        self.publish_status();
    }

    /// Records an address of this node that a peer has found reachable.
    fn on_reachable(&mut self, address: Multiaddr) {
        let address = without_peer_id(address);
        self.state.counters.confirmed += 1;
        if !self.external_addresses.contains(&address)
            && self.external_addresses.len() < EXTERNAL_MAX
        {
            tracing::debug!(%address, "reachable");
            self.external_addresses.push(address);
            self.push_addresses();
            self.publish_status();
        }
    }

    /// Sends this node's addresses to all peers.
    fn push_addresses(&mut self) {
        let peers = self.peers.values().map(|peer| peer.id);
        self.swarm.behaviour_mut().identify.push(peers);
    }

    fn publish(&mut self, topic: &GossipTopic, bytes: Bytes) -> Result<(), GossipPublishError> {
        let topic = IdentTopic::new(topic.as_str());
        let gossip = &mut self.swarm.behaviour_mut().gossip;
        let published = gossip.publish(topic, bytes);
        published.map(drop).map_err(|error| match error {
            gossipsub::PublishError::Duplicate => GossipPublishError::Duplicate,
            gossipsub::PublishError::NoPeersSubscribedToTopic => GossipPublishError::NoPeers,
            gossipsub::PublishError::AllQueuesFull(_) => GossipPublishError::Congested,
            gossipsub::PublishError::MessageTooLarge
            | gossipsub::PublishError::SigningError(_)
            | gossipsub::PublishError::TransformFailed(_) => GossipPublishError::Unavailable,
        })
    }

    fn report_validation(&mut self, token: &GossipToken, decision: GossipDecision) {
        let acceptance = match decision {
            GossipDecision::Accept => MessageAcceptance::Accept,
            GossipDecision::Ignore => MessageAcceptance::Ignore,
            GossipDecision::Reject => MessageAcceptance::Reject,
        };
        if let Some(peer) = token.from.peer_id() {
            let gossip = &mut self.swarm.behaviour_mut().gossip;
            // `false` for a message that is no longer remembered.
            gossip.report_message_validation_result(&token.id, &peer, acceptance);
        }
    }

    fn ban(&mut self, node: NodeId, time: Duration, why: String) {
        tracing::warn!(%node, ?time, why, "peer banned");
        if let Some(peer) = node.peer_id() {
            self.swarm.behaviour_mut().blocked.block_peer(peer);
        }
        if let Some(displaced) = self.state.ban(node, time, why) {
            self.lift_ban(displaced);
        }
    }

    fn lift_ban(&mut self, node: NodeId) {
        if let Some(peer) = node.peer_id() {
            self.swarm.behaviour_mut().blocked.unblock_peer(peer);
        }
    }

    fn publish_status(&mut self) {
        self.state.is_seeking = self.searches.is_seeking_any();
        let has_network = self.listen_addresses.iter().any(is_on_network);
        if has_network && self.state.has_network == Some(false) {
            self.state.network_returned_at = Some(Instant::now());
        }
        if has_network || self.state.has_network.is_some() {
            self.state.has_network = Some(has_network);
        }
        let on_network = self.listen_addresses.iter().filter(|at| is_on_network(at));
        let own_addresses = on_network.filter_map(socket_address).map(|at| at.ip());
        self.state.links.set_own_addresses(own_addresses);
        let to_status =
            |(node, peer): (&NodeId, &PeerConnections)| peer.to_status(*node, self.mdns.sees(node));
        let peers = self.peers.iter().map(to_status);
        let external = self.external_addresses.iter();
        let others = external.filter(|other| !self.listen_addresses.contains(other));
        let addresses = self.listen_addresses.iter().chain(others).cloned();
        self.state
            .publish_status(peers.collect(), addresses.collect());
    }
}
