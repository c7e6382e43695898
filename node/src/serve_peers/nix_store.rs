//! Lets other members fetch from this machine's Nix store. The offer to a member lists the hash and recent changes of
//! each filter that it may see. A NAR is sent in pieces, either compressed or as deltas.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::provider::DeltaOffer;
use attic_store::delta::BaseRegion;
use attic_store::{NarHash, StorePathHash};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::api::diagnosis::PathOfferStatus;
use crate::cluster::context::ClusterContext;
use crate::cluster::network::nix_store_query::{NixStoreQuery, NixStoreReply};
use crate::directory::events::{ClusterEvent, EventSubscription};
use crate::local_node::LocalNode;
use crate::local_node::delta_base::BaseError;
use crate::nix_store::archive::piece_range;
use crate::nix_store::checks::{CheckLevel, CheckOutcome, CheckedPath};
use crate::nix_store::filter::{ApproximatePathSet, FilterSummary};
use crate::nix_store::rules::OfferScope;
use crate::serve_peers::deltas::DeltaEncoder;
use crate::serve_peers::nix_store::compression::{ZstdLevelTuner, compress};
use crate::serve_peers::nix_store::narinfos::{NarinfoResponder, NarinfosRequest, PathAccessKey};
use crate::sys::clock::until_next_second;
use crate::sys::expiring_map::{ExpiringMap, expiring_map};
use crate::sys::task::{TaskSet, blocking};
use crate::sys::worker::Worker;

mod compression;
mod narinfos;

/// A background worker that refreshes the node's view of this machine's Nix store.
pub(crate) struct NixStoreWatcher {
    local: Arc<LocalNode>,
    /// The time of the last refresh while `needs_refresh` is false. The store is then refreshed every `REPEAT_AFTER`.
    idle_since: Option<Instant>,
}

impl NixStoreWatcher {
    pub(crate) fn new(local: Arc<LocalNode>) -> Self {
        Self {
            local,
            idle_since: None,
        }
    }
}

impl Worker for NixStoreWatcher {
    type Error = !;

    fn name(&self) -> &'static str {
        "watcher of the local Nix store"
    }

    async fn step(&mut self) -> Result<Duration, !> {
        let local = Arc::clone(&self.local);
        let is_idle = !self.local.nix_store.needs_refresh();
        let is_due = |at: Instant| at.elapsed() >= REPEAT_AFTER;
        if !is_idle || local.nix_store.is_database_open() || self.idle_since.is_none_or(is_due) {
            blocking(move || local.nix_store.refresh(&local.caches)).await;
            self.idle_since = is_idle.then(Instant::now);
        }
        Ok(until_next_second())
    }
}

/// Replies to the members' queries for offers, narinfos and pieces. A slow reply becomes [`NixStoreReply::RetryLater`].
pub(crate) struct NixStoreProvider {
    context: ClusterContext,
    narinfos: Arc<NarinfoResponder>,
    level_tuners: Mutex<ExpiringMap<NodeId, ZstdLevelTuner>>,
    deltas: Arc<DeltaEncoder>,
}

/// The offer that each connected member was last notified of, and when.
type AnnouncedOffers = BTreeMap<NodeId, (Vec<(OfferScope, FilterSummary)>, Instant)>;

/// Notifies the members whenever their offer changes. A node that offers nothing sends nothing.
pub(crate) struct OfferAnnouncer {
    provider: Arc<NixStoreProvider>,
    changes: EventSubscription,
    announced: AnnouncedOffers,
    requests: TaskSet,
}

impl OfferAnnouncer {
    pub(crate) fn new(provider: &Arc<NixStoreProvider>) -> Self {
        let events = &provider.context.events;
        Self {
            changes: events.subscribe(ClusterEvent::OfferChanged),
            provider: Arc::clone(provider),
            announced: AnnouncedOffers::new(),
            requests: TaskSet::default(),
        }
    }
}

impl Worker for OfferAnnouncer {
    type Error = !;

    fn name(&self) -> &'static str {
        "announcer of the Nix store"
    }

    async fn step(&mut self) -> Result<Duration, !> {
        if !self.announced.is_empty() || self.provider.context.local.nix_store.is_shared() {
            let before = std::mem::take(&mut self.announced);
            let announcing = self.provider.announce_changes(before, &mut self.requests);
            self.announced = announcing.await;
        }
        Ok(until_next_second())
    }

    async fn woken(&mut self) {
        self.changes.next().await;
    }
}

