//! Decodes the payload of each frame type, and states its size limit. [`crate::wire`] has the table of fields.

use std::time::Duration;

use attic_store::chunker::CHUNK_LEN_MAX;
use attic_store::delta::{BaseRegion, REGION_LEN_MAX};
use attic_store::frame::frame_len_max;
use attic_store::manifest::CHUNKS_MAX;
use attic_store::{NarHash, StorePathHash};
use bytes::{Buf, Bytes};

use crate::ids::{CacheId, ClusterId, ManifestId, NodeId};
use crate::wire::SectionSet;
use crate::wire::frame::{
    BASE_NAME_LEN, CACHE_LEN, ChunkRange, ChunkedNarId, DELTA_MAX, DeltaBaseName, DeltaBaseOffer,
    FLAG_LAST, Frame, FrameHeader, GET_HEAD_LEN, HAVE_HEAD_LEN, HELLO_LEN, HeldSections,
    MANIFEST_LEN_MAX, MANIFEST_PART_LEN_MAX, NODE_LEN, OBJECT_LEN, OBJECTS_MAX, OTHERS_MAX,
    RANGE_LEN, RANGES_MAX, REGION_LEN, REGIONS_MAX, RequestErrorCode, RequestPriority, StreamHello,
    kind,
};
use crate::wire::sections::bitmap_len;

/// A request's cache and base, which arrive in separate frames before it.
#[derive(Debug, Default)]
pub(super) struct RequestPreamble {
    pub(super) cache: Option<CacheId>,
    pub(super) base: Option<DeltaBaseOffer>,
}

/// The longest payload of a type; `None` if the type is unknown.
pub(super) fn len_max(kind: u8) -> Option<usize> {
    match kind {
        kind::HELLO => Some(HELLO_LEN),
        kind::HAVE_QUERY | kind::MANIFEST_QUERY => Some(OBJECT_LEN),
        kind::HAVE => Some(HAVE_HEAD_LEN + bitmap_len(CHUNKS_MAX as u32)),
        kind::HAVE_DELTA | kind::INTENT => Some(4 * DELTA_MAX),
        kind::GET => Some(GET_HEAD_LEN + RANGE_LEN * RANGES_MAX),
        kind::GET_MANY => Some(OBJECT_LEN * OBJECTS_MAX),
        kind::DATA | kind::DELTA => Some(4 + frame_len_max(CHUNK_LEN_MAX)),
        kind::BUSY | kind::NOT_FOUND | kind::CREDIT => Some(4),
        kind::CANCEL => Some(0),
        kind::ERROR => Some(2),
        kind::MANIFEST => Some(8 + MANIFEST_PART_LEN_MAX),
        kind::OTHERS => Some(NODE_LEN * OTHERS_MAX),
        kind::CACHE => Some(CACHE_LEN),
        kind::BASE => Some(BASE_NAME_LEN + REGION_LEN * REGIONS_MAX),
        _ => None,
    }
}

/// Decodes a frame of a known type. `None` unless the payload fits exactly.
pub(super) fn read_frame(
    header: FrameHeader,
    preamble: RequestPreamble,
    payload: &mut Bytes,
) -> Option<Frame> {
    let (kind, flags, req) = header;
    let object = |payload: &mut Bytes| read_object(payload, preamble.cache?);
    let frame = match kind {
        kind::HELLO => Frame::Hello(StreamHello {
            protocol: payload.try_get_u16().ok()?,
            capabilities: payload.try_get_u32().ok()?,
            window: payload.try_get_u32().ok()?,
            cluster: ClusterId::from_bytes(read_array(payload)?),
        }),
        kind::HAVE_QUERY => Frame::HaveQuery {
            req,
            object: object(payload)?,
        },
        kind::HAVE => Frame::Have {
            req,
            have: read_have(payload)?,
        },
        kind::HAVE_DELTA => Frame::HaveDelta {
            req,
            sections: read_list(payload, |bytes| bytes.try_get_u32().ok())?,
        },
        kind::INTENT => Frame::Intent {
            req,
            sections: read_list(payload, |bytes| bytes.try_get_u32().ok())?,
        },
        kind::GET => Frame::Get {
            req,
            object: object(payload)?,
            priority: match payload.try_get_u8().ok()? {
                0 => RequestPriority::Client,
                1 => RequestPriority::Background,
                _ => return None,
            },
            deadline: read_millis(payload)?,
            ranges: read_list(payload, read_range)?,
            base: preamble.base.map(Box::new),
        },
        kind::GET_MANY => Frame::GetMany {
            // Object `i` gets the request number `req + i`, which must not overflow.
            req: req.checked_add(OBJECTS_MAX as u32).map(|_| req)?,
            objects: read_list(payload, object)?,
        },
        kind::DATA => Frame::Data {
            req,
            chunk: payload.try_get_u32().ok()?,
            last: flags & FLAG_LAST != 0,
            bytes: read_rest(payload)?,
        },
        kind::DELTA => Frame::Delta {
            req,
            chunk: payload.try_get_u32().ok()?,
            last: flags & FLAG_LAST != 0,
            bytes: read_rest(payload)?,
        },
        kind::BUSY => Frame::Busy {
            req,
            retry: read_millis(payload)?,
        },
        kind::NOT_FOUND if payload.is_empty() => Frame::NotFound { req, chunk: None },
        kind::NOT_FOUND => Frame::NotFound {
            req,
            chunk: Some(payload.try_get_u32().ok()?),
        },
        kind::CANCEL => Frame::Cancel { req },
        kind::ERROR => Frame::Error {
            req,
            code: RequestErrorCode::from_number(payload.try_get_u16().ok()?),
        },
        kind::CREDIT => Frame::Credit {
            bytes: payload.try_get_u32().ok()?,
        },
        kind::MANIFEST_QUERY => Frame::ManifestQuery {
            req,
            object: object(payload)?,
        },
        kind::MANIFEST => read_manifest(req, payload)?,
        kind::OTHERS => Frame::Others {
            req,
            nodes: read_list(payload, |bytes| read_array(bytes).map(NodeId::from_bytes))?,
        },
        _ => return None,
    };
    payload.is_empty().then_some(frame)
}

