//! The wire format of bulk streams, over which nodes request the chunks of NARs from one another.
//!
//! Two nodes share one long-lived stream. Either may send requests. A requester numbers its own requests and every
//! reply repeats the number, so many requests are in flight at once and their replies mix freely. The frame's type
//! tells whether a number is the sender's or the receiver's.
//!
//! **Shape** of a frame, big endian: type `u8`, flags `u8`, request `u32`, payload length `u32`,
//! payload. A payload is at most [`PAYLOAD_LEN_MAX`] bytes, and each type has a narrower bound that
//! is checked before a byte of it is kept. Frames of an unknown type are skipped, unknown flags are
//! ignored, bytes after a payload's last known field are an error: new fields get a new type.
//!
//! | type | frame | sent by | payload |
//! |---|---|---|---|
//! | 1 | [`StreamHello`] | both, once, first | protocol `u16`, capabilities `u32`, window `u32`, cluster 16 |
//! | 2 | [`Frame::HaveQuery`] | requester | object |
//! | 3 | [`Frame::Have`] | responder | [`HeldSections`] |
//! | 4 | [`Frame::HaveDelta`] | responder | sections, `u32` each |
//! | 5 | [`Frame::Get`] | requester | object, priority `u8`, deadline `u32` ms, ranges (`u32`, `u32`) |
//! | 6 | [`Frame::GetMany`] | requester | objects |
//! | 7 | [`Frame::Data`] | responder | chunk `u32`, the compressed chunk; flag 1: last of the request |
//! | 8 | [`Frame::Busy`] | responder | retry `u32` ms |
//! | 9 | [`Frame::NotFound`] | responder | chunk `u32`, or nothing: the whole object |
//! | 10 | [`Frame::Cancel`] | requester | – |
//! | 11 | [`Frame::Error`] | responder | code `u16` |
//! | 12 | [`Frame::Credit`] | requester | bytes `u32` |
//! | 13 | [`Frame::ManifestQuery`] | requester | object |
//! | 14 | [`Frame::Manifest`] | responder | offset `u32`, total `u32`, part |
//! | 15 | [`Frame::Others`] | responder | nodes, 32 bytes each |
//! | 16 | – | requester | cache 16: the cache that the next frame refers to |
//! | 17 | [`DeltaBaseOffer`] of the next `Get` | requester | store path hash 20, NarHash 32, regions (offset `u64`, length `u32`) |
//! | 18 | [`Frame::Delta`] | responder | chunk `u32`, the delta; flag 1: last of the request |
//! | 19 | [`Frame::Intent`] | responder | sections, `u32` each |
//!
//! An *object* is a NAR with one particular chunking, and is sent as a NarHash and a manifest id, 64 bytes. A bare
//! number after a field is its length in bytes. Frames 16 and 17 add fields to the request that follows them. A request
//! without frame 16 is malformed.

mod credit;
mod decoder;
mod encode;
mod frame;
mod payload;
mod sections;

#[cfg(test)]
mod tests;

pub use credit::{CREDIT_WINDOW, PendingCreditCounter};
pub use decoder::WireDecoder;
pub use encode::EncodedFrame;
pub use frame::{
    ChunkRange, ChunkedNarId, DELTA_MAX, DeltaBaseName, DeltaBaseOffer, Frame, FrameDecodeError,
    HEADER_LEN, HeldSections, MANIFEST_LEN_MAX, MANIFEST_PART_LEN_MAX, OBJECTS_MAX, OTHERS_MAX,
    PAYLOAD_LEN_MAX, PROTOCOL, RANGES_MAX, REGIONS_MAX, RequestErrorCode, RequestNumber,
    RequestPriority, StreamHello,
};
pub use sections::{LayoutError, NarLayout, SECTION_LEN_MAX, SECTION_LEN_MIN, SectionSet};
