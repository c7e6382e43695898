//! Detects stalled requests by recording when data was last transferred.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use tokio::time::sleep;

/// Time of the last activity, shared between clones.
#[derive(Clone, Debug)]
pub(super) struct Activity {
    start: Instant,
    /// Milliseconds after `start`.
    last: Arc<AtomicU64>,
}

impl Activity {
    /// Creation counts as activity.
    pub(super) fn new() -> Activity {
        Activity {
            start: Instant::now(),
            last: Arc::default(),
        }
    }

    pub(super) fn record(&self) {
        self.last.store(self.elapsed_ms(), Ordering::Relaxed);
    }

    /// Returns after `limit` without activity. Cancel safe.
    pub(super) async fn idle_for(&self, limit: Duration) {
        loop {
            let last = self.last.load(Ordering::Relaxed);
            let idle = self.elapsed_ms().saturating_sub(last);
            let left = limit.saturating_sub(Duration::from_millis(idle));
            if left.is_zero() {
                return;
            }
            sleep(left).await;
        }
    }

    fn elapsed_ms(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

/// A body of known length that records activity whenever the connection reads from it.
#[derive(Debug)]
pub(super) struct TrackedBody {
    segments: VecDeque<Bytes>,
    len: u64,
    activity: Activity,
}

impl TrackedBody {
    pub(super) fn new(segments: &[Bytes], activity: Activity) -> TrackedBody {
        let filled = segments.iter().filter(|segment| !segment.is_empty());
        TrackedBody {
            segments: filled.cloned().collect(),
            len: segments.iter().map(|segment| segment.len() as u64).sum(),
            activity,
        }
    }
}

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let Some(segment) = self.segments.front_mut() else {
            return Poll::Ready(None);
        };
        let piece = segment.split_to(segment.len().min(PIECE_LEN));
        if segment.is_empty() {
            self.segments.pop_front();
        }
        self.len -= piece.len() as u64;
        self.activity.record();
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.len == 0
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.len)
    }
}

/// Small enough to show activity every few seconds on a 10 kB/s link.
const PIECE_LEN: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[test]
    fn a_body_is_its_segments_in_pieces() {
        let segments = [vec![1; PIECE_LEN + 5], vec![], vec![2; 7]].map(Bytes::from);
        let mut body = TrackedBody::new(&segments, Activity::new());
        let mut lens = Vec::new();
        let mut left = PIECE_LEN as u64 + 12;
        loop {
            assert_eq!(body.size_hint().exact(), Some(left));
            match Pin::new(&mut body).poll_frame(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(Some(Ok(frame))) => {
                    let piece = frame.into_data().unwrap();
                    left -= piece.len() as u64;
                    lens.push(piece.len());
                }
                Poll::Ready(None) => break,
                other => panic!("{other:?}"),
            }
        }
        assert!(body.is_end_stream());
        assert_eq!(lens, [PIECE_LEN, 5, 7]);
    }
}
