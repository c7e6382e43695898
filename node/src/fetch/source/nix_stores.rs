//! Finds and fetches paths in the Nix stores that other members share. Such a member is a *sharer*, and its offer
//! consists of filters, which may have false positives.
//!
//! **Trust**: a path needs a trusted signature (see [`nix_store`](crate::nix_store)). Its bytes can be verified only as
//! a whole, by the NAR's hash. Up to [`VERIFIED_FIRST_MAX`], this node does that before it serves the first byte,
//! unless the transfer takes too long. A larger NAR is streamed to the client, so the sharer hashes it before sending,
//! unless a public cache has signed it. A sharer is banned if it hashed a NAR, sent all of it, and it was wrong.
//!
//! **Limits**: a member announces that its offer has changed, and the others fetch its filters. A lookup queries at
//! most [`MEMBERS_MAX`] members whose filter has the path. NARs are kept only with `nix-store.keep-copies`, and this
//! source is off without `nix-store.take`. Lookups skip a member while its reply is overdue.
//!
//! A filter proves nothing, so Nix does not wait for a sharer that went out of reach before it confirmed the path,
//! unless this machine has just lost its network. After a restart, nothing is known of an absent member's store.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::{Duration, Instant};

use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::link::{PeerLink, Reachability};
use attic_p2p::placement::rank;
use attic_store::{NarHash, PathInfo, StorePathHash};
use futures::StreamExt;
use futures::future::{BoxFuture, join_all};
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::api::diagnosis::MissReason;
use crate::caches::Cache;
use crate::caches::publish::PathArrival;
use crate::cluster::context::ClusterContext;
use crate::cluster::requests::nix_store_access::store_audience;
use crate::cluster::requests::startup_sync::StartupSync;
use crate::directory::view::PathKey;
use crate::fetch::download::publish::{PathToPublish, PublicationKind};
use crate::fetch::download::remote::{NarTransfer, RemoteNar};
use crate::fetch::download::spec::{DownloadKey, DownloadSpec, NarEncoding, WithheldBytes};
use crate::fetch::source::miss::Miss;
use crate::fetch::source::nix_stores::bases::DeltaBaseFinder;
use crate::fetch::source::nix_stores::link::MemberStoreLink;
use crate::fetch::source::nix_stores::member::MemberStore;
use crate::fetch::source::nix_stores::transfer::PieceTransfer;
use crate::fetch::source::{LookupFuture, NarQuery, PathSource, RemotePath};
use crate::metrics::Origin;
use crate::nix_store::checks::CheckLevel;
use crate::sys::clock::{is_within, until_next_second};
use crate::sys::expiring_map::{ExpiringMap, expiring_map};
use crate::sys::task::blocking;
use crate::sys::worker::Worker;

mod bases; // Finds an older version of a path, so that only differences are sent.
mod link; // Sends requests to one member, and decides how long to wait.
mod lookups;
mod member;
mod progress;
mod transfer;
mod unhashed; // Tracks the members that have sent pieces without hashing the NAR first.
mod window; // Limits the pieces in flight from one member.

/// Keeps the members' filters, and finds paths in their Nix stores for the resolver.
pub(crate) struct NixStoreSource {
    context: ClusterContext,
    bases: Arc<DeltaBaseFinder>,
    members: Mutex<BTreeMap<NodeId, Arc<MemberStore>>>,
    /// Ends when the members' offers have been fetched for the first time, or the deadline for that has passed.
    sync: StartupSync,
    /// Counts the overdue pieces from all members. While there are any, this node's own network may be saturated, so
    /// the links wait longer before they consider a member silent.
    late_pieces: Arc<AtomicUsize>,
    offers: Mutex<ExpiringMap<StorePathHash, ConfirmedOffer>>,
}

/// The knowledge that a path is in a member's Nix store, which a match in a filter is not. Nix remembers the narinfo,
/// and may request the NAR while these members are out of reach.
#[derive(Clone, Default)]
struct ConfirmedOffer {
    /// The members that have built the path or were queried for its narinfo, and have not denied having it.
    sharers: Vec<NodeId>,
    is_publicly_signed: bool,
}

impl PathSource for NixStoreSource {
    fn may_know(&self, cache: &Cache, hash: &StorePathHash) -> bool {
        let Some(id) = cache.settings.shared_as else {
            return false;
        };
        if !self.sync.is_over() || !self.sharers(hash).is_empty() {
            return true;
        }
        let members = self.members.lock();
        members.values().any(|member| member.is_in_filter(id, hash))
    }

