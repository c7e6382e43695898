//! Streams a NAR in a compression that the store does not keep (it keeps only zstd), by compressing it on the fly.

use std::io::{self, Read};
use std::sync::Arc;

use attic_store::narinfo::Compression;
use attic_store::{NarBlockReader, NarHash};
use bytes::{Buf, Bytes};
use futures::{StreamExt, stream};
use hyper::Response;

use crate::caches::Cache;
use crate::http::body::Body;
use crate::http::headers::{NAR_TYPE, object_response};
use crate::http::state::HttpServer;
use crate::metrics::Origin;
use crate::sys::encode::compress;
use crate::sys::log::chain;
use crate::sys::task::blocking;

/// Handles such a `GET`. The first bytes are read before the status line is sent, so that a failure yields `None`.
pub(super) async fn recompressed_response(
    server: &Arc<HttpServer>,
    cache: &Cache,
    nar: NarHash,
    compression: Compression,
) -> Option<Response<Body>> {
    let permit = Arc::clone(&server.recompressions).acquire_owned().await;
    let opened = server.local.read_store("nar", move |store| {
        Ok(store.open_nar(&nar)?.map(|nar| {
            let blocks = nar.plain(0..nar.row().nar_size);
            let current = Bytes::new();
            compress(PlainNarReader { blocks, current }, compression).and_then(read_part)
        }))
    });
    let log_failure = |error: &io::Error| tracing::error!(cause = chain(error), "recompress NAR");
    let (first, encoder) = opened.await.ok()??.inspect_err(log_failure).ok()??;
    let rest = stream::try_unfold(encoder, |encoder| blocking(|| read_part(encoder)));
    let server = Arc::clone(server);
    let parts = stream::iter([Ok(first)]).chain(rest).inspect(move |part| {
        // The body owns the permit, so that this recompression counts against the limit until the response ends.
        let _permit = &permit;
        match part {
            Ok(part) => server.count_sent(Origin::Local, part),
            Err(error) => log_failure(error),
        }
    });
    let body = axum::body::Body::from_stream(parts);
    Some(object_response(cache, NAR_TYPE, Body::from_axum(body)))
}

type CompressingReader = Box<dyn Read + Send>;

/// The encoder's next bytes; `None` at the end.
fn read_part(encoder: CompressingReader) -> io::Result<Option<(Bytes, CompressingReader)>> {
    let mut part = Vec::with_capacity(PART_LEN);
    let mut limited = encoder.take(PART_LEN as u64);
    let len = limited.read_to_end(&mut part)?;
    Ok((len > 0).then(|| (part.into(), limited.into_inner())))
}

struct PlainNarReader {
    blocks: NarBlockReader,
    current: Bytes,
}

impl Read for PlainNarReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.current.is_empty() {
            let next = self.blocks.next_block_within(PART_LEN);
            self.current = next.map_err(io::Error::other)?.unwrap_or_default();
        }
        let len = self.current.len().min(buffer.len());
        self.current.copy_to_slice(&mut buffer[..len]);
        Ok(len)
    }
}

/// The number of bytes that are read or sent at a time, which bounds the buffers of a response.
const PART_LEN: usize = 256 << 10;
