//! Reads a complete NAR from one peer, in order, when its manifest is not known.
//!
//! It is used when another member downloads a NAR from an upstream cache [for this
//! node](crate::fetch::source::upstream::delegate), and when this node has to [sign](crate::service::push::signing) a
//! path that was pushed to a member without the key. The sender is
//! [`serve_peers::upstream`](crate::serve_peers::upstream).
//!
//! Each chunk arrives as a zstd frame. The frames are not trusted, so the caller must hash the NAR. A peer that is
//! still downloading the NAR itself gets more time ([`PullTimeLimits`]), as a second download may be just as slow.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use attic_p2p::ids::NodeId;
use attic_store::chunker::CHUNK_LEN_MAX;
use tokio::sync::mpsc::Sender;
use tokio::time::{Instant, sleep};

use crate::cluster::context::ClusterContext;
use crate::cluster::network::query::{NarPartReply, NarPullRequest};
use crate::sys::pipe::PipeMessage;

pub(crate) struct NarPullParams<'a> {
    pub(crate) node: NodeId,
    /// The first request. Its `from` is an offset in the uncompressed NAR, which advances with each reply.
    pub(crate) pull: NarPullRequest,
    pub(crate) nar_size: u64,
    /// This channel receives the compressed frames.
    pub(crate) frames: &'a Sender<PipeMessage>,
    /// This counts the bytes of the frames received.
    pub(crate) received: &'a AtomicU64,
    pub(crate) time_limit: Option<PullTimeLimits>,
}

/// The limits beyond which a peer is too slow to be worth waiting for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PullTimeLimits {
    /// The limit for the transfer. After half of it, the transfer is abandoned if it would clearly take longer.
    pub(crate) transfer: Duration,
    /// During this time from the start, waiting for the peer's own download does not count against `transfer`.
    pub(crate) peer_download: Duration,
}

impl ClusterContext {
    /// Streams a NAR from a peer until it is complete or the reader is gone.
    pub(crate) async fn pull_nar(&self, nar: NarPullParams<'_>) -> Result<(), &'static str> {
        let mut pull = nar.pull;
        let nar_size = nar.nar_size;
        let mut progress = PullProgress::new(Instant::now(), pull.from, nar_size, nar.time_limit);
        while pull.from < nar_size {
            let reply = tokio::select! {
                biased;
                () = progress.wait_until_too_slow() => return Err("the transfer would take too long"),
                reply = self.call(nar.node, pull) => reply,
            };
            let pulled = reply.map_err(|_| "the peer does not answer")?;
            self.exchange
                .traffic()
                .add_received(nar.node, pulled.bytes());
            let (chunks, is_peer_waiting) = match pulled {
                NarPartReply::Unavailable => return Err("the peer does not have it"),
                NarPartReply::Chunks(chunks) => (chunks, false),
                NarPartReply::AllSoFar(chunks) => (chunks, true),
            };
            let is_empty = chunks.is_empty();
            for chunk in chunks {
                let is_chunk = (1..=CHUNK_LEN_MAX).contains(&(chunk.raw_len as usize));
                pull.from += u64::from(chunk.raw_len);
                if !is_chunk || pull.from > nar_size {
                    return Err("the peer sent an invalid chunk");
                }
                let len = chunk.frame.len() as u64;
                nar.received.fetch_add(len, Ordering::Relaxed);
                let part = PipeMessage::Data(chunk.frame);
                if nar.frames.send(part).await.is_err() {
                    return Ok(());
                }
            }
            progress.record_reply(Instant::now(), pull.from, is_peer_waiting);
            if progress.is_stalled(Instant::now()) {
                return Err("the transfer stalled");
            }
            if is_empty {
                sleep(PAUSE).await;
            }
        }
        let _ = nar.frames.send(PipeMessage::End).await;
        Ok(())
    }
}

/// Estimates whether a pull will finish in time. That depends on the peer's upstream as well as on its link.
struct PullProgress {
    size: u64,
    /// The number of NAR bytes received so far, including those before the pull's start.
    offset: u64,
    /// When this node or the peer last received data.
    last_progress_at: Instant,
    /// The time and offset at which this node last caught up with the peer. The progress since then
    /// measures the peer's speed.
    caught_up: (Instant, u64),
    started_at: Instant,
    limit: Option<PullTimeLimits>,
}

impl PullProgress {
    fn new(now: Instant, from: u64, size: u64, limit: Option<PullTimeLimits>) -> Self {
        Self {
            size,
            offset: from,
            last_progress_at: now,
            caught_up: (now, from),
            started_at: now,
            limit,
        }
    }

    /// Records a reply that ends at `offset`. `is_peer_waiting` means that the peer has no more data yet.
    fn record_reply(&mut self, now: Instant, offset: u64, is_peer_waiting: bool) {
        if is_peer_waiting || offset > self.offset {
            self.last_progress_at = now;
        }
        let elapsed = now - self.started_at;
        let is_excused = self.limit.is_none_or(|limit| elapsed < limit.peer_download);
        if is_peer_waiting && is_excused {
            self.caught_up = (now, offset);
        }
        self.offset = offset;
    }

