//! Encodes and decodes frames, the format in which chunks are stored and sent.
//!
//! A frame is exactly one zstd frame that decodes to exactly one chunk. Each carries its own length and no dictionary,
//! so frames laid end to end are a valid `.nar.zst`: a node serves a NAR by concatenating what it stores.
//!
//! Frames are deterministic. [`CODEC_VERSION`] pins the compressor's level and flags, and `Cargo.lock` its
//! version, so every node turns a chunk into the same bytes and a download begun at one node can be resumed at another.
//! A golden vector in the tests fails when an update would change the bytes.

use thiserror::Error;
use twox_hash::XxHash3_64;
use zstd::bulk::{Compressor, Decompressor};
use zstd::zstd_safe::{find_frame_compressed_size, get_frame_content_size};

use crate::chunker::CHUNK_LEN_MAX;

/// The version of the rule that turns a chunk into its frame: zstd level 2 with the content size and without checksum;
/// a chunk that shrinks by less than 1/32 is kept as raw blocks, which decode at memory speed.
pub const CODEC_VERSION: u8 = 1;

#[derive(Debug, Error, PartialEq, Eq)]
pub enum FrameError {
    /// The chunk is empty or longer than [`CHUNK_LEN_MAX`].
    #[error("chunk of {0} bytes, allowed are 1 to {CHUNK_LEN_MAX}")]
    ChunkLen(usize),
    #[error("frame of {frame_len} bytes for a chunk of {raw_len} bytes")]
    FrameLen {
        frame_len: usize,
        /// Bytes of the chunk it claims to hold.
        raw_len: usize,
    },
    /// The bytes are not exactly one zstd frame of the stated length.
    #[error("not one zstd frame of {raw_len} bytes")]
    Corrupt {
        /// Bytes of the chunk it claims to hold.
        raw_len: usize,
    },
}

/// Turns chunks into frames; keeps the compressor's tables between calls.
pub struct FrameEncoder {
    /// `None` disables compression.
    compressor: Option<Compressor<'static>>,
}

impl FrameEncoder {
    /// An encoder for [`CODEC_VERSION`].
    pub fn new() -> Self {
        Self::with_level(V1_LEVEL)
    }

    /// An encoder for sending chunks to a store. Favours speed, since the store recompresses them.
    pub fn for_sending() -> Self {
        Self::with_level(SENDING_LEVEL)
    }

    /// An encoder for a store on the same machine. Emits raw blocks, because compressing and
    /// decompressing would cost as much as the rest of a push.
    pub fn uncompressed() -> Self {
        Self { compressor: None }
    }

    fn with_level(level: i32) -> Self {
        let compressor =
            Compressor::new(level).expect("allocating a zstd context fails only without memory");
        Self {
            compressor: Some(compressor),
        }
    }

    pub fn encode(&mut self, chunk: &[u8]) -> Result<Vec<u8>, FrameError> {
        check_chunk_len(chunk.len())?;
        Ok(self.compress(chunk).unwrap_or_else(|| {
            let mut frame = Vec::new();
            write_raw_frame(chunk, &mut frame);
            frame
        }))
    }

    /// Appends the frame of one chunk to `out` and returns its length. After an error, `out` is as it was.
    pub fn encode_into(&mut self, chunk: &[u8], out: &mut Vec<u8>) -> Result<usize, FrameError> {
        check_chunk_len(chunk.len())?;
        let start = out.len();
        match self.compress(chunk) {
            Some(frame) => out.extend_from_slice(&frame),
            None => write_raw_frame(chunk, out),
        }
        Ok(out.len() - start)
    }

    /// A compressed frame, if it is at least 1/32 shorter than the chunk.
    fn compress(&mut self, chunk: &[u8]) -> Option<Vec<u8>> {
        let len_max = chunk.len() - chunk.len() / 32;
        let frame = self.compressor.as_mut()?.compress(chunk).ok()?;
        (frame.len() <= len_max).then_some(frame)
    }
}

impl Default for FrameEncoder {
    fn default() -> Self {
        Self::new()
    }
}

/// Turns frames back into chunks; keeps the decompressor's tables between calls.
#[derive(Default)]
pub struct FrameDecoder {
    decompressor: Decompressor<'static>,
}

