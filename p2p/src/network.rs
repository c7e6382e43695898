//! The node's interface to the peer-to-peer network: a [`NetworkHandle`] for commands, a [`NetworkInbox`] for events.
//!
//! One task owns all connections and never waits for the node. If the node is too slow, events are
//! dropped as documented on [`NetworkEvent`], except connects and disconnects. The task restarts
//! after a panic, and requests fail in the meantime.
//!
//! The handle is cheap to clone. Any call may be cancelled, in which case it may or may not take effect. Nodes talk by
//! gossip, [control requests](crate::control) and [bulk streams](crate::bulk).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use libp2p::Multiaddr;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;

use crate::bulk::{BulkStream, OpenStreamError};
use crate::control::{REQUEST_DEADLINE, REQUEST_LEN_MAX, ResponseObserver};
use crate::dialer::{ON_DEMAND_INTERVAL, ON_DEMAND_TIMEOUT};
use crate::identity::Identity;
use crate::ids::NodeId;
use crate::link::{LinkTable, PeerLink};
use crate::member_list::MemberList;
use crate::network::command::{NetworkCommand, OutboundControlRequest};
use crate::network::supervisor::SwarmSupervisor;
use crate::network::swarm::state::PersistentNetworkState;
use crate::request_queue::SlotWaitPolicy;
use crate::transport::gate::AdmissionGate;
use crate::transport::web::{IncomingWebStream, WebStream};

pub use crate::network::error::{DialError, GossipPublishError, NetworkStartError, RequestError};
pub use crate::network::event::{ConnectionDirection, GossipToken, NetworkEvent, PeerMisbehaviour};
pub use crate::network::options::{GOSSIP_LEN_MAX, GossipTopic, NetworkOptions, TOPICS_MAX};
pub use crate::network::status::{NetworkCounters, NetworkStatus, PeerBan, PeerInfo};
pub use crate::replica::GossipDecision;
mod behaviour;
pub(crate) mod command;
pub(crate) mod error;
pub(crate) mod event;
pub(crate) mod mdns;
pub(crate) mod options;
pub(crate) mod status;
mod supervisor; // Builds the task, and restarts it after a panic.
mod swarm;

pub use crate::multiaddr::{
    ADDRESS_LEN_MAX, is_circuit, is_named, is_node_address, is_public, is_web, web_address, web_url,
};

/// Capacity of the event queue.
pub const EVENTS_MAX: usize = 1024;

const STREAMS_MAX: usize = 256;

/// Capacity of the command queue. Callers wait when it is full.
const COMMANDS_MAX: usize = 256;

/// A handle to the running network, which ends when the last handle is dropped or on [`NetworkHandle::shutdown`].
#[derive(Clone, Debug)]
pub struct NetworkHandle {
    pub(crate) commands: mpsc::Sender<NetworkCommand>,
    pub(crate) status: watch::Receiver<Arc<NetworkStatus>>,
    links: LinkTable,
}

/// Everything that the network delivers to the node.
#[derive(Debug)]
pub struct NetworkInbox {
    /// Events, in the order in which they happened.
    pub events: mpsc::Receiver<NetworkEvent>,
    /// Bulk streams that peers opened. They have their own queue, so that a flood of messages cannot delay a download.
    /// A stream is reset when the queue is full, and the peer tries again.
    pub streams: mpsc::Receiver<BulkStream>,
}

impl NetworkHandle {
    /// Starts the network in the current tokio runtime. `gate` decides in each handshake whether to admit the peer.
    pub fn start(
        options: NetworkOptions,
        gate: Arc<dyn AdmissionGate>,
        identity: Identity,
    ) -> Result<(Self, NetworkInbox), NetworkStartError> {
        let (commands, command_receiver) = mpsc::channel(COMMANDS_MAX);
        let (happened, events) = mpsc::channel(EVENTS_MAX);
        let (opened, streams) = mpsc::channel(STREAMS_MAX);
        let (publisher, status) = watch::channel(Arc::default());
        let state =
            PersistentNetworkState::new(options, identity.node_id(), happened, opened, publisher);
        let links = state.links.clone();
        let supervisor = SwarmSupervisor {
            gate,
            identity,
            state,
            commands: command_receiver,
        };
        supervisor.start()?;
        let network = Self {
            commands,
            status,
            links,
        };
        Ok((network, NetworkInbox { events, streams }))
    }

