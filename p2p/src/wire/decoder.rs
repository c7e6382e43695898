//! Decodes the bytes of a bulk stream into frames, incrementally.

use bytes::{Buf, BytesMut};

use crate::ids::CacheId;
use crate::wire::frame::{Frame, HEADER_LEN, WireError, kind};
use crate::wire::payload::{Prefixes, len_max, read, read_base};

/// Reads frames from a stream that arrives in arbitrary fragments.
///
/// It buffers at most one incomplete frame, plus what was fed since [`next`](Self::next) last returned `None`, so drain
/// it after each fragment. An error is permanent: close the stream.
#[derive(Debug, Default)]
pub struct Decoder {
    buffer: BytesMut,
    /// Bytes still to come of a frame of an unknown type.
    skip: usize,
    prefixes: Prefixes,
    broken: Option<WireError>,
}

impl Decoder {
    /// A decoder at the beginning of a stream.
    pub fn new() -> Decoder {
        Decoder::default()
    }

    /// Takes the next bytes of the stream.
    pub fn feed(&mut self, bytes: &[u8]) {
        if self.broken.is_some() {
            return;
        }
        let skipped = self.skip.min(bytes.len());
        self.skip -= skipped;
        self.buffer.extend_from_slice(&bytes[skipped..]);
    }

    /// The next complete frame; `None` until more bytes are fed.
    ///
    /// Payloads share the read buffer and are not copied.
    // Not an iterator: `None` means "not yet".
    #[allow(clippy::should_implement_trait)]
    pub fn next(&mut self) -> Result<Option<Frame>, WireError> {
        match self.broken {
            Some(error) => Err(error),
            None => self.read_known().inspect_err(|error| {
                self.broken = Some(*error);
                self.buffer = BytesMut::new();
            }),
        }
    }

    fn read_known(&mut self) -> Result<Option<Frame>, WireError> {
        loop {
            let Some(header) = self.buffer.first_chunk::<HEADER_LEN>() else {
                return Ok(None);
            };
            let mut header = &header[..];
            let kind = header.get_u8();
            let flags = header.get_u8();
            let req = header.get_u32();
            let payload_len = header.get_u32();
            let known = len_max(kind);
            if payload_len as usize > known.unwrap_or(super::PAYLOAD_LEN_MAX) {
                return Err(WireError::Length(kind, payload_len));
            }
            let len = HEADER_LEN + payload_len as usize;
            let missing = len.saturating_sub(self.buffer.len());
            if known.is_none() {
                self.buffer.advance(len - missing);
                self.skip = missing;
                continue;
            }
            if missing > 0 {
                self.buffer.reserve(missing);
                return Ok(None);
            }
            let mut payload = self.buffer.split_to(len).split_off(HEADER_LEN).freeze();
            let malformed = WireError::Malformed(kind);
            if kind == kind::CACHE {
                let id = payload[..].try_into().map_err(|_| malformed)?;
                self.prefixes.cache = Some(CacheId::from_bytes(id));
                continue;
            }
            if kind == kind::BASE {
                self.prefixes.base = Some(read_base(&mut payload).ok_or(malformed)?);
                continue;
            }
            let prefixes = std::mem::take(&mut self.prefixes);
            let frame = read((kind, flags, req), prefixes, &mut payload);
            return frame.ok_or(malformed).map(Some);
        }
    }
}