impl FrameDecoder {
    /// Appends the chunk of `raw_len` bytes that `frame` holds to `out`.
    ///
    /// Never writes more than `raw_len` bytes, whatever the frame claims. After an error, `out` is as it was.
    pub fn decode_into(
        &mut self,
        frame: &[u8],
        raw_len: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), FrameError> {
        check_frame(frame, raw_len)?;
        let start = out.len();
        out.resize(start + raw_len, 0);
        let chunk = &mut out[start..];
        match self.decompressor.decompress_to_buffer(frame, chunk) {
            Ok(len) if len == raw_len => Ok(()),
            Ok(_) | Err(_) => {
                out.truncate(start);
                Err(FrameError::Corrupt { raw_len })
            }
        }
    }

    /// The chunk of `raw_len` bytes that `frame` holds.
    pub fn decode(&mut self, frame: &[u8], raw_len: usize) -> Result<Vec<u8>, FrameError> {
        check_frame(frame, raw_len)?;
        // The decompressor writes at most the capacity, which need not be zeroed.
        let mut chunk = Vec::with_capacity(raw_len);
        match self.decompressor.decompress_to_buffer(frame, &mut chunk) {
            Ok(len) if len == raw_len => Ok(chunk),
            Ok(_) | Err(_) => Err(FrameError::Corrupt { raw_len }),
        }
    }
}

/// The 64-bit checksum of a frame: XXH3, seed 0.
///
/// Detects bit rot, and a differently compressed copy where the served bytes must be stable. Forged
/// frames are detected by the [`ChunkId`](crate::ChunkId) instead.
pub fn checksum(frame: &[u8]) -> u64 {
    XxHash3_64::oneshot(frame)
}

/// Maximum frame length in bytes for a chunk of `raw_len` bytes.
pub const fn frame_len_max(raw_len: usize) -> usize {
    raw_len + RAW_HEADER_LEN + BLOCK_HEADER_LEN * raw_len.div_ceil(BLOCK_LEN_MAX)
}

fn check_chunk_len(len: usize) -> Result<(), FrameError> {
    if (1..=CHUNK_LEN_MAX).contains(&len) {
        Ok(())
    } else {
        Err(FrameError::ChunkLen(len))
    }
}

/// Checks, without decoding, that the lengths are in bounds and there is exactly one frame.
pub(crate) fn check_frame(frame: &[u8], raw_len: usize) -> Result<(), FrameError> {
    check_chunk_len(raw_len)?;
    let frame_len = frame.len();
    if frame_len > frame_len_max(raw_len) {
        return Err(FrameError::FrameLen { frame_len, raw_len });
    }
    match find_frame_compressed_size(frame) {
        Ok(len) if len == frame_len => Ok(()),
        Ok(_) | Err(_) => Err(FrameError::Corrupt { raw_len }),
    }
}

/// Whether a frame declares `raw_len` as its content size and is in zstd's single-segment mode, like those of
/// [`CODEC_VERSION`]. A client then needs no more memory than that to decode it.
pub fn declares_len(frame: &[u8], raw_len: u32) -> bool {
    // The header's flags follow the four bytes of magic.
    let flags = frame.get(4).copied().unwrap_or(0);
    let is_single_segment = flags & SINGLE_SEGMENT != 0;
    is_single_segment
        && matches!(get_frame_content_size(frame), Ok(Some(len)) if len == u64::from(raw_len))
}

/// Appends a zstd frame of raw blocks (RFC 8878, sections 3.1.1.1 and 3.1.1.2): single segment, four
/// bytes of content size, no checksum.
fn write_raw_frame(chunk: &[u8], frame: &mut Vec<u8>) {
    frame.reserve(frame_len_max(chunk.len()));
    frame.extend_from_slice(&MAGIC.to_le_bytes());
    frame.push(SINGLE_SEGMENT_SIZE_4);
    frame.extend_from_slice(&(chunk.len() as u32).to_le_bytes());
    let blocks = chunk.len().div_ceil(BLOCK_LEN_MAX);
    for (index, block) in chunk.chunks(BLOCK_LEN_MAX).enumerate() {
        let last = u32::from(index + 1 == blocks);
        // A block header has the length, two bits of block type (0 is raw), and the flag for the last block.
        let header = (block.len() as u32) << 3 | last;
        frame.extend_from_slice(&header.to_le_bytes()[..BLOCK_HEADER_LEN]);
        frame.extend_from_slice(block);
    }
}