    /// Gossips a message to all subscribers of the topic.
    pub async fn publish(
        &self,
        topic: &GossipTopic,
        bytes: Bytes,
    ) -> Result<(), GossipPublishError> {
        if bytes.len() > GOSSIP_LEN_MAX {
            return Err(GossipPublishError::Length(bytes.len()));
        }
        let topic = topic.clone();
        let published = self.call(|reply| NetworkCommand::Publish(topic, bytes, reply));
        published
            .await
            .unwrap_or(Err(GossipPublishError::Unavailable))
    }

    /// Reports whether a received gossip message may be forwarded. Has no effect after about ten seconds or a restart.
    pub async fn report_validation(&self, token: GossipToken, decision: GossipDecision) {
        let command = NetworkCommand::ReportValidation(token, decision);
        let _ = self.commands.send(command).await;
    }

    /// Queues a control request, sends it, and waits for the reply as long as the link makes progress. The request is
    /// sent again if its connection is replaced.
    ///
    /// **Errors**: [`RequestError`]; the peer may have seen the request.
    pub async fn request(
        &self,
        node: NodeId,
        slot: SlotWaitPolicy,
        bytes: Bytes,
    ) -> Result<Bytes, RequestError> {
        self.request_with_observer(node, slot, bytes, None).await
    }

    /// Like [`Self::request`], and reports the response's progress. A repeated request reports it from the start again.
    pub async fn request_with_observer(
        &self,
        node: NodeId,
        slot: SlotWaitPolicy,
        bytes: Bytes,
        observer: Option<Arc<dyn ResponseObserver>>,
    ) -> Result<Bytes, RequestError> {
        if bytes.len() > REQUEST_LEN_MAX {
            return Err(RequestError::Length(bytes.len()));
        }
        let link = self.link(node);
        let _share = link.requests().acquire_share(slot).await;
        let response = async {
            let turn = link.requests().acquire_turn(slot).await;
            let turn = turn.ok_or(RequestError::TooMany)?;
            let response = self.call(|reply| {
                NetworkCommand::Request(OutboundControlRequest {
                    node,
                    body: bytes,
                    observer,
                    _turn: turn,
                    reply,
                })
            });
            response.await.unwrap_or(Err(RequestError::Unavailable))
        };
        let response = link.wait(REQUEST_DEADLINE, response).await;
        response.unwrap_or(Err(RequestError::Deadline))
    }

    /// The link to a node, which tells whether the node is alive.
    pub fn link(&self, node: NodeId) -> PeerLink {
        self.links.link_to(node)
    }

    pub fn links(&self) -> &LinkTable {
        &self.links
    }

    /// Opens a bulk stream to a peer, which sees it with the first frame.
    pub async fn open_bulk(&self, node: NodeId) -> Result<BulkStream, OpenStreamError> {
        let open = || self.call(|reply| NetworkCommand::OpenBulk(node, reply));
        match open().await {
            Some(opened) => opened,
            // The connection has closed, and another may have replaced it.
            None => open().await.unwrap_or(Err(OpenStreamError::Unavailable)),
        }
    }

    /// Dials `address` now and returns the node's id.
    ///
    /// Makes one attempt of up to about ten seconds; use [`NetworkOptions::peers`] for retries. With a
    /// trailing `/p2p/…`, only that node is accepted and an existing connection is reused.
    pub async fn dial(&self, address: Multiaddr) -> Result<NodeId, DialError> {
        let dialed = self.call(|reply| NetworkCommand::Dial(address, reply));
        dialed.await.unwrap_or(Err(DialError::Unavailable))
    }

    /// Takes a connection that has come through this node's public URL. Returns whether the remote was admitted.
    pub async fn accept_web(&self, stream: Box<dyn WebStream>) -> bool {
        let accept = |admitted| NetworkCommand::AcceptWeb(IncomingWebStream { stream, admitted });
        self.call(accept).await.is_some()
    }

    /// Dials addresses that a peer has reported, ignoring any without `/p2p/…`. When the table of addresses is full,
    /// they displace no others, and are the first to go.
    pub async fn suggest_addresses(&self, addresses: Vec<Multiaddr>) {
        let command = NetworkCommand::SuggestAddresses(addresses);
        let _ = self.commands.send(command).await;
    }

