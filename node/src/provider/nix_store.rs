//! Offers this machine's Nix store to the members, and replies to their queries. An *offer* summarises the filters that
//! list the paths which a member may fetch. A NAR is sent in *pieces* of 512 KiB.

use std::collections::BTreeMap;
use std::convert::Infallible;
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
use crate::cluster::directory::events::{ClusterEvent, EventSubscription};
use crate::cluster::network::context::ClusterContext;
use crate::cluster::network::nix_store_query::{StoreQuery, StoreReply};
use crate::cluster::requests::nix_store_access::is_barred_from_stores;
use crate::exchange::Exchange;
use crate::local::Local;
use crate::local::base::NoBase;
use crate::nix_store::archive::piece_range;
use crate::nix_store::checks::{CheckLevel, CheckOutcome, VerifiedPath};
use crate::nix_store::filter::{FilterSummary, PathFilterSet};
use crate::nix_store::rules::OfferScope;
use crate::provider::deltas::DeltaEncoder;
use crate::provider::nix_store::compression::{LevelTuner, compress};
use crate::provider::nix_store::narinfos::{Grant, Narinfos, PathsRequest};
use crate::sys::clock::until_next_second;
use crate::sys::recent::{Recent, recent};
use crate::sys::task::{Tasks, blocking};
use crate::sys::worker::Worker;

mod compression;
mod narinfos;

/// A background worker that refreshes the node's view of this machine's Nix store.
pub(crate) struct StoreWatcher {
    local: Arc<Local>,
    /// While the store needs no refresh, as when it is not shared, this is the time of the last one.
    idle_since: Option<Instant>,
}

impl StoreWatcher {
    pub(crate) fn new(local: Arc<Local>) -> StoreWatcher {
        StoreWatcher {
            local,
            idle_since: None,
        }
    }
}

impl Worker for StoreWatcher {
    type Error = Infallible;

    fn name(&self) -> &'static str {
        "watcher of the local Nix store"
    }

    async fn step(&mut self) -> Result<Duration, Infallible> {
        let local = Arc::clone(&self.local);
        let is_idle = !self.local.nix_store.needs_refresh();
        if !is_idle
            || self
                .idle_since
                .is_none_or(|at| at.elapsed() >= REPEAT_AFTER)
        {
            blocking(move || local.nix_store.refresh(&local.caches)).await;
            self.idle_since = is_idle.then(Instant::now);
        }
        Ok(until_next_second())
    }
}

/// Replies to the members' queries for offers, narinfos and pieces. A slow reply becomes [`StoreReply::RetryLater`].
pub(crate) struct NixStoreProvider {
    local: Arc<Local>,
    context: ClusterContext,
    exchange: Exchange,
    narinfos: Arc<Narinfos>,
    paces: Mutex<Recent<NodeId, LevelTuner>>,
    deltas: Arc<DeltaEncoder>,
}

/// The offer that each connected member was last notified of, and when.
type Announced = BTreeMap<NodeId, (Vec<(OfferScope, FilterSummary)>, Instant)>;

/// Notifies the members whenever their offer changes. A node that offers nothing sends nothing.
pub(crate) struct OfferAnnouncer {
    provider: Arc<NixStoreProvider>,
    changes: EventSubscription,
    announced: Announced,
    requests: Tasks,
}

impl OfferAnnouncer {
    pub(crate) fn new(provider: &Arc<NixStoreProvider>) -> OfferAnnouncer {
        OfferAnnouncer {
            changes: provider
                .context
                .events
                .subscribe(ClusterEvent::OfferChanged),
            provider: Arc::clone(provider),
            announced: Announced::new(),
            requests: Tasks::default(),
        }
    }
}

impl Worker for OfferAnnouncer {
    type Error = Infallible;

    fn name(&self) -> &'static str {
        "announcer of the Nix store"
    }

    async fn step(&mut self) -> Result<Duration, Infallible> {
        if !self.announced.is_empty() || self.provider.local.nix_store.is_shared() {
            let before = std::mem::take(&mut self.announced);
            self.announced = self
                .provider
                .announce_changes(before, &mut self.requests)
                .await;
        }
        Ok(until_next_second())
    }

    async fn woken(&mut self) {
        self.changes.next().await;
    }
}

#[derive(Clone, Copy)]
struct PieceRequest {
    grant: Grant,
    nar: NarHash,
    number: u64,
    check: CheckLevel,
    offer: Option<DeltaOffer>,
    takes_any_region: bool,
}

/// A piece that was read for a member.
struct Piece {
    member: NodeId,
    plain: Bytes,
    passed: CheckLevel,
    is_of_small_nar: bool,
    /// The region of the offered base that has the same files.
    region: Option<BaseRegion>,
}

impl NixStoreProvider {
    pub(crate) fn new(
        local: Arc<Local>,
        context: ClusterContext,
        exchange: Exchange,
        deltas: Arc<DeltaEncoder>,
    ) -> NixStoreProvider {
        NixStoreProvider {
            narinfos: Arc::new(Narinfos::new(context.clone())),
            local,
            context,
            exchange,
            paces: Mutex::new(recent(Duration::from_secs(3600), 256)),
            deltas,
        }
    }

