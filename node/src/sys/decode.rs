//! Decompresses untrusted input with bounded memory.
//!
//! Every decoder reads all members or frames of its input; trailing data is an error. Memory is
//! bounded per decoder: zstd windows of 128 MiB, 256 MiB for xz, 16 MiB for Brotli. The caller must
//! bound the output.

use std::io::{self, BufRead, Read};

use attic_store::narinfo::Compression;
use brotli_decompressor::{BrotliDecoderParameter, Decompressor};
use bytes::{Buf, Bytes};
use bzip2::bufread::MultiBzDecoder;
use flate2::bufread::MultiGzDecoder;
use liblzma::bufread::XzDecoder;
use liblzma::stream::{CONCATENATED, Stream};
use thiserror::Error;

use crate::sys::task::blocking;

/// Parses a `Content-Encoding`. Nix sends `none` for uncompressed data.
pub(crate) fn parse_content_encoding(name: &str) -> Option<Compression> {
    match name.trim().to_ascii_lowercase().as_str() {
        "identity" | "" => Some(Compression::None),
        "x-gzip" => Some(Compression::Gzip),
        name => name.parse().ok(),
    }
}

/// Detects the format from the first [`MAGIC_LEN`] bytes, or all bytes of a shorter input.
/// Brotli and plain data have no magic number and yield `None`.
pub fn sniff(start: &[u8]) -> Option<Compression> {
    match start {
        [0x28, 0xb5, 0x2f, 0xfd, ..] => Some(Compression::Zstd),
        [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Some(Compression::Xz),
        [b'B', b'Z', b'h', ..] => Some(Compression::Bzip2),
        [0x1f, 0x8b, ..] => Some(Compression::Gzip),
        _ => None,
    }
}

/// Decodes a small in-memory body on a blocking thread.
pub(crate) async fn decode_small(
    encoding: Compression,
    encoded: Bytes,
    len_max: u64,
) -> Result<Bytes, BodyDecodeError> {
    if encoding == Compression::None {
        return Ok(encoded);
    }
    let decode = move || {
        let mut plain = Vec::new();
        let decoder = decompress(encoding, encoded.reader()).map_err(BodyDecodeError::Damaged)?;
        // One byte more than the limit is read, to tell a body that is too long from one that just fits.
        let read = decoder.take(len_max + 1).read_to_end(&mut plain);
        read.map_err(BodyDecodeError::Damaged)?;
        if plain.len() as u64 > len_max {
            Err(BodyDecodeError::TooLong)
        } else {
            Ok(plain.into())
        }
    };
    blocking(decode).await
}

#[derive(Debug, Error)]
pub(crate) enum BodyDecodeError {
    #[error("it does not match its declared encoding")]
    Damaged(#[source] io::Error),
    #[error("it is too long")]
    TooLong,
}

/// Enough bytes to detect any format.
pub const MAGIC_LEN: usize = 6;

/// Reads plain bytes from encoded ones.
pub fn decompress<'a>(
    encoding: Compression,
    input: impl BufRead + Send + 'a,
) -> io::Result<Box<dyn Read + Send + 'a>> {
    Ok(match encoding {
        Compression::None => Box::new(input),
        Compression::Zstd => {
            let mut decoder = zstd::Decoder::with_buffer(input)?;
            decoder.window_log_max(ZSTD_WINDOW_LOG_MAX)?;
            Box::new(decoder)
        }
        Compression::Xz => {
            let stream = Stream::new_stream_decoder(XZ_MEMORY_MAX, CONCATENATED)?;
            Box::new(XzDecoder::new_stream(input, stream))
        }
        Compression::Bzip2 => Box::new(MultiBzDecoder::new(input)),
        Compression::Gzip => Box::new(MultiGzDecoder::new(input)),
        Compression::Br => {
            let mut decoder = Decompressor::new(input, BROTLI_BUFFER);
            // This extension is not in RFC 7932, and allows a window of 1 GiB.
            decoder.set_parameter(BrotliDecoderParameter::BROTLI_DECODER_PARAM_LARGE_WINDOW, 0);
            Box::new(decoder)
        }
    })
}

