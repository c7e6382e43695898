//! One download from an upstream for the whole cluster.
//!
//! Nodes that want the same upstream NAR rank themselves for it ([`rank`]). Each streams it from
//! the highest-ranked node that has it or is fetching it, and the top node asks the upstream.
//! Requests only go up in rank, so there are no cycles even if nodes see different peers. A node
//! whose delegates fail asks the upstream, which only costs a download. A delegate that is fetching
//! for its own clients is not abandoned over a slow upstream: a second download would be as slow
//! and share the link.
//!
//! Chunks are sent as their stored frames and trusted no more than the upstream: the receiver
//! hashes the whole NAR. The sender withholds the last chunk until it has done the same.
//!
//! A signing node uses the same mechanism to read a NAR from the node that received the push
//! ([`signing`](crate::mesh::signing)).
//!
//! This is for NARs with no known manifest. A published path is fetched from all its holders
//! ([`flight`](crate::mesh::flight)).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use attic_p2p::control::{REQUEST_DEADLINE, REQUESTS_PER_PEER_MAX, RESPONSE_LEN_MAX};
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::network::RequestError;
use attic_p2p::placement::rank;
use attic_store::chunker::CHUNK_LEN_MAX;
use attic_store::frame::frame_len_max;
use attic_store::{ChunkId, NarHash, Store, StoreError, StorePathHash};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::sync::mpsc::Sender;
use tokio::time::{Instant, sleep, timeout_at};

use crate::app::App;
use crate::mesh::Mesh;
use crate::mesh::query::{Query, Reply};
use crate::sys::log::chain;
use crate::sys::pipe::Piece;
use crate::sys::task::blocking;
use crate::upstream::{Follower, PullError};

/// Asks for chunks of a NAR that an upstream has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Pull {
    pub(crate) cache: CacheId,
    /// The path that the NAR belongs to.
    pub(crate) hash: StorePathHash,
    pub(crate) nar: NarHash,
    /// Offset of the first chunk in the NAR.
    pub(crate) from: u64,
}

/// The reply to a pull.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Pulled {
    /// The peer cannot supply the NAR.
    Nothing,
    /// Consecutive chunks. Empty if no chunk is ready yet.
    Chunks(Vec<PulledChunk>),
    /// Like `Chunks`, but the peer has no more yet and is still fetching for its own clients.
    AllSoFar(Vec<PulledChunk>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PulledChunk {
    /// Uncompressed length in bytes.
    pub(crate) raw_len: u32,
    /// The chunk's zstd frame.
    pub(crate) frame: Bytes,
}

impl Pulled {
    /// Bytes of its frames.
    fn bytes(&self) -> u64 {
        match self {
            Pulled::Nothing => 0,
            Pulled::Chunks(chunks) | Pulled::AllSoFar(chunks) => {
                chunks.iter().map(|chunk| chunk.frame.len() as u64).sum()
            }
        }
    }
}

/// The transfer of a whole NAR from one peer.
pub(crate) struct Transfer<'a> {
    pub(crate) node: NodeId,
    /// The first request.
    pub(crate) pull: Pull,
    /// Bytes of the NAR.
    pub(crate) nar_size: u64,
    /// Receives the frames.
    pub(crate) pieces: &'a Sender<Piece>,
    /// Counts frame bytes.
    pub(crate) received: &'a AtomicU64,
    /// Optional time limit. Excludes time that the peer would spend waiting anyway.
    pub(crate) time_max: Option<Duration>,
}

impl Mesh {
    /// The peers to ask for an upstream NAR before the upstream itself, best first. Blocks.
    pub(crate) fn delegates(
        &self,
        cache: CacheId,
        hash: StorePathHash,
        nar: &NarHash,
    ) -> Vec<NodeId> {
        let peers = self.network.peers();
        let direct = peers.into_iter().filter(|peer| !peer.relayed);
        let direct = direct.map(|peer| peer.node).collect();
        let mut nodes = self.finder.audience().of((cache, hash), direct);
        nodes.push(self.me);
        let ranked = rank(nar.as_bytes(), nodes).into_iter();
        let before = ranked.take_while(|node| *node != self.me);
        before.take(DELEGATES_MAX).collect()
    }

