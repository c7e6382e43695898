//! The transfer of one NAR: it finds peers that have chunks, gets the manifest, and feeds the scheduler, which requests
//! the chunks. It reports what has arrived to the provider, which passes that on to other members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::fetch::{FetchError, FetchEvent, SourceTier};
use attic_p2p::ids::NodeId;
use attic_p2p::provider;
use attic_p2p::wire::{HeldSections, SectionSet};
use attic_store::StoreError;
use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use crate::caches::announced_nar::AnnouncedNar;
use crate::cluster::exchange::BanCause;
use crate::cluster::exchange::bucket::BUCKET;
use crate::cluster::exchange::request_stream::{
    DataRequest, PendingCall, ReplyData, ReplyEnvelope, ReplySender, matches_entry,
};
use crate::directory::events::EventSubscription;
use crate::fetch::download::active::{Download, DownloadChangeWatcher};
use crate::fetch::download::chunk_map::ChunkMap;
use crate::fetch::download::error::DownloadError;
use crate::fetch::download::remote::NarTransfer;
use crate::fetch::source::chunks::arrival::verify_frames;
use crate::fetch::source::chunks::base::ChunkDeltaBase;
use crate::fetch::source::chunks::context::ChunkTransferContext;
use crate::fetch::source::chunks::manifest::{
    AssemblyProgress, ManifestAssembler, decode_chunk_map,
};
use crate::fetch::source::chunks::manifest_requests::{ManifestRequests, NEXT_REQUEST_AFTER};
use crate::fetch::source::chunks::peer::TransferPeer;
use crate::fetch::source::chunks::scheduler::ChunkScheduler;
use crate::sys::task::{blocking, joined};

mod search;
mod small_nar;

/// Fetches a NAR of the cluster from peers and the S3 bucket. Verified chunks go to a `Download`, which clients read.
pub(super) struct ChunkTransfer {
    pub(super) context: Arc<ChunkTransferContext>,
    pub(super) nar: AnnouncedNar,
}

impl NarTransfer for ChunkTransfer {
    fn run<'a>(
        &'a mut self,
        download: &'a Arc<Download>,
    ) -> BoxFuture<'a, Result<(), DownloadError>> {
        let (listener, inbox) = mpsc::channel(INBOX_MAX);
        let session = RunningChunkTransfer {
            context: Arc::clone(&self.context),
            nar: self.nar.clone(),
            download: Arc::clone(download),
            listener,
            inbox,
            holders_changed: self.context.holders.changes(),
            download_changed: download.changes(),
            peers: BTreeMap::new(),
            downloaders: BTreeSet::new(),
            stream_broke_at: BTreeMap::new(),
            has_searched: false,
            nearest: None,
            has_wired_holder: false,
            delegate_search: JoinSet::new(),
            delegates: BTreeSet::new(),
            repeated_queries: 0,
            may_reuse: false,
            has_searched_nix_store: false,
            has_sought_base: false,
            is_reported: false,
            verification: JoinSet::new(),
        };
        Box::pin(async {
            let outcome = self.context.stop.run_until_cancelled(session.run()).await;
            outcome.unwrap_or(Err(DownloadError::Cancelled))
        })
    }
}

/// The state of one run of a [`ChunkTransfer`]. Each request carries `listener`, which sends its replies to `inbox`.
struct RunningChunkTransfer {
    context: Arc<ChunkTransferContext>,
    nar: AnnouncedNar,
    download: Arc<Download>,
    listener: ReplySender,
    inbox: mpsc::Receiver<ReplyEnvelope>,
    holders_changed: EventSubscription,
    download_changed: DownloadChangeWatcher,
    peers: BTreeMap<NodeId, TransferPeer>,
    /// The peers that download the same NAR, or did.
    downloaders: BTreeSet<NodeId>,
    /// The holders whose stream broke and that have not replied since, each with the time of the break.
    stream_broke_at: BTreeMap<NodeId, Instant>,
    has_searched: bool,
    /// The tier of the nearest holder that has neither denied having chunks nor stalled. `find_peers` updates it.
    nearest: Option<SourceTier>,
    /// Whether a wired holder on the local network is alive, so that wireless peers are avoided.
    has_wired_holder: bool,
    /// At most one task, which looks for a delegate to read the NAR from the bucket.
    delegate_search: JoinSet<Option<NodeId>>,
    /// The delegates that were found, and the bucket unless it lacks the NAR. Their frames count as the bucket's.
    delegates: BTreeSet<NodeId>,
    /// How often a delegate was queried again for the sections that it has.
    repeated_queries: u32,
    /// Whether local chunks and the bucket may be used, which is so unless that could leak a private cache's data.
    may_reuse: bool,
    has_searched_nix_store: bool,
    has_sought_base: bool,
    /// Whether the provider knows of this transfer.
    is_reported: bool,
    /// At most one task, which verifies a batch of received frames against the manifest.
    verification: JoinSet<Result<Vec<FetchEvent>, DownloadError>>,
}

