//! The node's interface to the mesh: a command handle and an event queue.
//!
//! One task owns all connections and never waits for the node. If the node is too slow, events are
//! dropped as documented on [`NetworkEvent`], except connects and disconnects. The task restarts
//! after a panic, and requests fail in the meantime.
//!
//! The handle is cheap to clone. Any call may be cancelled, in which case it may or may not take
//! effect.

use std::fmt::{Display, Formatter, Result as FmtResult};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use libp2p::Multiaddr;
use libp2p::gossipsub::MessageId;
use thiserror::Error;
use tokio::sync::{mpsc, oneshot, watch};

pub use crate::dialer::is_node_address;

use crate::bulk::{BulkStream, OpenError};
use crate::control::REQUEST_LEN_MAX;
use crate::gate::{Gate, Refusal};
use crate::identity::Identity;
use crate::ids::NodeId;
use crate::replica;
use crate::supervisor;

/// Longest gossip message, in bytes.
pub const GOSSIP_LEN_MAX: usize = 64 * 1024;

/// Maximum topics per node.
pub const TOPICS_MAX: usize = 16;

/// Capacity of the event queue.
pub const EVENTS_MAX: usize = 1024;

/// Capacity of the command queue. Callers wait when it is full.
const COMMANDS_MAX: usize = 256;

/// Options for starting the network.
#[derive(Clone, Debug)]
pub struct NetworkOptions {
    /// Listen addresses, like `/ip4/0.0.0.0/tcp/0`. TCP only.
    pub listen: Vec<Multiaddr>,
    /// Peers to stay connected to, from the configuration and tickets. `/p2p/…` is optional. Host
    /// names (`/dns/…`) are resolved by the system.
    pub peers: Vec<Multiaddr>,
    /// Addresses from [`NetworkEvent::Reached`] in earlier runs, with `/p2p/…`.
    pub remembered: Vec<Multiaddr>,
    /// Whether to find nodes on the local network, and to be found.
    pub mdns: bool,
    /// Addresses to announce in addition to the listen addresses.
    pub external: Vec<Multiaddr>,
    /// Whether to dial relay addresses (`…/p2p/<relay>/p2p-circuit`).
    pub relay_client: bool,
    /// Relays to be reachable through, with `/p2p/…`. The node stays connected to them.
    pub relays: Vec<Multiaddr>,
    /// Whether to be a relay for other members, within limits that keep bulk streams out.
    pub relay_server: bool,
    /// Whether two nodes that met through a relay try to reach each other without it.
    pub hole_punching: bool,
    /// Whether to ask peers which of our addresses they can reach, and to find out for them.
    pub autonat: bool,
    /// Gossip topics, at most [`TOPICS_MAX`]. Other topics are not forwarded.
    pub topics: Vec<Topic>,
    /// Name and version shown to peers.
    pub agent: String,
    /// Memory of the process beyond which new connections are denied, in bytes.
    pub memory_bytes_max: Option<usize>,
    /// Decides jitter; different for every node and start.
    pub seed: u64,
}

impl Default for NetworkOptions {
    /// No peers and no listen addresses.
    fn default() -> NetworkOptions {
        NetworkOptions {
            listen: Vec::new(),
            peers: Vec::new(),
            remembered: Vec::new(),
            mdns: false,
            external: Vec::new(),
            relay_client: false,
            relays: Vec::new(),
            relay_server: false,
            hole_punching: false,
            autonat: false,
            topics: Vec::new(),
            agent: concat!("attic-node/", env!("CARGO_PKG_VERSION")).to_owned(),
            memory_bytes_max: None,
            seed: 0,
        }
    }
}

impl NetworkOptions {
    /// Whether circuits through relays can be made.
    pub(crate) fn uses_relays(&self) -> bool {
        self.relay_client || !self.relays.is_empty()
    }
}

/// A gossip topic.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Topic(Arc<str>);

impl Topic {
    /// The topic with this name.
    pub fn new(name: impl Into<Arc<str>>) -> Topic {
        Topic(name.into())
    }

    /// Its name.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Display for Topic {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        f.write_str(&self.0)
    }
}

