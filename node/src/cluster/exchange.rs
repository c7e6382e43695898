//! Manages the streams on which this node requests chunks of NARs from other nodes, one stream for each peer.
//!
//! Streams open on demand and close when idle. All downloads share one [`PeerTable`] of
//! the peers' speeds and bans. The callers of this module decide who may read which NAR.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use attic_p2p::ids::{ClusterId, NodeId};
use attic_p2p::link::LinkTable;
use attic_p2p::link_speed::LinkSpeed;
use attic_p2p::network::NetworkHandle;
use attic_p2p::peer_stats::PeerTable;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::cluster::exchange::request_stream::{
    DataRequest, MEMORY_UNIT, PendingCall, ReplySender, RequestStream, StreamContext,
};
use crate::cluster::exchange::speed_test_queue::SpeedTestQueue;
use crate::cluster::exchange::stream::StreamError;
use crate::cluster::exchange::traffic::TrafficCounters;
use crate::cluster::exchange::uploads::UploadRateLimiter;
use crate::sys::log::chain;
use crate::sys::task::TaskSet;

pub(crate) mod bucket;
pub(crate) mod request_stream;
pub(crate) mod speed_test_queue;
pub(crate) mod stream;
pub(crate) mod traffic;
pub(crate) mod uploads;

/// All downloads together keep at most this many bytes of received chunks in memory.
pub(crate) const MEMORY_LEN_MAX: usize = 256 << 20;

/// Sends chunk requests to peers, and tracks their speed, traffic and bans. It is cheap to clone.
///
/// Downloads send requests through it, and the serving side uses its upload limit. A banned peer gets no requests.
#[derive(Clone)]
pub(crate) struct ChunkExchange(Arc<ExchangeState>);

struct ExchangeState {
    me: NodeId,
    stream_context: Arc<StreamContext>,
    peers: Mutex<PeerTable>,
    test_queue: SpeedTestQueue,
    /// The time at which the peer table last observed the progress of the links.
    observed_at: Mutex<Duration>,
    streams: Mutex<BTreeMap<NodeId, Arc<RequestStream>>>,
    bans: [AtomicU64; BanCause::ALL.len()],
    tasks: Mutex<TaskSet>,
    uploads: UploadRateLimiter,
    is_wireless: Box<dyn Fn(NodeId) -> bool + Send + Sync>,
}

/// The reason for a ban, for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BanCause {
    /// The peer sent bytes that failed verification.
    WrongBytes,
    Protocol,
    /// The peer forwarded records that no honest node would store.
    Records,
    /// The peer caused excessive work.
    Flood,
}

impl BanCause {
    pub(crate) const ALL: [BanCause; 4] = [
        BanCause::WrongBytes,
        BanCause::Protocol,
        BanCause::Records,
        BanCause::Flood,
    ];
}

