//! Fetches one NAR from the Nix stores of several members, in pieces.
//!
//! The link to each member has permits for a limited number of pieces in flight. A piece is requested from the first
//! member with a free permit, so a faster member does more of the work. A late piece is also requested from another
//! member. On slow links, pieces come as deltas.
//!
//! Only the whole NAR can be verified. If its hash is wrong, the transfer runs again from the first piece. A sole
//! sender is banned. Several senders become *suspects*, and the next runs use one member each to find the culprit.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::control::REQUEST_DEADLINE;
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::link::Reachability;
use attic_p2p::link_speed::OUTRUN_FACTOR;
use attic_p2p::peer_stats::DownloadUrgency;
use attic_store::PathInfo;
use attic_store::delta::{BaseRegion, scaled_region};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::{self, FuturesUnordered};
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::cluster::network::nix_store_query::{NixStoreQuery, NixStoreReply};
use crate::fetch::download::active::Download;
use crate::fetch::download::block::{Block, ReceivedBlock, decode_frame};
use crate::fetch::download::error::DownloadError;
use crate::fetch::download::remote::NarTransfer;
use crate::fetch::source::deltas::DeltaDecoder;
use crate::fetch::source::nix_stores::bases::DeltaBaseFinder;
use crate::fetch::source::nix_stores::member::MemberStore;
use crate::fetch::source::nix_stores::progress::PieceProgress;
use crate::fetch::source::nix_stores::unhashed::UnhashedPieceSenders;
use crate::fetch::source::nix_stores::window::{DownloadPriority, PiecePermit, QueuedPiece};
use crate::metrics::Origin;
use crate::nix_store::archive::{PIECE_LEN, piece_range};
use crate::nix_store::checks::CheckLevel;
use crate::sys::task::{blocking, joined, spawn};

/// Appends the pieces of a NAR to its download, in order, and keeps the state that outlasts a run.
pub(super) struct PieceTransfer {
    cache: CacheId,
    info: PathInfo,
    members: Vec<Arc<MemberStore>>,
    /// The members that sent pieces in the current run.
    senders: BTreeMap<NodeId, Arc<MemberStore>>,
    runs: usize,
    bases: Arc<DeltaBaseFinder>,
    /// Whether members must hash their copy before they send it in the first run, or only compare its size.
    first_check: CheckLevel,
    /// The fetcher of the latest run.
    fetcher: Option<Arc<PieceFetcher>>,
}

impl PieceTransfer {
    pub(super) fn new(
        cache: CacheId,
        info: PathInfo,
        members: Vec<Arc<MemberStore>>,
        bases: Arc<DeltaBaseFinder>,
        first_check: CheckLevel,
    ) -> Self {
        Self {
            cache,
            info,
            members,
            senders: BTreeMap::new(),
            runs: 0,
            bases,
            first_check,
            fetcher: None,
        }
    }

    async fn fetch(&mut self, download: &Arc<Download>) -> Result<(), DownloadError> {
        let nar = self.info.nar_hash;
        let mut members = self.members.iter();
        let has_suspect = members.any(|member| member.suspected_nar() == Some(nar));
        // Later runs must find the culprit. They allow no unhashed copies or deltas, which can be wrong by accident.
        let is_first = self.fetcher.is_none();
        let check = if is_first && !has_suspect {
            self.first_check
        } else {
            CheckLevel::Hash
        };
        let shared = Arc::clone(download);
        let fetcher = Arc::new(PieceFetcher {
            priority: DownloadPriority::new(move || shared.urgency() < DownloadUrgency::Ahead),
            bases: is_first.then(|| Arc::clone(&self.bases)),
            decoder: OnceCell::new(),
            unhashed: UnhashedPieceSenders::new(
                self.cache,
                &self.info,
                check,
                download.spec.withheld,
            ),
            download: Arc::clone(download),
            cache: self.cache,
            info: self.info.clone(),
            members: Mutex::new(self.members.clone()),
            members_used_max: if has_suspect { 1 } else { self.members.len() },
        });
        self.fetcher = Some(Arc::clone(&fetcher));
        // The base for deltas is sought now, because the search would otherwise occupy a piece's permit.
        fetcher.seek_base().await;
        self.append_pieces(&fetcher).await
    }