#[derive(Clone, Copy)]
struct PieceRequest {
    access_key: PathAccessKey,
    nar: NarHash,
    number: u64,
    /// Whether the path must be hashed first, or a check of its size is enough because the member verifies the NAR.
    check: CheckLevel,
    /// The member's proposal of a base and region for a delta. With `takes_any_region`, this node may pick the region.
    offer: Option<DeltaOffer>,
    takes_any_region: bool,
}

struct PlainPiece {
    member: NodeId,
    plain: Bytes,
    passed_check: CheckLevel,
    /// The region of the base that has the same files, if this node has picked one. The reply must then name it.
    region: Option<BaseRegion>,
}

impl NixStoreProvider {
    pub(crate) fn new(context: ClusterContext, deltas: Arc<DeltaEncoder>) -> Self {
        Self {
            narinfos: Arc::new(NarinfoResponder::new(context.clone())),
            context,
            // The zstd level of each of up to 256 members is remembered for an hour.
            level_tuners: Mutex::new(expiring_map(Duration::from_hours(1), 256)),
            deltas,
        }
    }

    /// Notifies each member whose offer has changed, who has reconnected, or who was last notified long ago.
    async fn announce_changes(
        self: &Arc<Self>,
        mut before: AnnouncedOffers,
        requests: &mut TaskSet,
    ) -> AnnouncedOffers {
        let provider = Arc::clone(self);
        let offers = blocking(move || {
            let peers = provider.context.network.peers().into_iter();
            let offers = peers.map(|peer| (provider.offer_for(peer.node), peer));
            offers.collect::<Vec<_>>()
        });
        let mut announced = AnnouncedOffers::new();
        for (offer, peer) in offers.await {
            let is_fresh = |at: Instant| at > peer.since && at.elapsed() < REPEAT_AFTER;
            let at = match before.remove(&peer.node) {
                None if offer.is_empty() => continue,
                Some((known, at)) if known == offer && is_fresh(at) => at,
                Some(_) | None => {
                    let context = self.context.clone();
                    requests.spawn(async move {
                        drop(context.call(peer.node, NixStoreQuery::Changed).await);
                    });
                    Instant::now()
                }
            };
            if !offer.is_empty() {
                announced.insert(peer.node, (offer, at));
            }
        }
        announced
    }

    pub(crate) async fn respond(
        self: &Arc<Self>,
        from: NodeId,
        query: NixStoreQuery,
    ) -> NixStoreReply {
        match query {
            NixStoreQuery::Nar {
                cache,
                hash,
                nar,
                piece,
                base,
                check,
                takes_any_region,
            } => {
                let request = PieceRequest {
                    access_key: (from, cache, hash),
                    nar,
                    number: piece,
                    check,
                    takes_any_region,
                    offer: base.map(|(base, region)| DeltaOffer {
                        peer: from,
                        base,
                        region,
                    }),
                };
                self.send_piece(from, request).await
            }
            NixStoreQuery::Paths { cache, hashes } => {
                let reply = self.narinfos.reply(NarinfosRequest {
                    member: from,
                    cache,
                    hashes,
                });
                reply_or_postpone(reply).await
            }
            NixStoreQuery::Hash { cache, hash, nar } => {
                let provider = Arc::clone(self);
                let reply = blocking(move || {
                    match provider.open((from, cache, hash), nar, CheckLevel::Hash) {
                        Ok(_) => NixStoreReply::Intact,
                        Err(reply) => reply,
                    }
                });
                reply_or_postpone(reply).await
            }
            query => {
                let provider = Arc::clone(self);
                let reply = blocking(move || provider.direct_reply(from, query)).await;
                reply.unwrap_or(NixStoreReply::Unavailable)
            }
        }
    }

