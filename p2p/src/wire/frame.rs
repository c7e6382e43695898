//! The frames of a bulk stream, and their limits. The parent module documents the encoding.

use std::time::Duration;

use attic_store::delta::BaseRegion;
use attic_store::{NarHash, StorePathHash};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::ids::{CacheId, ClusterId, ManifestId, NodeId};
use crate::wire::sections::SectionSet;

/// The protocol version that [`StreamHello`] states.
pub const PROTOCOL: u16 = 1;
/// Bytes of a frame before its payload.
pub const HEADER_LEN: usize = 10;
/// The longest payload of any frame, known or not.
pub const PAYLOAD_LEN_MAX: usize = (1 << 20) + 64;
pub const RANGES_MAX: usize = 64;
/// The most regions of one [`DeltaBaseOffer`].
pub const REGIONS_MAX: usize = 1024;
pub const OBJECTS_MAX: usize = 256;
pub const DELTA_MAX: usize = 1024;
pub const OTHERS_MAX: usize = 64;
/// The longest part of a manifest in one [`Frame::Manifest`].
pub const MANIFEST_PART_LEN_MAX: usize = 1 << 20;
/// The longest manifest that is requested or assembled.
pub const MANIFEST_LEN_MAX: usize = 64 << 20;
/// The number by which a requester identifies one of its requests on a stream.
pub type RequestNumber = u32;

/// The subject of a request: one NAR of a cache, with a specific chunking.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ChunkedNarId {
    pub nar: NarHash,
    pub manifest: ManifestId,
    /// The cache that the request is for.
    pub cache: CacheId,
}

/// Identifies the base of a delta, which is an older NAR of the request's cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DeltaBaseName {
    pub path: StorePathHash,
    pub nar: NarHash,
}

/// The requester's offer to take chunks as deltas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeltaBaseOffer {
    /// The base.
    pub name: DeltaBaseName,
    /// A region of the base for each of the request's first chunks: 1 to [`REGIONS_MAX`].
    pub regions: Vec<BaseRegion>,
}

/// The first frame of either side.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamHello {
    /// The sender's newest protocol; both sides speak the lower of the two.
    pub protocol: u16,
    /// Bits for optional features; unknown ones are ignored.
    pub capabilities: u32,
    /// Bytes of [`Frame::Data`] the sender is ready to take before it gives credit.
    pub window: u32,
    pub cluster: ClusterId,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HeldSections {
    /// No sections, and the node is not fetching.
    Nothing,
    Complete,
    /// Some sections; more will follow.
    Partial(SectionSet),
}

/// A run of chunks of one object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChunkRange {
    pub first: u32,
    /// Number of chunks. Not zero, and `first + count` does not overflow.
    pub count: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RequestPriority {
    Client,
    /// Replication.
    Background,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestErrorCode {
    /// Its deadline passed.
    Expired,
    /// The requester may not read the object.
    Forbidden,
    /// The request is invalid, for example a range beyond the object.
    Malformed,
    /// The responder's own fault; another attempt may succeed.
    Internal,
    /// A reason of a newer version.
    Other(u16),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// The sender's version and window.
    Hello(StreamHello),
    /// Subscribes to the peer's sections of an object. The reply is a [`Frame::Have`], then a [`Frame::HaveDelta`] for
    /// each gain until it is cancelled. Repeating it with the same number gets a fresh reply.
    HaveQuery {
        req: RequestNumber,
        object: ChunkedNarId,
    },
    /// Announces the stored sections, replacing earlier announcements.
    Have {
        req: RequestNumber,
        have: HeldSections,
    },
    /// Announces the sections that were stored since the last announcement. It is unrelated to `Frame::Delta`.
    HaveDelta {
        req: RequestNumber,
        /// At most [`DELTA_MAX`].
        sections: Vec<u32>,
    },
    /// Sections that the responder is fetching from a distant source, so that nodes near it need not fetch them too.
    Intent {
        req: RequestNumber,
        /// At most [`DELTA_MAX`].
        sections: Vec<u32>,
    },
    /// Other nodes that queried the object and so are fetching it. Only a hint.
    Others {
        req: RequestNumber,
        /// 1 to [`OTHERS_MAX`].
        nodes: Vec<NodeId>,
    },
    /// Requests chunks. The reply is one [`Frame::Data`], [`Frame::Delta`] or [`Frame::NotFound`] for each, or a single
    /// [`Frame::Busy`] or [`Frame::Error`] for all.
    Get {
        req: RequestNumber,
        object: ChunkedNarId,
        /// 1 to [`RANGES_MAX`].
        ranges: Vec<ChunkRange>,
        priority: RequestPriority,
        /// The timeout, in whole milliseconds.
        deadline: Duration,
        /// Allows replies of [`Frame::Delta`]. Older versions ignore it.
        base: Option<Box<DeltaBaseOffer>>,
    },
    /// Requests small NARs completely. The reply for object `i` has number `req + i`, and is its manifest and all its
    /// chunks, or [`Frame::NotFound`]. A missing object does not affect the others.
    GetMany {
        /// The request number of the first object.
        req: RequestNumber,
        /// 1 to [`OBJECTS_MAX`], all of one cache.
        objects: Vec<ChunkedNarId>,
    },
    /// One chunk, as its stored zstd frame. Untrusted until verified.
    Data {
        req: RequestNumber,
        chunk: u32,
        /// Whether this chunk completes the request.
        last: bool,
        bytes: Bytes,
    },
    /// One chunk, as a delta against its region of the request's base. Takes credit as [`Frame::Data`] does.
    Delta {
        req: RequestNumber,
        chunk: u32,
        /// Whether this chunk completes the request.
        last: bool,
        bytes: Bytes,
    },
    /// The responder is serving too many requests, and rejects this one entirely.
    Busy {
        req: RequestNumber,
        /// How long to wait before trying again, in whole milliseconds.
        retry: Duration,
    },
    /// The data is not stored, despite any earlier announcement.
    NotFound {
        req: RequestNumber,
        /// The missing chunk. `None` means the whole object, and ends the request.
        chunk: Option<u32>,
    },
    /// Ends a request or the updates of a [`Frame::HaveQuery`]. Replies may still be in flight.
    Cancel { req: RequestNumber },
    /// The request has failed and gets no further replies.
    Error {
        req: RequestNumber,
        code: RequestErrorCode,
    },
    /// Allows more bytes of [`Frame::Data`] to be sent.
    Credit {
        /// The additional bytes.
        bytes: u32,
    },
    ManifestQuery {
        req: RequestNumber,
        object: ChunkedNarId,
    },
    /// A part of an encoded manifest. Parts come in order.
    Manifest {
        req: RequestNumber,
        /// The part's byte offset.
        offset: u32,
        /// The length of the complete manifest, at most [`MANIFEST_LEN_MAX`].
        total: u32,
        /// At most [`MANIFEST_PART_LEN_MAX`].
        bytes: Bytes,
    },
}

/// A frame decoding error. The stream is unusable afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum FrameDecodeError {
    /// A payload longer than its type allows.
    #[error("frame of type {0} with {1} bytes of payload")]
    Length(u8, u32),
    #[error("malformed frame of type {0}")]
    Malformed(u8),
}

