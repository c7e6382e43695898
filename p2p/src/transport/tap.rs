//! Wraps an async byte stream with a hook that observes its reads and can limit its writes.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::{AsyncRead, AsyncWrite};

pub(crate) struct HookedStream<T, H> {
    io: T,
    hook: H,
}

/// Callbacks for a stream's I/O, called in stream order. A hook buffers no bytes, so cancelling loses none.
pub(crate) trait StreamHook<T: AsyncWrite + Unpin>: Sized + Unpin {
    fn on_read(&mut self, _len: usize) {}

    /// Polled while a read waits, which then fails with this error.
    fn poll_failure(&mut self, _cx: &mut Context<'_>) -> Poll<io::Error> {
        Poll::Pending
    }

    fn poll_write(&mut self, io: &mut T, cx: &mut Context<'_>, bytes: &[u8]) -> WritePoll {
        Pin::new(io).poll_write(cx, bytes)
    }

    fn wrap(self, io: T) -> HookedStream<T, Self> {
        HookedStream { io, hook: self }
    }
}

pub(crate) type WritePoll = Poll<io::Result<usize>>;

impl<T: AsyncRead + AsyncWrite + Unpin, H: StreamHook<T>> AsyncRead for HookedStream<T, H> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let Poll::Ready(len) = Pin::new(&mut self.io).poll_read(cx, buffer)? else {
            return self.hook.poll_failure(cx).map(Err);
        };
        self.hook.on_read(len);
        Poll::Ready(Ok(len))
    }
}

impl<T: AsyncWrite + Unpin, H: StreamHook<T>> AsyncWrite for HookedStream<T, H> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> WritePoll {
        let HookedStream { io, hook } = self.get_mut();
        hook.poll_write(io, cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_close(cx)
    }
}