    fn is_stalled(&self, now: Instant) -> bool {
        now - self.last_progress_at > STALLED_MAX
    }

    /// Returns whether the bytes that were outstanding at the last catch-up would take longer than the limit, at the
    /// speed since then. There is no decision during a grace period, in which that speed is measured.
    fn is_too_slow(&self, now: Instant) -> bool {
        let (since, from) = self.caught_up;
        let Some(limit) = self.limit else {
            return false;
        };
        let mut grace = (limit.transfer / 2).min(STALLED_MAX);
        if since > self.started_at {
            grace = grace.max(CAUGHT_UP_GRACE);
        }
        let took = now - since;
        let received_len = (self.offset - from).max(1);
        let needed = took.as_secs_f64() * (self.size - from) as f64 / received_len as f64;
        took > grace && (self.offset == from || needed > limit.transfer.as_secs_f64())
    }

    async fn wait_until_too_slow(&self) {
        while !self.is_too_slow(Instant::now()) {
            sleep(PAUSE).await;
        }
    }
}

/// A peer that has nothing new delays its reply by two seconds, so the grace period after a catch-up must be longer.
const CAUGHT_UP_GRACE: Duration = Duration::from_secs(3);
/// The delay after an empty reply.
const PAUSE: Duration = Duration::from_millis(100);
/// A peer is abandoned after this long without progress.
const STALLED_MAX: Duration = Duration::from_secs(20);

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(transfer: u64, peer_download: u64) -> Option<PullTimeLimits> {
        Some(PullTimeLimits {
            transfer: Duration::from_secs(transfer),
            peer_download: Duration::from_secs(peer_download),
        })
    }

    #[test]
    fn a_slow_transfer_is_detected_after_a_grace_period() {
        let mib = 1 << 20;
        let started_at = Instant::now();
        let is_too_slow = |max, took, received_len, size| {
            let mut progress = PullProgress::new(started_at, 0, size, limit(max, 0));
            progress.record_reply(started_at, received_len, false);
            progress.is_too_slow(started_at + Duration::from_secs(took))
        };
        assert!(!is_too_slow(150, 5, 0, mib), "it may yet come");
        assert!(is_too_slow(150, 21, 0, mib));
        assert!(!is_too_slow(150, 21, 200 * mib, 1000 * mib));
        assert!(is_too_slow(150, 21, 100 * mib, 1000 * mib));
        assert!(!is_too_slow(150, 140, 990 * mib, 1000 * mib));
        assert!(
            is_too_slow(3, 2, mib, 2 * mib),
            "a short limit has a short grace"
        );
        assert!(!is_too_slow(3, 2, 3 * mib, 4 * mib));
    }

    #[test]
    fn a_peer_on_a_slower_line_is_abandoned_although_it_downloads_for_itself() {
        let started_at = Instant::now();
        let mut progress = PullProgress::new(started_at, 0, 100_000, limit(2, 6));
        let left_at = (1..100).find(|&second| {
            let now = started_at + Duration::from_secs(second);
            progress.record_reply(now, second * 1000, true);
            progress.is_too_slow(now)
        });
        assert_eq!(left_at, Some(9));
    }

    /// A download from a slow upstream is not made twice because it is slow.
    #[test]
    fn a_peer_is_not_abandoned_over_a_slow_upstream() {
        let size = 24_000_000;
        let started_at = Instant::now();
        let after = |seconds| started_at + Duration::from_secs(seconds);
        let is_left = |progress: &PullProgress, seconds| {
            let now = after(seconds);
            progress.is_stalled(now) || progress.is_too_slow(now)
        };
        let slowly = |is_peer_waiting| {
            let mut progress = PullProgress::new(started_at, 0, size, limit(150, u64::MAX));
            // The peer sends nothing until it has 2 MB.
            let mut replies = (1..=200).map(|second: u64| {
                let offset = (second * 100_000).saturating_sub(2_000_000);
                progress.record_reply(after(second), offset, is_peer_waiting);
                is_left(&progress, second)
            });
            let left = replies.position(|is_left| is_left);
            (left, progress)
        };
        assert_eq!(slowly(false).0, Some(20), "it fetches it for nobody else");
        let (left, mut progress) = slowly(true);
        assert_eq!(left, None);
        // The peer now has the whole NAR, but the link to it is slow.
        progress.record_reply(after(221), 18_010_000, false);
        assert!(is_left(&progress, 221));
        let (_, mut progress) = slowly(true);
        progress.record_reply(after(221), 23_000_000, false);
        assert!(!is_left(&progress, 221));
        assert!(is_left(&progress, 242), "nothing comes any more");
    }
}
