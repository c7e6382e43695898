//! Reads an upstream NAR through a peer that has it or fetches it.

use std::collections::VecDeque;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use attic_p2p::ids::{CacheId, NodeId};
use attic_store::PathInfo;
use tokio::sync::mpsc::Sender;

use crate::caches::Cache;
use crate::cluster::pull::Transfer;
use crate::cluster::query::Pull;
use crate::sys::pipe::Piece;
use crate::upstream::{Found, Inner};

/// A peer to try before the upstreams, and the shared cache to request the NAR from.
pub(super) type Delegate = (NodeId, CacheId);

impl Inner {
    /// The peers to ask for this path; none if the cache is not shared. Blocks.
    pub(super) fn delegates(
        &self,
        cache: &Cache,
        Found { info, .. }: &Found,
    ) -> VecDeque<Delegate> {
        let Some((cache, mesh)) = cache.settings.shared_as.zip(self.mesh.get()) else {
            return VecDeque::new();
        };
        let nodes = mesh.delegates(cache, *info.path.hash(), &info.nar_hash);
        let (state, now) = (self.state(), Instant::now());
        let is_helpful = |peer: &Delegate| state.unhelpful.find(peer, now).is_none();
        let peers = nodes.into_iter().map(|node| (node, cache));
        peers.filter(is_helpful).collect()
    }

    /// Temporarily skips a peer for this cache.
    pub(super) fn avoid(&self, peer: Delegate) {
        self.state().unhelpful.keep(peer, (), 1, Instant::now());
    }

    /// Streams a NAR's frames from a peer into `pieces`.
    pub(super) async fn pull(
        &self,
        (node, cache): Delegate,
        info: &PathInfo,
        pieces: &Sender<Piece>,
        received: &AtomicU64,
    ) -> Result<(), &'static str> {
        let mesh = self.mesh.get().ok_or("the node left the cluster")?;
        let pull = Pull {
            cache,
            hash: *info.path.hash(),
            nar: info.nar_hash,
            from: 0,
        };
        let transfer = Transfer {
            node,
            pull,
            nar_size: info.nar_size,
            pieces,
            received,
            time_max: Some(WHOLE_MAX),
        };
        mesh.transfer(transfer).await
    }
}

/// Time limit for a whole transfer. Less than clients wait for a first byte.
const WHOLE_MAX: Duration = Duration::from_secs(150);