    /// Prepares a piece, waits for the upload rate limit, and counts the bytes. A long wait becomes `RetryLater`.
    async fn send_piece(self: &Arc<Self>, member: NodeId, request: PieceRequest) -> NixStoreReply {
        let prepare = reply_or_postpone(self.piece_reply(request));
        let frame_len = |reply: &NixStoreReply| reply.frame().map_or(0, |frame| frame.len() as u64);
        let ClusterContext {
            local, exchange, ..
        } = &self.context;
        let admitted = exchange.uploads().admit(prepare, frame_len).await;
        let reply = admitted.unwrap_or(NixStoreReply::RetryLater);
        if let Some(frame) = reply.frame() {
            exchange.traffic().add_sent(member, frame.len() as u64);
            if let Ok(Some(plain_len)) = zstd::zstd_safe::get_frame_content_size(frame) {
                local.metrics.nix_store.served_bytes.inc_by(plain_len);
            }
        }
        reply
    }

    /// Sends a delta if the member has proposed a usable base and the encoder yields one. Otherwise it compresses.
    async fn piece_reply(self: &Arc<Self>, request: PieceRequest) -> NixStoreReply {
        let provider = Arc::clone(self);
        let Some(mut proposal) = request.offer else {
            let requested_at = Instant::now();
            return blocking(move || match provider.read_piece(&request) {
                Ok(piece) => provider.compress_piece(piece, requested_at),
                Err(reply) => reply,
            })
            .await;
        };
        let piece = match blocking(move || provider.read_piece(&request)).await {
            Ok(piece) => piece,
            Err(reply) => return reply,
        };
        let (_, cache, _) = request.access_key;
        proposal.region = piece.region.unwrap_or(proposal.region);
        let plain = piece.plain.clone();
        let delta =
            Arc::clone(&self.deltas).encode(cache, proposal, plain.len(), move || Some(plain));
        match delta.await {
            Ok(Some(delta)) => match piece.region {
                Some(region) => NixStoreReply::RegionDelta(region, delta),
                None => NixStoreReply::Delta(delta),
            },
            Err(BaseError::Busy) => NixStoreReply::RetryLater,
            Ok(None) | Err(BaseError::Unusable) => {
                let provider = Arc::clone(self);
                let requested_at = Instant::now();
                blocking(move || provider.compress_piece(piece, requested_at)).await
            }
        }
    }

    /// Checks that the member may have the NAR and that it passes `check`. The error is the reply. This blocks.
    fn open(
        &self,
        access_key: PathAccessKey,
        nar: NarHash,
        check: CheckLevel,
    ) -> Result<Arc<CheckedPath>, NixStoreReply> {
        let info = self.narinfos.find_allowed(access_key);
        let Some(info) = info.filter(|info| info.nar_hash == nar) else {
            return Err(NixStoreReply::Unavailable);
        };
        match self.context.local.nix_store.check(&info, check) {
            CheckOutcome::Passed(checked) => Ok(checked),
            CheckOutcome::Busy => Err(NixStoreReply::RetryLater),
            CheckOutcome::Unusable => Err(NixStoreReply::Unavailable),
        }
    }

    /// Reads a piece from the Nix store. The error is the reply to send. This blocks on the disk.
    fn read_piece(&self, request: &PieceRequest) -> Result<PlainPiece, NixStoreReply> {
        let checked = self.open(request.access_key, request.nar, request.check)?;
        let (member, cache, _) = request.access_key;
        let mut region = None;
        if request.takes_any_region
            && let Some(proposal) = request.offer
        {
            match self.deltas.open((member, cache, proposal.base)) {
                Ok(base) => region = base.piece_region(&checked, request.number),
                Err(BaseError::Busy) => return Err(NixStoreReply::RetryLater),
                Err(BaseError::Unusable) => {}
            }
        }
        let local = &self.context.local;
        let plain = local.nix_store.read_piece(&checked, request.number);
        Ok(PlainPiece {
            member,
            plain: plain.ok_or(NixStoreReply::Unavailable)?.into(),
            passed_check: checked.passed_level(),
            region,
        })
    }