/// An event from the network. At most [`EVENTS_MAX`] are queued. Drops are counted in [`Counters`].
#[derive(Debug)]
pub enum NetworkEvent {
    /// The first connection to an admitted node opened. Never dropped.
    PeerUp {
        /// The peer.
        node: NodeId,
        /// The remote address. For an inbound connection, this is not a listen address.
        address: Multiaddr,
        /// The side that dialed.
        direction: Direction,
    },
    /// The last connection to a node closed. Never dropped, but an undelivered up and down may
    /// cancel out.
    PeerDown {
        /// The peer.
        node: NodeId,
    },
    /// A dial succeeded. The address can be saved for [`NetworkOptions::remembered`]. Dropped when
    /// the queue is full, since the event recurs.
    Reached {
        /// The peer.
        node: NodeId,
        /// The address, without `/p2p/…`.
        address: Multiaddr,
    },
    /// A gossip message, forwarded only after [`Network::report`] accepts it. Dropped when the
    /// queue is full or the sender is rate-limited; anti-entropy recovers it.
    Gossip {
        /// The forwarding peer, not necessarily the author.
        from: NodeId,
        /// The topic.
        topic: Topic,
        /// At most [`GOSSIP_LEN_MAX`].
        bytes: Bytes,
        /// To be handed to [`Network::report`].
        token: GossipToken,
    },
    /// Gossip for a slow peer was dropped. Reported at most once a second per peer. Dropped when
    /// the queue is full; anti-entropy catches the peer up later.
    GossipUnsent {
        /// The slow peer.
        node: NodeId,
    },
    /// A control request. Dropping `reply` fails the request, as does a full queue.
    Request {
        /// The requesting peer.
        from: NodeId,
        /// At most [`REQUEST_LEN_MAX`].
        bytes: Bytes,
        /// Takes at most [`RESPONSE_LEN_MAX`](crate::control::RESPONSE_LEN_MAX), within [`REQUEST_DEADLINE`](crate::control::REQUEST_DEADLINE).
        reply: oneshot::Sender<Bytes>,
    },
    /// A peer opened a bulk stream. Reset when the queue is full: the peer tries again.
    Bulk {
        /// The peer.
        from: NodeId,
        /// The stream.
        stream: BulkStream,
    },
    /// A peer far exceeded a rate limit. The node decides whether to call [`Network::ban`].
    /// Repeated after the same excess again.
    Misbehaved {
        /// The peer.
        node: NodeId,
        /// The offence.
        what: Misbehaviour,
    },
    /// We listen at this address. Never dropped.
    Listening(Multiaddr),
}

/// Abuse by a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum Misbehaviour {
    /// Too many gossip messages.
    #[error("floods with gossip")]
    GossipFlood,
    /// Too many requests.
    #[error("floods with requests")]
    RequestFlood,
    /// Too many streams.
    #[error("floods with streams")]
    StreamFlood,
    /// Too many connections.
    #[error("floods with connections")]
    ConnectionFlood,
}

/// The side that opened a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The peer.
    Inbound,
    /// This node.
    Outbound,
}

/// Names a gossip message that waits for a verdict.
#[derive(Debug)]
pub struct GossipToken {
    pub(crate) id: MessageId,
    pub(crate) from: NodeId,
}

/// The result of validating a gossip message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Valid: forward the message.
    Accept,
    /// Drop the message without penalty.
    Ignore,
    /// Invalid: penalise the forwarding peer, which is ignored after a few rejections.
    Reject,
}

impl From<replica::Verdict> for Verdict {
    fn from(verdict: replica::Verdict) -> Verdict {
        match verdict {
            replica::Verdict::Accept => Verdict::Accept,
            replica::Verdict::Ignore => Verdict::Ignore,
            replica::Verdict::Reject => Verdict::Reject,
        }
    }
}

/// A snapshot of the network.
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// Connected peers, ordered by node.
    pub peers: Vec<PeerInfo>,
    /// Listen addresses, including relayed and external addresses.
    pub listen_addresses: Vec<Multiaddr>,
    /// Banned nodes, ordered by node.
    pub bans: Vec<BanInfo>,
    /// Whether, at some point since the start, every known target had connected or finished a dial
    /// attempt.
    pub tried_all: bool,
    /// Totals since the start.
    pub counters: Counters,
}

/// A connected node.
#[derive(Clone, Debug)]
pub struct PeerInfo {
    /// The peer.
    pub node: NodeId,
    /// The connection's address, then the peer's announced listen addresses.
    pub addresses: Vec<Multiaddr>,
    /// The side that dialed.
    pub direction: Direction,
    /// When the peer connected.
    pub since: Instant,
    /// The last round trip that was measured; `None` in the first moments.
    pub rtt: Option<Duration>,
    /// The peer's reported name and version, empty until received. At most 128 characters.
    pub agent: String,
    /// Open connections. Normally one, briefly two.
    pub connections: usize,
    /// Whether all connections are relayed, which rules out bulk streams.
    pub relayed: bool,
}

/// A banned node.
#[derive(Clone, Debug)]
pub struct BanInfo {
    /// The node.
    pub node: NodeId,
    /// When the ban ends.
    pub until: Instant,
    /// The reason.
    pub why: String,
}

