//! Closes a connection whose client is still sending, without losing the response.
//!
//! A response can precede the end of its request, as when an upload is too large. Closing a socket
//! with unread bytes sends a reset, which can overtake the response. So the node closes only its
//! write side, and drains the socket until the client closes.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

/// Discards any bytes the client still sends.
pub(crate) struct LingeringClose {
    deadline: Instant,
    pause: Pin<Box<Sleep>>,
}

impl LingeringClose {
    pub(crate) fn new() -> Self {
        Self {
            deadline: Instant::now() + TIME_MAX,
            pause: Box::pin(sleep(PAUSE_MAX)),
        }
    }

    /// Ready once the client has ended its side, pauses, or has sent for too long.
    pub(crate) fn poll(
        &mut self,
        stream: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        let mut scratch = [0; SCRATCH_LEN];
        for _ in 0..READS_PER_POLL {
            let mut buffer = ReadBuf::new(&mut scratch);
            match Pin::new(&mut *stream).poll_read(cx, &mut buffer) {
                Poll::Ready(Ok(())) if !buffer.filled().is_empty() => {
                    let pause = Instant::now() + PAUSE_MAX;
                    self.pause.as_mut().reset(pause.min(self.deadline));
                }
                Poll::Ready(_) => return Poll::Ready(()),
                Poll::Pending => return self.pause.as_mut().poll(cx),
            }
        }
        if Instant::now() >= self.deadline {
            return Poll::Ready(());
        }
        // Yield to other tasks.
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

/// The longest pause of a client that has not closed its side.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The longest time for which the rest of a request is drained.
const TIME_MAX: Duration = Duration::from_secs(30);
const SCRATCH_LEN: usize = 16 << 10;
const READS_PER_POLL: usize = 64;
