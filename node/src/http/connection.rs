//! Tracks the activity of each HTTP connection, to find those that have timed out.
//!
//! The connection's task records reads, writes and requests in atomics. The accept loop
//! periodically closes connections that timed out, so requests need no timers.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::http::linger::Linger;

/// Activity of one connection. Times are milliseconds since `start`, plus one: 0 means never.
#[derive(Debug)]
pub(crate) struct Activity {
    start: Instant,
    /// Requests whose response is not fully sent.
    requests: AtomicU32,
    /// When the first byte of an incomplete request head arrived.
    head_since: AtomicU64,
    moved_at: AtomicU64,
    /// When the client stopped reading.
    blocked_since: AtomicU64,
    /// Whether the last request was refused, possibly while the client was still sending.
    refused: AtomicBool,
}

/// Time limits for a client.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeouts {
    /// The time to send the head of a request, from its first byte. For the first request, it counts from connecting.
    pub(crate) head: Duration,
    /// The time to begin another request.
    pub(crate) idle: Duration,
    /// The time to read any bytes of a response.
    pub(crate) send: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionState {
    /// A request is in flight.
    Busy,
    /// Idle since this time (comparable between connections of one server).
    Idle(u64),
    /// Reading a request head since this time.
    Head(u64),
    /// The connection must be closed, for this reason.
    Close(&'static str),
}

impl Activity {
    /// A new connection on a server started at `start`.
    pub(crate) fn new(start: Instant) -> Activity {
        let now = mark(start, Instant::now());
        Activity {
            start,
            requests: AtomicU32::new(0),
            head_since: AtomicU64::new(now),
            moved_at: AtomicU64::new(now),
            blocked_since: AtomicU64::new(0),
            refused: AtomicBool::new(false),
        }
    }

    /// Marks a request as in flight until the guard is dropped.
    pub(crate) fn begin(self: &Arc<Activity>) -> Busy {
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.head_since.store(0, Ordering::Relaxed);
        self.refused.store(false, Ordering::Relaxed);
        Busy(Arc::clone(self))
    }

    /// Records that a request with a body was refused, perhaps before its end.
    pub(crate) fn refuse(&self) {
        self.refused.store(true, Ordering::Relaxed);
    }

    /// The connection's state at `now`.
    pub(crate) fn verdict(&self, now: Instant, timeouts: &Timeouts) -> ConnectionState {
        let now = mark(self.start, now);
        let expired = |since: u64, limit: Duration| {
            since != 0 && u128::from(now.saturating_sub(since)) > limit.as_millis()
        };
        let blocked = self.blocked_since.load(Ordering::Relaxed);
        if expired(blocked, timeouts.send) {
            return ConnectionState::Close("client takes no more bytes");
        }
        if blocked != 0 || self.requests.load(Ordering::Relaxed) > 0 {
            return ConnectionState::Busy;
        }
        let moved = self.moved_at.load(Ordering::Relaxed);
        match self.head_since.load(Ordering::Relaxed) {
            0 if expired(moved, timeouts.idle) => ConnectionState::Close("idle"),
            0 => ConnectionState::Idle(moved),
            head if expired(head, timeouts.head) => {
                ConnectionState::Close("request head takes too long")
            }
            head => ConnectionState::Head(head),
        }
    }

    fn now(&self) -> u64 {
        mark(self.start, Instant::now())
    }

    fn read_some(&self) {
        let now = self.now();
        self.moved_at.store(now, Ordering::Relaxed);
        let between_requests = self.requests.load(Ordering::Relaxed) == 0;
        if between_requests && self.head_since.load(Ordering::Relaxed) == 0 {
            self.head_since.store(now, Ordering::Relaxed);
        }
    }

    fn wrote_some(&self) {
        self.moved_at.store(self.now(), Ordering::Relaxed);
        self.blocked_since.store(0, Ordering::Relaxed);
    }

    fn blocked(&self) {
        if self.blocked_since.load(Ordering::Relaxed) == 0 {
            self.blocked_since.store(self.now(), Ordering::Relaxed);
        }
    }
}

fn mark(start: Instant, now: Instant) -> u64 {
    let millis = now.saturating_duration_since(start).as_millis();
    u64::try_from(millis).unwrap_or(u64::MAX - 1) + 1
}

/// Guard for a request in flight.
#[derive(Debug)]
pub(crate) struct Busy(Arc<Activity>);

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.moved_at.store(self.0.now(), Ordering::Relaxed);
        self.0.requests.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A stream that records its activity.
pub(crate) struct Watched<S> {
    stream: S,
    activity: Arc<Activity>,
    /// Set while draining the client after closing the write side.
    linger: Option<Linger>,
}

impl<S> Watched<S> {
    pub(crate) fn new(stream: S, activity: Arc<Activity>) -> Watched<S> {
        Watched {
            stream,
            activity,
            linger: None,
        }
    }

    fn note_write(&self, written: &Poll<io::Result<usize>>) {
        match written {
            Poll::Ready(_) => self.activity.wrote_some(),
            Poll::Pending => self.activity.blocked(),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if buffer.filled().len() > before {
            self.activity.read_some();
        }
        read
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.note_write(&written);
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.note_write(&written);
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.linger.is_none() {
            ready!(Pin::new(&mut this.stream).poll_shutdown(cx))?;
            if !this.activity.refused.load(Ordering::Relaxed) {
                return Poll::Ready(Ok(()));
            }
        }
        let linger = this.linger.get_or_insert_with(Linger::new);
        linger.poll(&mut this.stream, cx).map(Ok)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUTS: Timeouts = Timeouts {
        head: Duration::from_secs(10),
        idle: Duration::from_secs(90),
        send: Duration::from_secs(600),
    };
    const SLOW_HEAD: ConnectionState = ConnectionState::Close("request head takes too long");

    /// The connection's state `seconds` after its server started.
    fn verdict(activity: &Activity, seconds: u64) -> ConnectionState {
        activity.verdict(activity.start + Duration::from_secs(seconds), &TIMEOUTS)
    }

    fn connection() -> Arc<Activity> {
        Arc::new(Activity::new(Instant::now()))
    }

    #[test]
    fn a_client_that_sends_no_head_is_closed() {
        let activity = connection();
        assert!(matches!(verdict(&activity, 9), ConnectionState::Head(_)));
        assert_eq!(verdict(&activity, 12), SLOW_HEAD);
    }

    #[test]
    fn slow_bytes_do_not_extend_the_time_for_a_head() {
        let activity = connection();
        drop(activity.begin());
        assert!(matches!(verdict(&activity, 1), ConnectionState::Idle(_)));
        activity.read_some();
        activity.read_some();
        assert!(matches!(verdict(&activity, 9), ConnectionState::Head(_)));
        assert_eq!(verdict(&activity, 12), SLOW_HEAD);
    }

    #[test]
    fn a_request_may_take_long_but_a_client_that_stops_reading_may_not() {
        let activity = connection();
        let busy = activity.begin();
        assert_eq!(verdict(&activity, 100_000), ConnectionState::Busy);
        activity.blocked();
        assert_eq!(verdict(&activity, 599), ConnectionState::Busy);
        assert_eq!(
            verdict(&activity, 602),
            ConnectionState::Close("client takes no more bytes")
        );
        activity.wrote_some();
        assert_eq!(verdict(&activity, 100_000), ConnectionState::Busy);
        drop(busy);
        assert!(matches!(verdict(&activity, 89), ConnectionState::Idle(_)));
        assert_eq!(verdict(&activity, 92), ConnectionState::Close("idle"));
    }
}
