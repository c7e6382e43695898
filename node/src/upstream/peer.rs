//! Reads an upstream NAR through a peer that has it or fetches it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use attic_p2p::ids::{CacheId, NodeId};
use parking_lot::Mutex;
use tokio::sync::mpsc::Sender;
use tokio::sync::watch;

use crate::caches::Cache;
use crate::cluster::pull::Transfer;
use crate::cluster::query::Pull;
use crate::sys::pipe::Piece;
use crate::upstream::{Found, Inner};

/// The peers to try for a NAR before the upstreams.
pub(super) struct Delegates {
    cache: CacheId,
    nodes: VecDeque<NodeId>,
}

impl Delegates {
    /// The peers to ask for this path; `None` if the cache is not shared. Blocks.
    pub(super) fn find(inner: &Inner, cache: &Cache, found: &Found) -> Option<Delegates> {
        let (cache, mesh) = cache.settings.shared_as.zip(inner.mesh.get())?;
        let info = &found.info;
        let nodes = mesh.delegates(cache, *info.path.hash(), &info.nar_hash);
        let now = Instant::now();
        let state = inner.state();
        let is_helpful = |node: &NodeId| state.unhelpful.find(&(*node, cache), now).is_none();
        let nodes = nodes.into_iter().filter(is_helpful).collect();
        Some(Delegates { cache, nodes })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    pub(super) fn next(&mut self) -> Option<NodeId> {
        self.nodes.pop_front()
    }

    pub(super) fn cache(&self) -> CacheId {
        self.cache
    }
}

impl Inner {
    /// Temporarily skips a peer for this cache.
    pub(super) fn avoid(&self, node: NodeId, cache: CacheId) {
        let now = Instant::now();
        self.state().unhelpful.keep((node, cache), (), 1, now);
    }
}

/// Streams a NAR's frames from a peer to the reader.
pub(super) struct PeerPump {
    pub(super) inner: Arc<Inner>,
    pub(super) node: NodeId,
    pub(super) cache: CacheId,
    pub(super) found: Arc<Found>,
    pub(super) pieces: Sender<Piece>,
    pub(super) stop: watch::Receiver<bool>,
    pub(super) received: Arc<AtomicU64>,
    /// The transfer's error, if any.
    pub(super) broken: Arc<Mutex<Option<String>>>,
}

impl PeerPump {
    /// Runs until the NAR is complete, the reader is dropped, or the download is cancelled.
    pub(super) async fn run(self) {
        let mut stop = self.stop.clone();
        let outcome = tokio::select! {
            outcome = self.all() => outcome,
            // The cancellation may be due to this peer stalling.
            _ = stop.wait_for(|stop| *stop) => Err("it was not quick enough"),
        };
        if let Err(why) = outcome {
            self.inner.avoid(self.node, self.cache);
            tracing::debug!(peer = %self.node, nar = %self.found.info.nar_hash, why, "fetch upstream NAR from a peer");
            // Set before the channel closes, which is when the reader checks.
            *self.broken.lock() = Some(why.to_owned());
        }
    }

    async fn all(&self) -> Result<(), &'static str> {
        let info = &self.found.info;
        let mesh = self.inner.mesh.get();
        let mesh = mesh.ok_or("the node left the cluster")?;
        let pull = Pull {
            cache: self.cache,
            hash: *info.path.hash(),
            nar: info.nar_hash,
            from: 0,
        };
        let transfer = Transfer {
            node: self.node,
            pull,
            nar_size: info.nar_size,
            pieces: &self.pieces,
            received: &self.received,
            time_max: Some(WHOLE_MAX),
        };
        mesh.transfer(transfer).await
    }
}

/// Time limit for a whole transfer. Less than clients wait for a first byte.
const WHOLE_MAX: Duration = Duration::from_secs(150);
