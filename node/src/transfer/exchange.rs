//! The client side of the chunk exchange, with one stream per peer.
//!
//! Streams open on demand and close when idle. Failures to open one back off exponentially. All
//! downloads share one [`PeerTable`].

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use attic_p2p::ids::{ClusterId, NodeId};
use attic_p2p::network::Network;
use attic_p2p::peer_stats::PeerTable;
use parking_lot::Mutex;
use thiserror::Error;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::bucket::SharedBucket;
use crate::sys::log::chain;
use crate::transfer::bucket_source::{BUCKET, BucketSource};
use crate::transfer::link::{
    Asked, Link, LinkError, LinkParts, Listener, MEMORY_UNIT, Question, Traffic,
};

/// Bytes of chunks that all downloads together hold in memory.
pub(crate) const MEMORY_LEN_MAX: usize = 256 << 20;

/// The exchange client. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Exchange {
    inner: Arc<Inner>,
}

struct Inner {
    me: NodeId,
    network: Network,
    cluster: ClusterId,
    epoch: Instant,
    peers: Mutex<PeerTable>,
    links: Mutex<BTreeMap<NodeId, Way>>,
    memory: Arc<Semaphore>,
    traffic: Arc<Traffic>,
    bans: [AtomicU64; BanCause::ALL.len()],
    tasks: Mutex<JoinSet<()>>,
    /// Answers for [`BUCKET`].
    bucket: OnceLock<BucketSource>,
}

/// A peer's link and backoff state.
#[derive(Default)]
struct Way {
    link: Option<Arc<Link>>,
    failures: Option<NonZeroU32>,
    retry_at: Option<Instant>,
}

/// The reason a request cannot be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub(crate) enum Unreachable {
    #[error("the peer is kept out")]
    Banned,
    #[error("backing off after a failed stream to the peer")]
    Resting,
    #[error("the exchange is shut down")]
    Shutdown,
}

/// The reason for a ban, for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BanCause {
    /// The peer sent bytes that failed verification.
    WrongBytes,
    /// The peer violated the protocol.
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

impl Exchange {
    /// Creates an exchange. Its tasks run in the caller's tokio runtime.
    pub(crate) fn new(network: Network, me: NodeId, cluster: ClusterId) -> Exchange {
        Exchange {
            inner: Arc::new(Inner {
                me,
                network,
                cluster,
                epoch: Instant::now(),
                peers: Mutex::default(),
                links: Mutex::default(),
                memory: Arc::new(Semaphore::new(MEMORY_LEN_MAX / MEMORY_UNIT)),
                traffic: Arc::default(),
                bans: [const { AtomicU64::new(0) }; BanCause::ALL.len()],
                tasks: Mutex::default(),
                bucket: OnceLock::new(),
            }),
        }
    }

    /// Registers the bucket behind [`BUCKET`]. Later calls are ignored.
    pub(crate) fn add_bucket(&self, shared: Arc<SharedBucket>) {
        let memory = Arc::clone(&self.inner.memory);
        let _ = self.inner.bucket.set(BucketSource::new(shared, memory));
    }

    pub(crate) fn me(&self) -> NodeId {
        self.inner.me
    }

    /// Sends a request. Answers go to `listener`; the last may report a closed stream. Never
    /// blocks.
    ///
    /// **Errors**: [`Unreachable`]; `listener` receives nothing.
    pub(crate) fn ask(
        &self,
        node: NodeId,
        question: Question,
        listener: &Listener,
    ) -> Result<Asked, Unreachable> {
        if node == BUCKET {
            let bucket = self.inner.bucket.get().ok_or(Unreachable::Resting)?;
            if self.inner.memory.is_closed() {
                return Err(Unreachable::Shutdown);
            }
            return Ok(bucket.ask(question, listener));
        }
        let banned = |now, peers: &mut PeerTable| peers.banned_until(now, &node).is_some();
        if self.with_peers(banned) {
            return Err(Unreachable::Banned);
        }
        let link = self.inner.link(node)?;
        link.ask(question, listener)
            .map_err(|_| Unreachable::Resting)
    }

    /// Calls `f` with the table's current time and the locked peer table. `f` must be quick.
    pub(crate) fn with_peers<R>(&self, f: impl FnOnce(Duration, &mut PeerTable) -> R) -> R {
        let mut peers = self.inner.peers.lock();
        f(self.inner.epoch.elapsed(), &mut peers)
    }

    /// Bans a misbehaving peer.
    pub(crate) fn ban(&self, node: NodeId, cause: BanCause, why: &str) {
        self.inner.ban(node, cause, why);
    }

    /// Enforces a ban already recorded in the peer table.
    pub(crate) fn shun(&self, node: NodeId, time: Duration, cause: BanCause, why: &str) {
        self.inner.shun(node, time, cause, why);
    }

    /// Counts bytes of chunks, to and from each peer.
    pub(crate) fn traffic(&self) -> &Traffic {
        &self.inner.traffic
    }

