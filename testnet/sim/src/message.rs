//! The messages between simulated hosts.

use attic_p2p::wire::Frame;
use bytes::Bytes;

use crate::content::{ChunkIdentity, NarIndex};
use crate::gossip::MessageId;
use crate::index::Index;

/// A message in transit.
#[derive(Clone)]
pub(crate) struct Envelope {
    pub(crate) from: Index,
    pub(crate) to: Index,
    /// Identifies the connection that the message was sent over.
    pub(crate) session: u64,
    pub(crate) message: Message,
}

/// A message between hosts.
#[derive(Clone, Debug)]
pub(crate) enum Message {
    Gossip {
        id: MessageId,
        bytes: Bytes,
    },
    /// Advertises gossip messages.
    IHave(Vec<MessageId>),
    /// Requests gossip messages.
    IWant(Vec<MessageId>),
    /// A request of a replica.
    SyncRequest {
        id: u64,
        bytes: Bytes,
    },
    /// A replica's response.
    SyncResponse {
        id: u64,
        bytes: Bytes,
    },
    /// A frame of the bulk stream. Chunk bytes are all zero; `identity` identifies them.
    Frame {
        frame: Frame,
        identity: ChunkIdentity,
    },
    /// The sender started or finished a fetch.
    Fetching {
        nar: NarIndex,
        begun: bool,
    },
    /// Asks for a copy to be kept.
    Keep {
        nar: NarIndex,
    },
}

/// A stream of a connection. Its messages stay in order.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stream {
    Gossip,
    /// Requests of all kinds. They are short, so one stream stands for all of theirs.
    Requests,
    /// The response to the request with this id.
    Response(u64),
    /// The frames of a provider.
    BulkAnswers,
}

impl Message {
    pub(crate) fn stream(&self) -> Stream {
        match self {
            Message::Gossip { .. } | Message::IHave(_) | Message::IWant(_) => Stream::Gossip,
            Message::SyncRequest { .. } | Message::Fetching { .. } | Message::Keep { .. } => {
                Stream::Requests
            }
            Message::SyncResponse { id, .. } => Stream::Response(*id),
            Message::Frame { frame, .. } => match frame {
                Frame::HaveQuery { .. }
                | Frame::Get { .. }
                | Frame::Cancel { .. }
                | Frame::Credit { .. } => Stream::Requests,
                _ => Stream::BulkAnswers,
            },
        }
    }

    /// Bytes on the wire.
    pub(crate) fn len(&self) -> u64 {
        let len = match self {
            Message::Gossip { bytes, .. } => bytes.len(),
            Message::IHave(ids) | Message::IWant(ids) => ids.len() * size_of::<MessageId>(),
            Message::SyncRequest { bytes, .. } | Message::SyncResponse { bytes, .. } => bytes.len(),
            Message::Frame { frame, .. } => match frame {
                Frame::Data { bytes, .. } | Frame::Delta { bytes, .. } => {
                    bytes.len() + DATA_HEAD_LEN
                }
                small => small.encode().len(),
            },
            Message::Fetching { .. } | Message::Keep { .. } => OBJECT_LEN,
        };
        len as u64
    }

    /// Whether the message is subject to a fast link's rate. Small messages bypass the queue.
    pub(super) fn is_large(&self) -> bool {
        match self {
            Message::Frame { frame, .. } => {
                matches!(frame, Frame::Data { .. } | Frame::Delta { .. })
            }
            Message::SyncResponse { bytes, .. } => bytes.len() > SMALL_LEN_MAX,
            _ => false,
        }
    }
}

/// Header length of a data frame.
const DATA_HEAD_LEN: usize = 14;
const OBJECT_LEN: usize = 64;
/// Longer responses go through the link's queue.
const SMALL_LEN_MAX: usize = 2048;
