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

use crate::http::linger::LingeringClose;

/// Activity of one connection. Times are milliseconds since `start`, plus one: 0 means never.
#[derive(Debug)]
pub(crate) struct ConnectionActivity {
    start: Instant,
    /// Requests whose response is not fully sent.
    requests: AtomicU32,
    /// When the first byte of an incomplete request head arrived.
    head_since: AtomicU64,
    last_io_at: AtomicU64,
    /// When the client stopped reading.
    blocked_since: AtomicU64,
    /// Whether the last request was refused, possibly while the client was still sending. Closing a socket with unread
    /// bytes sends a reset, which can destroy the response, so the shutdown then drains the socket first.
    is_refused: AtomicBool,
    /// Whether a request waits for a source, so that the end of the client's input ends the connection.
    is_held: AtomicBool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct ConnectionTimeouts {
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
    /// Idle since this time. At its limit of connections, the server closes the one that has waited longest.
    Idle(u64),
    /// Reading a request head since this time.
    ReadingHead(u64),
    /// The connection must be closed, for this reason.
    TimedOut(&'static str),
}

impl ConnectionActivity {
    pub(crate) fn new(start: Instant) -> Self {
        let now = timestamp(start, Instant::now());
        Self {
            start,
            requests: AtomicU32::new(0),
            head_since: AtomicU64::new(now),
            last_io_at: AtomicU64::new(now),
            blocked_since: AtomicU64::new(0),
            is_refused: AtomicBool::new(false),
            is_held: AtomicBool::new(false),
        }
    }

    /// Marks a request as in flight until the guard is dropped.
    pub(crate) fn begin_request(self: &Arc<Self>) -> RequestGuard {
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.head_since.store(0, Ordering::Relaxed);
        self.is_refused.store(false, Ordering::Relaxed);
        RequestGuard(Arc::clone(self))
    }

    /// Marks the request in flight as held until the guard is dropped.
    pub(crate) fn begin_hold(self: &Arc<Self>) -> HoldGuard {
        self.is_held.store(true, Ordering::Relaxed);
        HoldGuard(Arc::clone(self))
    }

    /// Records that a request with a body was refused, perhaps before its end.
    pub(crate) fn record_refusal(&self) {
        self.is_refused.store(true, Ordering::Relaxed);
    }

    pub(crate) fn state_at(&self, now: Instant, timeouts: &ConnectionTimeouts) -> ConnectionState {
        let now = timestamp(self.start, now);
        let is_expired = |since: u64, limit: Duration| {
            since != 0 && u128::from(now.saturating_sub(since)) > limit.as_millis()
        };
        let blocked = self.blocked_since.load(Ordering::Relaxed);
        if is_expired(blocked, timeouts.send) {
            return ConnectionState::TimedOut("client takes no more bytes");
        }
        if blocked != 0 || self.requests.load(Ordering::Relaxed) > 0 {
            return ConnectionState::Busy;
        }
        let last_io = self.last_io_at.load(Ordering::Relaxed);
        match self.head_since.load(Ordering::Relaxed) {
            0 if is_expired(last_io, timeouts.idle) => ConnectionState::TimedOut("idle"),
            0 => ConnectionState::Idle(last_io),
            head if is_expired(head, timeouts.head) => {
                ConnectionState::TimedOut("request head takes too long")
            }
            head => ConnectionState::ReadingHead(head),
        }
    }

    fn now(&self) -> u64 {
        timestamp(self.start, Instant::now())
    }

    fn record_read(&self) {
        let now = self.now();
        self.last_io_at.store(now, Ordering::Relaxed);
        let between_requests = self.requests.load(Ordering::Relaxed) == 0;
        if between_requests && self.head_since.load(Ordering::Relaxed) == 0 {
            self.head_since.store(now, Ordering::Relaxed);
        }
    }

    fn record_write(&self) {
        self.last_io_at.store(self.now(), Ordering::Relaxed);
        self.blocked_since.store(0, Ordering::Relaxed);
    }

    fn record_blocked_write(&self) {
        if self.blocked_since.load(Ordering::Relaxed) == 0 {
            self.blocked_since.store(self.now(), Ordering::Relaxed);
        }
    }
}

fn timestamp(start: Instant, now: Instant) -> u64 {
    let millis = now.saturating_duration_since(start).as_millis();
    u64::try_from(millis).unwrap_or(u64::MAX - 1) + 1
}

/// Marks its connection as busy with a request until it is dropped.
#[derive(Debug)]
pub(crate) struct RequestGuard(Arc<ConnectionActivity>);

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.0.last_io_at.store(self.0.now(), Ordering::Relaxed);
        self.0.requests.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Has its connection watch for the client's departure until it is dropped.
pub(crate) struct HoldGuard(Arc<ConnectionActivity>);

impl Drop for HoldGuard {
    fn drop(&mut self) {
        self.0.is_held.store(false, Ordering::Relaxed);
    }
}

pub(crate) struct TrackedStream<S> {
    stream: S,
    /// The bytes that have arrived during a held request, and that the server has yet to read.
    unread: Vec<u8>,
    activity: Arc<ConnectionActivity>,
    /// Set while draining the client after closing the write side.
    linger: Option<LingeringClose>,
}

impl<S> TrackedStream<S> {
    pub(crate) fn new(stream: S, activity: Arc<ConnectionActivity>) -> TrackedStream<S> {
        TrackedStream {
            stream,
            unread: Vec::new(),
            activity,
            linger: None,
        }
    }

    fn track_write(&self, written: &Poll<io::Result<usize>>) {
        match written {
            Poll::Ready(_) => self.activity.record_write(),
            Poll::Pending => self.activity.record_blocked_write(),
        }
    }
}

impl<S: AsyncRead + Unpin> TrackedStream<S> {
    /// Fails if the client has closed the connection. One that has sent much ahead is no longer watched.
    fn check_client(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let mut bytes = [0; 512];
        while self.unread.len() < UNREAD_LEN_MAX {
            let mut buffer = ReadBuf::new(&mut bytes);
            if Pin::new(&mut self.stream)
                .poll_read(cx, &mut buffer)?
                .is_pending()
            {
                break;
            }
            if buffer.filled().is_empty() {
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            self.unread.extend_from_slice(buffer.filled());
        }
        Ok(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TrackedStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = if self.unread.is_empty() {
            Pin::new(&mut self.stream).poll_read(cx, buffer)
        } else {
            let len = self.unread.len().min(buffer.remaining());
            buffer.put_slice(self.unread.drain(..len).as_slice());
            Poll::Ready(Ok(()))
        };
        if buffer.filled().len() > before {
            self.activity.record_read();
        }
        read
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for TrackedStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.track_write(&written);
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        self.track_write(&written);
        written
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // With half-closed connections allowed, hyper does not read while it waits for a response. But it flushes.
        if self.activity.is_held.load(Ordering::Relaxed) {
            self.check_client(cx)?;
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.linger.is_none() {
            ready!(Pin::new(&mut this.stream).poll_shutdown(cx))?;
            if !this.activity.is_refused.load(Ordering::Relaxed) {
                return Poll::Ready(Ok(()));
            }
        }
        let linger = this.linger.get_or_insert_with(LingeringClose::new);
        linger.poll(&mut this.stream, cx).map(Ok)
    }
}

const UNREAD_LEN_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUTS: ConnectionTimeouts = ConnectionTimeouts {
        head: Duration::from_secs(10),
        idle: Duration::from_secs(90),
        send: Duration::from_mins(10),
    };
    const SLOW_HEAD: ConnectionState = ConnectionState::TimedOut("request head takes too long");

    /// The connection's state `seconds` after its server started.
    fn state_at(activity: &ConnectionActivity, seconds: u64) -> ConnectionState {
        activity.state_at(activity.start + Duration::from_secs(seconds), &TIMEOUTS)
    }

    fn connection() -> Arc<ConnectionActivity> {
        Arc::new(ConnectionActivity::new(Instant::now()))
    }

    #[test]
    fn a_client_that_sends_no_head_is_closed() {
        let activity = connection();
        assert!(matches!(
            state_at(&activity, 9),
            ConnectionState::ReadingHead(_)
        ));
        assert_eq!(state_at(&activity, 12), SLOW_HEAD);
    }

    #[test]
    fn slow_bytes_do_not_extend_the_time_for_a_head() {
        let activity = connection();
        drop(activity.begin_request());
        assert!(matches!(state_at(&activity, 1), ConnectionState::Idle(_)));
        activity.record_read();
        activity.record_read();
        assert!(matches!(
            state_at(&activity, 9),
            ConnectionState::ReadingHead(_)
        ));
        assert_eq!(state_at(&activity, 12), SLOW_HEAD);
    }

    #[test]
    fn a_request_may_take_long_but_a_client_that_stops_reading_may_not() {
        let activity = connection();
        let busy = activity.begin_request();
        assert_eq!(state_at(&activity, 100_000), ConnectionState::Busy);
        activity.record_blocked_write();
        assert_eq!(state_at(&activity, 599), ConnectionState::Busy);
        assert_eq!(
            state_at(&activity, 602),
            ConnectionState::TimedOut("client takes no more bytes")
        );
        activity.record_write();
        assert_eq!(state_at(&activity, 100_000), ConnectionState::Busy);
        drop(busy);
        assert!(matches!(state_at(&activity, 89), ConnectionState::Idle(_)));
        assert_eq!(state_at(&activity, 92), ConnectionState::TimedOut("idle"));
    }
}