    /// Requests the next chunks of a NAR, after waiting for a per-peer slot. The request takes at
    /// most [`REQUEST_DEADLINE`].
    ///
    /// `None` if there is no answer.
    pub(crate) async fn pull(&self, node: NodeId, pull: Pull) -> Option<Pulled> {
        let turns = self.pull_turns(node);
        let _turn = turns.acquire().await;
        let answer = self.network.request(node, Query::Pull(pull).encode()).await;
        let answer = match answer {
            // Other requests use all of the peer's slots.
            Err(RequestError::TooMany) => return Some(Pulled::Chunks(Vec::new())),
            answer => answer.ok()?,
        };
        match Reply::decode(&answer)? {
            Reply::Pull(pulled) => {
                self.exchange.traffic().received(node, pulled.bytes());
                Some(pulled)
            }
            _ => None,
        }
    }

    /// Streams a NAR from a peer until it is complete or the reader is gone.
    ///
    /// **Errors**: the reason the transfer was aborted.
    pub(crate) async fn transfer(&self, transfer: Transfer<'_>) -> Result<(), &'static str> {
        let (mut pull, nar_size) = (transfer.pull, transfer.nar_size);
        let mut course = Course::new(Instant::now(), pull.from, nar_size);
        let mut failures = 0;
        while pull.from < nar_size {
            let is_late = |max| course.is_too_slow(Instant::now(), max);
            if transfer.time_max.is_some_and(is_late) {
                return Err("the transfer would take too long");
            }
            let (chunks, is_all) = match self.pull(transfer.node, pull).await {
                None if failures == FAILURES_MAX => return Err("the peer does not answer"),
                None => {
                    failures += 1;
                    sleep(PAUSE).await;
                    continue;
                }
                Some(Pulled::Nothing) => return Err("the peer does not have it"),
                Some(Pulled::Chunks(chunks)) => (chunks, false),
                Some(Pulled::AllSoFar(chunks)) => (chunks, true),
            };
            failures = 0;
            let is_empty = chunks.is_empty();
            for chunk in chunks {
                let is_chunk = (1..=CHUNK_LEN_MAX).contains(&(chunk.raw_len as usize));
                pull.from += u64::from(chunk.raw_len);
                if !is_chunk || pull.from > nar_size {
                    return Err("the peer sent an invalid chunk");
                }
                let len = chunk.frame.len() as u64;
                transfer.received.fetch_add(len, Ordering::Relaxed);
                let piece = Piece::Data(chunk.frame);
                if transfer.pieces.send(piece).await.is_err() {
                    return Ok(());
                }
            }
            course.answered(Instant::now(), pull.from, is_all);
            if course.is_stalled(Instant::now()) {
                return Err("the transfer stalled");
            }
            if is_empty {
                sleep(PAUSE).await;
            }
        }
        let _ = transfer.pieces.send(Piece::End).await;
        Ok(())
    }

    /// The per-peer limit on pulls, which leaves room for other requests.
    fn pull_turns(&self, node: NodeId) -> Arc<Semaphore> {
        let mut turns = self.pulls.lock();
        turns.retain(|_, turns| Arc::strong_count(turns) > 1);
        let new = || Arc::new(Semaphore::new(PULLS_PER_PEER));
        Arc::clone(turns.entry(node).or_insert_with(new))
    }

    /// Answers a pull with chunks that are stored or arrive within [`PATIENCE`]. Starts the
    /// upstream fetch if needed.
    pub(crate) async fn pulled(&self, app: &Arc<App>, from: NodeId, pull: Pull) -> Pulled {
        let deadline = Instant::now() + PATIENCE;
        let Some(pulled) = self.chunks_for(app, from, pull, deadline).await else {
            return Pulled::Nothing;
        };
        let bytes = pulled.bytes();
        self.pace.wait(bytes).await;
        self.exchange.traffic().sent(from, bytes);
        pulled
    }

    async fn chunks_for(
        &self,
        app: &Arc<App>,
        from: NodeId,
        pull: Pull,
        deadline: Instant,
    ) -> Option<Pulled> {
        let room = self.pace.per_second().min(CHUNKS_LEN_MAX as u64);
        if self.signings.is_lent(from, &pull.nar) {
            let store = app.store.clone();
            let whole = move || whole(&store, &pull.nar, pull.from, room);
            return logged(blocking(whole).await)??.map(Pulled::Chunks);
        }
        let may_read = self.view.may_read(from, pull.cache);
        let cache = app.caches.find_shared(&pull.cache).filter(|_| may_read)?;
        let known = app.upstreams.nar(&cache, &pull.nar);
        let known = known.filter(|found| *found.info.path.hash() == pull.hash);
        // Knowing a NAR's hash grants no access: an upstream of the cache must have the NAR.
        let found = match known {
            Some(found) => found,
            None => {
                let found = app.upstreams.path_with_nar(&cache, pull.hash, &pull.nar);
                match timeout_at(deadline, found).await {
                    Ok(found) => found?,
                    Err(_) => return Some(Pulled::Chunks(Vec::new())),
                }
            }
        };
        let flight = match app.upstreams.join(&pull.nar) {
            Some(flight) => flight,
            None => {
                let (store, nar) = (app.store.clone(), pull.nar);
                let whole = move || whole(&store, &nar, pull.from, room);
                match logged(blocking(whole).await)? {
                    Some(chunks) => return chunks.map(Pulled::Chunks),
                    None if app.upstreams.has_room_for(&found).await => {
                        app.upstreams.fetch(&cache, found).ok()?
                    }
                    None => return None,
                }
            }
        };
        landed(&app.store, &flight, pull.from, room, deadline).await
    }
}

/// The chunks of a NAR in flight that arrive by `deadline`. `None` on failure.
async fn landed(
    store: &Store,
    flight: &Follower,
    from: u64,
    room: u64,
    deadline: Instant,
) -> Option<Pulled> {
    let received = flight.received();
    let landed = match flight.ready(from, deadline).await {
        Ok(()) => flight.landed_from(from).ok()?,
        Err(PullError::Late) => Vec::new(),
        Err(_) => return None,
    };
    let (count, store) = (landed.len(), store.clone());
    let read = move || frames(&store, landed.into_iter(), room);
    let chunks = logged(blocking(read).await)??;
    let is_coming = count > 0 || flight.received() > received;
    Some(
        match is_coming && chunks.len() == count && flight.has_clients() {
            true => Pulled::AllSoFar(chunks),
            false => Pulled::Chunks(chunks),
        },
    )
}

fn logged<T>(outcome: Result<T, StoreError>) -> Option<T> {
    let log = |error: &StoreError| tracing::error!(cause = chain(error), "read NAR for a peer");
    outcome.inspect_err(log).ok()
}

/// Reads chunks of a stored NAR. `None` if it is not stored, `Some(None)` if no chunk starts at
/// `from` or a chunk is lost. Blocks.
fn whole(
    store: &Store,
    nar: &NarHash,
    from: u64,
    room: u64,
) -> Result<Option<Option<Vec<PulledChunk>>>, StoreError> {
    let Some(reader) = store.open_nar(nar)? else {
        return Ok(None);
    };
    let mut begin = 0;
    let after = reader.manifest().chunks().iter().skip_while(|entry| {
        let is_before = begin < from;
        begin += if is_before {
            u64::from(entry.raw_len)
        } else {
            0
        };
        is_before
    });
    let after = after.map(|entry| (entry.id, entry.raw_len));
    let after: Vec<_> = after.take(CHUNKS_MAX).collect();
    match begin == from {
        true => Ok(Some(frames(store, after.into_iter(), room)?)),
        false => Ok(Some(None)),
    }
}

/// Reads as many consecutive frames as fit in `room`, but at least one. `None` if a chunk is lost.
/// Blocks.
fn frames(
    store: &Store,
    chunks: impl Iterator<Item = (ChunkId, u32)>,
    mut room: u64,
) -> Result<Option<Vec<PulledChunk>>, StoreError> {
    let mut read = Vec::new();
    for (chunk, raw_len) in chunks.take(CHUNKS_MAX) {
        let Some(frame) = store.frame(&chunk)? else {
            return Ok(None);
        };
        let left = room.checked_sub(frame.len() as u64);
        if left.is_none() && !read.is_empty() {
            break;
        }
        room = left.unwrap_or(0);
        read.push(PulledChunk { raw_len, frame });
    }
    Ok(Some(read))
}

/// The progress of a transfer. Pure: time is an argument.
struct Course {
    /// Bytes of the NAR.
    size: u64,
    /// Current offset in the NAR.
    at: u64,
    /// When this node or the peer last received data.
    moved: Instant,
    /// Time and offset at which this node last caught up with the peer. Progress since then
    /// measures the peer's speed.
    level: (Instant, u64),
}

impl Course {
    fn new(now: Instant, from: u64, size: u64) -> Course {
        Course {
            size,
            at: from,
            moved: now,
            level: (now, from),
        }
    }

