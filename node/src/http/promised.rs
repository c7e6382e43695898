//! Serves NARs in a compression that a client expects but the store does not hold.
//!
//! Nix caches a narinfo for 30 days, including the NAR's URL and compression. These may come from a
//! `nix copy` upload, or from an attic server previously at this address. The NAR is recompressed
//! per request, so its length is unknown and downloads cannot resume.

use std::io::{self, Read};
use std::sync::Arc;

use attic_store::narinfo::Compression;
use attic_store::record::UploadName;
use attic_store::{BlockReader, FileHash, NarHash, Store, StoreError, StorePathHash};
use axum::extract::{Path, Request, State};
use bytes::{Buf, Bytes};
use futures::stream;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use tokio::sync::OwnedSemaphorePermit;

use crate::api::AtticNars;
use crate::app::App;
use crate::caches::Cache;
use crate::http::admin::{find_cache, json_body, parse_name, try_blocking};
use crate::http::body::Body;
use crate::http::error::{Failure, Kind};
use crate::http::nar::{self, Wanted};
use crate::http::not_found;
use crate::http::object::show_visibility;
use crate::metrics::Source;
use crate::nar_file::{NarFile, NarSuffix};
use crate::sys::encode::encoded;
use crate::sys::log::chain;
use crate::sys::task::blocking;

/// Serves a path's NAR under attic's URL for it.
pub(super) async fn get_of_attic(
    app: &Arc<App>,
    cache: Arc<Cache>,
    path: StorePathHash,
    head: &Parts,
) -> Response<Body> {
    let Some((nar, compression)) = find_of_attic(app, &cache, path).await else {
        return not_found();
    };
    let suffix = match compression {
        Compression::Xz | Compression::Br => {
            return match head.method {
                Method::HEAD => dressed(&cache, Body::empty()),
                _ => recompressed(app, &cache, nar, compression).await,
            };
        }
        Compression::None => NarSuffix::Plain,
        Compression::Zstd | Compression::Bzip2 | Compression::Gzip => NarSuffix::Zstd,
    };
    let (hash, path) = (*nar.as_bytes(), Some(path));
    let file = NarFile { hash, suffix };
    nar::get(app, cache, Wanted { file, path }, head).await
}

/// The NAR of a path, and how attic compressed it; zstd if that is not known.
async fn find_of_attic(
    app: &App,
    cache: &Arc<Cache>,
    path: StorePathHash,
) -> Option<(NarHash, Compression)> {
    let (store, of) = (app.store.clone(), Arc::clone(cache));
    let look = move || -> Result<_, StoreError> {
        let promised = promised_by_attic(&store, &of, &path)?;
        if promised.is_some() {
            return Ok(promised);
        }
        let row = store.path(&of.name, &path)?;
        Ok(row.map(|row| (row.info.nar_hash, Compression::Zstd)))
    };
    match blocking(look).await {
        Ok(Some(found)) => Some(found),
        Ok(None) => {
            let (id, mesh) = cache.settings.shared_as.zip(app.mesh.started().await)?;
            let record = mesh.finder.path(id, path).await?;
            Some((record.info.nar_hash, Compression::Zstd))
        }
        Err(error) => {
            app.read_failed("nar", &error);
            None
        }
    }
}

/// Answers `GET` of a NAR that has to be compressed again. Its first bytes are read before the status line.
pub(super) async fn recompressed(
    app: &Arc<App>,
    cache: &Cache,
    nar: NarHash,
    compression: Compression,
) -> Response<Body> {
    let permits = Arc::clone(&app.recompressions);
    let permit = permits.acquire_owned().await;
    let store = app.store.clone();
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
            app.read_failed("nar", &error);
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
        app: Arc::clone(app),
        encoder: Some(encoder),
        ready: Some(first),
        _permit: permit.expect("the semaphore stays open"),
    };
    let body = axum::body::Body::from_stream(stream::unfold(pieces, Pieces::next));
    dressed(cache, Body::routed(body))
}

fn dressed(cache: &Cache, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    let kind = HeaderValue::from_static("application/x-nix-nar");
    headers.insert(CONTENT_TYPE, kind);
    show_visibility(headers, cache);
    response
}

/// A NAR on its way through an encoder.
struct Pieces {
    app: Arc<App>,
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
                self.app.metrics.sent(Source::Local).inc_by(len);
                self.app.metrics.nar_sent.inc_by(len);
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

/// The compression attic used for an imported path, unless it was zstd. Reads the index.
///
/// **Errors**: store errors.
fn promised_by_attic(
    store: &Store,
    cache: &Cache,
    path: &StorePathHash,
) -> Result<Option<(NarHash, Compression)>, StoreError> {
    for compression in OF_ATTIC {
        let name = name_at_attic(path, compression);
        if let Some(upload) = store.shown_upload(&cache.name, &name)? {
            return Ok(Some((upload.nar_hash, compression)));
        }
    }
    Ok(None)
}

/// The upload name recorded for an imported NAR. Attic used `<path>.nar` for every compression.
fn name_at_attic(path: &StorePathHash, compression: Compression) -> String {
    format!("{path}.nar as {compression}")
}

/// Attic's compressions other than zstd.
const OF_ATTIC: [Compression; 3] = [Compression::None, Compression::Xz, Compression::Br];

/// Records attic's compression of imported NARs. Skips paths not in the cache.
pub(super) async fn note_attic_nars(
    State(app): State<Arc<App>>,
    Path(name): Path<String>,
    request: Request,
) -> Result<StatusCode, Failure> {
    let nars: AtticNars = json_body(&app, request, NARS_LEN_MAX).await?;
    let cache = find_cache(&app, &parse_name(&name)?)?;
    let note = move || -> Result<(), Failure> {
        let mut names = Vec::new();
        for (path, compression) in &nars.compressions {
            let row = app.store.path(&cache.name, path)?;
            let Some(row) = row.filter(|_| OF_ATTIC.contains(compression)) else {
                continue;
            };
            let nar_hash = row.info.nar_hash;
            names.push(UploadName {
                cache: cache.name.clone(),
                file: name_at_attic(path, *compression),
                nar_hash,
                // Placeholders: attic's original file is never requested.
                body_hash: FileHash::from_bytes(*nar_hash.as_bytes()),
                body_len: row.info.nar_size,
            });
        }
        let noted = cache.life.while_alive(|| app.store.set_upload_names(names));
        Ok(noted.ok_or_else(|| Failure::new(Kind::NoSuchCache, "no such cache"))??)
    };
    try_blocking(note).await?;
    Ok(StatusCode::NO_CONTENT)
}

const PIECE_LEN: usize = 256 << 10;
/// For a hundred thousand paths.
const NARS_LEN_MAX: u64 = 8 << 20;
