//! Compresses a stream, to serve a NAR in a format other than the stored one.

use std::io::{self, Read};

use attic_store::narinfo::Compression;
use brotli::CompressorReader;
use bzip2::read::BzEncoder;
use flate2::read::GzEncoder;
use liblzma::read::XzEncoder;

/// Compresses `plain` at the fastest levels (Brotli's 18 is its window, in bits). Deterministic; uses up to 10 MB.
pub(crate) fn compress(
    plain: impl Read + Send + 'static,
    compression: Compression,
) -> io::Result<Box<dyn Read + Send>> {
    Ok(match compression {
        Compression::None => Box::new(plain),
        Compression::Zstd => Box::new(zstd::stream::read::Encoder::new(plain, 1)?),
        Compression::Xz => Box::new(XzEncoder::new(plain, 0)),
        Compression::Bzip2 => Box::new(BzEncoder::new(plain, bzip2::Compression::fast())),
        Compression::Gzip => Box::new(GzEncoder::new(plain, flate2::Compression::fast())),
        Compression::Br => Box::new(CompressorReader::new(plain, BROTLI_BUFFER, 1, 18)),
    })
}

const BROTLI_BUFFER: usize = 64 << 10;