impl RequestErrorCode {
    pub(super) fn from_number(number: u16) -> Self {
        match number {
            1 => Self::Expired,
            2 => Self::Forbidden,
            3 => Self::Malformed,
            4 => Self::Internal,
            other => Self::Other(other),
        }
    }

    pub(super) fn number(self) -> u16 {
        match self {
            Self::Expired => 1,
            Self::Forbidden => 2,
            Self::Malformed => 3,
            Self::Internal => 4,
            Self::Other(number) => number,
        }
    }
}

/// The types of the table in [`crate::wire`].
pub(super) mod kind {
    pub(crate) const HELLO: u8 = 1;
    pub(crate) const HAVE_QUERY: u8 = 2;
    pub(crate) const HAVE: u8 = 3;
    pub(crate) const HAVE_DELTA: u8 = 4;
    pub(crate) const GET: u8 = 5;
    pub(crate) const GET_MANY: u8 = 6;
    pub(crate) const DATA: u8 = 7;
    pub(crate) const BUSY: u8 = 8;
    pub(crate) const NOT_FOUND: u8 = 9;
    pub(crate) const CANCEL: u8 = 10;
    pub(crate) const ERROR: u8 = 11;
    pub(crate) const CREDIT: u8 = 12;
    pub(crate) const MANIFEST_QUERY: u8 = 13;
    pub(crate) const MANIFEST: u8 = 14;
    pub(crate) const OTHERS: u8 = 15;
    pub(crate) const CACHE: u8 = 16;
    pub(crate) const BASE: u8 = 17;
    pub(crate) const DELTA: u8 = 18;
    pub(crate) const INTENT: u8 = 19;
}

pub(super) type FrameHeader = (u8, u8, RequestNumber);

/// Flag of [`Frame::Data`] and [`Frame::Delta`].
pub(super) const FLAG_LAST: u8 = 1;
pub(super) const OBJECT_LEN: usize = 64;
pub(super) const CACHE_LEN: usize = 16;
pub(super) const BASE_NAME_LEN: usize = 20 + 32;
pub(super) const REGION_LEN: usize = 8 + 4;
pub(super) const NODE_LEN: usize = 32;
pub(super) const HELLO_LEN: usize = 2 + 4 + 4 + 16;
pub(super) const RANGE_LEN: usize = 8;
pub(super) const GET_HEAD_LEN: usize = OBJECT_LEN + 1 + 4;
/// The length of a [`Frame::Have`] before its bitmap: a state byte and the number of sections.
pub(super) const HAVE_HEAD_LEN: usize = 5;