impl RunningChunkTransfer {
    /// Gets the manifest, and then the chunks. For a small NAR, one request to a holder brings both. Otherwise, or if
    /// that fails, the node's store supplies what it has, and the scheduler requests the rest from peers.
    async fn run(mut self) -> Result<(), DownloadError> {
        let holders = Arc::clone(&self.context.holders);
        let nar = self.nar.clone();
        self.may_reuse = holders.may_reuse_all() || blocking(move || holders.may_reuse(&nar)).await;
        let (mut map, small_nar_request) = self.find_manifest().await?;
        if self.download.is_pass_through() {
            // A duplicate chunk may occur much later, and its frame would have to stay in memory.
            map.duplicates.clear();
        }
        let map = Arc::new(map);
        self.download.set_chunk_map(Arc::clone(&map));
        if let Some((node, call)) = small_nar_request {
            if self.receive_small_nar(node, call, &map).await? {
                return Ok(());
            }
            self.find_peers();
        }
        let mut scheduler = ChunkScheduler::new(
            Arc::clone(&self.download),
            self.nar.object(),
            map,
            Arc::clone(&self.context),
            self.listener.clone(),
        );
        self.reuse_local_chunks(&mut scheduler).await?;
        self.fetch(&mut scheduler).await
    }

    /// Requests the manifest from one peer, and from more peers while those are slow. Returns it as a `ChunkMap`, with
    /// the still open request if that will bring a small NAR's chunks too. Peers that request the NAR from this node
    /// (`take_requesters`) are downloading it as well, and so are queried as possible sources.
    async fn find_manifest(
        &mut self,
    ) -> Result<(ChunkMap, Option<(NodeId, PendingCall)>), DownloadError> {
        let mut requests = ManifestRequests::new(self.context.exchange.links().clone());
        if let Some(bucket) = &self.context.bucket {
            let (_, file_size) = self.nar.file;
            bucket.expect_requests(self.nar.object(), file_size);
        }
        let small_nar_call = self.request_small_nar(&mut requests);
        loop {
            if requests.needs_another() {
                if !self.has_searched {
                    self.find_peers();
                }
                self.request_manifest(&mut requests);
            }
            if self.has_searched && self.is_holder_awaited() {
                requests.defer();
            }
            if requests.has_failed() {
                return Err(DownloadError::unavailable(FetchError::NoSource));
            }
            tokio::select! {
                Some(response) = self.inbox.recv() => {
                    let node = response.node;
                    let Some(parts) = requests.assembler_for_reply(&response) else {
                        self.on_reply(response, None);
                        continue;
                    };
                    match self.on_manifest_reply(parts, response) {
                        Ok(Some(encoded)) => {
                            let map = decode_chunk_map(&self.nar, encoded).ok_or(DownloadError::WrongManifest)?;
                            let small_nar_request = requests.into_call(node).filter(|call| Some(call.id) == small_nar_call);
                            return Ok((map, small_nar_request.map(|call| (node, call))));
                        }
                        Ok(None) => requests.record_part(node),
                        Err(retry) => requests.record_refusal(node, retry),
                    }
                }
                Some(found) = self.delegate_search.join_next() => self.add_delegate(joined(found)),
                () = self.holders_changed.next(), if self.has_searched => self.find_peers(),
                () = self.download_changed.next() => {
                    self.add_downloaders(self.download.take_requesters());
                }
                () = sleep(NEXT_REQUEST_AFTER) => self.find_peers(),
            }
        }
    }

