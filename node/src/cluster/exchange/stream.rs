//! Reads and writes the protocol frames of a bulk stream, on which one node requests chunks of NARs from another. Both
//! sides use this. A sender needs *credit* for its data: an initial window of bytes, which the receiver renews.

use attic_p2p::bulk::{BulkError, BulkReceiver, BulkSender, OpenStreamError};
use attic_p2p::ids::ClusterId;
use attic_p2p::link::StallError;
use attic_p2p::wire::{
    CREDIT_WINDOW, EncodedFrame, Frame, FrameDecodeError, PROTOCOL, StreamHello, WireDecoder,
};
use thiserror::Error;

/// Frames that are queued share one write of about this length, as each write costs a packet.
pub(crate) const BATCH_LEN_MAX: usize = 16 << 10;

/// Returns the first frame that each side sends.
pub(crate) fn greeting(cluster: ClusterId) -> Frame {
    Frame::Hello(StreamHello {
        protocol: PROTOCOL,
        capabilities: 0,
        window: CREDIT_WINDOW,
        cluster,
    })
}

/// Reads the frames of a stream after its greeting, which must come first and only once.
pub(crate) struct FrameReader {
    receiver: BulkReceiver,
    decoder: WireDecoder,
    cluster: ClusterId,
    is_greeted: bool,
}

impl FrameReader {
    pub(crate) fn new(receiver: BulkReceiver, cluster: ClusterId) -> Self {
        Self {
            receiver,
            decoder: WireDecoder::default(),
            cluster,
            is_greeted: false,
        }
    }

    /// Waits for the peer's greeting, unless it has already arrived.
    pub(crate) async fn read_greeting(&mut self) -> Result<(), StreamError> {
        if self.is_greeted {
            return Ok(());
        }
        match self.read_frame().await?.ok_or(StreamError::Ended)? {
            Frame::Hello(hello) if hello.protocol >= PROTOCOL => {
                if hello.cluster != self.cluster {
                    return Err(ProtocolViolation::Cluster.into());
                }
                self.is_greeted = true;
                Ok(())
            }
            _ => Err(ProtocolViolation::Greeting.into()),
        }
    }

    pub(crate) async fn next(&mut self) -> Result<Option<Frame>, StreamError> {
        self.read_greeting().await?;
        match self.read_frame().await? {
            Some(Frame::Hello(_)) => Err(ProtocolViolation::Greeting.into()),
            frame => Ok(frame),
        }
    }

    async fn read_frame(&mut self) -> Result<Option<Frame>, StreamError> {
        loop {
            if let Some(frame) = self.decoder.next().map_err(ProtocolViolation::Wire)? {
                return Ok(Some(frame));
            }
            let Some(bytes) = self.receiver.receive().await? else {
                return Ok(None);
            };
            self.decoder.feed(&bytes);
        }
    }
}

pub(crate) async fn send(sender: &mut BulkSender, frame: EncodedFrame) -> Result<(), StreamError> {
    Ok(sender.send(&frame.head, &frame.body).await?)
}

/// The reason why a stream ended, other than being idle. `Stalled` means that the peer was silent for too long, and
/// `Stuck` that this node closed the stream, because its queue of requests was full or the peer was banned.
#[derive(Debug, Error)]
pub(crate) enum StreamError {
    #[error("open bulk stream")]
    Open(#[from] OpenStreamError),
    #[error(transparent)]
    Stalled(#[from] StallError),
    #[error(transparent)]
    Stream(#[from] BulkError),
    #[error("the peer is unresponsive")]
    Stuck,
    #[error("the peer ended the stream")]
    Ended,
    #[error(transparent)]
    Violation(#[from] ProtocolViolation),
}

/// A violation of the stream protocol, for which the peer is banned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub(crate) enum ProtocolViolation {
    #[error(transparent)]
    Wire(#[from] FrameDecodeError),
    #[error("no greeting, or a second one")]
    Greeting,
    #[error("greeting of another cluster")]
    Cluster,
    #[error("unsolicited answer")]
    Unsolicited,
    #[error("more bytes than it had credit for")]
    Overrun,
}
