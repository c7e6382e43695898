//! Bulk streams: long-lived byte streams between two nodes, cut into frames. They carry the chunks of NARs.
//!
//! A stream carries opaque frames both ways, each delivered whole or not at all. Streams are few
//! and long-lived: opening one costs a round trip, and each peer gets only a handful.
//!
//! **Shape** on the wire: a big-endian `u32`, then that many bytes, at most [`FRAME_LEN_MAX`].

pub(crate) mod behaviour;

use std::fmt::{Debug, Formatter, Result as FmtResult};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::io::{ReadHalf, WriteHalf};
use futures::{AsyncReadExt, AsyncWriteExt};
use libp2p::Stream;
use thiserror::Error;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout};

use crate::ids::NodeId;
use crate::link::PeerLink;

/// The longest frame in bytes, which fits a mebibyte of data and a header.
pub const FRAME_LEN_MAX: usize = 1024 * 1024 + 128;

/// A send fails if the peer accepts no byte for this long.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// The most streams that a node may have open to one peer, not counting those that the peer opened.
pub const STREAMS_OUT_MAX: usize = 4;

/// Inbound streams per connection. Higher than the outbound limit, because a peer may open a new
/// stream before we notice that it closed the previous one.
const STREAMS_IN_MAX: usize = 8;

/// The size of a frame's first write. It includes the length prefix, which would otherwise be a packet of its own.
const FIRST_WRITE_LEN: usize = 16 * 1024;

/// An open bulk stream. Dropping it closes both directions and loses buffered frames. To ensure
/// delivery, call [`BulkSender::finish`] and wait for the peer to finish.
pub struct BulkStream {
    node: NodeId,
    sender: BulkSender,
    receiver: BulkReceiver,
}

impl BulkStream {
    fn new(
        node: NodeId,
        stream: Stream,
        slot: OwnedSemaphorePermit,
        link: Option<PeerLink>,
    ) -> Self {
        let (reader, writer) = stream.split();
        let slot = Arc::new(slot);
        Self {
            node,
            sender: BulkSender {
                writer,
                first_write: BytesMut::new(),
                is_at_boundary: true,
                _slot: Arc::clone(&slot),
            },
            receiver: BulkReceiver {
                reader,
                part: FramePart::Length([0; 4]),
                filled: 0,
                frame_started_at: None,
                link,
                _slot: slot,
            },
        }
    }

    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Splits the stream for use by two tasks. It closes when both halves are dropped.
    pub fn split(self) -> (BulkSender, BulkReceiver) {
        (self.sender, self.receiver)
    }
}

impl Debug for BulkStream {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        f.debug_tuple("BulkStream").field(&self.node()).finish()
    }
}

pub struct BulkSender {
    writer: WriteHalf<Stream>,
    /// The length and the beginning of the frame that is being sent.
    first_write: BytesMut,
    /// Whether the bytes sent so far end on a frame boundary.
    is_at_boundary: bool,
    _slot: Arc<OwnedSemaphorePermit>,
}

impl BulkSender {
    /// Sends one frame, which is `head` then `body`: two slices save a copy where the frame is a header and a chunk.
    ///
    /// Waits while the peer reads, however slowly. No flush is needed.
    ///
    /// **Cancellation**: leaves a partial frame, and every later call returns [`BulkError::PartialFrame`].
    ///
    /// **Errors**: [`BulkError::Length`], with nothing sent; [`BulkError::Io`] when the peer or the
    /// connection is gone; [`BulkError::Stuck`].
    pub async fn send(&mut self, head: &[u8], body: &[u8]) -> Result<(), BulkError> {
        let len = head.len() + body.len();
        if len > FRAME_LEN_MAX {
            return Err(BulkError::Length(len));
        }
        if !self.is_at_boundary {
            return Err(BulkError::PartialFrame);
        }
        self.first_write.clear();
        let prefix = (len as u32).to_be_bytes();
        self.first_write.extend_from_slice(&prefix);
        self.first_write.extend_from_slice(head);
        let capacity = FIRST_WRITE_LEN.saturating_sub(self.first_write.len());
        let (early, late) = body.split_at(capacity.min(body.len()));
        self.first_write.extend_from_slice(early);
        self.is_at_boundary = false;
        write_all(&mut self.writer, &self.first_write).await?;
        write_all(&mut self.writer, late).await?;
        self.is_at_boundary = true;
        Ok(())
    }

