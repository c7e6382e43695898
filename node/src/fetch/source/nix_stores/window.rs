//! Limits the pieces that are in flight from one member, and decides which one is next.
//!
//! A piece that was requested can neither yield to a more urgent one nor move to a faster member. So the *window*, the
//! limit on bytes in flight, is kept just large enough to use the network link fully.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::request_queue::TRANSFERS_PER_PEER_MAX;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::nix_store::archive::PIECE_LEN;

/// The window that all transfers from one member share. It grows while replies are prompt, and shrinks when they lag.
#[derive(Default)]
pub(super) struct PieceWindow(Mutex<PieceWindowState>);

#[derive(Default)]
struct PieceWindowState {
    /// The number of downloads, and how far each reads ahead, bound the length of this list.
    waiting: Vec<(QueuedPiece, oneshot::Sender<PiecePermit>)>,
    /// The length and start time of each piece in flight, by the number of its permit.
    in_flight: BTreeMap<u64, (u64, Instant)>,
    permits_issued: u64,
    /// The uncompressed bytes that may be in flight.
    limit: u64,
    replied_at: Option<Instant>,
}

#[derive(Clone)]
pub(super) struct QueuedPiece {
    pub(super) priority: Arc<DownloadPriority>,
    pub(super) number: u64,
    pub(super) len: u64,
}

/// Determines the order in which the pieces of different downloads get permits.
pub(super) struct DownloadPriority {
    is_awaited: Box<dyn Fn() -> bool + Send + Sync>,
    started_at: Instant,
    served_at: Mutex<Option<Instant>>,
}

/// The sort key of a download. The lowest goes first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum PriorityRank {
    /// A client waits for the download. Such downloads take turns, because Nix gives up on one that gets nothing.
    Awaited { served_at: Option<Instant> },
    /// No client waits yet. Such downloads run one after the other, in the order in which Nix will want them.
    Ahead { started_at: Instant },
}

/// Allows one piece to be in flight. Dropping it lets the next piece start.
pub(super) struct PiecePermit {
    window: Arc<PieceWindow>,
    number: u64,
}

impl PieceWindow {
    /// Waits until the piece may be requested. This is cancel safe.
    pub(super) async fn acquire_permit(self: &Arc<Self>, piece: QueuedPiece) -> PiecePermit {
        let (sender, permit) = oneshot::channel();
        {
            let mut pieces = self.0.lock();
            pieces.limit = pieces.limit.max(LIMIT_MIN);
            pieces.waiting.push((piece, sender));
        }
        self.issue_permits();
        permit.await.expect("a piece waits until it has a permit")
    }

    pub(super) fn longest_wait(&self) -> Duration {
        let pieces = self.0.lock();
        let oldest = pieces.in_flight.values().next();
        oldest.map_or(Duration::ZERO, |(_, since)| since.elapsed())
    }

    pub(super) fn bytes_in_flight(&self) -> u64 {
        self.0.lock().bytes_in_flight()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().in_flight.is_empty()
    }

    pub(super) fn has_delivered_within(&self, time: Duration) -> bool {
        let replied_at = self.0.lock().replied_at;
        replied_at.is_some_and(|at| at.elapsed() < time)
    }

    fn issue_permits(self: &Arc<Self>) {
        loop {
            let Some((number, sender)) = self.0.lock().start_next() else {
                return;
            };
            let window = Arc::clone(self);
            // The lock must be free here, because a permit that nobody receives is dropped, which takes the lock.
            let _ = sender.send(PiecePermit { window, number });
        }
    }
}

impl PieceWindowState {
    /// Puts the most urgent piece in flight if it fits the window. Returns its permit's number, and where to send that.
    fn start_next(&mut self) -> Option<(u64, oneshot::Sender<PiecePermit>)> {
        self.waiting.retain(|(_, sender)| !sender.is_closed());
        if self.in_flight.len() as u64 >= PIECES_MAX {
            return None;
        }
        let pieces = self.waiting.iter().map(|(piece, _)| piece).enumerate();
        let (index, next) =
            pieces.min_by_key(|(_, piece)| (piece.priority.rank(), piece.number))?;
        let may_overtake = next.len < SHORT_LEN && (next.priority.is_awaited)();
        if self.bytes_in_flight() + next.len > self.limit && !may_overtake {
            return None;
        }
        let (piece, sender) = self.waiting.remove(index);
        let now = Instant::now();
        *piece.priority.served_at.lock() = Some(now);
        self.permits_issued += 1;
        self.in_flight.insert(self.permits_issued, (piece.len, now));
        Some((self.permits_issued, sender))
    }