    /// Records a reply that ends at offset `at`. `is_all` means that the peer has no more yet.
    fn answered(&mut self, now: Instant, at: u64, is_all: bool) {
        if is_all || at > self.at {
            self.moved = now;
        }
        if is_all {
            self.level = (now, at);
        }
        self.at = at;
    }

    /// Whether there has been no progress for too long.
    fn is_stalled(&self, now: Instant) -> bool {
        now - self.moved > STALLED_MAX
    }

    /// Whether the bytes outstanding at the last catch-up would take longer than `max`.
    fn is_too_slow(&self, now: Instant, max: Duration) -> bool {
        let (since, from) = self.level;
        is_too_slow(now - since, self.at - from, self.size - from, max)
    }
}

/// Whether `size` bytes will take longer than `max`, given `came` bytes in `took`.
fn is_too_slow(took: Duration, came: u64, size: u64, max: Duration) -> bool {
    let needed = took.as_secs_f64() * size as f64 / (came.max(1)) as f64;
    took > STALLED_MAX && needed > max.as_secs_f64()
}

/// Consecutive retries before a peer is abandoned.
const FAILURES_MAX: u32 = 2;
/// Delay after an empty or failed request.
const PAUSE: Duration = Duration::from_millis(100);
/// Time without progress after which a peer is abandoned.
const STALLED_MAX: Duration = Duration::from_secs(20);
/// Maximum pulls in flight per peer, leaving room for other requests.
const PULLS_PER_PEER: usize = REQUESTS_PER_PEER_MAX / 2;
/// How long a reply waits for chunks.
const PATIENCE: Duration = Duration::from_secs(2);
const _: () = assert!(PATIENCE.as_secs() * 2 < REQUEST_DEADLINE.as_secs());
/// Peers that are asked, one after the other, before the upstream is.
const DELEGATES_MAX: usize = 2;
/// Maximum frame bytes and frames per reply. Any single frame fits.
const CHUNKS_LEN_MAX: usize = frame_len_max(CHUNK_LEN_MAX);
const CHUNKS_MAX: usize = 512;
const _: () = assert!(CHUNKS_LEN_MAX + 16 * CHUNKS_MAX <= RESPONSE_LEN_MAX);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_transfer_is_detected_after_a_grace_period() {
        let (mib, seconds) = (1 << 20, Duration::from_secs);
        let is_too_slow = |took, came, size| is_too_slow(seconds(took), came, size, seconds(150));
        assert!(!is_too_slow(5, 0, mib), "it may yet come");
        assert!(is_too_slow(21, 0, mib));
        assert!(!is_too_slow(21, 200 * mib, 1000 * mib));
        assert!(is_too_slow(21, 100 * mib, 1000 * mib));
        assert!(!is_too_slow(140, 990 * mib, 1000 * mib));
    }