    /// Requests the manifest from one more peer, preferring near peers that report chunks.
    fn request_manifest(&self, requests: &mut ManifestRequests) {
        // If a request merely waits behind other data, a second one helps only at a peer that is idle and has replied.
        let is_queued = requests.is_queued();
        let exchange = &self.context.exchange;
        let is_idle = |node| exchange.with_peers(|now, peers| peers.snapshot(now, node).is_idle());
        let ranked = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.is_holder || peer.have != Some(HeldSections::Nothing))
            .filter(|(node, peer)| {
                !is_queued || (peer.has_replied && is_idle(*node) && !self.is_blocked(peer))
            })
            .map(|(node, peer)| (*node, peer.manifest_rank()));
        let request = DataRequest::Manifest(self.nar.object());
        if let Some(node) = requests.choose(ranked)
            && let Some(call) = self.context.send(node, request, &self.listener)
        {
            requests.add(node, call);
        }
    }

    /// Handles a reply to a manifest request, and returns the manifest once it is complete. The error is the time after
    /// which the peer may get another request.
    fn on_manifest_reply(
        &self,
        parts: &mut ManifestAssembler,
        response: ReplyEnvelope,
    ) -> Result<Option<Bytes>, Duration> {
        match response.body {
            ReplyData::Manifest {
                offset,
                total,
                bytes,
            } => match parts.add_part(&self.nar, offset, total, &bytes) {
                AssemblyProgress::Incomplete => Ok(None),
                AssemblyProgress::Complete(encoded) => Ok(Some(encoded)),
                AssemblyProgress::Invalid => {
                    let why = "sent a manifest that does not match the request";
                    let exchange = &self.context.exchange;
                    exchange.ban(response.node, BanCause::WrongBytes, why);
                    Err(RETRY_AFTER_FAILURE)
                }
            },
            ReplyData::Busy(retry) => Err(retry),
            _ => Err(RETRY_AFTER_FAILURE),
        }
    }

    /// Reuses the chunks that the node's store already has, or that `seed` copies into it from this machine's Nix
    /// store. If the stored NAR is damaged, each chunk is verified, because more than one may be corrupt.
    async fn reuse_local_chunks(
        &mut self,
        scheduler: &mut ChunkScheduler,
    ) -> Result<(), DownloadError> {
        if !self.may_reuse {
            return Ok(());
        }
        let map = Arc::clone(&scheduler.map);
        let missing = scheduler.missing_chunks();
        let download = Arc::clone(&self.download);
        let nar = self.nar.clone();
        let holders = Arc::clone(&self.context.holders);
        let searches_nix_store = self.should_search_nix_store();
        self.has_searched_nix_store |= searches_nix_store;
        let find = move || -> Result<Vec<u32>, StoreError> {
            let store = download.store();
            let ids: Vec<_> = missing.iter().map(|chunk| map.entry(*chunk).id).collect();
            if searches_nix_store {
                holders.seed(&nar, &download.lease, &ids);
            }
            let is_damaged = store.is_damaged(&nar.nar);
            let mut local = Vec::new();
            let are_missing = store.missing(&download.lease, &ids)?;
            for (chunk, is_missing) in missing.into_iter().zip(are_missing) {
                let entry = map.entry(chunk);
                let is_intact = |frame: Bytes| matches_entry(&frame, entry);
                if !is_missing && (!is_damaged || store.frame(&entry.id)?.is_some_and(is_intact)) {
                    local.push(chunk);
                }
            }
            Ok(local)
        };
        let stored = self.download.progress.excuse(blocking(find)).await?;
        scheduler.add_stored_chunks(stored);
        Ok(())
    }

    /// Returns whether to seek chunks in an older version in the Nix store. A near holder on a fast link is quicker.
    fn should_search_nix_store(&self) -> bool {
        if !self.may_reuse || self.has_searched_nix_store || !self.download.is_kept() {
            return false;
        }
        let peers = self.peers.iter();
        let holders = peers.filter(|(_, peer)| peer.is_holder && peer.may_deliver());
        let Some(nearest) = holders.clone().map(|(_, peer)| peer.tier).min() else {
            return true;
        };
        // Only the nearest holders get requests for chunks, so the links of the others never show their speed.
        !nearest.is_local()
            || holders
                .filter(|(_, peer)| peer.tier == nearest)
                .any(|(node, _)| self.context.exchange.is_slow(node))
    }

    /// Looks for a base once a peer's link is slow.
    async fn find_base(&mut self, scheduler: &mut ChunkScheduler) {
        if self.has_sought_base
            || scheduler.outcome.is_some()
            || self.download.is_pass_through()
            || self.download.is_tiny()
        {
            return;
        }
        let mut peers: Vec<NodeId> = self.peers.keys().copied().collect();
        peers.retain(|node| self.context.exchange.is_slow(node));
        if peers.is_empty() {
            return;
        }
        self.has_sought_base = true;
        let map = Arc::clone(&scheduler.map);
        let holders = Arc::clone(&self.context.holders);
        let search = holders.find_delta_base(self.nar.clone(), Arc::clone(&map), peers);
        if let Some(decoder) = search.await {
            let base = blocking(move || ChunkDeltaBase::new(decoder, &map)).await;
            scheduler.base = Some(Arc::new(base));
        }
    }

    /// Fetches the missing chunks. Each round updates the scheduler and the provider, and then waits for one event.
    /// `follow_readers` tells the scheduler which chunk the clients need next, and the priority (`urgency`) of that.
    async fn fetch(&mut self, scheduler: &mut ChunkScheduler) -> Result<(), DownloadError> {
        self.find_base(scheduler).await;
        scheduler.step(FetchEvent::Urgency(self.download.urgency()));
        self.schedule_peers(scheduler);
        scheduler.follow_readers();
        let mut search_at = Instant::now() + SEARCH_EVERY;
        loop {
            self.schedule_peers(scheduler);
            self.report_intent(scheduler);
            self.report_gained(scheduler);
            self.report_available(scheduler);
            if let Some(outcome) = scheduler.outcome {
                return outcome.map_err(DownloadError::unavailable);
            }
            self.check_arrivals(scheduler);
            let wake = Instant::now() + scheduler.until_tick();
            let context = Arc::clone(&self.context);
            let is_idle = scheduler.is_idle() && self.verification.is_empty();
            tokio::select! {
                Some(response) = self.inbox.recv() => self.on_reply(response, Some(scheduler)),
                Some(checked) = self.verification.join_next() => {
                    scheduler.on_frames_checked(joined(checked)?);
                    // A near link shows that it is slow only once it is used.
                    if scheduler.outcome.is_none() && self.should_search_nix_store() {
                        self.reuse_local_chunks(scheduler).await?;
                    }
                    self.find_base(scheduler).await;
                }
                () = self.download_changed.next() => {
                    self.add_downloaders(self.download.take_requesters());
                    scheduler.follow_readers();
                }
                Some(found) = self.delegate_search.join_next() => self.add_delegate(joined(found)),
                () = self.holders_changed.next() => self.find_peers(),
                () = context.capacity_freed.notified(), if is_idle => scheduler.on_capacity_freed(),
                () = sleep_until(search_at) => {
                    self.check_silent_peers(scheduler);
                    // While peers are only busy or reconnecting, neither the clients nor the scheduler should give up.
                    self.download.set_queued(self.peers.values().any(TransferPeer::is_delivering));
                    if self.is_holder_awaited() || self.peers.values().any(TransferPeer::is_awaited) {
                        scheduler.step(FetchEvent::Resuming);
                    }
                    // This comes last, or a holder that drops each new query would always count as about to reply.
                    self.find_peers();
                    self.find_base(scheduler).await;
                    search_at = Instant::now() + SEARCH_EVERY;
                }
                () = sleep_until(wake) => scheduler.step(FetchEvent::Tick),
            }
        }
    }

    /// Tells the scheduler which sections the peers have, nearest first, because it starts to use each source at once.
    fn schedule_peers(&mut self, scheduler: &mut ChunkScheduler) {
        let mut due: Vec<(SourceTier, NodeId)> = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.has_updates())
            .filter(|(_, peer)| !self.is_blocked(peer))
            .map(|(node, peer)| (peer.tier, *node))
            .collect();
        due.sort_unstable();
        for (tier, node) in due {
            // Neighbours that fetch the same NAR from far holders divide its sections among themselves.
            let shares_work = tier == SourceTier::Lan
                && self.downloaders.contains(&node)
                && self.are_holders_far();
            if let Some(peer) = self.peers.get_mut(&node) {
                for event in peer.take_updates(node, scheduler.map.layout.sections(), shares_work) {
                    scheduler.step(event);
                }
            }
        }
    }

    /// Returns whether `peer` is far, and a nearer peer has yet to report what it has. That wait has a time limit.
    fn is_blocked(&self, peer: &TransferPeer) -> bool {
        let mut others = self.peers.values();
        others.any(|other| other.is_worth_awaiting_before(peer.tier))
    }

    /// Probes the peers that have stalled, so that they get work again once they respond, and drops the given-up ones.
    fn check_silent_peers(&mut self, scheduler: &mut ChunkScheduler) {
        for node in scheduler.fetch.stalled_sources() {
            self.context.holders.probe(node);
        }
        self.peers.retain(|&node, peer| {
            let is_given_up = peer.is_given_up();
            if is_given_up {
                scheduler.step(FetchEvent::SourceGone { node });
            }
            !is_given_up
        });
    }

    /// Returns whether a holder is out of reach but worth waiting for, or is connected and has just lost its stream.
    fn is_holder_awaited(&self) -> bool {
        let has_lost_stream = self.stream_broke_at.iter().any(|(node, at)| {
            at.elapsed() < RESUME_MAX && self.context.exchange.speed(node).is_some()
        });
        let holders = &self.context.holders;
        has_lost_stream || holders.is_any_awaited(&self.nar, &self.delegates)
    }

    fn are_holders_far(&self) -> bool {
        let holders = self.peers.values().filter(|peer| peer.is_holder);
        let nearest = holders.map(|peer| peer.tier).min();
        nearest.is_some_and(SourceTier::is_far)
    }

    /// Tells the provider which sections come from a far source, so that neighbours do not fetch them too. If its queue
    /// is full, the report is dropped, since the scheduler repeats it regularly.
    fn report_intent(&self, scheduler: &mut ChunkScheduler) {
        if let Some(sections) = scheduler.intent.take()
            && !self.download.is_pass_through()
        {
            let object = self.nar.object();
            let intent = provider::ProviderEvent::Intent { object, sections };
            let _ = self.context.progress.try_send(intent);
        }
    }

    /// Starts verifying the next batch of received frames, unless a batch is being verified.
    fn check_arrivals(&mut self, scheduler: &mut ChunkScheduler) {
        let len = scheduler.arrivals.len().min(BATCH_MAX);
        if len > 0 && self.verification.is_empty() {
            let arrivals = scheduler.arrivals.drain(..len).collect();
            let download = Arc::clone(&self.download);
            let map = Arc::clone(&scheduler.map);
            let base = scheduler.base.clone();
            let delegates = self.delegates.clone();
            let check = verify_frames(download, map, base, delegates, arrivals);
            self.verification.spawn(check);
        }
    }

    /// Lets the download's clients begin to read once every section is local, or some peer has reported it.
    fn report_available(&self, scheduler: &ChunkScheduler) {
        if self.download.is_available() {
            return;
        }
        let mut covered = scheduler.fetch.stored().clone();
        for peer in self.peers.values() {
            match &peer.have {
                Some(HeldSections::Complete) => covered = SectionSet::full(covered.len()),
                Some(HeldSections::Partial(have)) => insert_all(&mut covered, have.iter()),
                Some(HeldSections::Nothing) | None => {}
            }
        }
        if covered.is_full() {
            self.download.set_available();
        }
    }

    /// Reports the start, and then new sections, to the provider. If its queue is full, the next call retries.
    fn report_gained(&mut self, scheduler: &mut ChunkScheduler) {
        let has_updates = !(self.is_reported && scheduler.gained.is_empty());
        if has_updates
            && !self.download.is_pass_through()
            && let Ok(slot) = self.context.progress.try_reserve()
        {
            let object = self.nar.object();
            let sections = std::mem::take(&mut scheduler.gained);
            // On `FetchStarted`, the receiver looks up the sections already present.
            slot.send(if std::mem::replace(&mut self.is_reported, true) {
                provider::ProviderEvent::SectionsGained { object, sections }
            } else {
                provider::ProviderEvent::FetchStarted { object }
            });
        }
    }

    /// Handles a reply to a peer's `query`, a request that stays open. The peer reports the sections that it has, has
    /// `Gained` since, or is fetching from a far source (`Intent`). `Gone` means a broken stream. Replies to other
    /// requests go to the scheduler, which exists once the manifest has arrived.
    fn on_reply(&mut self, response: ReplyEnvelope, scheduler: Option<&mut ChunkScheduler>) {
        let node = response.node;
        let mut known = self.peers.get_mut(&node);
        if let Some(peer) = &mut known
            && scheduler.is_some()
        {
            match response.body {
                ReplyData::NotFound(_) => peer.has_lost_chunk = true,
                ReplyData::Chunk { .. } => peer.chunk_at = Instant::now(),
                _ => {}
            }
        }
        let Some(peer) = known.filter(|peer| peer.query.id == response.call) else {
            if let Some(scheduler) = scheduler {
                scheduler.on_reply(response);
            }
            return;
        };
        peer.has_replied = true;
        if peer.is_holder && matches!(response.body, ReplyData::Gone) {
            let entry = self.stream_broke_at.entry(node);
            entry.or_insert_with(Instant::now);
        } else {
            self.stream_broke_at.remove(&node);
        }
        if node == BUCKET {
            if matches!(response.body, ReplyData::Have(HeldSections::Nothing)) {
                self.delegates.remove(&BUCKET);
            } else {
                self.delegates.insert(BUCKET);
            }
        }
        let event = match (response.body, &mut peer.have) {
            // The scheduler would mistake a repeated reply for progress.
            (ReplyData::Have(have), Some(known)) if have == *known => return,
            (ReplyData::Have(have), _) => return peer.set_have(have),
            (ReplyData::Intent(sections), _) => {
                // The neighbour repeats its intent only while those sections are arriving there.
                self.download.progress.record();
                return peer.set_intent(sections);
            }
            (ReplyData::Gained(sections), Some(HeldSections::Partial(have))) => {
                insert_all(have, sections.iter().copied());
                FetchEvent::SectionsGained { node, sections }
            }
            // The peer has started fetching.
            (ReplyData::Gained(sections), Some(HeldSections::Nothing)) => {
                let Some(map) = self.download.chunk_map() else {
                    // The section count is still unknown, so query the peer again later.
                    self.peers.remove(&node);
                    return;
                };
                let mut have = SectionSet::empty(map.layout.sections());
                insert_all(&mut have, sections);
                return peer.set_have(HeldSections::Partial(have));
            }
            (ReplyData::Downloaders(nodes), _) => return self.add_downloaders(nodes),
            // The next search for sources queries this peer again.
            (
                ReplyData::Gone | ReplyData::NotFound(_) | ReplyData::Error | ReplyData::Busy(_),
                _,
            ) => {
                self.peers.remove(&node);
                FetchEvent::SourceGone { node }
            }
            (ReplyData::Gained(_) | ReplyData::Chunk { .. } | ReplyData::Manifest { .. }, _) => {
                return;
            }
        };
        if let Some(scheduler) = scheduler {
            scheduler.step(event);
        }
    }
}

fn insert_all(set: &mut SectionSet, sections: impl IntoIterator<Item = u32>) {
    for section in sections {
        set.insert(section);
    }
}

/// At most this many frames are checked at a time.
const BATCH_MAX: usize = 32;
/// Limits the replies that are queued for a transfer. Streams wait when the queue is full.
const INBOX_MAX: usize = 256;
/// How long a broken stream may take to resume. This is longer than the network takes to look for another relay.
const RESUME_MAX: Duration = Duration::from_secs(10);
const RETRY_AFTER_FAILURE: Duration = Duration::from_millis(500);
/// The search for sources, which also retries failed streams, runs at least this often.
const SEARCH_EVERY: Duration = Duration::from_millis(500);
