//! Tells a chunk transfer which peers have a NAR or parts of it, and which local data it may reuse.
//!
//! A source counts as *far* unless its tier is `Lan` or `Origin`.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use attic_p2p::fetch::SourceTier;
use attic_p2p::ids::NodeId;
use attic_p2p::link::Reachability;
use attic_p2p::placement::rank;
use attic_store::{ChunkId, Lease, PathInfo, StorePath};
use futures::future::BoxFuture;

use crate::bucket::SharedBucket;
use crate::caches::announced_nar::AnnouncedNar;
use crate::cluster::context::ClusterContext;
use crate::cluster::exchange::bucket::BUCKET;
use crate::cluster::member::Member;
use crate::cluster::provenance::NarProvenance;
use crate::cluster::requests::delta_bases::{BaseCandidate, choose_base, find_candidates};
use crate::cluster::requests::finder::PathFinder;
use crate::directory::events::{ClusterEvent, EventSubscription};
use crate::fetch::download::chunk_map::ChunkMap;
use crate::fetch::source::chunks::slow_holders::demote_slow_holders;
use crate::fetch::source::deltas::DeltaDecoder;
use crate::fetch::source::queue_positions::QueuePositions;
use crate::sys::task::blocking;

/// A chunk transfer's view of the cluster. Its methods are called often, and do not block unless they say so.
pub(crate) trait HolderLookup: Send + Sync + 'static {
    /// Returns the connected holders of the NAR, and the bucket. A large cluster dials more holders until it has two.
    fn holders_of(&self, nar: &AnnouncedNar) -> Vec<(NodeId, SourceTier)>;

    /// Returns the peers to query in case they are downloading the NAR, or have just done so without announcing it yet.
    fn readers(&self, _nar: &AnnouncedNar, _holders: &[(NodeId, SourceTier)]) -> Vec<NodeId> {
        Vec::new()
    }

    /// Finds a peer that agrees to read the NAR from the bucket, if this node cannot do so itself.
    fn delegate(self: Arc<Self>, _nar: AnnouncedNar) -> BoxFuture<'static, Option<NodeId>> {
        Box::pin(async { None })
    }

    /// Returns whether a holder or one of `delegates` is out of reach, but worth waiting for. The bucket may be one.
    fn is_any_awaited(&self, _nar: &AnnouncedNar, _delegates: &BTreeSet<NodeId>) -> bool {
        false
    }

    /// Finds out in the background whether a peer that has stalled responds again.
    fn probe(&self, _node: NodeId) {}

    /// Returns how near a node is, or `None` if it is not connected.
    fn tier(&self, node: &NodeId) -> Option<SourceTier>;

    /// Returns whether the NAR may use local chunks and the bucket's without leaking private data. This blocks.
    fn may_reuse(&self, _nar: &AnnouncedNar) -> bool {
        true
    }

    /// Returns whether no data is private, in which case the caller can skip the blocking `may_reuse`.
    fn may_reuse_all(&self) -> bool {
        false
    }

    /// Copies the `chunks` that this machine's Nix store has into the node's store, where `lease` keeps them. Blocks.
    fn seed(&self, _nar: &AnnouncedNar, _lease: &Lease, _chunks: &[ChunkId]) {}

    /// Finds a base that this node and one of `peers` have.
    fn find_delta_base(
        self: Arc<Self>,
        _nar: AnnouncedNar,
        _map: Arc<ChunkMap>,
        _peers: Vec<NodeId>,
    ) -> BoxFuture<'static, Option<DeltaDecoder>> {
        Box::pin(async { None })
    }

    /// Returns a subscription that signals when the result of `holders_of` may have changed.
    fn changes(&self) -> EventSubscription;
}

/// Looks up the holders of a NAR in the cluster's directory.
pub(crate) struct ClusterHolders {
    context: ClusterContext,
    queues: Arc<QueuePositions>,
    finder: Arc<PathFinder>,
    /// Decides which caches are entitled to a NAR's bytes, so that shared chunks cannot leak private data.
    provenance: Arc<NarProvenance>,
}

impl ClusterHolders {
    pub(crate) fn new(member: &Member, queues: Arc<QueuePositions>) -> Self {
        Self {
            context: member.context.clone(),
            queues,
            finder: Arc::clone(&member.finder),
            provenance: Arc::clone(&member.provenance),
        }
    }

    fn readable_bucket(&self) -> Option<&Arc<SharedBucket>> {
        let bucket = self.context.bucket.as_ref();
        bucket.filter(|bucket| bucket.is_worth_reading() && !bucket.is_index_deferred())
    }

    /// Returns a store path that has the NAR, from a peer's recent reply or from the directory. This blocks the thread.
    fn path_of(&self, nar: &AnnouncedNar) -> Option<StorePath> {
        match self.finder.nar_found_by_query(nar.cache, nar.nar) {
            Some(record) => Some(record.info.path.clone()),
            None => Some(self.context.view.nar_path(nar.cache, &nar.nar)?.info.path),
        }
    }