    /// Closes the outgoing direction. The incoming direction stays open.
    pub async fn finish(mut self) -> Result<(), BulkError> {
        Ok(self.writer.close().await?)
    }
}

async fn write_all(writer: &mut WriteHalf<Stream>, mut bytes: &[u8]) -> Result<(), BulkError> {
    while !bytes.is_empty() {
        let written = timeout(WRITE_TIMEOUT, writer.write(bytes)).await;
        match written.map_err(|_| BulkError::Stuck)?? {
            0 => return Err(io::Error::from(io::ErrorKind::WriteZero).into()),
            len => bytes = &bytes[len..],
        }
    }
    Ok(())
}

pub struct BulkReceiver {
    reader: ReadHalf<Stream>,
    part: FramePart,
    /// Bytes of `part` that have arrived.
    filled: usize,
    /// When the first byte of the current frame arrived.
    frame_started_at: Option<Instant>,
    /// The statistics of the peer's connection, if this node opened the stream. Received bytes are then replies, and
    /// show that the peer is making progress, so that requests to it do not time out.
    link: Option<PeerLink>,
    _slot: Arc<OwnedSemaphorePermit>,
}

enum FramePart {
    Length([u8; 4]),
    Body(BytesMut),
}

impl BulkReceiver {
    /// The next frame; `None` when the peer has finished.
    ///
    /// It has no deadline. The caller learns from the peer's [`PeerLink`] whether bytes still arrive.
    ///
    /// **Cancellation**: may be dropped and called again; no byte is lost.
    ///
    /// **Errors**: [`BulkError::Length`] for an oversized frame, before allocating; [`BulkError::Io`] when the peer or
    /// the connection is gone or the stream ends mid-frame. The stream is unusable after any error.
    pub async fn receive(&mut self) -> Result<Option<Bytes>, BulkError> {
        loop {
            if let Some(frame) = self.advance()? {
                return Ok(Some(frame));
            }
            let rest = match &mut self.part {
                FramePart::Length(bytes) => &mut bytes[self.filled..],
                FramePart::Body(bytes) => &mut bytes[self.filled..],
            };
            let count = self.reader.read(rest).await?;
            if count == 0 {
                return match (&self.part, self.filled) {
                    (FramePart::Length(_), 0) => Ok(None),
                    _ => Err(io::Error::from(io::ErrorKind::UnexpectedEof).into()),
                };
            }
            self.filled += count;
            if let Some(link) = &self.link {
                link.record_reply_bytes(count);
                link.record_transfer(*self.frame_started_at.get_or_insert_with(Instant::now));
            }
        }
    }

    /// Moves to the next part if the current part is complete. Returns a completed frame.
    fn advance(&mut self) -> Result<Option<Bytes>, BulkError> {
        if let FramePart::Length(bytes) = &self.part
            && self.filled == bytes.len()
        {
            let len = u32::from_be_bytes(*bytes) as usize;
            if len > FRAME_LEN_MAX {
                return Err(BulkError::Length(len));
            }
            self.part = FramePart::Body(BytesMut::zeroed(len));
            self.filled = 0;
        }
        if let FramePart::Body(bytes) = &mut self.part
            && self.filled == bytes.len()
        {
            let frame = bytes.split().freeze();
            self.frame_started_at = None;
            self.part = FramePart::Length([0; 4]);
            self.filled = 0;
            return Ok(Some(frame));
        }
        Ok(None)
    }
}

#[derive(Debug, Error)]
pub enum BulkError {
    #[error("frame of {0} bytes is too long")]
    Length(usize),
    #[error("the peer took no byte for {} s", WRITE_TIMEOUT.as_secs())]
    Stuck,
    #[error("a frame was left half sent")]
    PartialFrame,
    /// The peer or the connection is gone.
    #[error("bulk stream")]
    Io(#[from] io::Error),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum OpenStreamError {
    /// There is no direct connection to the peer, or it closed.
    #[error("not connected")]
    NotConnected,
    /// [`STREAMS_OUT_MAX`] are open already.
    #[error("too many open bulk streams")]
    TooMany,
    /// The peer did not answer, or does not speak this protocol.
    #[error("the peer does not accept bulk streams")]
    Unsupported,
    #[error("the network is not available")]
    Unavailable,
}
