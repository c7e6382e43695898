//! Decodes the bytes of a bulk stream into frames, incrementally.

use bytes::{Buf, BytesMut};

use crate::ids::CacheId;
use crate::wire::frame::{Frame, FrameDecodeError, HEADER_LEN, kind};
use crate::wire::payload::{RequestPreamble, len_max, read_base, read_frame};

/// Reads frames from a stream that arrives in arbitrary fragments.
///
/// It buffers at most one incomplete frame, plus what was fed since [`next`](Self::next) last returned `None`, so drain
/// it after each fragment. An error is permanent: close the stream.
#[derive(Debug, Default)]
pub struct WireDecoder {
    buffer: BytesMut,
    /// Bytes still to come of a frame of an unknown type.
    skip: usize,
    /// The next request's cache and base. They arrive in frames of their own before it.
    prefixes: RequestPreamble,
    failure: Option<FrameDecodeError>,
}

impl WireDecoder {
    pub fn feed(&mut self, bytes: &[u8]) {
        if self.failure.is_some() {
            return;
        }
        let skipped = self.skip.min(bytes.len());
        self.skip -= skipped;
        self.buffer.extend_from_slice(&bytes[skipped..]);
    }

    /// The next complete frame; `None` until more bytes are fed. Payloads share the read buffer and are not copied.
    // Not an iterator: `None` means "not yet".
    #[allow(clippy::should_implement_trait)]
    pub fn next(&mut self) -> Result<Option<Frame>, FrameDecodeError> {
        match self.failure {
            Some(error) => Err(error),
            None => self.read_known_frame().inspect_err(|error| {
                self.failure = Some(*error);
                self.buffer = BytesMut::new();
            }),
        }
    }

    fn read_known_frame(&mut self) -> Result<Option<Frame>, FrameDecodeError> {
        loop {
            let Some(header) = self.buffer.first_chunk::<HEADER_LEN>() else {
                return Ok(None);
            };
            let mut header = &header[..];
            let kind = header.get_u8();
            let flags = header.get_u8();
            let req = header.get_u32();
            let payload_len = header.get_u32();
            let known_len_max = len_max(kind);
            if payload_len as usize > known_len_max.unwrap_or(super::PAYLOAD_LEN_MAX) {
                return Err(FrameDecodeError::Length(kind, payload_len));
            }
            let len = HEADER_LEN + payload_len as usize;
            let missing = len.saturating_sub(self.buffer.len());
            // A frame of an unknown type comes from a newer version. It is skipped without being buffered.
            if known_len_max.is_none() {
                self.buffer.advance(len - missing);
                self.skip = missing;
                continue;
            }
            if missing > 0 {
                self.buffer.reserve(missing);
                return Ok(None);
            }
            let mut payload = self.buffer.split_to(len).split_off(HEADER_LEN).freeze();
            let malformed = FrameDecodeError::Malformed(kind);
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
            let frame = read_frame((kind, flags, req), prefixes, &mut payload);
            return frame.ok_or(malformed).map(Some);
        }
    }
}