    /// Compresses a piece at the level that suits the member's link, and returns the reply. This blocks the thread.
    fn compress_piece(&self, piece: PlainPiece, requested_at: Instant) -> NixStoreReply {
        let initial_tuner = if self.context.exchange.is_slow(&piece.member) {
            ZstdLevelTuner::for_slow_link(requested_at)
        } else {
            ZstdLevelTuner::new(requested_at)
        };
        let current_tuner = |level_tuners: &ExpiringMap<NodeId, ZstdLevelTuner>| {
            let known = level_tuners.find(&piece.member, Instant::now());
            known.unwrap_or(&initial_tuner).clone()
        };
        let level = current_tuner(&self.level_tuners.lock()).level();
        let Ok(frame) = compress(&piece.plain, level) else {
            return NixStoreReply::Unavailable;
        };
        // The tuner is read again, because other pieces may have updated it while this one was being compressed.
        let mut level_tuners = self.level_tuners.lock();
        let mut tuner = current_tuner(&level_tuners);
        let now = Instant::now();
        tuner.record_piece(requested_at, now);
        level_tuners.insert(piece.member, tuner, 1, now);
        match piece.passed_check {
            CheckLevel::Size => NixStoreReply::Unhashed(frame.into()),
            CheckLevel::Hash => NixStoreReply::Bytes(frame.into()),
        }
    }

    /// Replies to the queries that never get [`NixStoreReply::RetryLater`]. This blocks the thread. `Changed` is a
    /// notification whose reply is ignored, and `respond` handles `Hash`, `Nar` and `Paths` itself.
    fn direct_reply(&self, from: NodeId, query: NixStoreQuery) -> Option<NixStoreReply> {
        Some(match query {
            NixStoreQuery::Changed
            | NixStoreQuery::Hash { .. }
            | NixStoreQuery::Nar { .. }
            | NixStoreQuery::Paths { .. } => NixStoreReply::Unavailable,
            NixStoreQuery::Explain { cache, hash } => {
                NixStoreReply::Explanation(self.explain(from, cache, hash))
            }
            NixStoreQuery::Offer => NixStoreReply::Offer(self.offer_for(from)),
            NixStoreQuery::Filter { name, piece } => {
                let sets = self.sets_for(from);
                let filter = sets.iter().find_map(|(_, set)| set.filter(&name))?;
                let range = piece_range(piece, filter.len() as u64);
                NixStoreReply::Bytes(filter.slice(range.start as usize..range.end as usize))
            }
            NixStoreQuery::Path { cache, hash } => {
                let info = self.narinfos.find_allowed((from, cache, hash))?;
                NixStoreReply::Bytes(serde_json::to_vec(&*info).ok()?.into())
            }
        })
    }

    /// Says why a path is offered or not. A path that is private, excluded, removed or quarantined is reported as
    /// absent, which is the default, so that the reply does not reveal it.
    fn explain(&self, member: NodeId, id: CacheId, hash: StorePathHash) -> PathOfferStatus {
        let local = &self.context.local;
        if !local.nix_store.is_shared() {
            return PathOfferStatus::NotShared;
        }
        let may_know = || !self.context.audience((id, hash), vec![member]).is_empty();
        if self.context.view.is_barred_from_stores(id, &hash) || !may_know() {
            return PathOfferStatus::default();
        }
        local
            .caches
            .find_shared(&id)
            .map(|cache| local.nix_store.explain_offer(&local.caches, &cache, &hash))
            .filter(|offer| *offer != PathOfferStatus::Excluded)
            .unwrap_or_default()
    }

    fn offer_for(&self, member: NodeId) -> Vec<(OfferScope, FilterSummary)> {
        let sets = self.sets_for(member).into_iter();
        let summaries = sets.map(|(scope, set)| (scope, set.summary().clone()));
        summaries.collect()
    }

    fn sets_for(&self, member: NodeId) -> Vec<(OfferScope, ApproximatePathSet)> {
        let inventory = self.context.local.nix_store.inventory();
        let visible = inventory.sets().filter(|(scope, _)| match scope {
            OfferScope::AllMembers => true,
            OfferScope::ReadersOf(cache) => self.context.view.may_read(member, *cache),
        });
        visible.map(|(scope, set)| (scope, set.clone())).collect()
    }
}

/// Replies `RetryLater` if `reply` is slow. The work continues on its thread, and the member sees that this node is up.
async fn reply_or_postpone(reply: impl Future<Output = NixStoreReply>) -> NixStoreReply {
    timeout(REPLY_WITHIN, reply)
        .await
        .unwrap_or(NixStoreReply::RetryLater)
}

/// An unchanged offer is announced again after this time, in case a notification was lost.
const REPEAT_AFTER: Duration = Duration::from_secs(30);
const REPLY_WITHIN: Duration = Duration::from_millis(250);