    /// Row S10: a download from a slow upstream is not made twice because it is slow.
    #[test]
    fn s10_a_peer_is_not_abandoned_over_a_slow_upstream() {
        let (size, max) = (24_000_000, Duration::from_secs(150));
        let begun = Instant::now();
        let after = |seconds| begun + Duration::from_secs(seconds);
        let is_left = |course: &Course, seconds| {
            let now = after(seconds);
            course.is_stalled(now) || course.is_too_slow(now, max)
        };
        let slowly = |is_all| {
            let mut course = Course::new(begun, 0, size);
            // The peer sends nothing until it has 2 MB.
            let mut answers = (1..=200).map(|second: u64| {
                let at = (second * 100_000).saturating_sub(2_000_000);
                course.answered(after(second), at, is_all);
                is_left(&course, second)
            });
            let left = answers.position(|is_left| is_left);
            (left, course)
        };
        assert_eq!(slowly(false).0, Some(20), "it fetches it for nobody else");
        let (left, mut course) = slowly(true);
        assert_eq!(left, None);
        // The peer now has the whole NAR, but the link to it is slow.
        course.answered(after(221), 18_010_000, false);
        assert!(is_left(&course, 221));
        let (_, mut course) = slowly(true);
        course.answered(after(221), 23_000_000, false);
        assert!(!is_left(&course, 221));
        assert!(is_left(&course, 242), "nothing comes any more");
    }
}
