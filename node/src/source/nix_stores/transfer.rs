//! Fetches the pieces of one NAR from several members.
//!
//! Each piece goes to the first member with a free permit, so a faster one does more of the work.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::{CacheId, NodeId};
use attic_store::PathInfo;
use attic_store::delta::{Region, scaled_region};
use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::{self, FuturesUnordered};
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::cluster::network::nix_store_query::{StoreQuery, StoreReply};
use crate::download::active::Download;
use crate::download::block::{Block, Received, decode_frame};
use crate::download::error::DownloadError;
use crate::download::remote::Transfer;
use crate::metrics::Origin;
use crate::nix_store::archive::{PIECE_LEN, piece_range};
use crate::source::deltas::DeltaDecoder;
use crate::source::nix_stores::bases::PieceBases;
use crate::source::nix_stores::member::MemberStore;
use crate::sys::task::{blocking, joined, spawn};

pub(super) struct PieceTransfer {
    cache: CacheId,
    info: PathInfo,
    members: Vec<Arc<MemberStore>>,
    /// The members that sent pieces in the current run.
    senders: BTreeMap<NodeId, Arc<MemberStore>>,
    runs: usize,
    bases: Arc<PieceBases>,
    has_sought_base: bool,
    /// Whether the current run has a base. Only the first has one.
    has_base: bool,
}

impl PieceTransfer {
    pub(super) fn new(
        cache: CacheId,
        info: PathInfo,
        members: Vec<Arc<MemberStore>>,
        bases: Arc<PieceBases>,
    ) -> Self {
        PieceTransfer {
            cache,
            info,
            members,
            senders: BTreeMap::new(),
            runs: 0,
            bases,
            has_sought_base: false,
            has_base: false,
        }
    }

    async fn fetch(&mut self, download: &Arc<Download>) -> Result<(), DownloadError> {
        let nar = self.info.nar_hash;
        let is_suspect = self
            .members
            .iter()
            .any(|member| member.is_suspected_of(nar));
        let mut decoder = None;
        if !std::mem::replace(&mut self.has_sought_base, true) {
            decoder = self.bases.find(self.cache, &self.info, &self.members).await;
        }
        self.has_base = decoder.is_some();
        let fetcher = Arc::new(PieceFetcher {
            decoder: decoder.map(Arc::new),
            download: Arc::clone(download),
            cache: self.cache,
            info: self.info.clone(),
            members: Mutex::new(self.members.clone()),
            width: if is_suspect { 1 } else { self.members.len() },
        });
        // Tasks, so that a slow reader does not hold the permits of other downloads.
        let fetch = |number| AbortOnDropHandle::new(spawn(Arc::clone(&fetcher).fetch(number)));
        let numbers = 0..self.info.nar_size.div_ceil(PIECE_LEN);
        let mut pieces = stream::iter(numbers).map(fetch).buffered(AHEAD);
        let stalled = |_| DownloadError::unavailable("the members' Nix stores send nothing");
        while let Some(piece) = timeout(STALL_MAX, pieces.next()).await.map_err(stalled)? {
            let (sender, block) = joined(piece)?;
            self.senders.insert(sender.link.node, sender);
            download.append(block).await;
        }
        Ok(())
    }
}

impl Transfer for PieceTransfer {
    fn run<'a>(
        &'a mut self,
        download: &'a Arc<Download>,
    ) -> BoxFuture<'a, Result<(), DownloadError>> {
        self.runs += 1;
        self.senders.clear();
        Box::pin(self.fetch(download))
    }

    fn verified(&mut self) {
        let senders = self.senders.keys().copied().collect();
        self.bases.remember(self.cache, &self.info, senders);
    }

    /// The first wrong NAR may have several senders. Each later one rules a member out.
    fn failed(&mut self, error: &DownloadError) -> bool {
        if !matches!(error, DownloadError::WrongNar) {
            return false;
        }
        if self.has_base {
            // The fault may lie in the base here.
            self.runs = 0;
            return true;
        }
        for sender in self.senders.values() {
            match self.senders.len() {
                1 => sender.distrust(),
                _ => sender.suspect_of(self.info.nar_hash),
            }
        }
        self.runs <= self.members.len()
    }
}

/// Fetches the pieces of one run from the members that are left.
struct PieceFetcher {
    download: Arc<Download>,
    decoder: Option<Arc<DeltaDecoder>>,
    cache: CacheId,
    info: PathInfo,
    /// The members that have not failed yet.
    members: Mutex<Vec<Arc<MemberStore>>>,
    /// After a wrong NAR from several members, they are used one at a time to find the culprit.
    width: usize,
}

impl PieceFetcher {
    async fn fetch(
        self: Arc<Self>,
        number: u64,
    ) -> Result<(Arc<MemberStore>, Block), DownloadError> {
        tokio::select! {
            piece = self.ask_until_answered(number) => piece,
            () = self.all_asleep() => Err(DownloadError::unavailable("the members do not answer")),
        }
    }

    /// Ends all pieces at one time-out, which they would otherwise wait for permit by permit.
    async fn all_asleep(&self) {
        let is_asleep = |member: &Arc<MemberStore>| member.link.is_asleep();
        let are_asleep = |all: &[Arc<MemberStore>]| !all.is_empty() && all.iter().all(is_asleep);
        while !are_asleep(&self.members.lock()) {
            sleep(HEDGE_AFTER / 2).await;
        }
    }

