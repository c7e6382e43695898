//! Offers this machine's Nix store to the members, and answers their queries.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::ids::{CacheId, NodeId};
use attic_store::{PathInfo, StorePathHash};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::api::diagnosis::StoreOffer;
use crate::cluster::events::ClusterEvent;
use crate::cluster::peers::Peers;
use crate::cluster::store_query::{StoreQuery, StoreReply};
use crate::cluster::store_request::{is_removed, send_store_query};
use crate::exchange::Exchange;
use crate::local::Local;
use crate::nix_store::archive::piece_range;
use crate::nix_store::checked::Outcome;
use crate::nix_store::filter::{PathSet, Summary};
use crate::nix_store::rules::Scope;
use crate::provider::nix_store::compression::{LinkRate, compress};
use crate::sys::clock::until_next_second;
use crate::sys::recent::{Recent, recent};
use crate::sys::task::{Tasks, blocking};
use crate::sys::worker::Worker;

mod compression;

/// Follows the changes of the Nix store.
pub(crate) struct StoreWatcher {
    local: Arc<Local>,
    /// Set while the store is not shared: when it was last looked at.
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
    const NAME: &'static str = "Nix store watcher";
    type Error = Infallible;

    async fn step(&mut self) -> Result<Duration, Infallible> {
        let (local, is_idle) = (Arc::clone(&self.local), !self.local.nix_store.is_wanted());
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

/// The owner's side of store sharing.
pub(crate) struct NixStoreProvider {
    local: Arc<Local>,
    peers: Peers,
    exchange: Exchange,
    /// Paths that members were allowed a moment ago. Saves a query and a signature check per piece.
    grants: Mutex<Recent<Grant, Arc<PathInfo>>>,
    links: Mutex<Recent<NodeId, LinkRate>>,
}

type Grant = (NodeId, CacheId, StorePathHash);
/// The offer that each connected member was last notified of, and when.
type Announced = BTreeMap<NodeId, (Vec<(Scope, Summary)>, Instant)>;

impl NixStoreProvider {
    pub(crate) fn new(local: Arc<Local>, peers: Peers, exchange: Exchange) -> NixStoreProvider {
        NixStoreProvider {
            local,
            peers,
            exchange,
            grants: Mutex::new(recent(Duration::from_secs(1), 256)),
            links: Mutex::new(recent(Duration::from_secs(3600), 256)),
        }
    }

    /// Notifies the members whenever their offer changes. A node that offers nothing sends nothing.
    pub(crate) async fn announce(self: Arc<Self>) {
        let mut changes = self.peers.events.subscribe(ClusterEvent::OfferChanged);
        let (mut announced, mut requests) = (Announced::new(), Tasks::default());
        loop {
            if !announced.is_empty() || self.local.nix_store.is_on() {
                announced = self.announce_changes(announced, &mut requests).await;
            }
            let _ = timeout(until_next_second(), changes.next()).await;
        }
    }

    async fn announce_changes(
        self: &Arc<Self>,
        mut before: Announced,
        requests: &mut Tasks,
    ) -> Announced {
        let provider = Arc::clone(self);
        let offers = blocking(move || {
            let peers = provider.peers.network.peers().into_iter();
            Vec::from_iter(peers.map(|peer| (provider.summaries(peer.node), peer)))
        });
        let mut announced = Announced::new();
        for (offer, peer) in offers.await {
            let is_fresh = |at: Instant| at > peer.since && at.elapsed() < REPEAT_AFTER;
            let at = match before.remove(&peer.node) {
                None if offer.is_empty() => continue,
                Some((known, at)) if known == offer && is_fresh(at) => at,
                Some(_) | None => {
                    let network = self.peers.network.clone();
                    requests.spawn(async move {
                        drop(send_store_query(&network, peer.node, StoreQuery::Changed).await);
                    });
                    Instant::now()
                }
            };
            announced.extend((!offer.is_empty()).then_some((peer.node, (offer, at))));
        }
        announced
    }

    pub(crate) async fn respond(self: &Arc<Self>, from: NodeId, query: StoreQuery) -> StoreReply {
        let limit = self.exchange.upload_limit();
        let is_nar = matches!(query, StoreQuery::Nar { .. });
        if is_nar && limit.backlog() > ANSWER_WITHIN {
            return StoreReply::Later;
        }
        let provider = Arc::clone(self);
        let read = blocking(move || provider.read(from, query).unwrap_or(StoreReply::Nothing));
        if !is_nar {
            return read.await;
        }
        // A long check goes on in its thread, while the member sees that this node is awake.
        let Ok(reply) = timeout(ANSWER_WITHIN, read).await else {
            return StoreReply::Later;
        };
        if let StoreReply::Bytes(frame) = &reply {
            if limit.backlog() > ANSWER_WITHIN {
                return StoreReply::Later;
            }
            limit.wait(frame.len() as u64).await;
            self.exchange.traffic().sent(from, frame.len() as u64);
            self.note_sent(from, frame.len() as u64);
            if let Ok(Some(plain_len)) = zstd::zstd_safe::get_frame_content_size(frame) {
                self.local.metrics.nix_store.served_bytes.inc_by(plain_len);
            }
        }
        reply
    }

    fn note_sent(&self, member: NodeId, bytes: u64) {
        let mut links = self.links.lock();
        let now = Instant::now();
        let mut link = links
            .find(&member, now)
            .copied()
            .unwrap_or(LinkRate::new(now));
        link.sent(bytes, now);
        links.keep(member, link, 1, now);
    }

    fn level(&self, member: NodeId, info: &PathInfo) -> i32 {
        let (links, now) = (self.links.lock(), Instant::now());
        let level = links
            .find(&member, now)
            .unwrap_or(&LinkRate::new(now))
            .level();
        if info.nar_size > SMALL_LEN_MAX {
            level
        } else {
            level.min(1)
        }
    }

    fn read(&self, from: NodeId, query: StoreQuery) -> Option<StoreReply> {
        Some(match query {
            StoreQuery::Changed => StoreReply::Nothing,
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
                let info = self.granted_path((from, cache, hash))?;
                StoreReply::Bytes(serde_json::to_vec(&*info).ok()?.into())
            }
            StoreQuery::Nar {
                cache,
                hash,
                nar,
                piece,
            } => {
                let info = self.granted_path((from, cache, hash))?;
                let is_same = info.nar_hash == nar;
                let level = self.level(from, &info);
                is_same.then(|| read_piece(&self.local, &info, piece, level))??
            }
        })
    }

    fn explain(&self, member: NodeId, id: CacheId, hash: StorePathHash) -> StoreOffer {
        let local = &self.local;
        if !local.nix_store.is_on() {
            return StoreOffer::NotShared;
        }
        if is_removed(&self.peers.view, id, &hash) {
            return StoreOffer::default();
        }
        let may_know = !self.peers.audience((id, hash), vec![member]).is_empty();
        let cache = local.caches.find_shared(&id).filter(|_| may_know);
        let offer = cache.map(|cache| local.nix_store.explain(&local.caches, &cache, &hash));
        offer
            .filter(|it| *it != StoreOffer::Excluded)
            .unwrap_or_default()
    }

    fn granted_path(&self, grant @ (member, id, hash): Grant) -> Option<Arc<PathInfo>> {
        let local = &self.local;
        let now = local.nix_store.is_on().then(Instant::now)?;
        if let Some(info) = self.grants.lock().find(&grant, now) {
            return Some(Arc::clone(info));
        }
        if is_removed(&self.peers.view, id, &hash) {
            return None;
        }
        // The member must be able to read this cache, and each private one that has the path.
        self.peers.audience((id, hash), vec![member]).pop()?;
        let cache = local.caches.find_shared(&id)?;
        let info = Arc::new(local.nix_store.offered(&local.caches, &cache, &hash)?);
        self.grants.lock().keep(grant, Arc::clone(&info), 1, now);
        Some(info)
    }

    fn summaries(&self, member: NodeId) -> Vec<(Scope, Summary)> {
        let summary = |(scope, set): (_, PathSet)| (scope, set.summary().clone());
        self.sets_for(member).into_iter().map(summary).collect()
    }

    fn sets_for(&self, member: NodeId) -> Vec<(Scope, PathSet)> {
        let inventory = self.local.nix_store.inventory();
        let visible = inventory.sets().filter(|(scope, _)| match scope {
            Scope::AllMembers => true,
            Scope::ReadersOf(cache) => self.peers.view.may_read(member, *cache),
        });
        visible.map(|(scope, set)| (scope, set.clone())).collect()
    }
}

fn read_piece(local: &Local, info: &PathInfo, piece: u64, level: i32) -> Option<StoreReply> {
    match local.nix_store.check(info) {
        Outcome::Unusable => None,
        Outcome::Later => Some(StoreReply::Later),
        Outcome::Good(checked) => {
            let frame = compress(&local.nix_store.piece(&checked, piece)?, level);
            Some(StoreReply::Bytes(Bytes::from(frame.ok()?)))
        }
    }
}

/// Makes up for a lost notification.
const REPEAT_AFTER: Duration = Duration::from_secs(30);
const ANSWER_WITHIN: Duration = Duration::from_millis(250);
/// Small NARs wait for round trips rather than for the link, and say little about its rate.
const SMALL_LEN_MAX: u64 = 2 << 20;