/// Totals since the start, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// Remotes that were not admitted, or failed on the way.
    pub inbound_failed: u64,
    /// Dials that reached no node.
    pub dials_failed: u64,
    /// Dials that either side refused.
    pub dials_refused: u64,
    /// Gossip messages dropped because the node did not take them in time.
    pub gossip_dropped: u64,
    /// Gossip messages dropped because their sender sent too many.
    pub gossip_limited: u64,
    /// Gossip messages dropped for slow peers, counted once per peer.
    pub gossip_unsent: u64,
    /// Requests dropped because the node did not take them in time.
    pub requests_dropped: u64,
    /// Requests dropped because their sender sent too many.
    pub requests_limited: u64,
    /// Bulk streams reset because the node did not take them, or the peer had too many.
    pub bulk_dropped: u64,
    /// Starts of the network's task after a panic.
    pub restarts: u64,
    /// Times a peer found that it can reach an address of ours.
    pub confirmed: u64,
    /// Circuits carried for others.
    pub circuits_carried: u64,
    /// Successful hole punches.
    pub punched: u64,
    /// Failed hole punches.
    pub punches_failed: u64,
}

/// A handle to the running network. The network ends when the last one is dropped, and when
/// [`Network::shutdown`] is called.
#[derive(Clone, Debug)]
pub struct Network {
    pub(crate) commands: mpsc::Sender<Command>,
    pub(crate) status: watch::Receiver<Arc<Status>>,
}

impl Network {
    /// Starts the network, in the tokio runtime this is called in.
    ///
    /// **Errors**: [`StartError`]: nothing runs then.
    pub fn start(
        options: NetworkOptions,
        gate: Arc<dyn Gate>,
        identity: Identity,
    ) -> Result<(Network, mpsc::Receiver<NetworkEvent>), StartError> {
        let (commands, inbox) = mpsc::channel(COMMANDS_MAX);
        let (events, outbox) = mpsc::channel(EVENTS_MAX);
        let (status, watched) = watch::channel(Arc::default());
        supervisor::start(options, gate, identity, inbox, events, status)?;
        let network = Network {
            commands,
            status: watched,
        };
        Ok((network, outbox))
    }

    /// Gossips a message to all subscribers of the topic.
    ///
    /// **Errors**: [`PublishError`]; the message is not sent.
    pub async fn publish(&self, topic: &Topic, bytes: Bytes) -> Result<(), PublishError> {
        if bytes.len() > GOSSIP_LEN_MAX {
            return Err(PublishError::Length(bytes.len()));
        }
        let topic = topic.clone();
        let published = self.ask(|reply| Command::Publish {
            topic,
            bytes,
            reply,
        });
        published.await.unwrap_or(Err(PublishError::Unavailable))
    }

    /// Reports the verdict on a gossip message. Has no effect after about ten seconds or after a
    /// restart.
    pub async fn report(&self, token: GossipToken, verdict: Verdict) {
        let _ = self.commands.send(Command::Report { token, verdict }).await;
    }

    /// Sends a control request and waits for the response, at most [`REQUEST_DEADLINE`](crate::control::REQUEST_DEADLINE).
    ///
    /// **Errors**: [`RequestError`]; the peer may have seen the request.
    pub async fn request(&self, node: NodeId, bytes: Bytes) -> Result<Bytes, RequestError> {
        if bytes.len() > REQUEST_LEN_MAX {
            return Err(RequestError::Length(bytes.len()));
        }
        let asked = self.ask(|reply| Command::Request { node, bytes, reply });
        asked.await.unwrap_or(Err(RequestError::Unavailable))
    }

    /// Opens a bulk stream to a node that is connected without a relay.
    ///
    /// **Errors**: [`OpenError`].
    pub async fn open_bulk(&self, node: NodeId) -> Result<BulkStream, OpenError> {
        let opened = self.ask(|reply| Command::OpenBulk { node, reply });
        opened.await.unwrap_or(Err(OpenError::Unavailable))
    }

    /// Dials `address` now and returns the node's id.
    ///
    /// Makes one attempt of up to about ten seconds; use [`Network::learn`] for retries. With a
    /// trailing `/p2p/…`, only that node is accepted and an existing connection is reused.
    ///
    /// **Errors**: [`DialError`], with the reason of a peer that refuses us.
    pub async fn dial(&self, address: Multiaddr) -> Result<NodeId, DialError> {
        let dialed = self.ask(|reply| Command::Dial { address, reply });
        dialed.await.unwrap_or(Err(DialError::Unavailable))
    }

    /// Adds addresses to stay connected to, like [`NetworkOptions::peers`].
    pub async fn learn(&self, addresses: Vec<Multiaddr>) {
        let _ = self.commands.send(Command::Learn { addresses }).await;
    }

    /// Dials addresses reported by a peer, ignoring any without `/p2p/…`. They never evict other
    /// addresses and are evicted first.
    pub async fn suggest(&self, addresses: Vec<Multiaddr>) {
        let _ = self.commands.send(Command::Suggest { addresses }).await;
    }