const V1_LEVEL: i32 = 2;
/// Takes about a fifth of the time of level 2, and sends 50 % more bytes.
const SENDING_LEVEL: i32 = -5;
const MAGIC: u32 = 0xFD2F_B528;
const SINGLE_SEGMENT: u8 = 0b0010_0000;
const SINGLE_SEGMENT_SIZE_4: u8 = 0b1010_0000;
const RAW_HEADER_LEN: usize = 9;
const BLOCK_HEADER_LEN: usize = 3;
const BLOCK_LEN_MAX: usize = 128 * 1024;

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::seed::noise;

    fn round_trip(chunk: &[u8]) -> Vec<u8> {
        let frame = FrameEncoder::new().encode(chunk).expect("encodes");
        assert!(frame.len() <= frame_len_max(chunk.len()));
        assert_eq!(
            FrameDecoder::default()
                .decode(&frame, chunk.len())
                .as_deref(),
            Ok(chunk)
        );
        assert_eq!(
            zstd::decode_all(&frame[..]).expect("plain zstd reads it"),
            chunk
        );
        frame
    }

    #[test]
    fn an_encoder_may_leave_chunks_as_they_are() {
        for len in [1, BLOCK_LEN_MAX, BLOCK_LEN_MAX + 1, CHUNK_LEN_MAX] {
            let chunk = vec![7; len];
            let frame = FrameEncoder::uncompressed()
                .encode(&chunk)
                .expect("encodes");
            assert_eq!(frame.len(), frame_len_max(len));
            let decoded = FrameDecoder::default().decode(&frame, len);
            assert_eq!(decoded.as_ref(), Ok(&chunk));
        }
    }

    #[test]
    fn incompressible_chunks_are_raw_blocks() {
        for len in [
            1,
            100,
            BLOCK_LEN_MAX - 1,
            BLOCK_LEN_MAX,
            BLOCK_LEN_MAX + 1,
            CHUNK_LEN_MAX,
        ] {
            assert_eq!(round_trip(&noise("", len)).len(), frame_len_max(len));
        }
    }

    /// One input, one frame, on every machine. A change here is a change of the format and needs a new [`CODEC_VERSION`].
    #[test]
    fn same_chunk_gives_the_same_frame_bytes_everywhere() {
        let text: Vec<u8> = (0u32..20_000)
            .flat_map(|i| i.to_string().into_bytes())
            .collect();
        let frame = round_trip(&text);
        assert_eq!((frame.len(), checksum(&frame)), GOLDEN_TEXT);
        let frame = round_trip(&noise("", 200_000));
        assert_eq!((frame.len(), checksum(&frame)), GOLDEN_NOISE);
    }

    #[test]
    fn frames_with_wrong_lengths_are_refused() {
        let chunk = vec![7u8; 5_000];
        let frame = FrameEncoder::new().encode(&chunk).expect("encodes");
        let mut decoder = FrameDecoder::default();
        let corrupt = |raw_len| Err(FrameError::Corrupt { raw_len });
        let cut = &frame[..frame.len() - 1];
        let twice = frame.repeat(2);
        let rows: [(&[u8], usize); 5] = [
            (&frame, 4_999),
            (&frame, 5_001),
            (cut, 5_000),
            (&twice, 10_000),
            (b"", 1),
        ];
        for (frame, raw_len) in rows {
            assert_eq!(decoder.decode(frame, raw_len), corrupt(raw_len));
        }
        assert_eq!(decoder.decode(&frame, 0), Err(FrameError::ChunkLen(0)));
        let long = vec![0; frame_len_max(10) + 1];
        assert_eq!(
            decoder.decode(&long, 10),
            Err(FrameError::FrameLen {
                frame_len: long.len(),
                raw_len: 10
            })
        );
        assert_eq!(
            FrameEncoder::new().encode(b""),
            Err(FrameError::ChunkLen(0))
        );
    }

    proptest! {
        #[test]
        fn any_chunk_round_trips(chunk in proptest::collection::vec(any::<u8>(), 1..5_000)) {
            round_trip(&chunk);
        }

        #[test]
        fn any_bytes_decode_or_fail_cleanly(
            frame in proptest::collection::vec(any::<u8>(), 0..300), raw_len in 0usize..10_000,
        ) {
            let _ = FrameDecoder::default().decode(&frame, raw_len);
        }
    }

    const GOLDEN_TEXT: (usize, u64) = (39_120, 9_898_880_560_741_152_868);
    const GOLDEN_NOISE: (usize, u64) = (200_015, 13_333_773_466_946_905_412);
}