    async fn append_pieces(&mut self, fetcher: &Arc<PieceFetcher>) -> Result<(), DownloadError> {
        // Each piece has its own task, so that a slow reader does not occupy permits that other downloads need.
        let fetch = |number| AbortOnDropHandle::new(spawn(Arc::clone(fetcher).fetch(number)));
        let numbers = 0..self.info.nar_size.div_ceil(PIECE_LEN);
        let mut pieces = stream::iter(numbers).map(fetch).buffered(PIECES_AHEAD);
        while let Some(piece) = pieces.next().await {
            let (sender, block) = joined(piece)?;
            self.senders.insert(sender.link.node, sender);
            // The download may withhold all bytes until the NAR is verified, but Nix gives up if that takes too long.
            // So after a minute the senders hash their copies (`confirm`), and clients may read all but the last block.
            if fetcher.unhashed.is_overdue() {
                if !fetcher.unhashed.confirm().await {
                    return Err(DownloadError::WrongNar);
                }
                fetcher.download.withhold_only_the_end();
            }
            fetcher.download.append(block).await;
        }
        Ok(())
    }
}

impl NarTransfer for PieceTransfer {
    fn run<'a>(
        &'a mut self,
        download: &'a Arc<Download>,
    ) -> BoxFuture<'a, Result<(), DownloadError>> {
        self.runs += 1;
        self.senders.clear();
        Box::pin(self.fetch(download))
    }

    fn on_verified(&mut self) {
        let senders = self.senders.keys().copied().collect();
        self.bases.remember(self.cache, &self.info, senders);
    }

    /// Returns whether to run again, which happens only after a wrong NAR. Each member may need one run to test it.
    fn on_failure(&mut self, error: &DownloadError) -> bool {
        let (DownloadError::WrongNar, Some(fetcher)) = (error, &self.fetcher) else {
            return false;
        };
        if fetcher.unhashed.suspect_all() || fetcher.decoder().is_some() {
            // The run used an unhashed copy (`suspect_all` returns true) or a local base. Either may be damaged by
            // accident, so nobody is banned, and the count of runs restarts.
            self.runs = 0;
            return true;
        }
        for sender in self.senders.values() {
            match self.senders.len() {
                1 => sender.link.ban(),
                _ => sender.mark_suspect(self.info.nar_hash),
            }
        }
        self.runs <= self.members.len()
    }
}

/// Fetches the pieces of one run.
struct PieceFetcher {
    priority: Arc<DownloadPriority>,
    download: Arc<Download>,
    /// Finds the base. This is `None` if the run accepts no deltas.
    bases: Option<Arc<DeltaBaseFinder>>,
    /// This is set once a base has been sought, and contains `None` if there is none.
    decoder: OnceCell<Option<Arc<DeltaDecoder>>>,
    /// The members that have sent pieces after checking only the size of their copy, which may thus be damaged.
    unhashed: UnhashedPieceSenders,
    cache: CacheId,
    info: PathInfo,
    /// The members that have not failed yet.
    members: Mutex<Vec<Arc<MemberStore>>>,
    /// How many members are used at once. It is one if there are suspects, to find the culprit.
    members_used_max: usize,
}

impl PieceFetcher {
    /// Looks for a base, once, as soon as a link is slow. Every piece calls this, since a link may prove slow later.
    async fn seek_base(&self) {
        if self.decoder.initialized() {
            return;
        }
        let members = self.members.lock().clone();
        if let Some(bases) = &self.bases
            && members.iter().any(|member| member.link.is_slow())
        {
            let open = || async {
                let decoder = bases.open(self.cache, &self.info, &members).await;
                decoder.map(Arc::new)
            };
            self.decoder.get_or_init(open).await;
        }
    }

    fn decoder(&self) -> Option<&Arc<DeltaDecoder>> {
        self.decoder.get()?.as_ref()
    }

    fn is_delivering(&self) -> bool {
        let members = self.members.lock();
        let mut windows = members.iter().map(|member| &member.link.window);
        windows.any(|window| window.has_delivered_within(STALL_MAX))
    }

