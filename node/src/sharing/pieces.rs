//! Fetches the pieces of one NAR from several members, and returns them in order.
//!
//! Each piece goes to the first member with a free turn, so a faster one does more of the work.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::{CacheId, NodeId};
use attic_store::{NarHash, PathInfo, Sha256};
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use thiserror::Error;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::cluster::store_query::{StoreQuery, StoreReply};
use crate::nix_store::archive::{PIECE_LEN, piece_range};
use crate::sharing::peer::Peer;
use crate::sys::task::spawn;

/// Pieces that are fetched ahead of the reader.
pub(super) const AHEAD: usize = 32;

#[derive(Debug, Error)]
pub(crate) enum PiecesError {
    #[error("no member's Nix store supplies the NAR")]
    NoSource,
    #[error("the NAR from the members' Nix stores has a wrong hash")]
    WrongNar,
}

pub(super) struct Pieces {
    job: Arc<Job>,
    unasked: Range<u64>,
    /// Tasks, so that a slow reader does not sit on the turns of other downloads.
    coming: VecDeque<AbortOnDropHandle<Option<Piece>>>,
    hasher: Sha256,
    senders: BTreeMap<NodeId, Arc<Peer>>,
}

type Piece = (Arc<Peer>, Bytes);

struct Job {
    cache: CacheId,
    info: PathInfo,
    /// The members that have not failed yet.
    sources: Mutex<Vec<Arc<Peer>>>,
    /// After a wrong NAR from several members, they are used one at a time to find the culprit.
    width: usize,
}

impl Pieces {
    pub(super) fn new(cache: CacheId, info: &PathInfo, peers: &[Arc<Peer>]) -> Pieces {
        let is_suspect = peers.iter().any(|peer| peer.is_suspected_of(info.nar_hash));
        let job = Job {
            cache,
            info: info.clone(),
            sources: Mutex::new(peers.to_vec()),
            width: if is_suspect { 1 } else { peers.len() },
        };
        Pieces {
            job: Arc::new(job),
            unasked: 0..info.nar_size.div_ceil(PIECE_LEN),
            coming: VecDeque::new(),
            hasher: Sha256::default(),
            senders: BTreeMap::new(),
        }
    }

    /// `None` after the last piece, which is returned only if the hash of all matches.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, PiecesError> {
        for number in self.unasked.by_ref().take(AHEAD - self.coming.len()) {
            let task = spawn(Arc::clone(&self.job).fetch(number));
            self.coming.push_back(AbortOnDropHandle::new(task));
        }
        let Some(next) = self.coming.pop_front() else {
            return Ok(None);
        };
        let Ok(Ok(Some((sender, piece)))) = timeout(STALL_MAX, next).await else {
            return Err(PiecesError::NoSource);
        };
        self.senders.insert(sender.link.node, sender);
        self.hasher.update(&piece);
        if self.coming.is_empty() {
            self.verify()?;
        }
        Ok(Some(piece))
    }

    fn verify(&self) -> Result<(), PiecesError> {
        let nar = self.job.info.nar_hash;
        if NarHash::from_bytes(self.hasher.finish()) == nar {
            return Ok(());
        }
        for sender in self.senders.values() {
            match self.senders.len() {
                1 => sender.distrust(),
                _ => sender.suspect_of(nar),
            }
        }
        Err(PiecesError::WrongNar)
    }
}

impl Job {
    /// Asks one more member whenever those that were asked take too long.
    async fn fetch(self: Arc<Self>, number: u64) -> Option<Piece> {
        let mut asked: Vec<NodeId> = Vec::new();
        let mut answers = FuturesUnordered::new();
        let mut delay = Duration::ZERO;
        loop {
            tokio::select! {
                Some((peer, turn)) = self.next_turn(asked.clone(), delay) => {
                    asked.push(peer.link.node);
                    answers.push(self.ask(peer, turn, number));
                    delay = HEDGE_AFTER;
                }
                Some((peer, reply)) = answers.next() => {
                    let node = peer.link.node;
                    asked.retain(|asked| *asked != node);
                    delay = RETRY_AFTER;
                    if reply == Some(StoreReply::Later) {
                        self.put_last(node);
                    } else if let Some(piece) = self.unpack(reply, number) {
                        return Some((peer, piece));
                    } else {
                        self.sources.lock().retain(|source| source.link.node != node);
                    }
                }
                else => return None,
            }
        }
    }

    /// `None` if no source is left beside `asked`.
    async fn next_turn(
        &self,
        asked: Vec<NodeId>,
        delay: Duration,
    ) -> Option<(Arc<Peer>, OwnedSemaphorePermit)> {
        if !delay.is_zero() {
            sleep(delay).await;
        }
        let mut sources = self.sources.lock().clone();
        sources.retain(|peer| peer.is_trusted());
        sources.truncate(self.width);
        sources.retain(|peer| !asked.contains(&peer.link.node));
        let turns = sources.into_iter().map(|peer| async {
            if peer.link.is_silent() {
                sleep(HEDGE_AFTER).await;
            }
            let turn = peer.link.turn().await;
            (peer, turn)
        });
        turns.collect::<FuturesUnordered<_>>().next().await
    }

    async fn ask(
        &self,
        peer: Arc<Peer>,
        turn: OwnedSemaphorePermit,
        piece: u64,
    ) -> (Arc<Peer>, Option<StoreReply>) {
        // The member may have failed another piece while this one waited for its turn.
        let is_it = |source: &Arc<Peer>| Arc::ptr_eq(source, &peer);
        if !self.sources.lock().iter().any(is_it) {
            return (peer, None);
        }
        let query = StoreQuery::Nar {
            cache: self.cache,
            hash: *self.info.path.hash(),
            nar: self.info.nar_hash,
            piece,
        };
        let reply = peer.link.ask(query, Some(turn)).await;
        (peer, reply)
    }

    fn put_last(&self, node: NodeId) {
        if self.width > 1 {
            let mut sources = self.sources.lock();
            sources.sort_by_key(|source| source.link.node == node);
        }
    }

    fn unpack(&self, reply: Option<StoreReply>, number: u64) -> Option<Bytes> {
        let StoreReply::Bytes(frame) = reply? else {
            return None;
        };
        let range = piece_range(number, self.info.nar_size);
        let len = (range.end - range.start) as usize;
        let piece = zstd::bulk::decompress(&frame, len).ok()?;
        (piece.len() == len).then(|| piece.into())
    }
}

const HEDGE_AFTER: Duration = Duration::from_millis(400);
const RETRY_AFTER: Duration = Duration::from_millis(10);
/// Below the five minutes after which Nix gives a download up.
const STALL_MAX: Duration = Duration::from_secs(240);
