//! The libp2p request-response protocol for control messages between members: one small request, and one reply.
//!
//! **Shape** on the wire, both ways: a big-endian `u32`, then that many bytes.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use libp2p::StreamProtocol;
use libp2p::request_response::{self, ProtocolSupport};
use tokio::time::Instant;

use crate::link::PeerLink;
use crate::progress::RATE_MIN;

pub use crate::progress::REQUEST_DEADLINE;
use crate::request_queue::REQUESTS_PER_PEER_MAX;

/// Longest request, in bytes.
pub const REQUEST_LEN_MAX: usize = 64 * 1024;

/// Longest response, in bytes. Fits any chunk and its metadata.
pub const RESPONSE_LEN_MAX: usize = (1024 + 64) * 1024;

/// The timeout for a stream that a peer keeps open. It allows for the longest response at [`RATE_MIN`] bytes a second.
const STREAM_TIME_MAX: Duration = Duration::from_secs(RESPONSE_LEN_MAX as u64 / RATE_MIN);

/// The bytes that are read at a time, and that are written together with the length prefix.
const PART_LEN: usize = 16 << 10;

const PROTOCOL: StreamProtocol = StreamProtocol::new("/attic-node/sync/1");

/// Streams per connection, in both directions together. Excess inbound requests are dropped.
const STREAMS_MAX: usize = 2 * REQUESTS_PER_PEER_MAX;

pub(crate) type ControlBehaviour = request_response::Behaviour<ControlCodec>;
pub(crate) type ControlEvent = request_response::Event<ControlRequest, Bytes>;

pub(crate) fn behaviour() -> ControlBehaviour {
    let config = request_response::Config::default()
        .with_request_timeout(STREAM_TIME_MAX)
        .with_max_concurrent_streams(STREAMS_MAX);
    request_response::Behaviour::new([(PROTOCOL, ProtocolSupport::Full)], config)
}

/// Follows a long response while it arrives.
pub trait ResponseObserver: Debug + Send + Sync {
    /// Reports that `received` of `total` bytes have arrived. It is not called for the last part, and must not block.
    fn on_progress(&self, received: u64, total: u64);
}

#[derive(Debug)]
pub(crate) struct ControlRequest {
    pub(crate) body: Bytes,
    /// For an outgoing request, the peer's statistics. Recorded progress keeps the request from timing out.
    pub(crate) link: Option<PeerLink>,
    pub(crate) observer: Option<Arc<dyn ResponseObserver>>,
}

/// Reads and writes length-prefixed messages. Each stream has its own clone, which keeps its fields for the response.
#[derive(Clone, Default)]
pub(crate) struct ControlCodec {
    link: Option<PeerLink>,
    observer: Option<Arc<dyn ResponseObserver>>,
}

impl request_response::Codec for ControlCodec {
    type Protocol = StreamProtocol;
    type Request = ControlRequest;
    type Response = Bytes;

    async fn read_request<T: AsyncRead + Unpin + Send>(
        &mut self,
        _: &StreamProtocol,
        io: &mut T,
    ) -> io::Result<ControlRequest> {
        let body = read(io, REQUEST_LEN_MAX, None, None).await?;
        Ok(ControlRequest {
            body,
            link: None,
            observer: None,
        })
    }

    async fn read_response<T>(&mut self, _: &StreamProtocol, io: &mut T) -> io::Result<Bytes>
    where
        T: AsyncRead + Unpin + Send,
    {
        let observer = self.observer.as_deref();
        read(io, RESPONSE_LEN_MAX, self.link.as_ref(), observer).await
    }

    async fn write_request<T: AsyncWrite + Unpin + Send>(
        &mut self,
        _: &StreamProtocol,
        io: &mut T,
        request: ControlRequest,
    ) -> io::Result<()> {
        self.link = request.link;
        self.observer = request.observer;
        write(io, &request.body, REQUEST_LEN_MAX).await
    }

    async fn write_response<T: AsyncWrite + Unpin + Send>(
        &mut self,
        _: &StreamProtocol,
        io: &mut T,
        body: Bytes,
    ) -> io::Result<()> {
        write(io, &body, RESPONSE_LEN_MAX).await
    }
}