    fn find_path<'a>(&'a self, cache: &'a Arc<Cache>, hash: StorePathHash) -> LookupFuture<'a> {
        Box::pin(self.sync.look_up(move || self.find(cache, hash, None)))
    }

    /// Nix stores send only uncompressed NARs, by path.
    fn find_nar<'a>(&'a self, query: &'a NarQuery) -> LookupFuture<'a> {
        Box::pin(async move {
            if query.encoding != NarEncoding::Plain {
                return Err(Miss::UNKNOWN);
            }
            let hash = query.named_path()?;
            let find = || self.find(&query.cache, hash, Some(query.nar));
            self.sync.look_up(find).await
        })
    }
}

impl NixStoreSource {
    pub(crate) fn start(context: ClusterContext, peer_sync: StartupSync) -> Arc<Self> {
        let (end, has_synced) = watch::channel(false);
        let stores = Arc::new(Self {
            bases: Arc::new(DeltaBaseFinder::new(context.clone())),
            context,
            members: Mutex::default(),
            sync: StartupSync(has_synced),
            late_pieces: Arc::default(),
            offers: Mutex::new(expiring_map(OFFERED_FOR, OFFERED_MAX)),
        });
        stores
            .context
            .tasks
            .spawn(Arc::clone(&stores).sync(peer_sync, end));
        stores
    }

    /// Fetches the first offers once the startup contact with the peers is over, and then signals `end` to lookups.
    async fn sync(self: Arc<Self>, peer_sync: StartupSync, end: watch::Sender<bool>) {
        peer_sync.wait().await;
        let deadline = self.context.lookup_deadline().max(SYNC_DEADLINE_MIN);
        let _ = timeout(deadline, self.fetch_offers()).await;
        end.send_replace(true);
    }

    /// Fetches the offers of all connected members, which would take up to a second to announce them to a new peer.
    /// This is cancel safe.
    pub(crate) async fn fetch_offers(&self) {
        if !self.context.local.config.nix_store.take {
            return;
        }
        let fetch = |node| async move {
            let member = self.member(node);
            let refreshed = member.refreshed.notified();
            self.on_offer_changed(node);
            tokio::select! {
                () = refreshed => {}
                () = member.link.until_silent() => {}
            }
        };
        join_all(self.context.connected().into_iter().map(fetch)).await;
    }

    pub(crate) fn on_offer_changed(&self, node: NodeId) {
        if self.context.local.config.nix_store.take {
            self.context.tasks.spawn(self.member(node).refresh());
        }
    }

    /// Records that a member has built a path, so that lookups query it whatever its filter says.
    pub(crate) fn expect_path(&self, node: NodeId, hash: StorePathHash) {
        let offer = ConfirmedOffer {
            sharers: vec![node],
            is_publicly_signed: false,
        };
        self.offers.lock().insert(hash, offer, 1, Instant::now());
    }

    /// Returns how long the resolver should wait for a sharer before it also queries all peers' caches. That pays only
    /// if a filter has the path and nobody has announced it as stored in the cache, so otherwise the result is `None`.
    pub(crate) fn head_start(&self, cache: CacheId, hash: &StorePathHash) -> Option<Duration> {
        let sharer = self
            .members
            .lock()
            .values()
            .find(|member| member.is_in_filter(cache, hash))
            .cloned()?;
        if self.context.view.is_announced(cache, hash) {
            return None;
        }
        // By default a query of the peers' caches takes up to a third of this timeout, so both lookups end together.
        Some(sharer.link.lookup_timeout() * 2 / 3)
    }

    /// Returns whether a member whose filter has the path would be faster than the `holders`, which store it in their
    /// caches: they are all slow, and it is nearer than each, or as near and has not proved slow too.
    pub(crate) fn outruns(&self, cache: CacheId, hash: &StorePathHash, holders: &[NodeId]) -> bool {
        let exchange = &self.context.exchange;
        if holders.is_empty() || !holders.iter().all(|node| exchange.is_slow(node)) {
            return false;
        }
        let sharers: Vec<NodeId> = self
            .connected()
            .iter()
            .filter(|member| {
                member.is_in_filter(cache, hash) && !holders.contains(&member.link.node)
            })
            .map(|member| member.link.node)
            .collect();
        let speed = |node: &NodeId| exchange.speed(node).unwrap_or_default();
        let is_outrun =
            |node, rival| speed(node).is_outrun(1, || vec![speed(rival)], Instant::now());
        let holders = self.context.source_tiers(holders);
        let sharers = self.context.source_tiers(&sharers);
        sharers.iter().any(|(sharer, sharer_tier)| {
            holders
                .iter()
                .all(|(holder, tier)| match sharer_tier.cmp(tier) {
                    Ordering::Less => !is_outrun(sharer, holder),
                    Ordering::Equal => is_outrun(holder, sharer),
                    Ordering::Greater => false,
                })
        })
    }