    /// Immediately redials all known disconnected nodes, as after a network change. Includes nodes
    /// that refused this node.
    pub async fn retry(&self) {
        let _ = self.commands.send(Command::Retry).await;
    }

    /// Closes all connections to `node` and makes none for a while; a longer ban stands. At most
    /// 1,024 bans are kept: beyond, the one that ends first is lifted.
    pub async fn ban(&self, node: NodeId, time: Duration, why: impl Into<String> + Send) {
        let why = why.into();
        let _ = self.commands.send(Command::Ban { node, time, why }).await;
    }

    /// Closes all connections to `node`. It may come back, and we may dial it again.
    pub async fn disconnect(&self, node: NodeId) {
        let _ = self.commands.send(Command::Disconnect { node }).await;
    }

    /// The network's status, at most a second old.
    pub fn status(&self) -> Arc<Status> {
        Arc::clone(&self.status.borrow())
    }

    /// Waits until the status is as `wanted`, or the network has ended.
    pub async fn until(&self, wanted: impl Fn(&Status) -> bool) {
        let mut status = self.status.clone();
        // Fails when there will be no other status.
        let _ = status.wait_for(|status| wanted(status)).await;
    }

    /// Connected peers, ordered by node.
    pub fn peers(&self) -> Vec<PeerInfo> {
        self.status.borrow().peers.clone()
    }

    /// The listen addresses.
    pub fn listen_addresses(&self) -> Vec<Multiaddr> {
        self.status.borrow().listen_addresses.clone()
    }

    /// Stops the network and waits for its task to end. All handles become unusable.
    pub async fn shutdown(&self) {
        let _ = self.commands.send(Command::Shutdown).await;
        self.commands.closed().await;
    }

    /// Sends a command with a reply; `None` if the network ended or restarted.
    async fn ask<T>(&self, command: impl FnOnce(oneshot::Sender<T>) -> Command) -> Option<T> {
        let (reply, answer) = oneshot::channel();
        self.commands.send(command(reply)).await.ok()?;
        answer.await.ok()
    }
}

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

/// Why a network does not start.
#[derive(Debug, Error)]
pub enum StartError {
    /// An address cannot be bound.
    #[error("listen at {address}")]
    Listen {
        /// The address.
        address: Multiaddr,
        /// The underlying error.
        source: io::Error,
    },
    /// The identity cannot sign handshakes.
    #[error("prepare handshakes")]
    Identity(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The settings of gossip contradict each other.
    #[error("set up gossip: {0}")]
    Gossip(String),
}

/// Why a message was not sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum PublishError {
    /// Longer than [`GOSSIP_LEN_MAX`].
    #[error("gossip message of {0} bytes is too long")]
    Length(usize),
    /// No peer subscribes to the topic.
    #[error("no peer follows this topic")]
    NoPeers,
    /// The same bytes were sent within two minutes.
    #[error("published already")]
    Duplicate,
    /// All subscribed peers are too slow.
    #[error("the peers are too slow")]
    Congested,
    /// The network is not running.
    #[error("the network is not available")]
    Unavailable,
}

/// Why there is no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum RequestError {
    /// Longer than [`REQUEST_LEN_MAX`].
    #[error("request of {0} bytes is too long")]
    Length(usize),
    /// There is no connection to the peer.
    #[error("not connected")]
    NotConnected,
    /// [`REQUESTS_PER_PEER_MAX`](crate::control::REQUESTS_PER_PEER_MAX) wait for this peer already.
    #[error("too many requests in flight to this peer")]
    TooMany,
    /// No response within [`REQUEST_DEADLINE`](crate::control::REQUEST_DEADLINE).
    #[error("no response in time")]
    Deadline,
    /// The peer or the connection went away, or the peer did not answer this request. Also when two
    /// nodes dialed each other at once and one of the connections is closed; ask again.
    #[error("the peer did not answer")]
    Failed,
    /// The network is not running.
    #[error("the network is not available")]
    Unavailable,
}

/// Why a dial failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum DialError {
    /// Either side refused the connection.
    #[error("{0}")]
    Refused(Refusal),
    /// No compatible node answered.
    #[error("{0}")]
    Unreachable(String),
    /// The address is of a kind that cannot be dialed.
    #[error("{0} is not an address of a node")]
    Address(Multiaddr),
    /// The address belongs to this node.
    #[error("this is the address of this node")]
    Myself,
    /// A different node answered.
    #[error("another node answers there: {0}")]
    Other(NodeId),
    /// A connection limit was reached, or the peer is banned.
    #[error("connection denied by a limit or a ban")]
    Denied,
    /// The network is not running.
    #[error("the network is not available")]
    Unavailable,
}

#[cfg(test)]
mod tests;
