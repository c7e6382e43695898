//! The messages between simulated hosts.

use attic_p2p::wire::Frame;
use bytes::Bytes;

use crate::content::{ChunkIdentity, NarIndex};
use crate::gossip::MessageId;
use crate::index::HostIndex;

/// A message in transit.
#[derive(Clone)]
pub(crate) struct MessageEnvelope {
    pub(crate) from: HostIndex,
    pub(crate) to: HostIndex,
    /// Identifies the connection that the message was sent over.
    pub(crate) session: u64,
    pub(crate) message: HostMessage,
}

#[derive(Clone, Debug)]
pub(crate) enum HostMessage {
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
pub(crate) enum StreamKind {
    Gossip,
    /// Requests of all kinds. They are short, so one stream stands for all of theirs.
    Requests,
    /// The response to the request with this id.
    Response(u64),
    /// The frames of a provider.
    BulkReplies,
}

impl HostMessage {
    pub(crate) fn stream(&self) -> StreamKind {
        match self {
            HostMessage::Gossip { .. } | HostMessage::IHave(_) | HostMessage::IWant(_) => {
                StreamKind::Gossip
            }
            HostMessage::SyncRequest { .. }
            | HostMessage::Fetching { .. }
            | HostMessage::Keep { .. } => StreamKind::Requests,
            HostMessage::SyncResponse { id, .. } => StreamKind::Response(*id),
            HostMessage::Frame { frame, .. } => match frame {
                Frame::HaveQuery { .. }
                | Frame::Get { .. }
                | Frame::Cancel { .. }
                | Frame::Credit { .. } => StreamKind::Requests,
                _ => StreamKind::BulkReplies,
            },
        }
    }

    /// Bytes on the wire.
    pub(crate) fn len(&self) -> u64 {
        let len = match self {
            HostMessage::Gossip { bytes, .. } => bytes.len(),
            HostMessage::IHave(ids) | HostMessage::IWant(ids) => ids.len() * size_of::<MessageId>(),
            HostMessage::SyncRequest { bytes, .. } | HostMessage::SyncResponse { bytes, .. } => {
                bytes.len()
            }
            HostMessage::Frame { frame, .. } => match frame {
                Frame::Data { bytes, .. } | Frame::Delta { bytes, .. } => {
                    bytes.len() + DATA_HEAD_LEN
                }
                small => small.encode().len(),
            },
            HostMessage::Fetching { .. } | HostMessage::Keep { .. } => OBJECT_LEN,
        };
        len as u64
    }

    /// Whether the message is subject to a fast link's rate. Small messages bypass the queue.
    pub(super) fn is_large(&self) -> bool {
        match self {
            HostMessage::Frame { frame, .. } => {
                matches!(frame, Frame::Data { .. } | Frame::Delta { .. })
            }
            HostMessage::SyncResponse { bytes, .. } => bytes.len() > SMALL_LEN_MAX,
            _ => false,
        }
    }
}

/// Header length of a data frame.
const DATA_HEAD_LEN: usize = 14;
const OBJECT_LEN: usize = 64;
/// Longer responses go through the link's queue.
const SMALL_LEN_MAX: usize = 2048;