async fn read(
    io: &mut (impl AsyncRead + Unpin),
    len_max: usize,
    link: Option<&PeerLink>,
    observer: Option<&dyn ResponseObserver>,
) -> io::Result<Bytes> {
    let mut len = [0; 4];
    io.read_exact(&mut len).await?;
    let len = u32::from_be_bytes(len);
    if len as usize > len_max {
        return Err(too_long(io::ErrorKind::InvalidData, len as usize));
    }
    // A peer's request is allocated only as its bytes arrive. A response is allocated at once, since this node
    // requested it and growing the buffer would cost another copy.
    let mut body = Vec::with_capacity(link.map_or(0, |_| len as usize));
    let begun_at = Instant::now();
    while body.len() < len as usize {
        let filled = body.len();
        body.resize((filled + PART_LEN).min(len as usize), 0);
        io.read_exact(&mut body[filled..]).await?;
        if let Some(link) = link {
            link.record_reply_bytes(body.len() - filled);
            link.record_transfer(begun_at);
        }
        if let Some(observer) = observer
            && body.len() < len as usize
        {
            observer.on_progress(body.len() as u64, len.into());
        }
    }
    Ok(body.into())
}

async fn write(io: &mut (impl AsyncWrite + Unpin), body: &[u8], len_max: usize) -> io::Result<()> {
    if body.len() > len_max {
        return Err(too_long(io::ErrorKind::InvalidInput, body.len()));
    }
    let (first_part, rest) = body.split_at(body.len().min(PART_LEN));
    let prefix = (body.len() as u32).to_be_bytes();
    io.write_all(&[&prefix, first_part].concat()).await?;
    io.write_all(rest).await?;
    io.close().await
}

fn too_long(kind: io::ErrorKind, len: usize) -> io::Error {
    io::Error::new(kind, format!("message of {len} bytes is too long"))
}

#[cfg(test)]
mod tests {
    use futures::executor::block_on;
    use futures::io::Cursor;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn an_announced_length_beyond_the_bound_is_refused_unread() {
        for (len, max) in [(u32::MAX, RESPONSE_LEN_MAX), (65_537, REQUEST_LEN_MAX)] {
            let mut io = Cursor::new([&len.to_be_bytes()[..], &[0; 8]].concat());
            let error = block_on(read(&mut io, max, None, None)).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
            assert_eq!(io.position(), 4);
        }
    }

    #[test]
    fn a_body_that_ends_early_is_refused() {
        let mut io = Cursor::new([&4u32.to_be_bytes()[..], &[0; 3]].concat());
        let error = block_on(read(&mut io, REQUEST_LEN_MAX, None, None)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
    }

    #[test]
    fn an_observer_sees_each_part_of_a_response_but_the_last() {
        #[derive(Debug, Default)]
        struct Recorder(parking_lot::Mutex<Vec<(u64, u64)>>);

        impl ResponseObserver for Recorder {
            fn on_progress(&self, received: u64, total: u64) {
                self.0.lock().push((received, total));
            }
        }

        let mut io = Cursor::new(Vec::new());
        block_on(write(&mut io, &vec![0; 3 * PART_LEN], RESPONSE_LEN_MAX)).unwrap();
        io.set_position(0);
        let recorder = Recorder::default();
        block_on(read(&mut io, RESPONSE_LEN_MAX, None, Some(&recorder))).unwrap();
        let part = PART_LEN as u64;
        assert_eq!(*recorder.0.lock(), [(part, 3 * part), (2 * part, 3 * part)]);
    }

    #[test]
    fn a_body_beyond_the_bound_is_not_written() {
        let mut io = Cursor::new(Vec::new());
        assert!(block_on(write(&mut io, &[0; 9], 8)).is_err());
        assert!(io.into_inner().is_empty());
    }

    proptest! {
        #[test]
        fn messages_round_trip(body: Vec<u8>) {
            let mut io = Cursor::new(Vec::new());
            block_on(write(&mut io, &body, REQUEST_LEN_MAX)).unwrap();
            let mut io = Cursor::new(io.into_inner());
            prop_assert_eq!(block_on(read(&mut io, REQUEST_LEN_MAX, None, None)).unwrap(), body);
        }

        #[test]
        fn any_bytes_are_read_or_refused(bytes: Vec<u8>) {
            let _ = block_on(read(&mut Cursor::new(bytes), REQUEST_LEN_MAX, None, None));
        }
    }
}
