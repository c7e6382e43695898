//! Keeps the send queues of a connection short, so that a small reply does not wait behind a NAR.
//!
//! Yamux takes one frame from each stream in turn. In the layers below it nothing can overtake, and noise (the
//! encryption) and the kernel would buffer many seconds of data on a slow line. So one write hook on each layer limits
//! its queue by the bytes sent within the last [`DECAY_TIME`]: a yamux frame may have an eighth of those bytes, noise
//! about one frame, and the kernel a quarter of them. A fast connection still gets large writes.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use futures::AsyncWrite;
use libp2p::tcp::tokio::TcpStream;

use crate::transport::tap::{StreamHook, WritePoll};

/// Limits each write of a stream to the connection's current frame length.
#[derive(Clone, Default)]
pub(crate) struct FrameLenLimit(Arc<AtomicUsize>);

/// Lets noise buffer about one frame, and adapts the [`FrameLenLimit`] to the send rate.
#[derive(Default)]
pub(crate) struct NoiseBufferLimit {
    pub(crate) frames: FrameLenLimit,
    sent: DecayingByteCount,
    unflushed: usize,
}

/// Limits the bytes that wait in the kernel. Those in flight are not limited.
#[derive(Default)]
pub(crate) struct SocketBufferLimit {
    sent: DecayingByteCount,
    unsent_max: usize,
}

impl FrameLenLimit {
    fn len(&self) -> usize {
        self.0.load(Ordering::Relaxed).max(FRAME_LEN_MIN)
    }
}

impl<T: AsyncWrite + Unpin> StreamHook<T> for FrameLenLimit {
    fn poll_write(&mut self, io: &mut T, cx: &mut Context<'_>, bytes: &[u8]) -> WritePoll {
        Pin::new(io).poll_write(cx, &bytes[..bytes.len().min(self.len())])
    }
}

impl<T: AsyncWrite + Unpin> StreamHook<T> for NoiseBufferLimit {
    fn poll_write(&mut self, io: &mut T, cx: &mut Context<'_>, bytes: &[u8]) -> WritePoll {
        if self.unflushed >= self.frames.len() {
            ready!(Pin::new(&mut *io).poll_flush(cx))?;
            self.unflushed = 0;
        }
        let len = ready!(Pin::new(io).poll_write(cx, bytes))?;
        self.unflushed += len;
        let frame_len = self.sent.add(len) / 8;
        self.frames.0.store(frame_len, Ordering::Relaxed);
        Poll::Ready(Ok(len))
    }
}

impl StreamHook<TcpStream> for SocketBufferLimit {
    fn poll_write(&mut self, io: &mut TcpStream, cx: &mut Context<'_>, bytes: &[u8]) -> WritePoll {
        let len = ready!(Pin::new(&mut *io).poll_write(cx, bytes))?;
        // Rounding keeps the value stable, so that the socket option is rarely set.
        let unsent_max = (self.sent.add(len) / 4).clamp(UNSENT_MIN, UNSENT_MAX);
        let unsent_max = unsent_max.next_power_of_two();
        if unsent_max != self.unsent_max {
            self.unsent_max = unsent_max;
            #[cfg(target_os = "linux")]
            if let Err(error) =
                socket2::SockRef::from(&io.0).set_tcp_notsent_lowat(unsent_max as u32)
            {
                tracing::debug!(%error, "cannot limit the queue of a socket");
            }
        }
        Poll::Ready(Ok(len))
    }
}

/// An exponentially decaying sum, which approximates the bytes sent within the last [`DECAY_TIME`].
#[derive(Default)]
struct DecayingByteCount {
    bytes: f64,
    counted_at: Option<Instant>,
}

impl DecayingByteCount {
    /// Returns the new sum.
    fn add(&mut self, len: usize) -> usize {
        let now = Instant::now();
        let age = now - self.counted_at.replace(now).unwrap_or(now);
        self.bytes = self.bytes * (-age.div_duration_f64(DECAY_TIME)).exp() + len as f64;
        self.bytes as usize
    }
}

const DECAY_TIME: Duration = Duration::from_millis(200);
/// The headers of yamux and noise add less than one percent to such a frame.
const FRAME_LEN_MIN: usize = 4 << 10;
const UNSENT_MIN: usize = 8 << 10;
const UNSENT_MAX: usize = 4 << 20;