    /// Connects to nodes that are known to be online: directly if that is quick, otherwise through a relay. Returns
    /// once [`NetworkStatus::is_seeking`] reflects the search.
    pub async fn seek(&self, nodes: Vec<NodeId>) {
        self.call(|reply| NetworkCommand::Seek(nodes, reply)).await;
    }

    /// Whether the cluster is too large for a full mesh, so that most members are dialed only when needed.
    pub fn is_dialing_on_demand(&self) -> bool {
        self.status.borrow().persistent_peers.is_some()
    }

    /// In a large cluster, connects to one of these members, the first preferred. Waits up to
    /// [`ON_DEMAND_TIMEOUT`], but not for members that have recently been unreachable.
    pub async fn reach(&self, nodes: &[NodeId]) {
        if !self.is_dialing_on_demand() {
            return;
        }
        let has_one = |status: &NetworkStatus| nodes.iter().any(|node| status.peer(node).is_some());
        let dial = async {
            let command = |reply| NetworkCommand::RequestConnection(nodes.to_vec(), reply);
            while self.call(command).await == Some(true) {
                let connected = timeout(ON_DEMAND_INTERVAL, self.until(has_one)).await;
                if connected.is_ok() {
                    break;
                }
            }
        };
        let _ = timeout(ON_DEMAND_TIMEOUT, dial).await;
    }

    /// Like [`NetworkHandle::reach`], but does not wait. The caller repeats it while it needs the connection.
    pub fn request_connection(&self, nodes: Vec<NodeId>) {
        let command = NetworkCommand::RequestConnection(nodes, oneshot::channel().0);
        let _ = self.commands.try_send(command);
    }

    /// Replaces the member list. Members that are no longer on it are no longer dialed.
    pub async fn set_members(&self, list: Arc<MemberList>) {
        let _ = self.commands.send(NetworkCommand::SetMembers(list)).await;
    }

    /// Sets the peers that are used as relays only if no other peer can relay.
    pub async fn set_last_resort_relays(&self, nodes: BTreeSet<NodeId>) {
        let _ = self.commands.send(NetworkCommand::SpareRelays(nodes)).await;
    }

    /// Tries once to open a new connection to a node that is out of reach. That replaces a silent connection, on which
    /// TCP may wait many seconds before it resends. This does not wait for the result.
    pub async fn redial(&self, node: NodeId) {
        let _ = self.commands.send(NetworkCommand::Redial(node)).await;
    }

    /// Immediately redials all known disconnected nodes, as after a network change, even those that refused this node.
    pub async fn redial_all(&self) {
        let _ = self.commands.send(NetworkCommand::RedialAll).await;
    }

    /// Closes all connections to `node` and refuses new ones for `time`, unless a longer ban exists. At most 1,024 bans
    /// are kept; beyond that, the one that ends first is lifted.
    pub async fn ban(&self, node: NodeId, time: Duration, why: impl Into<String> + Send) {
        let command = NetworkCommand::Ban(node, time, why.into());
        let _ = self.commands.send(command).await;
    }

    /// The network's status, at most a second old.
    pub fn status(&self) -> Arc<NetworkStatus> {
        Arc::clone(&self.status.borrow())
    }

    /// Waits until the status satisfies `predicate`, or the network has ended.
    pub async fn until(&self, predicate: impl Fn(&NetworkStatus) -> bool) {
        let mut status = self.status.clone();
        // Fails when there will be no other status.
        let _ = status.wait_for(|status| predicate(status)).await;
    }

    /// Connected peers, ordered by node.
    pub fn peers(&self) -> Vec<PeerInfo> {
        self.status.borrow().peers.clone()
    }

    /// This node's listen addresses, including relayed and external ones.
    pub fn listen_addresses(&self) -> Vec<Multiaddr> {
        self.status.borrow().listen_addresses.clone()
    }

    /// Stops the network and waits for its task to end. All handles become unusable.
    pub async fn shutdown(&self) {
        let _ = self.commands.send(NetworkCommand::Shutdown).await;
        self.commands.closed().await;
    }

    /// Sends a command with a reply; `None` if the network ended or restarted.
    async fn call<T>(
        &self,
        command: impl FnOnce(oneshot::Sender<T>) -> NetworkCommand,
    ) -> Option<T> {
        let (reply, replied) = oneshot::channel();
        self.commands.send(command(reply)).await.ok()?;
        replied.await.ok()
    }
}

#[cfg(test)]
mod tests;