    /// Returns whether the last offer of a member had any paths.
    pub(crate) fn has_offer_of(&self, node: &NodeId) -> bool {
        let members = self.members.lock();
        members.get(node).is_some_and(|member| member.has_offer())
    }

    /// Returns the number of connected members that offer paths, and the bytes of all their filters.
    pub(crate) fn offer_stats(&self) -> (u64, u64) {
        let members = self.connected();
        let offering = members.iter().filter(|member| member.has_offer()).count() as u64;
        let bytes = members.iter().map(|member| member.filter_bytes()).sum();
        (offering, bytes)
    }

    /// Finds a trusted narinfo in the members' earlier replies, or else queries them. If `nar` is set, it must match.
    async fn find(
        &self,
        cache: &Arc<Cache>,
        hash: StorePathHash,
        nar: Option<NarHash>,
    ) -> Result<RemotePath, Miss> {
        if !self.context.local.config.nix_store.take {
            return Err(Miss::UNKNOWN);
        }
        let id = cache.settings.shared_as.ok_or(Miss::UNKNOWN)?;
        let mut offer = self.confirmed_offer(&hash);
        let members = self
            .candidates(id, hash, nar.is_some(), &offer.sharers)
            .await;
        let is_trusted = |info: &PathInfo| {
            *info.path.hash() == hash && self.context.local.nix_store.may_serve(cache, info)
        };
        let has_requested_nar = |info: &PathInfo| nar.is_none_or(|nar| nar == info.nar_hash);
        let mut found = members
            .iter()
            .filter_map(|member| member.lookups.remembered((id, hash)))
            .find(|info| has_requested_nar(info) && is_trusted(info));
        let is_trusted = &is_trusted;
        let queries = members.iter().map(|member| async move {
            (member.link.node, member.look_up(id, hash, is_trusted).await)
        });
        let mut replies: FuturesUnordered<_> = queries.collect();
        while found.is_none()
            && let Some((node, reply)) = replies.next().await
        {
            if let Ok(info) = reply {
                found = info.filter(|info| has_requested_nar(info));
                offer.sharers.retain(|sharer| *sharer != node);
            }
        }
        let Some(info) = found else {
            return Err(self.miss((id, hash), offer).await);
        };
        if self.is_hidden(id, &info).await {
            return Err(Miss::UNKNOWN);
        }
        if nar.is_none() {
            let offer = ConfirmedOffer {
                sharers: members.iter().map(|member| member.link.node).collect(),
                is_publicly_signed: self.context.local.nix_store.names_public_key(&info),
            };
            self.offers.lock().insert(hash, offer, 1, Instant::now());
        }
        let info = Arc::unwrap_or_clone(info);
        let nar = Arc::new(NixStoreNar {
            context: self.context.clone(),
            cache: Arc::clone(cache),
            id,
            info: info.clone(),
            members: members.clone(),
            bases: Arc::clone(&self.bases),
        });
        Ok(RemotePath {
            origin: Origin::NixStore,
            info,
            nar,
        })
    }

    /// Returns the members that are known to offer a path.
    pub(crate) fn sharers(&self, hash: &StorePathHash) -> Vec<NodeId> {
        self.confirmed_offer(hash).sharers
    }

    fn confirmed_offer(&self, hash: &StorePathHash) -> ConfirmedOffer {
        let offer = self.offers.lock().find(hash, Instant::now()).cloned();
        offer.unwrap_or_default()
    }

    /// Returns the miss for a path that no member has confirmed now. Those left in `offer` have not replied.
    async fn miss(&self, key: PathKey, offer: ConfirmedOffer) -> Miss {
        if offer.sharers.is_empty() {
            self.offers.lock().remove(&key.1);
            return self.unconfirmed_miss(key);
        }
        let context = self.context.clone();
        let audience = move || store_audience(&context, key, offer.sharers);
        let sharers = self.check_privacy(audience).await;
        if sharers.is_empty() {
            return Miss::UNKNOWN;
        }
        self.context.probe(&sharers);
        let reachability = self.context.best_reachability(&sharers);
        Miss::outage(MissReason::HoldersUnreachable, reachability, || {
            offer.is_publicly_signed
        })
    }