    fn bytes_in_flight(&self) -> u64 {
        self.in_flight.values().map(|(len, _)| len).sum()
    }
}

impl DownloadPriority {
    pub(super) fn new(is_awaited: impl Fn() -> bool + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            is_awaited: Box::new(is_awaited),
            started_at: Instant::now(),
            served_at: Mutex::default(),
        })
    }

    fn rank(&self) -> PriorityRank {
        if (self.is_awaited)() {
            let served_at = *self.served_at.lock();
            PriorityRank::Awaited { served_at }
        } else {
            let started_at = self.started_at;
            PriorityRank::Ahead { started_at }
        }
    }
}

impl PiecePermit {
    /// Records that the piece has arrived, and adjusts the window's size.
    pub(super) fn record_reply(self, round_trip: Duration) {
        let mut pieces = self.window.0.lock();
        let (len, since) = pieces.in_flight[&self.number];
        let took = since.elapsed();
        pieces.replied_at = Some(Instant::now());
        // A long reply takes up to two round trips even on an idle line, so the target allows twice that. The window
        // grows only if it is at least half used, because otherwise a prompt reply proves nothing.
        let target = DELAY_TARGET + 4 * round_trip;
        let is_half_full = 2 * pieces.bytes_in_flight() >= pieces.limit;
        if took < target && is_half_full {
            pieces.limit = (pieces.limit + GROWTH * len).min(PIECES_MAX * PIECE_LEN);
        } else if took > 2 * target {
            pieces.limit = (pieces.limit - len).max(LIMIT_MIN);
        }
    }
}

impl Drop for PiecePermit {
    fn drop(&mut self) {
        self.window.0.lock().in_flight.remove(&self.number);
        self.window.issue_permits();
    }
}

const PIECES_MAX: u64 = TRANSFERS_PER_PEER_MAX as u64;
const LIMIT_MIN: u64 = 2 * PIECE_LEN;
/// A prompt piece adds this many times its length. That keeps pace with TCP's slow start, which quadruples its own
/// window in the two round trips that a piece takes.
const GROWTH: u64 = 3;
const DELAY_TARGET: Duration = Duration::from_millis(100);
/// A piece below this length hardly delays the others, so it may exceed the window if a client waits for it.
const SHORT_LEN: u64 = 64 << 10;

#[cfg(test)]
mod tests {
    use futures::stream::FuturesUnordered;
    use futures::{FutureExt, StreamExt};

    use super::*;

    #[tokio::test]
    async fn a_prompt_reply_grows_the_window_by_three_pieces() {
        let window = Arc::new(PieceWindow::default());
        let piece = QueuedPiece {
            priority: DownloadPriority::new(|| true),
            number: 0,
            len: PIECE_LEN,
        };
        let take = || window.acquire_permit(piece.clone()).now_or_never();
        let first = take().expect("room for two pieces");
        let _second = take().expect("room for two pieces");
        assert!(take().is_none());
        first.record_reply(Duration::from_secs(60));
        let permits: Vec<_> = std::iter::from_fn(take).collect();
        assert_eq!(permits.len(), 4);
    }

    #[tokio::test]
    async fn awaited_downloads_take_turns_before_those_that_are_ahead() {
        let window = &Arc::new(PieceWindow::default());
        // This leaves room for one piece at a time.
        let stalled = QueuedPiece {
            priority: DownloadPriority::new(|| true),
            number: 0,
            len: PIECE_LEN,
        };
        let _stalled = window.acquire_permit(stalled).await;
        let mut waiting = FuturesUnordered::new();
        for (name, is_awaited) in [("ahead", false), ("a", true), ("b", true)] {
            let priority = DownloadPriority::new(move || is_awaited);
            for number in 0..2 {
                let piece = QueuedPiece {
                    priority: Arc::clone(&priority),
                    number,
                    len: PIECE_LEN,
                };
                waiting.push(async move { (name, window.acquire_permit(piece).await) });
            }
        }
        let mut order = Vec::new();
        while let Some((name, _permit)) = waiting.next().await {
            assert!(waiting.next().now_or_never().flatten().is_none());
            order.push(name);
        }
        assert_eq!(order, ["ahead", "a", "b", "a", "b", "ahead"]);
    }
}