    /// Asks one more member whenever those that were asked take too long.
    async fn ask_until_answered(
        &self,
        number: u64,
    ) -> Result<(Arc<MemberStore>, Block), DownloadError> {
        let range = piece_range(number, self.info.nar_size);
        let len = range.end - range.start;
        let mut asked: Vec<NodeId> = Vec::new();
        let mut answers = FuturesUnordered::new();
        let mut delay = Duration::ZERO;
        loop {
            tokio::select! {
                Some((peer, permit)) = self.next_permit(asked.clone(), delay, len) => {
                    asked.push(peer.link.node);
                    answers.push(self.ask(peer, permit, number));
                    delay = HEDGE_AFTER;
                }
                Some((peer, region, reply)) = answers.next() => {
                    let node = peer.link.node;
                    asked.retain(|asked| *asked != node);
                    delay = RETRY_AFTER;
                    if reply == Some(StoreReply::Later) {
                        self.put_last(node);
                    } else if let (Some(region), Some(StoreReply::Delta(delta))) = (region, &reply) {
                        // After a delta that does not decode, the member is asked without the base.
                        if let Some(block) = self.decode(region, delta.clone(), len).await {
                            return Ok((peer, block?));
                        }
                    } else if let Some(block) = self.unpack(reply, len).await {
                        return Ok((peer, block?));
                    } else {
                        self.members.lock().retain(|source| source.link.node != node);
                    }
                }
                else => return Err(DownloadError::unavailable("no member's Nix store has it")),
            }
        }
    }

    /// `None` if no source is left beside `asked`.
    async fn next_permit(
        &self,
        asked: Vec<NodeId>,
        delay: Duration,
        piece_len: u64,
    ) -> Option<(Arc<MemberStore>, OwnedSemaphorePermit)> {
        if !delay.is_zero() {
            sleep(delay).await;
        }
        let mut sources = self.members.lock().clone();
        sources.retain(|peer| peer.is_trusted());
        sources.truncate(self.width);
        sources.retain(|peer| !asked.contains(&peer.link.node));
        let permits = sources.into_iter().map(|peer| async {
            if peer.link.is_silent() {
                sleep(HEDGE_AFTER).await;
            }
            let permit = peer.link.permit(piece_len).await;
            (peer, permit)
        });
        permits.collect::<FuturesUnordered<_>>().next().await
    }

    /// Returns the member, the region that it was told, and its reply.
    async fn ask(
        &self,
        peer: Arc<MemberStore>,
        permit: OwnedSemaphorePermit,
        piece: u64,
    ) -> (Arc<MemberStore>, Option<Region>, Option<StoreReply>) {
        // The member may have failed another piece while this one waited for its permit.
        if !self
            .members
            .lock()
            .iter()
            .any(|source| Arc::ptr_eq(source, &peer))
        {
            return (peer, None, None);
        }
        let decoder = self
            .decoder
            .as_ref()
            .filter(|decoder| decoder.is_for(&peer.link.node));
        let base = decoder.map(|decoder| {
            let range = piece_range(piece, self.info.nar_size);
            (
                decoder.base.name,
                scaled_region(range, self.info.nar_size, decoder.base.size),
            )
        });
        let query = StoreQuery::Nar {
            cache: self.cache,
            hash: *self.info.path.hash(),
            nar: self.info.nar_hash,
            piece,
            base,
        };
        let reply = peer.link.send(query, Some(permit)).await;
        (peer, base.map(|(_, region)| region), reply)
    }

    fn put_last(&self, node: NodeId) {
        if self.width > 1 {
            let mut sources = self.members.lock();
            sources.sort_by_key(|source| source.link.node == node);
        }
    }

    /// `None` unless the delta gives bytes of the piece's length that have the sender's checksum.
    async fn decode(
        &self,
        region: Region,
        delta: Bytes,
        len: u64,
    ) -> Option<Result<Block, DownloadError>> {
        let decoder = Arc::clone(self.decoder.as_ref()?);
        let download = Arc::clone(&self.download);
        let decode = move || {
            let decoded = decoder.decode(region, &delta, len as usize, |_| true)?;
            Some(download.buffer(Received {
                origin: Origin::NixStore,
                plain: decoded.plain,
                frame: (!download.is_pass_through()).then_some(&decoded.frame),
            }))
        };
        blocking(decode).await
    }

    /// `None` unless the reply is a frame of the piece's length.
    async fn unpack(
        &self,
        reply: Option<StoreReply>,
        len: u64,
    ) -> Option<Result<Block, DownloadError>> {
        let StoreReply::Bytes(frame) = reply? else {
            return None;
        };
        let download = Arc::clone(&self.download);
        let unpack = move || {
            // A frame that saves no space may be longer than that of a chunk may be.
            let is_shorter = (frame.len() as u64) < len;
            let plain = if is_shorter {
                decode_frame(&frame, len as u32).ok()?
            } else {
                zstd::bulk::decompress(&frame, len as usize).ok()?
            };
            (plain.len() as u64 == len).then(|| {
                download.buffer(Received {
                    origin: Origin::NixStore,
                    plain,
                    frame: (is_shorter && !download.is_pass_through()).then_some(&frame[..]),
                })
            })
        };
        blocking(unpack).await
    }
}

/// Pieces that are fetched ahead of the download.
const AHEAD: usize = 16;
const HEDGE_AFTER: Duration = Duration::from_millis(400);
const RETRY_AFTER: Duration = Duration::from_millis(10);
/// Below the five minutes after which Nix gives a download up.
const STALL_MAX: Duration = Duration::from_secs(240);
