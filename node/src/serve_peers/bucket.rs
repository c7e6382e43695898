//! Decides which NARs this node reads from the bucket for members without access to it.
//!
//! Requests to the bucket are billed, so a NAR is offered only for a while after a member has requested that. The
//! server in [`chunks`](super::chunks) then sends it as if it were stored, and checks each peer's rights. Nothing is
//! written to the disk, so the NAR may be larger than this node's store.
//!
//! A NAR is read 1 MiB at a time, which is slow from a far bucket.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::NodeId;
use attic_p2p::wire::ChunkedNarId;

use crate::bucket::SharedBucket;
use crate::caches::announced_nar::AnnouncedNar;
use crate::cluster::exchange::bucket::BucketChunkSource;
use crate::cluster::member::Member;
use crate::cluster::network::query::BucketServeRequest;
use crate::sys::expiring_map::ExpiringSet;
use crate::sys::task::blocking;

/// Remembers the NARs in the bucket that members have requested, so that the chunk server may read them.
pub(crate) struct BucketNarOffers {
    member: Arc<Member>,
    bucket: Arc<SharedBucket>,
    chunks: Arc<BucketChunkSource>,
    offered: ExpiringSet<ChunkedNarId>,
}

impl BucketNarOffers {
    pub(crate) fn new(member: &Arc<Member>, bucket: &Arc<SharedBucket>) -> Arc<Self> {
        let chunks = BucketChunkSource::new(Arc::clone(bucket), member.context.exchange.memory());
        Arc::new(Self {
            member: Arc::clone(member),
            bucket: Arc::clone(bucket),
            chunks: Arc::new(chunks),
            offered: ExpiringSet::new(OFFERED_FOR, OFFERED_MAX),
        })
    }

    /// Offers a NAR if the member may read it and the bucket can deliver it. Returns whether the NAR is offered now.
    pub(crate) async fn offer(self: &Arc<Self>, from: NodeId, request: BucketServeRequest) -> bool {
        let provider = Arc::clone(self);
        let Some(nar) = blocking(move || provider.find_readable_nar(from, request)).await else {
            return false;
        };
        let deadline = self.member.context.lookup_deadline();
        if !self.bucket.can_deliver(nar.manifest, deadline).await {
            return false;
        }
        self.offered.insert(nar.object());
        true
    }

    /// Returns the reader for a NAR that is offered. Each use extends the offer.
    pub(super) fn offered_source(&self, object: ChunkedNarId) -> Option<Arc<BucketChunkSource>> {
        if !self.offered.contains(&object) || !self.bucket.is_reachable() {
            return None;
        }
        self.offered.insert(object);
        Some(Arc::clone(&self.chunks))
    }

    /// Returns the NAR if the peer may read it. Knowing its hashes grants no access, because the bucket has the NARs of
    /// all caches. This blocks the thread.
    fn find_readable_nar(&self, peer: NodeId, request: BucketServeRequest) -> Option<AnnouncedNar> {
        let cache = request.cache;
        let view = &self.member.context.view;
        // A node that was out of touch for long may not know that the path has been removed.
        if !view.may_read(peer, cache) || view.may_have_missed_removals() {
            return None;
        }
        let object = ChunkedNarId {
            cache,
            nar: request.nar,
            manifest: request.manifest,
        };
        // Some member must have announced a path of this cache with this NAR and this manifest.
        let record = view.path_at(view.dots_of_object(cache, &object).pop()?)?;
        let nar = AnnouncedNar::of(&record);
        let was_just_removed = view.is_hidden(cache, record.info.path.hash());
        // A writer could announce the hashes of another cache's private NAR. `may_reuse` rules that out.
        (!was_just_removed && self.member.provenance.may_reuse(&nar)).then_some(nar)
    }
}

/// A peer whose offer has expired or was displaced repeats its request.
const OFFERED_FOR: Duration = Duration::from_secs(60);
const OFFERED_MAX: usize = 1 << 14;