    /// A match in a filter may be wrong, so it is worth a wait only if Nix cannot reach any other substituter either.
    fn unconfirmed_miss(&self, (cache, hash): PathKey) -> Miss {
        let status = self.context.network.status();
        let returned_at = status.network_returned_at;
        let is_reconnecting = is_within(returned_at, RECONNECT_MAX);
        if !status.has_lost_network && !is_reconnecting {
            return Miss::UNKNOWN;
        }
        let mut members = self.members.lock().clone();
        members.retain(|_, member| member.is_in_filter(cache, &hash));
        let sharers: Vec<NodeId> = members.into_keys().collect();
        if sharers.is_empty() || self.context.best_reachability(&sharers) == Reachability::GivenUp {
            return Miss::UNKNOWN;
        }
        self.context.probe(&sharers);
        Miss::NotYet(MissReason::HoldersUnreachable)
    }

    /// Whether the path is private and must stay out of `cache`. The sharer checks that too, but may know fewer private
    /// caches.
    async fn is_hidden(&self, cache: CacheId, info: &Arc<PathInfo>) -> bool {
        let local = Arc::clone(&self.context.local);
        let info = Arc::clone(info);
        self.check_privacy(move || local.privacy.now().of_path(&info).excludes(cache))
            .await
    }

    /// Runs `check`, on a blocking thread only if private caches make it read the disk. Otherwise a thread costs more.
    async fn check_privacy<T: Send + 'static>(
        &self,
        check: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        if self.context.local.privacy.has_private_history() {
            blocking(check).await
        } else {
            check()
        }
    }

    /// Returns the members to query, nearest first; `rank` breaks ties by the path's hash, to spread the load. A query
    /// reveals the path, so `store_audience` keeps only the members that are allowed to know of it.
    async fn candidates(
        &self,
        cache: CacheId,
        hash: StorePathHash,
        is_for_nar: bool,
        confirmed: &[NodeId],
    ) -> Vec<Arc<MemberStore>> {
        let mut nodes = self.context.connected();
        // A missing NAR fails Nix's substitution, so a member is queried for one even before its filter has arrived.
        let may_have = |member: &Arc<MemberStore>| {
            member.may_have(cache, &hash) || (is_for_nar && member.is_first_offer_pending())
        };
        nodes.retain(|node| {
            confirmed.contains(node) || self.members.lock().get(node).is_some_and(may_have)
        });
        if nodes.is_empty() {
            return Vec::new();
        }
        let context = self.context.clone();
        let mut ranked = rank(hash.as_bytes(), nodes);
        ranked.sort_by_cached_key(|node| context.source_tier(node));
        let allowed = self.check_privacy(move || store_audience(&context, (cache, hash), ranked));
        let members = allowed.await.into_iter().map(|node| self.member(node));
        let usable = members.filter(|member| !member.link.is_banned() && !member.link.is_silent());
        usable.take(MEMBERS_MAX).collect()
    }

    fn member(&self, node: NodeId) -> Arc<MemberStore> {
        let mut members = self.members.lock();
        let member = members.entry(node).or_insert_with(|| {
            let link =
                MemberStoreLink::new(node, self.context.clone(), Arc::clone(&self.late_pieces));
            Arc::new(MemberStore::new(link))
        });
        Arc::clone(member)
    }

    fn connected(&self) -> Vec<Arc<MemberStore>> {
        self.context
            .connected()
            .into_iter()
            .filter_map(|node| self.members.lock().get(&node).cloned())
            .collect()
    }
}

/// A worker that forgets members that are gone, and requests the offers of silent ones to find out when they are back.
pub(crate) struct MemberStoreWatcher(pub(crate) Arc<NixStoreSource>);

impl Worker for MemberStoreWatcher {
    type Error = !;

    fn name(&self) -> &'static str {
        "watcher of members' Nix stores"
    }

    async fn step(&mut self) -> Result<Duration, !> {
        let stores = &self.0;
        let is_needed = |_: &NodeId, member: &mut Arc<MemberStore>| !member.is_forgettable();
        stores.members.lock().retain(is_needed);
        for member in stores.connected() {
            member.lookups.drop_expired();
            if member.has_offer() && member.link.is_silent() {
                stores.context.tasks.spawn(member.refresh());
            }
        }
        Ok(until_next_second())
    }
}