    /// Chooses the base for deltas, by the chunks that it shares with the new NAR. This blocks the thread.
    fn choose_base(
        &self,
        nar: &AnnouncedNar,
        map: &ChunkMap,
        peers: Vec<NodeId>,
    ) -> Option<BaseCandidate> {
        let candidates = find_candidates(&self.context, nar.cache, &self.path_of(nar)?, peers);
        let ClusterContext { local, view, .. } = &self.context;
        let has_nar = |peer, info: &PathInfo| view.holders(&info.nar_hash).contains(&peer);
        let chunk_ids: HashSet<ChunkId> = map.ids().into_iter().collect();
        let shared_chunks = |candidate: &BaseCandidate| {
            let Ok(Some(manifest)) = local.store.manifest(&candidate.info.nar_hash) else {
                return 0;
            };
            let chunks = manifest.chunks().iter();
            chunks.filter(|entry| chunk_ids.contains(&entry.id)).count()
        };
        choose_base(candidates, nar.nar_size, has_nar, shared_chunks)
    }
}

impl HolderLookup for ClusterHolders {
    fn holders_of(&self, nar: &AnnouncedNar) -> Vec<(NodeId, SourceTier)> {
        if self.context.network.is_dialing_on_demand() {
            // The first call keeps up to two connected holders from being dropped. The second dials for a spare.
            let holders = self.finder.holders_to_dial(&nar.nar).into_iter();
            let (connected, others) = holders.partition(|node| self.context.is_connected(node));
            self.context.network.request_connection(connected);
            self.context.network.request_connection(others);
        }
        let mut sources = self.context.source_tiers(&self.finder.holders(&nar.nar));
        demote_slow_holders(&self.context, &self.queues, &mut sources);
        if self.readable_bucket().is_some() {
            sources.push((BUCKET, SourceTier::Origin));
        }
        sources
    }

    /// Nodes that download the same NAR can share its chunks. A holder tells them of each other, but a far one does so
    /// too late, and the bucket cannot. So each queries the first peers of a ranking that all nodes compute alike.
    fn readers(&self, nar: &AnnouncedNar, holders: &[(NodeId, SourceTier)]) -> Vec<NodeId> {
        // With a bucket, a peer at any distance may save a download from it. Otherwise only local peers can beat the
        // nearest holder: wired ones if it is crowded, also wireless ones if it is far, and none if it is `Lan`.
        let farthest = match holders.iter().map(|(_, tier)| *tier).min() {
            _ if self.context.bucket.is_some() => SourceTier::Wan,
            Some(SourceTier::Crowded) => SourceTier::Lan,
            Some(nearest) if nearest.is_far() => SourceTier::Wireless,
            Some(_) | None => return Vec::new(),
        };
        let mut nodes = self.context.sources_within(farthest);
        self.context.view.retain_readers(&mut nodes, nar.cache); // Keeps those with read access.
        let ranked = rank(nar.nar.as_bytes(), nodes);
        ranked.into_iter().take(DOWNLOADERS_MAX).collect()
    }

    fn delegate(self: Arc<Self>, nar: AnnouncedNar) -> BoxFuture<'static, Option<NodeId>> {
        Box::pin(async move {
            if self.readable_bucket().is_some_and(|bucket| {
                bucket.is_indexed() && bucket.reachability() == Reachability::Reachable
            }) {
                return None;
            }
            let delegate = self.context.find_bucket_delegate(&nar).await;
            if delegate.is_none()
                && let Some(bucket) = &self.context.bucket
            {
                bucket.request_index();
            }
            delegate
        })
    }

    fn is_any_awaited(&self, nar: &AnnouncedNar, delegates: &BTreeSet<NodeId>) -> bool {
        if let Some(bucket) = &self.context.bucket
            && delegates.contains(&BUCKET)
            && bucket.reachability() == Reachability::Awaited
        {
            return true;
        }
        let mut nodes = self.finder.all_holders(&nar.nar);
        nodes.extend(delegates);
        self.context.is_any_awaited(&nodes)
    }

    fn probe(&self, node: NodeId) {
        if node != BUCKET {
            self.context.probe(&[node]);
        }
    }

    fn tier(&self, node: &NodeId) -> Option<SourceTier> {
        if *node == BUCKET {
            return self.context.bucket.as_ref().map(|_| SourceTier::Origin);
        }
        self.context.source_tier(node)
    }

    fn may_reuse(&self, nar: &AnnouncedNar) -> bool {
        self.provenance.may_reuse(nar)
    }

    fn may_reuse_all(&self) -> bool {
        self.provenance.is_all_public()
    }

    fn seed(&self, nar: &AnnouncedNar, lease: &Lease, chunks: &[ChunkId]) {
        if self.context.local.nix_store.is_shared()
            && let Some(cache) = self.context.local.caches.find_shared(&nar.cache)
            && let Some(path) = self.path_of(nar)
        {
            self.context.local.seed(&cache, &path, lease, chunks);
        }
    }

    fn find_delta_base(
        self: Arc<Self>,
        nar: AnnouncedNar,
        map: Arc<ChunkMap>,
        peers: Vec<NodeId>,
    ) -> BoxFuture<'static, Option<DeltaDecoder>> {
        Box::pin(async move {
            let local = Arc::clone(&self.context.local);
            let chosen = blocking(move || self.choose_base(&nar, &map, peers)).await?;
            DeltaDecoder::open(&local, chosen).await
        })
    }

    fn changes(&self) -> EventSubscription {
        self.context.events.subscribe(ClusterEvent::HoldersChanged)
    }
}

/// At most this many peers are queried in case they download the same NAR.
const DOWNLOADERS_MAX: usize = 32;