    /// Requests a piece, from one more member whenever it is late. A lost request is repeated, and a member that sends
    /// no valid piece leaves this run.
    async fn fetch(
        self: Arc<Self>,
        number: u64,
    ) -> Result<(Arc<MemberStore>, Block), DownloadError> {
        let needed_since = Instant::now();
        let range = piece_range(number, self.info.nar_size);
        let len = range.end - range.start;
        let piece = QueuedPiece {
            priority: Arc::clone(&self.priority),
            number,
            len,
        };
        let mut requested_from: Vec<NodeId> = Vec::new();
        let mut retries = 0;
        let mut replies = FuturesUnordered::new();
        loop {
            tokio::select! {
                Some((peer, permit)) = self.next_permit(requested_from.clone(), &piece, needed_since) => {
                    requested_from.push(peer.link.node);
                    replies.push(self.request_piece(peer, permit, number));
                }
                Some((peer, region, reply)) = replies.next() => {
                    let node = peer.link.node;
                    requested_from.retain(|other| *other != node);
                    if reply == Some(NixStoreReply::RetryLater) {
                        self.put_last(node);
                        if replies.is_empty() && needed_since.elapsed() >= STALL_MAX && !self.is_delivering() {
                            return Err(DownloadError::unavailable("the members stay busy"));
                        }
                    } else if reply.is_none() && peer.link.reachability() == Reachability::Awaited {
                        retries = 0;
                    } else if reply.is_none() && retries < RETRIES_MAX {
                        retries += 1;
                        self.put_last(node);
                    } else if let (Some(region), Some(NixStoreReply::Delta(delta))) = (region, &reply) {
                        // After a delta that does not decode, the piece is requested again without the base.
                        if let Some(block) = self.decode(region, delta.clone(), len).await {
                            return block.map(|block| (peer, block));
                        }
                    } else if let Some(block) = self.unpack(reply, len).await {
                        return block.map(|block| (peer, block));
                    } else {
                        self.members.lock().retain(|source| source.link.node != node);
                    }
                }
                else => return Err(DownloadError::unavailable("no member's Nix store has it")),
            }
        }
    }

    /// Waits for a permit of a member that is not in `requested_from`. Returns `None` if no such member is left.
    /// A member that is out of reach gets no request until it responds again, and is left out once it is given up.
    ///
    /// A member defers to nearer ones (of a lower `tier`) and to those that have the request already, unless they are
    /// silent, having owed a reply for about a second. It steps in once the piece has taken `OUTRUN_FACTOR` times as
    /// long as it would need itself. Members that only share this node's slow line differ by less than that factor.
    async fn next_permit(
        &self,
        requested_from: Vec<NodeId>,
        piece: &QueuedPiece,
        needed_since: Instant,
    ) -> Option<(Arc<MemberStore>, PiecePermit)> {
        let waiting_since = Instant::now();
        let mut sources = self.members.lock().clone();
        sources.retain(|peer| !peer.link.is_banned());
        sources.truncate(self.members_used_max);
        sources.sort_by_cached_key(|peer| peer.link.piece_time() >= REQUEST_DEADLINE);
        let (requested_from, others): (Vec<_>, Vec<_>) = sources
            .iter()
            .cloned()
            .partition(|peer| requested_from.contains(&peer.link.node));
        let is_worth_requesting = |other: &MemberStore| {
            let overdue_after = HEDGE_AFTER.max(other.link.piece_time() * OUTRUN_FACTOR);
            let tier = other.link.tier();
            let has_nearer = sources
                .iter()
                .any(|peer| peer.link.tier() < tier && !peer.link.is_silent());
            if has_nearer && needed_since.elapsed() < overdue_after {
                return false;
            }
            requested_from.iter().all(|peer| peer.link.is_silent())
                || waiting_since.elapsed() >= overdue_after
        };
        let permits = others.into_iter().map(|peer| async {
            if peer.link.is_silent() {
                sleep(HEDGE_AFTER).await;
            }
            loop {
                match peer.link.reachability() {
                    Reachability::GivenUp => return None,
                    Reachability::Reachable if is_worth_requesting(&peer) => break,
                    Reachability::Reachable | Reachability::Awaited => sleep(HEDGE_AFTER).await,
                }
            }
            let permit = peer.link.window.acquire_permit(piece.clone()).await;
            Some((peer, permit))
        });
        let permits: FuturesUnordered<_> = permits.collect();
        permits.filter_map(std::future::ready).next().await
    }