    async fn announce_changes(
        self: &Arc<Self>,
        mut before: Announced,
        requests: &mut Tasks,
    ) -> Announced {
        let provider = Arc::clone(self);
        let offers = blocking(move || {
            provider
                .context
                .network
                .peers()
                .into_iter()
                .map(|peer| (provider.summaries(peer.node), peer))
                .collect::<Vec<_>>()
        });
        let mut announced = Announced::new();
        for (offer, peer) in offers.await {
            let is_fresh = |at: Instant| at > peer.since && at.elapsed() < REPEAT_AFTER;
            let at = match before.remove(&peer.node) {
                None if offer.is_empty() => continue,
                Some((known, at)) if known == offer && is_fresh(at) => at,
                Some(_) | None => {
                    let context = self.context.clone();
                    requests.spawn(async move {
                        drop(context.call(peer.node, StoreQuery::Changed).await);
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

    pub(crate) async fn respond(self: &Arc<Self>, from: NodeId, query: StoreQuery) -> StoreReply {
        match query {
            StoreQuery::Nar {
                cache,
                hash,
                nar,
                piece,
                base,
                check,
                takes_any_region,
            } => {
                let request = PieceRequest {
                    grant: (from, cache, hash),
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
            StoreQuery::Paths { cache, hashes } => {
                let reply = self.narinfos.reply(PathsRequest {
                    member: from,
                    cache,
                    hashes,
                });
                or_later(reply).await
            }
            StoreQuery::Hash { cache, hash, nar } => {
                let provider = Arc::clone(self);
                let reply = blocking(move || {
                    match provider.open((from, cache, hash), nar, CheckLevel::Hash) {
                        Ok(_) => StoreReply::Intact,
                        Err(reply) => reply,
                    }
                });
                or_later(reply).await
            }
            query => {
                let provider = Arc::clone(self);
                blocking(move || {
                    provider
                        .read(from, query)
                        .unwrap_or(StoreReply::Unavailable)
                })
                .await
            }
        }
    }

    async fn send_piece(self: &Arc<Self>, member: NodeId, request: PieceRequest) -> StoreReply {
        let prepare = or_later(self.piece_reply(request));
        let frame_len = |reply: &StoreReply| reply.frame().map_or(0, |frame| frame.len() as u64);
        let admitted = self.exchange.uploads().admit(prepare, frame_len).await;
        let reply = admitted.unwrap_or(StoreReply::RetryLater);
        if let Some(frame) = reply.frame() {
            self.exchange.traffic().sent(member, frame.len() as u64);
            if let Ok(Some(plain_len)) = zstd::zstd_safe::get_frame_content_size(frame) {
                self.local.metrics.nix_store.served_bytes.inc_by(plain_len);
            }
        }
        reply
    }

    async fn piece_reply(self: &Arc<Self>, request: PieceRequest) -> StoreReply {
        let provider = Arc::clone(self);
        let Some(mut offer) = request.offer else {
            let asked_at = Instant::now();
            return blocking(move || match provider.read_piece(&request) {
                Ok(piece) => provider.compressed(piece, asked_at),
                Err(reply) => reply,
            })
            .await;
        };
        let piece = match blocking(move || provider.read_piece(&request)).await {
            Ok(piece) => piece,
            Err(reply) => return reply,
        };
        let (_, cache, _) = request.grant;
        offer.region = piece.region.unwrap_or(offer.region);
        let plain = piece.plain.clone();
        let delta = Arc::clone(&self.deltas).encode(cache, offer, plain.len(), move || Some(plain));
        match delta.await {
            Ok(Some(delta)) => match piece.region {
                Some(region) => StoreReply::RegionDelta(region, delta),
                None => StoreReply::Delta(delta),
            },
            Err(NoBase::Later) => StoreReply::RetryLater,
            Ok(None) | Err(NoBase::Unusable) => {
                let provider = Arc::clone(self);
                let asked_at = Instant::now();
                blocking(move || provider.compressed(piece, asked_at)).await
            }
        }
    }

    /// Checks that the member may have the NAR and that it passes `check`. The error is the reply. This blocks.
    fn open(
        &self,
        grant: Grant,
        nar: NarHash,
        check: CheckLevel,
    ) -> Result<Arc<VerifiedPath>, StoreReply> {
        let info = self.narinfos.granted(grant);
        let Some(info) = info.filter(|info| info.nar_hash == nar) else {
            return Err(StoreReply::Unavailable);
        };
        match self.local.nix_store.check(&info, check) {
            CheckOutcome::Passed(checked) => Ok(checked),
            CheckOutcome::Busy => Err(StoreReply::RetryLater),
            CheckOutcome::Unusable => Err(StoreReply::Unavailable),
        }
    }

    /// Reads a piece from the Nix store. The error is the reply to send. This blocks on the disk.
    fn read_piece(&self, request: &PieceRequest) -> Result<Piece, StoreReply> {
        let checked = self.open(request.grant, request.nar, request.check)?;
        let (member, cache, _) = request.grant;
        let mut region = None;
        if request.takes_any_region
            && let Some(offer) = request.offer
        {
            match self.deltas.open((member, cache, offer.base)) {
                Ok(base) => region = base.piece_region(&checked, request.number),
                Err(NoBase::Later) => return Err(StoreReply::RetryLater),
                Err(NoBase::Unusable) => {}
            }
        }
        let plain = self.local.nix_store.read_piece(&checked, request.number);
        Ok(Piece {
            member,
            plain: plain.ok_or(StoreReply::Unavailable)?.into(),
            passed: checked.passed_level(),
            is_of_small_nar: checked.info.nar_size <= SMALL_LEN_MAX,
            region,
        })
    }

    /// Compresses a piece at the level that suits the member's link, and returns the reply. This blocks the thread.
    fn compressed(&self, piece: Piece, asked_at: Instant) -> StoreReply {
        let is_slow = self.exchange.is_slow(&piece.member);
        let first = if is_slow {
            LevelTuner::for_slow_link(asked_at)
        } else {
            LevelTuner::new(asked_at)
        };
        let pace_now = |paces: &Recent<NodeId, LevelTuner>| {
            let known = paces.find(&piece.member, Instant::now());
            known.copied().unwrap_or(first)
        };
        let mut level = pace_now(&self.paces.lock()).level();
        if piece.is_of_small_nar && !is_slow {
            level = level.min(1);
        }
        let Ok(frame) = compress(&piece.plain, level) else {
            return StoreReply::Unavailable;
        };
        let mut paces = self.paces.lock();
        let mut pace = pace_now(&paces);
        let now = Instant::now();
        pace.prepared(asked_at, now);
        paces.keep(piece.member, pace, 1, now);
        match piece.passed {
            CheckLevel::Size => StoreReply::Unhashed(frame.into()),
            CheckLevel::Hash => StoreReply::Bytes(frame.into()),
        }
    }

    /// Replies to the queries that never get [`StoreReply::RetryLater`]. This blocks the thread.
    fn read(&self, from: NodeId, query: StoreQuery) -> Option<StoreReply> {
        Some(match query {
            StoreQuery::Changed
            | StoreQuery::Hash { .. }
            | StoreQuery::Nar { .. }
            | StoreQuery::Paths { .. } => StoreReply::Unavailable,
            StoreQuery::Explain { cache, hash } => {
                StoreReply::Explanation(self.explain(from, cache, hash))
            }
            StoreQuery::Offer => StoreReply::Offer(self.summaries(from)),
            StoreQuery::Filter { name, piece } => {
                let sets = self.sets_for(from);
                let filter = sets.iter().find_map(|(_, set)| set.filter(&name))?;
                let range = piece_range(piece, filter.len() as u64);
                StoreReply::Bytes(filter.slice(range.start as usize..range.end as usize))
            }
            StoreQuery::Path { cache, hash } => {
                let info = self.narinfos.granted((from, cache, hash))?;
                StoreReply::Bytes(serde_json::to_vec(&*info).ok()?.into())
            }
        })
    }

    fn explain(&self, member: NodeId, id: CacheId, hash: StorePathHash) -> PathOfferStatus {
        let local = &self.local;
        if !local.nix_store.is_shared() {
            return PathOfferStatus::NotShared;
        }
        if is_barred_from_stores(&self.context.view, id, &hash) {
            return PathOfferStatus::default();
        }
        let may_know = !self.context.audience((id, hash), vec![member]).is_empty();
        if !may_know {
            return PathOfferStatus::default();
        }
        local
            .caches
            .find_shared(&id)
            .map(|cache| local.nix_store.explain_offer(&local.caches, &cache, &hash))
            .filter(|offer| *offer != PathOfferStatus::Excluded)
            .unwrap_or_default()
    }

    fn summaries(&self, member: NodeId) -> Vec<(OfferScope, FilterSummary)> {
        self.sets_for(member)
            .into_iter()
            .map(|(scope, set)| (scope, set.summary().clone()))
            .collect()
    }

    fn sets_for(&self, member: NodeId) -> Vec<(OfferScope, PathFilterSet)> {
        let inventory = self.local.nix_store.inventory();
        let visible = inventory.sets().filter(|(scope, _)| match scope {
            OfferScope::AllMembers => true,
            OfferScope::ReadersOf(cache) => self.context.view.may_read(member, *cache),
        });
        visible.map(|(scope, set)| (scope, set.clone())).collect()
    }
}

/// Replies `Later` if `reply` takes long. The work continues on its thread, and the member sees that this node is up.
async fn or_later(reply: impl Future<Output = StoreReply>) -> StoreReply {
    timeout(ANSWER_WITHIN, reply)
        .await
        .unwrap_or(StoreReply::RetryLater)
}

/// An unchanged offer is announced again after this time, in case a notification was lost.
const REPEAT_AFTER: Duration = Duration::from_secs(30);
const ANSWER_WITHIN: Duration = Duration::from_millis(250);
/// On a fast link, small NARs wait for round trips rather than for the link.
const SMALL_LEN_MAX: u64 = 2 << 20;
