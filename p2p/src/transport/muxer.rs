//! Yamux with a limit on the bytes that a peer can make a connection buffer.
//!
//! Yamux widens the window of a stream that is read quickly, up to 1 GiB for a connection.
//! `libp2p-yamux` has no setting for that limit, so this module adapts the `yamux` crate itself.

use std::collections::VecDeque;
use std::future::{Ready, ready};
use std::iter;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use futures::{AsyncRead, AsyncWrite};
use libp2p::core::muxing::{StreamMuxer, StreamMuxerEvent};
use libp2p::core::upgrade::{InboundConnectionUpgrade, OutboundConnectionUpgrade, UpgradeInfo};
use yamux::{Connection, ConnectionError, DEFAULT_CREDIT, Mode, Stream};

use crate::transport::send_queue::{FrameLenLimit, NoiseBufferLimit};
use crate::transport::tap::{HookedStream, StreamHook};
use crate::wire::CREDIT_WINDOW;

#[derive(Clone, Copy)]
pub(crate) struct YamuxUpgrade {
    /// Concurrent streams. Exceeding this closes the connection.
    pub(crate) streams_max: usize,
}

impl YamuxUpgrade {
    /// The most unread bytes of a connection: the initial window of each stream, plus the [`CREDIT_WINDOW`] bytes that
    /// NAR downloads may have in flight from one peer.
    fn buffered_max(self) -> usize {
        self.streams_max * DEFAULT_CREDIT as usize + CREDIT_WINDOW as usize
    }

    fn new_muxer<C: AsyncRead + AsyncWrite + Unpin>(self, socket: C, mode: Mode) -> YamuxMuxer<C> {
        let mut config = yamux::Config::default();
        config.set_max_num_streams(self.streams_max);
        config.set_split_send_size(SEND_LEN_MAX);
        config.set_max_connection_receive_window(Some(self.buffered_max()));
        // These hooks shorten writes on a slow line, so that a small reply does not wait behind a large one.
        let limit = NoiseBufferLimit::default();
        YamuxMuxer {
            frames: limit.frames.clone(),
            connection: Connection::new(limit.wrap(socket), config, mode),
            inbound: VecDeque::new(),
            acceptor: None,
        }
    }
}

impl UpgradeInfo for YamuxUpgrade {
    type Info = &'static str;
    type InfoIter = iter::Once<&'static str>;

    fn protocol_info(&self) -> Self::InfoIter {
        iter::once("/yamux/1.0.0")
    }
}

impl<C: AsyncRead + AsyncWrite + Unpin> InboundConnectionUpgrade<C> for YamuxUpgrade {
    type Output = YamuxMuxer<C>;
    type Error = !;
    type Future = Ready<Result<YamuxMuxer<C>, !>>;

    fn upgrade_inbound(self, socket: C, _: Self::Info) -> Self::Future {
        ready(Ok(self.new_muxer(socket, Mode::Server)))
    }
}

impl<C: AsyncRead + AsyncWrite + Unpin> OutboundConnectionUpgrade<C> for YamuxUpgrade {
    type Output = YamuxMuxer<C>;
    type Error = !;
    type Future = Ready<Result<YamuxMuxer<C>, !>>;

    fn upgrade_outbound(self, socket: C, _: Self::Info) -> Self::Future {
        ready(Ok(self.new_muxer(socket, Mode::Client)))
    }
}

pub(crate) struct YamuxMuxer<C> {
    connection: Connection<HookedStream<C, NoiseBufferLimit>>,
    frames: FrameLenLimit,
    /// Streams that the peer opened and libp2p has not accepted yet.
    inbound: VecDeque<Stream>,
    /// The task that waits for such a stream.
    acceptor: Option<Waker>,
}

impl<C: AsyncRead + AsyncWrite + Unpin> YamuxMuxer<C> {
    /// Does all pending I/O. Yamux makes progress only while it is polled for the next inbound stream.
    fn drive(&mut self, cx: &mut Context<'_>) -> Result<(), ConnectionError> {
        while let Poll::Ready(next) = self.connection.poll_next_inbound(cx) {
            let stream = next.ok_or(ConnectionError::Closed)??;
            // A stream that the peer has reset no longer counts against `streams_max`, so this queue needs a bound.
            if self.inbound.len() < INBOUND_MAX {
                self.inbound.push_back(stream);
            }
            if let Some(acceptor) = self.acceptor.take() {
                acceptor.wake();
            }
        }
        Ok(())
    }
}