    /// Number of bans since startup.
    pub(crate) fn bans(&self, cause: BanCause) -> u64 {
        self.inner.bans[cause as usize].load(Ordering::Relaxed)
    }

    /// A peer's unexpired strikes. Each lengthens its next ban.
    pub(crate) fn strikes(&self, node: &NodeId) -> u32 {
        self.with_peers(|now, peers| peers.strikes(now, node))
    }

    /// Closes all streams and waits for them. Later requests fail.
    pub(crate) async fn shutdown(&self) {
        self.inner.memory.close();
        let mut tasks = std::mem::take(&mut *self.inner.tasks.lock());
        tasks.shutdown().await;
        self.inner.links.lock().clear();
    }
}

impl Inner {
    /// Returns the link to a peer, opening it if needed.
    fn link(self: &Arc<Inner>, node: NodeId) -> Result<Arc<Link>, Unreachable> {
        if self.memory.is_closed() {
            return Err(Unreachable::Shutdown);
        }
        let mut links = self.links.lock();
        let now = Instant::now();
        // Keep only peers with a link or a running backoff.
        if links.len() >= WAYS_MAX {
            links.retain(|_, way| way.is_of_use(now));
        }
        let way = links.entry(node).or_default();
        if let Some(link) = way.link.as_ref().filter(|link| !link.is_closed()) {
            return Ok(Arc::clone(link));
        }
        if way.retry_at.is_some_and(|at| now < at) {
            return Err(Unreachable::Resting);
        }
        let (link, queue) = Link::new(node);
        way.link = Some(Arc::clone(&link));
        drop(links);
        let (running, inner) = (Arc::clone(&link), Arc::downgrade(self));
        let parts = LinkParts {
            network: self.network.clone(),
            cluster: self.cluster,
            memory: Arc::clone(&self.memory),
            traffic: Arc::clone(&self.traffic),
        };
        self.spawn(async move {
            let outcome = running.run(&parts, queue).await;
            if let Some(inner) = Weak::upgrade(&inner) {
                inner.ended(node, &running, outcome);
            }
        });
        Ok(link)
    }

    /// Notes how a link ended.
    fn ended(self: &Arc<Inner>, node: NodeId, link: &Arc<Link>, outcome: Result<(), LinkError>) {
        {
            let mut links = self.links.lock();
            let Some(way) = links.get_mut(&node) else {
                return;
            };
            if way
                .link
                .as_ref()
                .is_some_and(|here| Arc::ptr_eq(here, link))
            {
                way.link = None;
            }
            way.rest(&outcome);
        }
        match outcome {
            Ok(()) => {}
            Err(LinkError::Misdeed(misdeed)) => {
                self.ban(node, BanCause::Protocol, &misdeed.to_string());
            }
            Err(error) => tracing::debug!(peer = %node, cause = chain(&error), "link ended"),
        }
    }

    fn ban(self: &Arc<Inner>, node: NodeId, cause: BanCause, why: &str) {
        let time = {
            let mut peers = self.peers.lock();
            let now = self.epoch.elapsed();
            // Data in flight at the time of the ban is part of the same offence.
            if peers.banned_until(now, &node).is_some() {
                return;
            }
            peers.ban(now, node)
        };
        self.shun(node, time, cause, why);
    }

    fn shun(self: &Arc<Inner>, node: NodeId, time: Duration, cause: BanCause, why: &str) {
        tracing::warn!(peer = %node, ?time, why, "peer kept out");
        self.bans[cause as usize].fetch_add(1, Ordering::Relaxed);
        if let Some(way) = self.links.lock().get(&node)
            && let Some(link) = &way.link
        {
            link.close();
        }
        let (network, why) = (self.network.clone(), why.to_owned());
        self.spawn(async move { network.ban(node, time, why).await });
    }

    /// Spawns a task that is cancelled on shutdown. Bounded by the number of peers.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(task);
    }
}

impl Way {
    /// Updates the backoff after a link ends. Only a failed open or a stuck stream backs off.
    fn rest(&mut self, outcome: &Result<(), LinkError>) {
        let failed = matches!(
            outcome,
            Err(LinkError::Open(_) | LinkError::OpenDeadline | LinkError::Stuck)
        );
        if !failed {
            (self.failures, self.retry_at) = (None, None);
            return;
        }
        let failures = self.failures.map_or(0, NonZeroU32::get);
        let time = (RETRY_AFTER * (1 << failures.min(16))).min(RETRY_AFTER_MAX);
        self.failures = NonZeroU32::new(failures.saturating_add(1));
        self.retry_at = Some(Instant::now() + time);
    }

    fn is_of_use(&self, now: Instant) -> bool {
        self.link.is_some() || self.retry_at.is_some_and(|at| now < at)
    }
}

/// Table size at which idle peers are dropped.
const WAYS_MAX: usize = 256;
/// Initial backoff, doubled after each failure.
const RETRY_AFTER: Duration = Duration::from_millis(200);
const RETRY_AFTER_MAX: Duration = Duration::from_secs(30);
