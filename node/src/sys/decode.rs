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

/// A compression format, as a file's name or a `Content-Encoding` header declares it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ContentEncoding {
    #[default]
    Identity,
    Zstd,
    /// LZMA2 in an xz container.
    Xz,
    Bzip2,
    Gzip,
    /// Brotli.
    Br,
}

impl From<Compression> for ContentEncoding {
    fn from(compression: Compression) -> Self {
        match compression {
            Compression::None => Self::Identity,
            Compression::Zstd => Self::Zstd,
            Compression::Xz => Self::Xz,
            Compression::Bzip2 => Self::Bzip2,
            Compression::Gzip => Self::Gzip,
            Compression::Br => Self::Br,
        }
    }
}

impl ContentEncoding {
    /// Parses a `Content-Encoding`. Nix sends `none` for uncompressed data.
    pub(crate) fn from_content_encoding(name: &str) -> Option<Self> {
        Some(match name.trim().to_ascii_lowercase().as_str() {
            "identity" | "none" | "" => Self::Identity,
            "gzip" | "x-gzip" => Self::Gzip,
            "br" => Self::Br,
            "zstd" => Self::Zstd,
            "xz" => Self::Xz,
            "bzip2" => Self::Bzip2,
            _ => return None,
        })
    }

    /// Detects the format from the first [`MAGIC_LEN`] bytes, or all bytes of a shorter input.
    /// Brotli and plain data have no magic number and yield `None`.
    pub fn sniff(start: &[u8]) -> Option<Self> {
        match start {
            [0x28, 0xb5, 0x2f, 0xfd, ..] => Some(Self::Zstd),
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Some(Self::Xz),
            [b'B', b'Z', b'h', ..] => Some(Self::Bzip2),
            [0x1f, 0x8b, ..] => Some(Self::Gzip),
            _ => None,
        }
    }
}

/// Decodes a small in-memory body on a blocking thread.
pub(crate) async fn decode_small(
    encoding: ContentEncoding,
    encoded: Bytes,
    len_max: u64,
) -> Result<Bytes, BodyDecodeError> {
    if encoding == ContentEncoding::Identity {
        return Ok(encoded);
    }
    let decode = move || {
        let mut plain = Vec::new();
        let decoder = Decoder::new(encoding, encoded.reader()).map_err(BodyDecodeError::Damaged)?;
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
pub struct Decoder<R: BufRead>(FormatDecoder<R>);

enum FormatDecoder<R: BufRead> {
    Identity(R),
    Zstd(zstd::Decoder<'static, R>),
    Xz(XzDecoder<R>),
    Bzip2(MultiBzDecoder<R>),
    Gzip(MultiGzDecoder<R>),
    Br(Box<Decompressor<R>>),
}

impl<R: BufRead> Decoder<R> {
    pub fn new(encoding: ContentEncoding, input: R) -> io::Result<Decoder<R>> {
        let inner = match encoding {
            ContentEncoding::Identity => FormatDecoder::Identity(input),
            ContentEncoding::Zstd => {
                let mut decoder = zstd::Decoder::with_buffer(input)?;
                decoder.window_log_max(ZSTD_WINDOW_LOG_MAX)?;
                FormatDecoder::Zstd(decoder)
            }
            ContentEncoding::Xz => {
                let stream = Stream::new_stream_decoder(XZ_MEMORY_MAX, CONCATENATED)?;
                FormatDecoder::Xz(XzDecoder::new_stream(input, stream))
            }
            ContentEncoding::Bzip2 => FormatDecoder::Bzip2(MultiBzDecoder::new(input)),
            ContentEncoding::Gzip => FormatDecoder::Gzip(MultiGzDecoder::new(input)),
            ContentEncoding::Br => {
                let mut decoder = Decompressor::new(input, BROTLI_BUFFER);
                // This extension is not in RFC 7932, and allows a window of 1 GiB.
                decoder.set_parameter(BrotliDecoderParameter::BROTLI_DECODER_PARAM_LARGE_WINDOW, 0);
                FormatDecoder::Br(Box::new(decoder))
            }
        };
        Ok(Decoder(inner))
    }
}

impl<R: BufRead> Read for Decoder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match &mut self.0 {
            FormatDecoder::Identity(input) => input.read(buffer),
            FormatDecoder::Zstd(decoder) => decoder.read(buffer),
            FormatDecoder::Xz(decoder) => decoder.read(buffer),
            FormatDecoder::Bzip2(decoder) => decoder.read(buffer),
            FormatDecoder::Gzip(decoder) => decoder.read(buffer),
            FormatDecoder::Br(decoder) => decoder.read(buffer),
        }
    }
}

const ZSTD_WINDOW_LOG_MAX: u32 = 27;
const XZ_MEMORY_MAX: u64 = 256 << 20;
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
        Decoder::new(encoding.into(), bytes)?.read_to_end(&mut plain)?;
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
            assert_eq!(
                ContentEncoding::sniff(&encoded),
                marked.then_some(encoding.into())
            );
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
    fn a_huge_zstd_window_is_refused() {
        let mut encoder = zstd::Encoder::new(Vec::new(), 1).unwrap();
        encoder.window_log(28).unwrap();
        encoder.write_all(&[7; 1000]).unwrap();
        // Unknown content size, so that the window is in the header.
        let encoded = encoder.finish().unwrap();
        assert!(decode(Compression::Zstd, &encoded).is_err());
    }
}