impl<C: AsyncRead + AsyncWrite + Unpin> StreamMuxer for YamuxMuxer<C> {
    type Substream = HookedStream<Stream, FrameLenLimit>;
    type Error = ConnectionError;

    fn poll_inbound(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> MuxerPoll<Self::Substream> {
        if self.inbound.is_empty() {
            self.drive(cx)?;
        }
        let Some(stream) = self.inbound.pop_front() else {
            self.acceptor = Some(cx.waker().clone());
            return Poll::Pending;
        };
        Poll::Ready(Ok(self.frames.clone().wrap(stream)))
    }

    fn poll_outbound(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> MuxerPoll<Self::Substream> {
        self.connection
            .poll_new_outbound(cx)
            .map_ok(|stream| self.frames.clone().wrap(stream))
    }

    /// Does nothing, so the connection closes when it is dropped. A graceful close flushes first, which never ends on a
    /// relayed connection whose other end has stopped reading, and libp2p would go on sending requests to it.
    fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> MuxerPoll<()> {
        Poll::Ready(Ok(()))
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> MuxerPoll<StreamMuxerEvent> {
        self.drive(cx)?;
        Poll::Pending
    }
}

type MuxerPoll<T> = Poll<Result<T, ConnectionError>>;

/// The most streams that wait to be accepted; further ones are reset. A correct peer has no more unacknowledged ones.
const INBOUND_MAX: usize = 256;
/// The longest yamux frame. Each costs a task switch and a system call, so it nearly fills a 64 KiB encrypted message.
const SEND_LEN_MAX: usize = 60 << 10;

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::poll_fn;
    use std::time::Duration;

    use futures::{AsyncReadExt, AsyncWriteExt};
    use libp2p::core::muxing::StreamMuxerExt;
    use libp2p::tcp::tokio::TcpStream;
    use tokio::net::TcpListener;
    use tokio::time::{sleep, timeout};

    use super::*;

    /// A long round trip makes yamux double the window at every update.
    #[tokio::test]
    async fn a_peer_cannot_fill_memory_through_a_stream_that_is_no_longer_read() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let dialed = tokio::net::TcpStream::connect(listener.local_addr().unwrap()).await;
        let (accepted, _) = listener.accept().await.unwrap();
        let yamux = YamuxUpgrade { streams_max: 4 };
        let mut sender = yamux.new_muxer(TcpStream(dialed.unwrap()), Mode::Client);
        let mut receiver = yamux.new_muxer(TcpStream(accepted), Mode::Server);
        let read = 2 * yamux.buffered_max();
        let sent = Cell::new(0);
        let mut outbound = poll_fn(|cx| sender.poll_outbound_unpin(cx)).await.unwrap();
        outbound.write_all(&[0]).await.unwrap();
        let sending = async {
            // Delays the answer to the receiver's first ping.
            sleep(Duration::from_secs(1)).await;
            poll_fn(|cx| sender.poll_unpin(cx)).await
        };
        let receiving = async {
            let mut inbound = poll_fn(|cx| receiver.poll_inbound_unpin(cx)).await.unwrap();
            let mut block = vec![0; 1 << 16];
            let reading = async {
                for _ in 0..read / block.len() {
                    inbound.read_exact(&mut block).await.unwrap();
                }
            };
            let writing = async {
                let block = vec![0; 1 << 16];
                let stall = Duration::from_millis(500);
                while sent.get() < read {
                    sent.set(sent.get() + outbound.write(&block).await.unwrap());
                }
                while let Ok(len) = timeout(stall, outbound.write(&block)).await {
                    sent.set(sent.get() + len.unwrap());
                }
            };
            tokio::select! {
                _ = async { tokio::join!(reading, writing) } => {}
                ended = poll_fn(|cx| receiver.poll_unpin(cx)) => panic!("{ended:?}"),
            }
        };
        tokio::select! {
            () = receiving => {}
            ended = sending => panic!("{ended:?}"),
        }
        let buffered = sent.get() - read;
        assert!(buffered > 1 << 20, "the window has not grown: {buffered}");
        assert!(buffered <= yamux.buffered_max(), "{buffered}");
    }
}