    /// Requests one piece. Returns the member, the region of the base that a delta uses, and the reply.
    async fn request_piece(
        &self,
        peer: Arc<MemberStore>,
        permit: PiecePermit,
        piece: u64,
    ) -> (Arc<MemberStore>, Option<BaseRegion>, Option<NixStoreReply>) {
        // The member may have failed another piece, or fallen silent, while this one waited for its permit.
        let is_this_peer = |source: &Arc<MemberStore>| Arc::ptr_eq(source, &peer);
        let is_source = self.members.lock().iter().any(is_this_peer);
        if !is_source || peer.link.reachability() != Reachability::Reachable {
            return (peer, None, None);
        }
        self.seek_base().await;
        let decoder = self
            .decoder()
            .filter(|decoder| decoder.may_offer_to(&peer.link.node) && peer.link.is_slow());
        let range = piece_range(piece, self.info.nar_size);
        // This proposes the base's region at the same relative position. The member may pick another (`RegionDelta`).
        let base = decoder.map(|decoder| {
            let region = scaled_region(range.clone(), self.info.nar_size, decoder.base.size);
            (decoder.base.name, region)
        });
        let check = self.unhashed.check_for(&peer);
        let query = NixStoreQuery::Nar {
            cache: self.cache,
            hash: *self.info.path.hash(),
            nar: self.info.nar_hash,
            piece,
            base,
            check,
            takes_any_region: true,
        };
        let progress = PieceProgress::new(&self.download, range.end - range.start);
        let mut reply = peer.link.fetch_piece(query, permit, progress).await;
        let is_unhashed = match reply {
            Some(NixStoreReply::Unhashed(_)) => true,
            // A delta does not say how its sender has checked the path.
            Some(NixStoreReply::Delta(_) | NixStoreReply::RegionDelta(..)) => {
                check == CheckLevel::Size
            }
            Some(_) | None => false,
        };
        // `admit` records the sender in case the NAR is wrong. If a hash is required by now, it has the copy hashed.
        if is_unhashed && !self.unhashed.admit(&peer).await {
            reply = Some(NixStoreReply::Unavailable);
        }
        match reply {
            Some(NixStoreReply::RegionDelta(region, delta)) if base.is_some() => {
                (peer, Some(region), Some(NixStoreReply::Delta(delta)))
            }
            reply => (peer, base.map(|(_, region)| region), reply),
        }
    }

    /// Prefers the other members from now on, unless the run must stay with one member to find the culprit.
    fn put_last(&self, node: NodeId) {
        if self.members_used_max > 1 {
            let mut sources = self.members.lock();
            sources.sort_by_key(|source| source.link.node == node);
        }
    }

    /// Decodes a delta. Returns `None` unless the bytes have the piece's length and the sender's checksum.
    async fn decode(
        &self,
        region: BaseRegion,
        delta: Bytes,
        len: u64,
    ) -> Option<Result<Block, DownloadError>> {
        let decoder = Arc::clone(self.decoder()?);
        let download = Arc::clone(&self.download);
        blocking(move || {
            let decoded = decoder.decode(region, &delta, len as usize, |_| true)?;
            Some(download.make_block(ReceivedBlock {
                origin: Origin::NixStore,
                plain: decoded.plain,
                frame: (!download.is_pass_through()).then_some(&decoded.frame),
            }))
        })
        .await
    }

    /// Decompresses a piece of `len` bytes. Its zstd frame is kept too, unless the NAR is served without storage.
    async fn unpack(
        &self,
        reply: Option<NixStoreReply>,
        len: u64,
    ) -> Option<Result<Block, DownloadError>> {
        let (NixStoreReply::Bytes(frame) | NixStoreReply::Unhashed(frame)) = reply? else {
            return None;
        };
        let download = Arc::clone(&self.download);
        let unpack = move || {
            // A frame that saves no space may exceed the length that `decode_frame` allows for a chunk's frame.
            let is_shorter = (frame.len() as u64) < len;
            let plain = if is_shorter {
                decode_frame(&frame, len as u32).ok()?
            } else {
                zstd::bulk::decompress(&frame, len as usize).ok()?
            };
            (plain.len() as u64 == len).then(|| {
                download.make_block(ReceivedBlock {
                    origin: Origin::NixStore,
                    plain,
                    frame: (is_shorter && !download.is_pass_through()).then_some(&frame[..]),
                })
            })
        };
        if self.download.is_tiny() {
            unpack()
        } else {
            blocking(unpack).await
        }
    }
}

/// At most this many pieces are being fetched, or wait to be appended to the download.
const PIECES_AHEAD: usize = 16;
/// A member that responds is left out after this many failed requests for one piece.
const RETRIES_MAX: u32 = 3;
/// The least time after which a piece is overdue. It is also the interval at which a waiting piece checks a member.
const HEDGE_AFTER: Duration = Duration::from_millis(400);
/// Members may postpone all pieces for this long, which is just below the 240 s that a client waits for bytes.
const STALL_MAX: Duration = Duration::from_secs(230);
