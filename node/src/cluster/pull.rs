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
//! This file is the receiver. The sender is [`pull_for_peer`](crate::service::pull_for_peer).
//!
//! A signing node uses the same mechanism to read a NAR from the node that received the push
//! ([`signing`](crate::service::signing)).
//!
//! This is for NARs with no known manifest. A published path is fetched from all its holders
//! ([`flight`](crate::transfer::flight)).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use attic_p2p::control::REQUESTS_PER_PEER_MAX;
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::network::RequestError;
use attic_p2p::placement::rank;
use attic_store::chunker::CHUNK_LEN_MAX;
use attic_store::{NarHash, StorePathHash};
use tokio::sync::Semaphore;
use tokio::sync::mpsc::Sender;
use tokio::time::{Instant, sleep};

use crate::cluster::Mesh;
use crate::cluster::query::{Pull, Pulled, Query, Reply};
use crate::sys::pipe::Piece;

/// The transfer of a whole NAR from one peer.
pub(crate) struct Transfer<'a> {
    pub(crate) node: NodeId,
    /// The first request.
    pub(crate) pull: Pull,
    pub(crate) nar_size: u64,
    /// Receives the frames.
    pub(crate) pieces: &'a Sender<Piece>,
    /// Counts frame bytes.
    pub(crate) received: &'a AtomicU64,
    /// Optional time limit. Excludes time that the peer would spend waiting anyway.
    pub(crate) time_max: Option<Duration>,
}

impl Mesh {
    /// The peers that are connected without a relay, which carries no NARs.
    pub(crate) fn direct_peers(&self) -> Vec<NodeId> {
        let status = self.network.status();
        let direct = status.peers.iter().filter(|peer| !peer.relayed);
        direct.map(|peer| peer.node).collect()
    }

    /// The peers to ask for an upstream NAR before the upstream itself, best first. Blocks.
    pub(crate) fn delegates(&self, id: CacheId, hash: StorePathHash, nar: &NarHash) -> Vec<NodeId> {
        let mut nodes = self.finder.audience().of((id, hash), self.direct_peers());
        nodes.push(self.me);
        let ranked = rank(nar.as_bytes(), nodes).into_iter();
        let before = ranked.take_while(|node| *node != self.me);
        before.take(DELEGATES_MAX).collect()
    }

    /// Requests the next chunks of a NAR, after waiting for a per-peer slot. The request takes at
    /// most `REQUEST_DEADLINE`.
    ///
    /// `None` if there is no answer.
    pub(crate) async fn pull(&self, node: NodeId, pull: Pull) -> Option<Pulled> {
        let turns = self.pull_turns(node);
        let _turn = turns.acquire().await;
        let answer = self.network.request(node, Query::Pull(pull).encode()).await;
        let reply = match answer {
            // Other requests use all of the peer's slots.
            Err(RequestError::TooMany) => return Some(Pulled::Chunks(Vec::new())),
            answer => Reply::decode(&answer.ok()?)?,
        };
        let Reply::Pull(pulled) = reply else {
            return None;
        };
        self.exchange.traffic().received(node, pulled.bytes());
        Some(pulled)
    }

    /// Streams a NAR from a peer until it is complete or the reader is gone.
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
}

/// The progress of a transfer. Pure: time is an argument.
struct Course {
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
/// Peers that are asked, one after the other, before the upstream is.
const DELEGATES_MAX: usize = 2;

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