pub(super) fn read_base(payload: &mut Bytes) -> Option<DeltaBaseOffer> {
    let name = DeltaBaseName {
        path: StorePathHash::from_bytes(read_array(payload)?),
        nar: NarHash::from_bytes(read_array(payload)?),
    };
    let regions = read_list(payload, read_region)?;
    Some(DeltaBaseOffer { name, regions })
}

fn read_region(payload: &mut Bytes) -> Option<BaseRegion> {
    let offset = payload.try_get_u64().ok()?;
    let len = payload.try_get_u32().ok()?;
    (len <= REGION_LEN_MAX).then_some(BaseRegion { offset, len })
}

fn read_manifest(req: u32, payload: &mut Bytes) -> Option<Frame> {
    let offset = payload.try_get_u32().ok()?;
    let total = payload.try_get_u32().ok()?;
    let bytes = read_rest(payload)?;
    let end = u64::from(offset) + bytes.len() as u64;
    let fits = end <= u64::from(total) && total as usize <= MANIFEST_LEN_MAX;
    fits.then_some(Frame::Manifest {
        req,
        offset,
        total,
        bytes,
    })
}

/// Reads which sections a peer has: a state byte, their total number, and a bitmap if it has only some.
fn read_have(payload: &mut Bytes) -> Option<HeldSections> {
    let state = payload.try_get_u8().ok()?;
    let len = payload.try_get_u32().ok()?;
    match (state, len) {
        (0, 0) => Some(HeldSections::Nothing),
        (1, 0) => Some(HeldSections::Complete),
        (2, _) if len as usize <= CHUNKS_MAX => {
            let bitmap = payload.split_to(payload.len());
            SectionSet::from_bytes(len, &bitmap).map(HeldSections::Partial)
        }
        (_, _) => None,
    }
}

fn read_range(payload: &mut Bytes) -> Option<ChunkRange> {
    let first = payload.try_get_u32().ok()?;
    let count = payload.try_get_u32().ok()?;
    first.checked_add(count)?;
    (count > 0).then_some(ChunkRange { first, count })
}

fn read_object(payload: &mut Bytes, cache: CacheId) -> Option<ChunkedNarId> {
    Some(ChunkedNarId {
        nar: NarHash::from_bytes(read_array(payload)?),
        manifest: ManifestId::from_bytes(read_array(payload)?),
        cache,
    })
}

fn read_millis(payload: &mut Bytes) -> Option<Duration> {
    let millis = payload.try_get_u32().ok()?;
    Some(Duration::from_millis(millis.into()))
}

/// Reads one or more items up to the end of the payload, which bounds their number.
fn read_list<T>(payload: &mut Bytes, item: impl Fn(&mut Bytes) -> Option<T>) -> Option<Vec<T>> {
    let mut items = vec![item(payload)?];
    while !payload.is_empty() {
        items.push(item(payload)?);
    }
    Some(items)
}

/// The remaining bytes. `None` if empty.
fn read_rest(payload: &mut Bytes) -> Option<Bytes> {
    (!payload.is_empty()).then(|| payload.split_to(payload.len()))
}

fn read_array<const N: usize>(payload: &mut Bytes) -> Option<[u8; N]> {
    let array = *payload.first_chunk()?;
    payload.advance(N);
    Some(array)
}