impl ChunkExchange {
    /// Creates an exchange. Its tasks run in the caller's tokio runtime.
    pub(crate) fn new(
        network: NetworkHandle,
        me: NodeId,
        cluster: ClusterId,
        uploads: UploadRateLimiter,
        is_wireless: impl Fn(NodeId) -> bool + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(ExchangeState {
            me,
            stream_context: Arc::new(StreamContext {
                network,
                cluster,
                memory: Arc::new(Semaphore::new(MEMORY_LEN_MAX / MEMORY_UNIT)),
                traffic: TrafficCounters::default(),
            }),
            observed_at: Mutex::default(),
            peers: Mutex::default(),
            test_queue: SpeedTestQueue::default(),
            streams: Mutex::default(),
            bans: Default::default(),
            tasks: Mutex::default(),
            uploads,
            is_wireless: Box::new(is_wireless),
        }))
    }

    /// Returns the budget for chunks in memory, in units of [`MEMORY_UNIT`].
    pub(crate) fn memory(&self) -> Arc<Semaphore> {
        Arc::clone(&self.0.stream_context.memory)
    }

    pub(crate) fn uploads(&self) -> &UploadRateLimiter {
        &self.0.uploads
    }

    pub(crate) fn me(&self) -> NodeId {
        self.0.me
    }

    pub(crate) fn links(&self) -> &LinkTable {
        self.0.stream_context.network.links()
    }

    /// Sends a request without blocking. The replies go to `to`, and the last one may report a closed stream.
    /// Returns `None` during a ban, and after the shutdown.
    pub(crate) fn send(
        &self,
        node: NodeId,
        request: DataRequest,
        to: &ReplySender,
    ) -> Option<PendingCall> {
        if self.0.stream_context.memory.is_closed() || self.is_banned(&node) {
            return None;
        }
        self.open_stream(node).request(request, to)
    }

    pub(crate) fn is_banned(&self, node: &NodeId) -> bool {
        self.with_peers(|now, peers| peers.banned_until(now, node).is_some())
    }

    /// Calls `f` with the table's current time and the locked peer table. `f` must be quick.
    pub(crate) fn with_peers<R>(&self, f: impl FnOnce(Duration, &mut PeerTable) -> R) -> R {
        let mut peers = self.0.peers.lock();
        let now = self.links().now();
        let mut observed_at = self.0.observed_at.lock();
        // The table rates peers by the progress of their connections, so that is copied in here, but not on every call.
        if now >= *observed_at + OBSERVE_EVERY {
            *observed_at = now;
            for node in self.0.streams.lock().keys() {
                peers.observe_link(*node, self.links().link_to(*node).progress());
            }
        }
        f(now, &mut peers)
    }

    pub(crate) fn ban(&self, node: NodeId, cause: BanCause, why: &str) {
        let time = self.with_peers(|now, peers| {
            // Data in flight at the time of the ban is part of the same offence.
            let is_new = peers.banned_until(now, &node).is_none();
            is_new.then(|| peers.ban(now, node))
        });
        if let Some(time) = time {
            self.enforce_ban(node, time, cause, why);
        }
    }

    /// Enforces a ban already recorded in the peer table.
    pub(crate) fn enforce_ban(&self, node: NodeId, time: Duration, cause: BanCause, why: &str) {
        tracing::warn!(peer = %node, ?time, why, "peer banned");
        self.0.bans[cause as usize].fetch_add(1, Ordering::Relaxed);
        if let Some(stream) = self.0.streams.lock().get(&node) {
            stream.close();
        }
        let network = self.0.stream_context.network.clone();
        let why = why.to_owned();
        self.spawn(async move { network.ban(node, time, why).await });
    }

    pub(crate) fn traffic(&self) -> &TrafficCounters {
        &self.0.stream_context.traffic
    }

    pub(crate) fn test_queue(&self) -> &SpeedTestQueue {
        &self.0.test_queue
    }

    /// Returns whether the link to a peer is so slow that it pays to request deltas.
    pub(crate) fn is_slow(&self, node: &NodeId) -> bool {
        let is_wireless = || (self.0.is_wireless)(self.0.me) || (self.0.is_wireless)(*node);
        self.speed(node)
            .is_some_and(|speed| speed.is_slow(is_wireless, Instant::now()))
    }

    /// Returns the speed of the connection to a peer, or `None` if the peer is not connected.
    pub(crate) fn speed(&self, node: &NodeId) -> Option<LinkSpeed> {
        let status = self.0.stream_context.network.status();
        let peer = status.peer(node)?;
        let round_trip = peer.min_rtt.unwrap_or_default();
        Some(self.links().link_to(*node).speed(peer.since, round_trip))
    }

    /// Returns the number of bans with this cause since startup.
    pub(crate) fn ban_count(&self, cause: BanCause) -> u64 {
        self.0.bans[cause as usize].load(Ordering::Relaxed)
    }

    /// Returns a peer's strikes, the recent offences for which it was banned. Each strike lengthens its next ban.
    pub(crate) fn strikes(&self, node: &NodeId) -> u32 {
        self.with_peers(|now, peers| peers.strikes(now, node))
    }

    /// Closes all streams and waits for them. Later requests fail.
    pub(crate) async fn shutdown(&self) {
        self.0.stream_context.memory.close();
        let tasks = std::mem::take(&mut *self.0.tasks.lock());
        tasks.shutdown().await;
        self.0.streams.lock().clear();
    }

    fn open_stream(&self, node: NodeId) -> Arc<RequestStream> {
        let mut streams = self.0.streams.lock();
        if let Some(open) = streams.get(&node).filter(|stream| !stream.is_closed()) {
            return Arc::clone(open);
        }
        if streams.len() >= PEERS_MAX {
            streams.retain(|_, stream| !stream.is_closed());
        }
        let (stream, queue) = RequestStream::new(node, Arc::clone(&self.0.stream_context));
        streams.insert(node, Arc::clone(&stream));
        drop(streams);
        let running = Arc::clone(&stream);
        let inner = Arc::downgrade(&self.0);
        self.spawn(async move {
            let outcome = running.run(queue).await;
            if let Some(exchange) = inner.upgrade().map(Self) {
                exchange.on_stream_ended(node, outcome);
            }
        });
        stream
    }

    /// Bans the peer if it violated the protocol on a stream, in either direction.
    pub(crate) fn on_stream_ended(&self, peer: NodeId, outcome: Result<(), StreamError>) {
        match outcome {
            Ok(()) => {}
            Err(StreamError::Violation(why)) => {
                self.ban(peer, BanCause::Protocol, &why.to_string())
            }
            Err(error) => tracing::debug!(%peer, cause = chain(&error), "stream ended"),
        }
    }

    /// Spawns a task that is cancelled on shutdown. The number of peers bounds the number of tasks.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.tasks.lock().spawn(task);
    }
}

const OBSERVE_EVERY: Duration = Duration::from_millis(10);
/// When there are this many streams, the closed ones are dropped.
const PEERS_MAX: usize = 256;
