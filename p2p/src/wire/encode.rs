//! Encodes the frames of a bulk stream. [`crate::wire`] has the format.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use crate::ids::CacheId;
use crate::wire::frame::{
    BASE_NAME_LEN, CACHE_LEN, ChunkedNarId, DeltaBaseOffer, FLAG_LAST, Frame, FrameHeader,
    HEADER_LEN, HeldSections, REGION_LEN, kind,
};

/// A frame as it is sent: first `head`, then `body`, which is shared and not copied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedFrame {
    /// The header and all fields, preceded by the frames of a request's base and cache.
    pub head: Bytes,
    /// Bytes of a chunk or a manifest; empty for other frames.
    pub body: Bytes,
}

impl EncodedFrame {
    /// Bytes on the wire.
    pub fn len(&self) -> usize {
        self.head.len() + self.body.len()
    }

    /// Always false, since a frame has a header.
    pub fn is_empty(&self) -> bool {
        false
    }

    /// The head and the body in one buffer.
    pub fn to_vec(&self) -> Vec<u8> {
        [&self.head[..], &self.body[..]].concat()
    }
}

impl Frame {
    /// Encodes the frame. The caller must respect its type's limits, or peers cannot decode it.
    pub fn encode(&self) -> EncodedFrame {
        let mut out = BytesMut::new();
        if let Self::Get {
            base: Some(base), ..
        } = self
        {
            put_base(&mut out, base);
        }
        if let Some(cache) = self.cache() {
            put_header(&mut out, (kind::CACHE, 0, 0), CACHE_LEN);
            out.put_slice(cache.as_bytes());
        }
        let start = out.len();
        // The header is filled in last, when the payload's length is known.
        out.put_bytes(0, HEADER_LEN);
        let mut body = Bytes::new();
        let header = self.put_payload(&mut out, &mut body);
        let len = out.len() - start - HEADER_LEN + body.len();
        put_header(&mut out[start..], header, len);
        EncodedFrame {
            head: out.freeze(),
            body,
        }
    }

    fn cache(&self) -> Option<CacheId> {
        match self {
            Self::HaveQuery { object, .. }
            | Self::Get { object, .. }
            | Self::ManifestQuery { object, .. } => Some(object.cache),
            Self::GetMany { objects, .. } => Some(objects.first()?.cache),
            _ => None,
        }
    }

    /// Appends the payload's fields to `out`, puts its bulk bytes into `body`, and returns the header's fields.
    fn put_payload(&self, out: &mut BytesMut, body: &mut Bytes) -> FrameHeader {
        match self {
            Self::Hello(hello) => {
                out.put_u16(hello.protocol);
                out.put_u32(hello.capabilities);
                out.put_u32(hello.window);
                out.put_slice(hello.cluster.as_bytes());
                (kind::HELLO, 0, 0)
            }
            Self::HaveQuery { req, object } => {
                put_object(out, object);
                (kind::HAVE_QUERY, 0, *req)
            }
            Self::Have { req, have } => {
                put_have(out, have);
                (kind::HAVE, 0, *req)
            }
            Self::HaveDelta { req, sections } => {
                for section in sections {
                    out.put_u32(*section);
                }
                (kind::HAVE_DELTA, 0, *req)
            }
            Self::Intent { req, sections } => {
                for section in sections {
                    out.put_u32(*section);
                }
                (kind::INTENT, 0, *req)
            }
            Self::Others { req, nodes } => {
                for node in nodes {
                    out.put_slice(node.as_bytes());
                }
                (kind::OTHERS, 0, *req)
            }
            Self::Get {
                req,
                object,
                ranges,
                priority,
                deadline,
                base: _,
            } => {
                put_object(out, object);
                out.put_u8(*priority as u8);
                put_millis(out, *deadline);
                for range in ranges {
                    out.put_u32(range.first);
                    out.put_u32(range.count);
                }
                (kind::GET, 0, *req)
            }
            Self::GetMany { req, objects } => {
                for object in objects {
                    put_object(out, object);
                }
                (kind::GET_MANY, 0, *req)
            }
            Self::Data {
                req,
                chunk,
                last,
                bytes,
            } => {
                out.put_u32(*chunk);
                *body = bytes.clone();
                (kind::DATA, if *last { FLAG_LAST } else { 0 }, *req)
            }
            Self::Delta {
                req,
                chunk,
                last,
                bytes,
            } => {
                out.put_u32(*chunk);
                *body = bytes.clone();
                (kind::DELTA, if *last { FLAG_LAST } else { 0 }, *req)
            }
            Self::Manifest {
                req,
                offset,
                total,
                bytes,
            } => {
                out.put_u32(*offset);
                out.put_u32(*total);
                *body = bytes.clone();
                (kind::MANIFEST, 0, *req)
            }
            Self::Busy { req, retry } => {
                put_millis(out, *retry);
                (kind::BUSY, 0, *req)
            }
            Self::NotFound { req, chunk } => {
                if let Some(chunk) = chunk {
                    out.put_u32(*chunk);
                }
                (kind::NOT_FOUND, 0, *req)
            }
            Self::Error { req, code } => {
                out.put_u16(code.number());
                (kind::ERROR, 0, *req)
            }
            Self::Credit { bytes } => {
                out.put_u32(*bytes);
                (kind::CREDIT, 0, 0)
            }
            Self::ManifestQuery { req, object } => {
                put_object(out, object);
                (kind::MANIFEST_QUERY, 0, *req)
            }
            Self::Cancel { req } => (kind::CANCEL, 0, *req),
        }
    }
}

fn put_header(mut out: impl BufMut, (kind, flags, req): FrameHeader, len: usize) {
    out.put_u8(kind);
    out.put_u8(flags);
    out.put_u32(req);
    out.put_u32(u32::try_from(len).unwrap_or(u32::MAX));
}

fn put_base(out: &mut BytesMut, base: &DeltaBaseOffer) {
    let len = BASE_NAME_LEN + REGION_LEN * base.regions.len();
    put_header(&mut *out, (kind::BASE, 0, 0), len);
    out.put_slice(base.name.path.as_bytes());
    out.put_slice(base.name.nar.as_bytes());
    for region in &base.regions {
        out.put_u64(region.offset);
        out.put_u32(region.len);
    }
}

fn put_object(out: &mut BytesMut, object: &ChunkedNarId) {
    out.put_slice(object.nar.as_bytes());
    out.put_slice(object.manifest.as_bytes());
}

/// Writes a state byte and a `u32`. Only a partial NAR has a number of sections and a bitmap there.
fn put_have(out: &mut BytesMut, have: &HeldSections) {
    match have {
        HeldSections::Nothing => out.put_slice(&[0, 0, 0, 0, 0]),
        HeldSections::Complete => out.put_slice(&[1, 0, 0, 0, 0]),
        HeldSections::Partial(sections) => {
            out.put_u8(2);
            out.put_u32(sections.len());
            out.put_slice(&sections.to_bytes());
        }
    }
}

fn put_millis(out: &mut BytesMut, duration: Duration) {
    out.put_u32(u32::try_from(duration.as_millis()).unwrap_or(u32::MAX));
}
