//! The Nix stores of a cluster's members as one more source of paths.
//!
//! A member announces that its offer has changed, and the others fetch its filters. A look-up asks
//! only the members whose filter has the path, and never this machine's own store: a repair would
//! get its damaged copy back.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::placement::rank;
use attic_p2p::record::DelReason;
use attic_store::{NarHash, PathInfo, StorePathHash};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::timeout;

use crate::api::sharing::SharingStatus;
use crate::caches::Cache;
use crate::cluster::Mesh;
use crate::cluster::store_query::{StoreQuery, StoreReply};
use crate::local::Local;
use crate::metrics::Source;
use crate::sharing::download::MEMORY_MAX;
use crate::sharing::offer::{Announcements, Grants};
use crate::sharing::peer::Peer;
use crate::sys::task::blocking;

mod copy;
pub(crate) mod download;
mod link;
pub(crate) mod offer;
mod peer;
mod pieces;

pub(crate) struct Sharing {
    peers: Mutex<BTreeMap<NodeId, Arc<Peer>>>,
    grants: Arc<Grants>,
    /// Bytes that downloads may hold.
    memory: Arc<Semaphore>,
    /// Has the offer announced now instead of at the next tick.
    pub(crate) changed: Notify,
}

/// A path whose signature is checked, and the members that may have it.
pub(crate) struct Found {
    pub(crate) info: PathInfo,
    cache: CacheId,
    peers: Vec<Arc<Peer>>,
}

/// The members that a look-up asks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Ask {
    ByFilter,
    /// For a URL that Nix remembers: just after a start no filter has arrived yet.
    Everyone,
}

impl Sharing {
    pub(crate) fn new() -> Sharing {
        Sharing {
            peers: Mutex::default(),
            grants: Arc::new(Grants::new()),
            memory: Arc::new(Semaphore::new(MEMORY_MAX)),
            changed: Notify::new(),
        }
    }

    /// Keeps both sides informed for as long as the mesh runs.
    pub(crate) async fn run(self: Arc<Self>, mesh: Arc<Mesh>) {
        self.peers.lock().clear();
        let mut announcements = Announcements::default();
        loop {
            announcements.send(&mesh).await;
            self.peers.lock().retain(|_, peer| !peer.is_forgettable());
            // The answer shows that a sleeping member is back.
            for peer in self.connected(&mesh) {
                if peer.offers() && peer.link.is_silent() {
                    mesh.spawn(peer.refresh());
                }
            }
            let _ = timeout(TICK, self.changed.notified()).await;
        }
    }

    pub(crate) async fn answer(
        &self,
        mesh: &Arc<Mesh>,
        from: NodeId,
        query: StoreQuery,
    ) -> StoreReply {
        if query == StoreQuery::Changed && mesh.local.config.nix_store.take {
            mesh.spawn(self.peer(mesh, from).refresh());
        }
        offer::answer(mesh, &self.grants, from, query).await
    }

    /// Looks a path up, with the NAR `nar` if one is named. Sends nothing if no filter has it.
    pub(crate) async fn find(
        &self,
        mesh: &Arc<Mesh>,
        cache: &Cache,
        hash: StorePathHash,
        nar: Option<NarHash>,
        ask: Ask,
    ) -> Option<Found> {
        let takes = mesh.local.config.nix_store.take;
        let id = cache.settings.shared_as.filter(|_| takes)?;
        let peers = self.candidates(mesh, id, hash, ask).await;
        let is_good =
            |info: &PathInfo| *info.path.hash() == hash && mesh.local.nix_store.trusts(cache, info);
        let asked = peers.iter().map(|peer| peer.path(id, hash, &is_good));
        let mut answers: FuturesUnordered<_> = asked.collect();
        while let Some(answer) = answers.next().await {
            if let Some(info) = answer.filter(|info| nar.is_none_or(|nar| nar == info.nar_hash)) {
                let (cache, peers) = (id, peers.clone());
                return Some(Found { info, cache, peers });
            }
        }
        None
    }

    /// In an order that differs from path to path, which spreads small NARs over the members.
    async fn candidates(
        &self,
        mesh: &Arc<Mesh>,
        cache: CacheId,
        hash: StorePathHash,
        ask: Ask,
    ) -> Vec<Arc<Peer>> {
        let (mut nodes, mut most) = (mesh.direct_peers(), usize::MAX);
        if ask == Ask::ByFilter {
            let peers = self.peers.lock();
            let may_have = |peer: &Arc<Peer>| peer.may_have(cache, &hash);
            nodes.retain(|node| peers.get(node).is_some_and(may_have));
            most = SOURCES_MAX;
        }
        if nodes.is_empty() {
            return Vec::new();
        }
        let (view, audience) = (mesh.view.clone(), mesh.finder.audience().clone());
        let allowed = blocking(move || match view.why_removed(cache, &hash) {
            Some(DelReason::Removed | DelReason::Quarantine) => Vec::new(),
            Some(DelReason::Expired) | None => {
                audience.of((cache, hash), rank(hash.as_bytes(), nodes))
            }
        });
        let peers = allowed.await.into_iter().map(|node| self.peer(mesh, node));
        let usable = peers.filter(|peer| peer.is_trusted() && !peer.link.is_silent());
        usable.take(most).collect()
    }

    pub(crate) fn status(&self, local: &Local, mesh: Option<&Mesh>) -> SharingStatus {
        let peers = mesh.map(|mesh| self.connected(mesh)).unwrap_or_default();
        SharingStatus {
            offer: local.nix_store.status(),
            sources: peers.iter().filter(|peer| peer.offers()).count() as u64,
            filter_bytes: peers.iter().map(|peer| peer.filter_bytes()).sum(),
            served_bytes: local.metrics.nix_store.served_bytes.get(),
            taken_bytes: local.metrics.sent(Source::NixStore).get(),
            reused_bytes: local.metrics.nix_store.reused_bytes.get(),
        }
    }

    fn peer(&self, mesh: &Mesh, node: NodeId) -> Arc<Peer> {
        let new = || Arc::new(Peer::new(mesh, node));
        Arc::clone(self.peers.lock().entry(node).or_insert_with(new))
    }

    fn connected(&self, mesh: &Mesh) -> Vec<Arc<Peer>> {
        let known = |node| self.peers.lock().get(&node).cloned();
        mesh.direct_peers().into_iter().filter_map(known).collect()
    }
}

const TICK: Duration = Duration::from_secs(1);
/// Each source reads the whole NAR to check it.
const SOURCES_MAX: usize = 4;
