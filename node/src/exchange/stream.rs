//! The frames of a bulk stream, in either direction.

use std::time::Duration;

use attic_p2p::bulk::{BulkError, BulkReceiver, BulkSender, OpenError};
use attic_p2p::ids::ClusterId;
use attic_p2p::wire::{CREDIT_WINDOW, Decoder, Encoded, Frame, Hello, PROTOCOL, WireError};
use thiserror::Error;
use tokio::time::timeout;

/// The first frame that each side sends.
pub(crate) fn greeting(cluster: ClusterId) -> Frame {
    Frame::Hello(Hello {
        protocol: PROTOCOL,
        capabilities: 0,
        window: CREDIT_WINDOW,
        cluster,
    })
}

/// The frames of a stream after its greeting, which must come first, in time, and only once.
pub(crate) struct FrameReader {
    receiver: BulkReceiver,
    decoder: Decoder,
    cluster: ClusterId,
    greeted: bool,
}

impl FrameReader {
    pub(crate) fn new(receiver: BulkReceiver, cluster: ClusterId) -> FrameReader {
        FrameReader {
            receiver,
            decoder: Decoder::new(),
            cluster,
            greeted: false,
        }
    }

    pub(crate) async fn next(&mut self) -> Result<Option<Frame>, LinkError> {
        loop {
            match (self.decoder.next().map_err(Violation::Wire)?, self.greeted) {
                (Some(Frame::Hello(hello)), false) if hello.protocol >= PROTOCOL => {
                    if hello.cluster != self.cluster {
                        return Err(Violation::Cluster.into());
                    }
                    self.greeted = true;
                }
                (Some(Frame::Hello(_)), _) | (Some(_), false) => {
                    return Err(Violation::Greeting.into());
                }
                (Some(frame), true) => return Ok(Some(frame)),
                (None, greeted) => {
                    let more = self.receiver.receive();
                    let more = if greeted {
                        more.await
                    } else {
                        timeout(HELLO_DEADLINE, more)
                            .await
                            .map_err(|_| LinkError::Stuck)?
                    };
                    let Some(bytes) = more? else { return Ok(None) };
                    self.decoder.feed(&bytes);
                }
            }
        }
    }
}

pub(crate) async fn send(sender: &mut BulkSender, frame: Encoded) -> Result<(), LinkError> {
    let sent = timeout(SEND_DEADLINE, sender.send(&frame.head, &frame.body)).await;
    Ok(sent.map_err(|_| LinkError::Stuck)??)
}

/// The reason a link ended, other than being idle.
#[derive(Debug, Error)]
pub(crate) enum LinkError {
    #[error("open bulk stream")]
    Open(#[from] OpenError),
    #[error("no bulk stream within {} s", OPEN_DEADLINE.as_secs())]
    OpenDeadline,
    #[error(transparent)]
    Stream(#[from] BulkError),
    #[error("the peer is unresponsive")]
    Stuck,
    #[error("the peer ended the stream")]
    Ended,
    #[error(transparent)]
    Violation(#[from] Violation),
}

/// A protocol violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub(crate) enum Violation {
    #[error(transparent)]
    Wire(#[from] WireError),
    #[error("no greeting, or a second one")]
    Greeting,
    #[error("greeting of another cluster")]
    Cluster,
    #[error("unsolicited answer")]
    Unsolicited,
    #[error("more bytes than it had credit for")]
    Overrun,
}

const HELLO_DEADLINE: Duration = Duration::from_secs(10);
const SEND_DEADLINE: Duration = Duration::from_secs(30);
pub(crate) const OPEN_DEADLINE: Duration = Duration::from_secs(10);
