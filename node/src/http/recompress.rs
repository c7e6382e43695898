//! Streams a NAR in a compression that the store does not keep.

use std::io::{self, Read};
use std::sync::Arc;

use attic_store::narinfo::Compression;
use attic_store::{BlockReader, NarHash, StoreError};
use bytes::{Buf, Bytes};
use futures::stream;
use hyper::Response;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use tokio::sync::OwnedSemaphorePermit;

use crate::caches::Cache;
use crate::http::body::Body;
use crate::http::error::not_found;
use crate::http::headers::show_visibility;
use crate::http::state::Server;
use crate::metrics::Source;
use crate::sys::encode::encoded;
use crate::sys::log::chain;
use crate::sys::task::blocking;

/// Answers `GET` of a NAR that has to be compressed again. Its first bytes are read before the status line.
pub(super) async fn recompressed(
    server: &Arc<Server>,
    cache: &Cache,
    nar: NarHash,
    compression: Compression,
) -> Response<Body> {
    let permits = Arc::clone(&server.recompressions);
    let permit = permits.acquire_owned().await;
    let store = server.local.store.clone();
    let open = move || -> Result<_, StoreError> {
        let Some(nar) = store.open_nar(&nar)? else {
            return Ok(None);
        };
        let plain = Blocks {
            blocks: nar.plain(0..nar.row().nar_size),
            current: Bytes::new(),
        };
        Ok(Some(encoded(plain, compression).map(read_piece)))
    };
    let opened = match blocking(open).await {
        Ok(Some(opened)) => opened.and_then(|(encoder, first)| Ok((encoder, first?))),
        Ok(None) => return not_found(),
        Err(error) => {
            server.local.read_failed("nar", &error);
            return not_found();
        }
    };
    let (encoder, first) = match opened {
        Ok(opened) => opened,
        Err(error) => {
            tracing::error!(cause = chain(&error), "recompress NAR");
            return not_found();
        }
    };
    let pieces = Pieces {
        server: Arc::clone(server),
        encoder: Some(encoder),
        ready: Some(first),
        _permit: permit.expect("the semaphore stays open"),
    };
    let body = axum::body::Body::from_stream(stream::unfold(pieces, Pieces::next));
    with_headers(cache, Body::routed(body))
}

pub(super) fn with_headers(cache: &Cache, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    let kind = HeaderValue::from_static("application/x-nix-nar");
    headers.insert(CONTENT_TYPE, kind);
    show_visibility(headers, cache);
    response
}

/// A NAR on its way through an encoder.
struct Pieces {
    server: Arc<Server>,
    /// `None` after an error.
    encoder: Option<Encoder>,
    ready: Option<Bytes>,
    _permit: OwnedSemaphorePermit,
}

impl Pieces {
    /// The next bytes; an error breaks the connection.
    async fn next(mut self) -> Option<(io::Result<Bytes>, Pieces)> {
        let encoder = self.encoder.take()?;
        let (encoder, piece) = match self.ready.take() {
            Some(first) => (encoder, Ok(first)),
            None => blocking(move || read_piece(encoder)).await,
        };
        match &piece {
            Ok(piece) if piece.is_empty() => return None,
            Ok(piece) => {
                let len = piece.len() as u64;
                self.server.local.metrics.sent(Source::Local).inc_by(len);
                self.server.local.metrics.nar_sent.inc_by(len);
                self.encoder = Some(encoder);
            }
            Err(error) => tracing::error!(cause = chain(error), "recompress NAR"),
        }
        Some((piece, self))
    }
}

type Encoder = Box<dyn Read + Send>;

/// The encoder's next bytes; empty at the end.
fn read_piece(mut encoder: Encoder) -> (Encoder, io::Result<Bytes>) {
    let mut piece = Vec::with_capacity(PIECE_LEN);
    let read = encoder
        .by_ref()
        .take(PIECE_LEN as u64)
        .read_to_end(&mut piece);
    (encoder, read.map(|_| piece.into()))
}

/// A plain NAR as a reader.
struct Blocks {
    blocks: BlockReader,
    current: Bytes,
}

impl Read for Blocks {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.current.is_empty() {
            let next = self.blocks.next_block_within(PIECE_LEN);
            self.current = next.map_err(io::Error::other)?.unwrap_or_default();
        }
        let len = self.current.len().min(buffer.len());
        self.current.copy_to_slice(&mut buffer[..len]);
        Ok(len)
    }
}

const PIECE_LEN: usize = 256 << 10;
