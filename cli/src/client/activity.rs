//! Tracks an HTTP request's progress: the time of its last transfer, for idle timeouts, and the body bytes written.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use tokio::time::sleep;

/// Time of the last activity, shared between clones.
#[derive(Clone, Debug)]
pub(super) struct ActivityClock(Arc<Mutex<Instant>>);

impl ActivityClock {
    /// Starts a clock whose last activity is now.
    pub(super) fn new() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }

    pub(super) fn record(&self) {
        *self.last() = Instant::now();
    }

    /// Returns after `limit` without activity. Cancel safe.
    pub(super) async fn wait_until_idle(&self, limit: Duration) {
        let left = || limit.saturating_sub(self.last().elapsed());
        while !left().is_zero() {
            sleep(left()).await;
        }
    }

    fn last(&self) -> MutexGuard<'_, Instant> {
        self.0.lock().expect("no panic under this lock")
    }
}

/// Bytes of a body that the current attempt has written to its socket, shared between clones.
#[derive(Clone, Debug, Default)]
pub(crate) struct BytesWritten(Arc<AtomicU64>);

impl BytesWritten {
    pub(crate) fn bytes(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn set(&self, bytes: u64) {
        self.0.store(bytes, Ordering::Relaxed);
    }
}

/// A part of a body that counts as written when it is dropped: hyper reads ahead, and drops each part once written.
struct WriteCountingChunk {
    bytes: Bytes,
    /// The offset in the body at which this part ends.
    end: u64,
    written: BytesWritten,
}

impl AsRef<[u8]> for WriteCountingChunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for WriteCountingChunk {
    fn drop(&mut self) {
        self.written.set(self.end);
    }
}

/// A body of known length that records activity whenever the connection reads from it.
#[derive(Debug)]
pub(super) struct TrackedBody {
    segments: VecDeque<Bytes>,
    len: u64,
    position: u64,
    activity: ActivityClock,
    written: BytesWritten,
}

impl TrackedBody {
    pub(super) fn new(segments: &[Bytes], activity: ActivityClock, written: BytesWritten) -> Self {
        let filled = segments.iter().filter(|segment| !segment.is_empty());
        Self {
            segments: filled.cloned().collect(),
            len: segments.iter().map(|segment| segment.len() as u64).sum(),
            position: 0,
            activity,
            written,
        }
    }
}

impl Body for TrackedBody {
    type Data = Bytes;
    type Error = !;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, !>>> {
        let Some(segment) = self.segments.front_mut() else {
            return Poll::Ready(None);
        };
        let part = segment.split_to(segment.len().min(PART_LEN));
        if segment.is_empty() {
            self.segments.pop_front();
        }
        self.position += part.len() as u64;
        self.activity.record();
        let part = Bytes::from_owner(WriteCountingChunk {
            bytes: part,
            end: self.position,
            written: self.written.clone(),
        });
        Poll::Ready(Some(Ok(Frame::data(part))))
    }

    fn is_end_stream(&self) -> bool {
        self.position == self.len
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.len - self.position)
    }
}

/// The most bytes in one part, which is few enough to show activity every few seconds on a 10 kB/s link.
const PART_LEN: usize = 16 << 10;

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[test]
    fn a_body_comes_in_parts_that_count_once_they_are_dropped() {
        let segments = [vec![1; PART_LEN + 5], vec![], vec![2; 7]].map(Bytes::from);
        let written = BytesWritten::default();
        let mut body = TrackedBody::new(&segments, ActivityClock::new(), written.clone());
        let mut lens = Vec::new();
        let mut left = PART_LEN as u64 + 12;
        loop {
            assert_eq!(body.size_hint().exact(), Some(left));
            match Pin::new(&mut body).poll_frame(&mut Context::from_waker(Waker::noop())) {
                Poll::Ready(Some(Ok(frame))) => {
                    let part = frame.into_data().unwrap();
                    assert_eq!(written.bytes(), body.len - left);
                    left -= part.len() as u64;
                    lens.push(part.len());
                }
                Poll::Ready(None) => break,
                other => panic!("{other:?}"),
            }
        }
        assert!(body.is_end_stream());
        assert_eq!(lens, [PART_LEN, 5, 7]);
    }
}