/// The NAR of a path whose signature is checked, and the members that may have it.
struct NixStoreNar {
    context: ClusterContext,
    cache: Arc<Cache>,
    id: CacheId,
    info: PathInfo,
    members: Vec<Arc<MemberStore>>,
    bases: Arc<DeltaBaseFinder>,
}

impl RemoteNar for NixStoreNar {
    fn spec(&self) -> DownloadSpec {
        let is_kept = self.context.local.config.nix_store.keep_copies;
        DownloadSpec {
            key: DownloadKey {
                cache: Some(self.id),
                ..DownloadKey::new(Origin::NixStore, self.info.nar_hash)
            },
            nar_size: self.info.nar_size,
            file: None,
            keep_as: is_kept.then_some((self.cache.serial, *self.info.path.hash())),
            withheld: withheld_bytes(self.info.nar_size),
            linger: LINGER,
        }
    }

    fn new_transfer(self: Arc<Self>) -> Box<dyn NarTransfer> {
        let info = self.info.clone();
        let members = self.members.clone();
        let bases = Arc::clone(&self.bases);
        let mut check = first_check(info.nar_size);
        // After wrong bytes, Nix can fetch such a path from the public cache, so the member need not hash it first.
        if check == CheckLevel::Hash && self.context.local.nix_store.is_publicly_signed(&info) {
            check = CheckLevel::Size;
        }
        Box::new(PieceTransfer::new(self.id, info, members, bases, check))
    }

    fn members(&self) -> Vec<NodeId> {
        self.members.iter().map(|member| member.link.node).collect()
    }

    fn reachability(&self) -> Reachability {
        self.context.best_reachability(&self.members())
    }

    fn links(&self) -> Vec<PeerLink> {
        let network = &self.context.network;
        let members = self.members().into_iter();
        members.map(|node| network.link(node)).collect()
    }

    fn probe(&self) {
        self.context.probe(&self.members());
    }

    /// Describes how a kept NAR enters the cache. Returns `None` if the path must not be taken from Nix stores, such as
    /// after a quarantine.
    fn publication(&self) -> BoxFuture<'_, Option<PathToPublish>> {
        let view = self.context.view.clone();
        let id = self.id;
        let hash = *self.info.path.hash();
        let local = &self.context.local;
        Box::pin(async move {
            let is_barred = blocking(move || view.is_barred_from_stores(id, &hash)).await;
            (!is_barred).then(|| PathToPublish {
                cache: Arc::clone(&self.cache),
                info: self.info.clone(),
                kind: PublicationKind::New(local.publisher.clone(), PathArrival::Offered),
            })
        })
    }
}

/// Returns the bytes that clients do not get until the NAR's hash is checked: all, or only the end of each response.
pub(super) fn withheld_bytes(nar_size: u64) -> WithheldBytes {
    match nar_size {
        ..=VERIFIED_FIRST_MAX => WithheldBytes::Everything,
        _ => WithheldBytes::RangeEnd,
    }
}

/// Returns whether the sharer must compare a NAR's hash, or only its size, with Nix's database before it sends it.
/// Wrong bytes fail a build if Nix has no other substituter, so the sharer hashes unless this node withholds them all.
pub(super) fn first_check(nar_size: u64) -> CheckLevel {
    match withheld_bytes(nar_size) {
        WithheldBytes::Everything => CheckLevel::Size,
        WithheldBytes::NarEnd | WithheldBytes::RangeEnd => CheckLevel::Hash,
    }
}

/// Up to this size, a wrong NAR is detected before the client gets any of it, so another member can be tried.
const VERIFIED_FIRST_MAX: u64 = 64 << 20;
/// This is low because each queried member may read the complete NAR to check it.
const MEMBERS_MAX: usize = 4;
/// The first offers get at least this long to arrive, because each takes two round trips or more.
const SYNC_DEADLINE_MIN: Duration = Duration::from_secs(1);
/// A transfer goes on for this long after its last client has left, so that the client can reconnect.
const LINGER: Duration = Duration::from_secs(2);
/// After the network has returned, the members on it are connected again within this time.
const RECONNECT_MAX: Duration = Duration::from_secs(3);
const OFFERED_FOR: Duration = Duration::from_hours(1);
const OFFERED_MAX: usize = 16_384;