const ZSTD_WINDOW_LOG_MAX: u32 = 27;
/// A window of 256 MiB, and the decoder's own state, which counts too. The next larger window has 384 MiB.
const XZ_MEMORY_MAX: u64 = 257 << 20;
const BROTLI_BUFFER: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use std::io::Write;

    use brotli::enc::BrotliEncoderParams;

    use super::Compression::{Br, Bzip2, Gzip, Xz, Zstd};
    use super::*;
    use crate::sys::encode::compress;

    fn encode(encoding: Compression, plain: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        let mut reader = compress(io::Cursor::new(plain.to_vec()), encoding).unwrap();
        reader.read_to_end(&mut out).unwrap();
        out
    }

    fn decode(encoding: Compression, bytes: &[u8]) -> io::Result<Vec<u8>> {
        let mut plain = Vec::new();
        decompress(encoding, bytes)?.read_to_end(&mut plain)?;
        Ok(plain)
    }

    const WITH_MAGIC: [Compression; 4] = [Zstd, Xz, Bzip2, Gzip];
    const ALL: [Compression; 6] = [Compression::None, Zstd, Xz, Bzip2, Gzip, Br];

    #[test]
    fn every_form_round_trips_and_is_recognised() {
        let plain = b"some text, some more text, some text again".repeat(1000);
        for encoding in ALL {
            let encoded = encode(encoding, &plain);
            assert_eq!(decode(encoding, &encoded).unwrap(), plain, "{encoding:?}");
            let marked = !matches!(encoding, Compression::None | Compression::Br);
            assert_eq!(sniff(&encoded), marked.then_some(encoding));
        }
    }

    #[test]
    fn several_members_are_one_stream() {
        for encoding in WITH_MAGIC {
            let twice = [encode(encoding, b"one "), encode(encoding, b"two")].concat();
            assert_eq!(
                decode(encoding, &twice).unwrap(),
                b"one two",
                "{encoding:?}"
            );
        }
    }

    #[test]
    fn a_truncated_stream_is_an_error() {
        let plain = b"some text, some more text, some text again".repeat(1000);
        for encoding in &ALL[1..] {
            let encoded = encode(*encoding, &plain);
            for len in [encoded.len() - 1, encoded.len() / 2] {
                assert!(decode(*encoding, &encoded[..len]).is_err(), "{encoding:?}");
            }
        }
    }

    #[test]
    fn trailing_data_is_an_error() {
        for encoding in WITH_MAGIC {
            let tail = [encode(encoding, b"one"), b"garbage garbage".to_vec()].concat();
            assert!(decode(encoding, &tail).is_err(), "{encoding:?}");
        }
    }

    #[test]
    fn a_brotli_window_beyond_the_standard_is_refused() {
        for large_window in [false, true] {
            let params = BrotliEncoderParams {
                quality: 3,
                lgwin: if large_window { 25 } else { 24 },
                large_window,
                ..BrotliEncoderParams::default()
            };
            let mut encoded = Vec::new();
            brotli::BrotliCompress(&mut &[7; 1000][..], &mut encoded, &params).unwrap();
            assert_eq!(decode(Br, &encoded).is_err(), large_window);
        }
    }

    #[test]
    fn an_xz_window_may_have_256_mib_and_no_more() {
        // An encoder with such a window needs gigabytes, so the block's header is patched. It is bytes 12 to 20,
        // followed by its checksum. Byte 16 is the window: 32 stands for 256 MiB, and 33 for 384 MiB.
        for (window, is_allowed) in [(32, true), (33, false)] {
            let mut encoded = encode(Xz, b"plain");
            encoded[16] = window;
            let mut checksum = flate2::Crc::new();
            checksum.update(&encoded[12..20]);
            encoded[20..24].copy_from_slice(&checksum.sum().to_le_bytes());
            assert_eq!(decode(Xz, &encoded).is_ok(), is_allowed, "{window}");
        }
    }

    #[test]
    fn a_huge_zstd_window_is_refused() {
        let mut encoder = zstd::Encoder::new(Vec::new(), 1).unwrap();
        encoder.window_log(28).unwrap();
        encoder.write_all(&[7; 1000]).unwrap();
        // Unknown content size, so that the window is in the header.
        let encoded = encoder.finish().unwrap();
        assert!(decode(Compression::Zstd, &encoded).is_err());
    }
}
