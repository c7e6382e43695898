//! Serves `nar/<hash>.nar.zst` and `nar/<hash>.nar`.
//!
//! `.nar.zst` is the stored frames one after the other, so a given range is the same bytes on every
//! node that holds the NAR, today and after a restart: a download cut anywhere resumes anywhere.
//!
//! Before sending the status line, the node locates every chunk, checks that each pack exists and
//! is long enough, and reads and verifies the first block. Corrupt chunks are refetched from the
//! cluster, even mid-response ([`Mender`]). If no source has them, the connection is aborted
//! without sending wrong bytes, and the NAR is a 404 until pushed again. So corruption costs at
//! most a truncated 200 for the requests in flight.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use attic_store::narinfo::Compression;
use attic_store::record::UploadName;
use attic_store::{NarHash, NarRow, Store, StoreError, StorePathHash};
use hyper::header::{
    ACCEPT_RANGES, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG, HeaderValue,
    IF_RANGE, RANGE,
};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use tokio::time::{Instant, timeout_at};
use tracing::instrument;

use crate::caches::Cache;
use crate::caches::nar_file::{NarFile, NarSuffix};
use crate::http::body::{Body, FlightBody, NarBody, Reader};
use crate::http::condition::{Selection, select};
use crate::http::error::not_found;
use crate::http::headers::{immutable, is_known, show_visibility};
use crate::http::recompress::recompressed;
use crate::http::state::Server;
use crate::service::fetch::{
    PULL_READY_MAX, begin_pull, is_held_elsewhere, pull_whole, unavailable,
};
use crate::service::repair::{Mender, ServedForm};
use crate::sharing::Ask;
use crate::sys::clock::unix_now;
use crate::sys::log::{TRACED, chain};
use crate::sys::task::blocking;
use crate::transfer::flight::Follower;
use crate::transfer::flight::body::FlightReader;
use crate::upstream::Found;
use crate::upstream::body::PullReader;

/// The requested NAR.
#[derive(Clone, Copy)]
pub(crate) struct Wanted {
    pub(crate) file: NarFile,
    /// The store path named in the URL, if any.
    pub(crate) path: Option<StorePathHash>,
}

/// Answers `GET` and `HEAD` of a NAR. Dropping the future abandons the request.
pub(crate) async fn get(
    server: &Arc<Server>,
    cache: Arc<Cache>,
    wanted: Wanted,
    head: &Parts,
) -> Response<Body> {
    let file = wanted.file;
    let (store, in_cache) = (server.local.store.clone(), Arc::clone(&cache));
    let reads = head.method != Method::HEAD;
    let entry = blocking(move || {
        let entry = find(&store, &in_cache, &file, reads)?;
        if let Some(entry) = &entry {
            // Nix asks for a narinfo once in 30 days, and for the NAR each time.
            store.touch_nar(&in_cache.name, &entry.nar_hash, unix_now())?;
        }
        Ok(entry)
    });
    let entry = match entry.await {
        Ok(Some(entry)) => entry,
        Ok(None) => return fetch(server, &cache, wanted, head).await,
        Err(error) => {
            server.local.read_failed("nar", &error);
            return not_found();
        }
    };
    match entry.form {
        Form::Served(form) => {
            let nar = entry.nar_hash;
            match serve(server, &cache, entry, form, head).await {
                Some(response) => response,
                None if is_held_elsewhere(&server.services, &cache, &nar) => {
                    fetch(server, &cache, wanted, head).await
                }
                None => not_found(),
            }
        }
        Form::Recompressed(_) if head.method == Method::HEAD => {
            with_headers(Response::new(Body::empty()), &cache, &entry, 0..entry.len)
        }
        Form::Recompressed(compression) => {
            recompressed(server, &cache, entry.nar_hash, compression).await
        }
    }
}

/// Serves a missing NAR from the cluster or an upstream.
async fn fetch(
    server: &Arc<Server>,
    cache: &Arc<Cache>,
    wanted: Wanted,
    head: &Parts,
) -> Response<Body> {
    let sample = wanted
        .path
        .and_then(|path| server.services.samples.find(cache, &path));
    if let Some((_, nar)) = sample.filter(|(info, _)| *info.nar_hash.as_bytes() == wanted.file.hash)
    {
        return Response::new(Body::full(nar));
    }
    let from_peers = fetch_from_peers(server, cache, wanted.file, head).await;
    if let Some(response) = from_peers.filter(|found| found.status() != StatusCode::NOT_FOUND) {
        return response;
    }
    if let Some(response) = fetch_from_stores(server, cache, wanted, head, Ask::ByFilter).await {
        return response;
    }
    if let Some(response) = pull(server, cache, wanted, head).await {
        return response;
    }
    fetch_from_stores(server, cache, wanted, head, Ask::Everyone)
        .await
        .unwrap_or_else(not_found)
}

async fn fetch_from_stores(
    server: &Arc<Server>,
    cache: &Arc<Cache>,
    wanted: Wanted,
    head: &Parts,
    ask: Ask,
) -> Option<Response<Body>> {
    let path = wanted
        .path
        .filter(|_| wanted.file.suffix == NarSuffix::Plain)?;
    let (mesh, sharing) = (server.services.mesh.get()?, &server.services.sharing);
    let nar = NarHash::from_bytes(wanted.file.hash);
    let found = sharing.find(&mesh, cache, path, Some(nar), ask).await?;
    let entry = plain_entry(nar, found.info.nar_size);
    let selection = match wanted_part(cache, &entry, head) {
        Ok(selection) => selection,
        Err(response) => return Some(*response),
    };
    let range = selection.range(&entry);
    let download = sharing
        .download(&server.local, cache, &found, range.clone())
        .await;
    let download = download
        .inspect_err(|error| tracing::info!(%path, "{error}"))
        .ok()?;
    let body = flying(
        server,
        Reader::NixStores(Box::new(download)),
        range.end - range.start,
    );
    Some(selected(Response::new(body), cache, &entry, &selection))
}

/// Serves a missing NAR from the cluster; `None` or 404 if unavailable.
async fn fetch_from_peers(
    server: &Arc<Server>,
    cache: &Cache,
    file: NarFile,
    head: &Parts,
) -> Option<Response<Body>> {
    let (id, mesh) = cache
        .settings
        .shared_as
        .zip(server.services.mesh.started().await)?;
    let nar = NarHash::from_bytes(file.hash);
    let record = mesh.finder.nar(id, nar).await?;
    match mesh.fetch_for_client(record).await {
        Ok(flight) => Some(serve_flight(server, cache, flight, file.suffix, head).await),
        Err(error) => {
            tracing::warn!(cause = chain(&error), "NAR not fetched from peers");
            None
        }
    }
}

/// Serves a NAR from an upstream, if the file name is one this node generates.
///
/// If the NAR is no longer remembered, the path in the URL is looked up upstream again.
async fn pull(
    server: &Arc<Server>,
    cache: &Arc<Cache>,
    wanted: Wanted,
    head: &Parts,
) -> Option<Response<Body>> {
    let Wanted { file, path } = wanted;
    let nar = NarHash::from_bytes(file.hash);
    let found = match server.services.upstreams.nar(cache, &nar) {
        Some(found) => found,
        None => {
            server
                .services
                .upstreams
                .path_with_nar(cache, path?, &nar)
                .await?
        }
    };
    match file.suffix {
        NarSuffix::Plain => {}
        NarSuffix::Zstd => return pull_frames(server, cache, found, file, head).await,
        NarSuffix::Xz | NarSuffix::Bzip2 | NarSuffix::Br => return None,
    }
    let entry = plain_entry(found.info.nar_hash, found.info.nar_size);
    let selection = match wanted_part(cache, &entry, head) {
        Ok(selection) => selection,
        Err(response) => return Some(*response),
    };
    if server.services.upstreams.adopt(cache, &found).await {
        return serve(server, cache, entry, ServedForm::Plain, head).await;
    }
    let range = selection.range(&entry);
    let len = range.end - range.start;
    let reader = match server.services.upstreams.has_room_for(&found).await {
        true => {
            let pull = begin_pull(&server.services, cache, &found, range.start).await?;
            Reader::Upstream(PullReader::new(server.local.store.clone(), pull, range))
        }
        false => {
            let mut passing = server.services.upstreams.pass(found, range).await.ok()?;
            let deadline = Instant::now() + PULL_READY_MAX;
            passing.begun(deadline).await.ok()?;
            Reader::Passing(passing)
        }
    };
    let body = flying(server, reader, len);
    Some(selected(Response::new(body), cache, &entry, &selection))
}

/// Fetches a whole NAR from an upstream, then serves its frames. For clients whose narinfo predates
/// the NAR's collection.
async fn pull_frames(
    server: &Arc<Server>,
    cache: &Arc<Cache>,
    found: Arc<Found>,
    file: NarFile,
    head: &Parts,
) -> Option<Response<Body>> {
    let lease = server.local.store.lease();
    pull_whole(&server.services, cache, &found, &lease).await?;
    let (store, in_cache) = (server.local.store.clone(), Arc::clone(cache));
    let entry = blocking(move || find(&store, &in_cache, &file, true)).await;
    let entry = entry.ok()??;
    serve(server, cache, entry, ServedForm::Frames, head).await
}

fn flying(server: &Arc<Server>, reader: Reader, len: u64) -> Body {
    Body::flight(FlightBody::new(Arc::clone(server), reader, len))
}

/// Serves `GET` and `HEAD` of a NAR while fetching it from peers.
///
/// The status line waits, up to [`READY_MAX`], until every chunk is local or has a connected
/// source, and the first block is verified. Dropping the future, or the response, leaves the
/// flight.
#[instrument(target = TRACED, level = "debug", name = "cluster fetch", skip_all)]
async fn serve_flight(
    server: &Arc<Server>,
    cache: &Cache,
    flight: Follower,
    suffix: NarSuffix,
    head: &Parts,
) -> Response<Body> {
    let form = match suffix {
        NarSuffix::Zstd => ServedForm::Frames,
        NarSuffix::Plain => ServedForm::Plain,
        NarSuffix::Xz | NarSuffix::Bzip2 | NarSuffix::Br => return not_found(),
    };
    let deadline = Instant::now() + READY_MAX;
    let manifest = match flight.ready(deadline).await {
        Ok(manifest) => manifest,
        Err(error) => {
            unavailable(&server.services, &flight.wanted().nar, &error);
            return not_found();
        }
    };
    let (len, digits) = match form {
        ServedForm::Frames => (manifest.file_size(), manifest.file_hash().nix32()),
        ServedForm::Plain => (manifest.nar_size(), manifest.nar_hash().nix32()),
    };
    let entry = Entry {
        nar_hash: *manifest.nar_hash(),
        form: Form::Served(form),
        len,
        etag: etag(&digits),
    };
    let selection = match wanted_part(cache, &entry, head) {
        Ok(selection) => selection,
        Err(response) => return *response,
    };
    let range = selection.range(&entry);
    let len = range.end - range.start;
    let reader = match form {
        ServedForm::Frames => FlightReader::frames(flight, range),
        ServedForm::Plain => FlightReader::plain(flight, range),
    };
    let Some(mut reader) = reader else {
        return not_found();
    };
    if let Ok(Err(error)) = timeout_at(deadline, reader.begun()).await {
        unavailable(&server.services, &entry.nar_hash, &error);
        return not_found();
    }
    let body = flying(server, Reader::Peers(reader), len);
    selected(Response::new(body), cache, &entry, &selection)
}

/// A resolved NAR file name.
struct Entry {
    nar_hash: NarHash,
    form: Form,
    /// Bytes of the file.
    len: u64,
    /// Quoted strong entity tag.
    etag: HeaderValue,
}

/// How a file's bytes are produced.
#[derive(Clone, Copy)]
enum Form {
    /// From the store as it is.
    Served(ServedForm),
    /// Uploaded in a compression the store does not hold, so recompressed per request.
    Recompressed(Compression),
}

/// The NAR that can be read under a file name of a cache.
///
/// **Errors**: store errors.
pub(super) fn named(
    store: &Store,
    cache: &Cache,
    file: &NarFile,
) -> Result<Option<NarHash>, StoreError> {
    Ok(find(store, cache, file, true)?.map(|entry| entry.nar_hash))
}

/// Looks up a NAR by its canonical name or the name it was uploaded under.
///
/// Until a path in the cache references it, an upload is visible to existence checks but cannot be
/// read.
fn find(
    store: &Store,
    cache: &Cache,
    file: &NarFile,
    reads: bool,
) -> Result<Option<Entry>, StoreError> {
    let nar_hash = NarHash::from_bytes(file.hash);
    if let Some(row) = visible_nar(store, cache, &nar_hash)? {
        match file.suffix {
            NarSuffix::Zstd => return Ok(Some(frames_entry(nar_hash, &row))),
            NarSuffix::Plain => return Ok(Some(plain_entry(nar_hash, row.nar_size))),
            NarSuffix::Xz | NarSuffix::Bzip2 | NarSuffix::Br => {}
        }
    }
    let Some(upload) = store.shown_upload(&cache.name, &file.to_string())? else {
        return Ok(None);
    };
    if reads && !store.shows_nar(&cache.name, &upload.nar_hash)? {
        return Ok(None);
    }
    let Some(row) = store.nar(&upload.nar_hash)? else {
        return Ok(None);
    };
    Ok(Some(match file.suffix {
        NarSuffix::Zstd => frames_entry(upload.nar_hash, &row),
        NarSuffix::Plain if upload.body_len == row.nar_size => {
            plain_entry(upload.nar_hash, row.nar_size)
        }
        // A plain name over a shorter body was gzip.
        NarSuffix::Plain => recompressed_entry(&upload, Compression::Gzip),
        NarSuffix::Xz => recompressed_entry(&upload, Compression::Xz),
        NarSuffix::Bzip2 => recompressed_entry(&upload, Compression::Bzip2),
        NarSuffix::Br => recompressed_entry(&upload, Compression::Br),
    }))
}

/// The NAR, if a path in this cache references it. Storage is shared by all caches, so knowing a
/// hash must not grant access.
fn visible_nar(store: &Store, cache: &Cache, hash: &NarHash) -> Result<Option<NarRow>, StoreError> {
    let Some(row) = store.nar(hash)? else {
        return Ok(None);
    };
    Ok(store.shows_nar(&cache.name, hash)?.then_some(row))
}

fn recompressed_entry(upload: &UploadName, compression: Compression) -> Entry {
    Entry {
        nar_hash: upload.nar_hash,
        form: Form::Recompressed(compression),
        len: upload.body_len,
        etag: etag(&upload.body_hash.nix32()),
    }
}

fn frames_entry(nar_hash: NarHash, row: &NarRow) -> Entry {
    let (form, etag) = (
        Form::Served(ServedForm::Frames),
        etag(&row.file_hash.nix32()),
    );
    Entry {
        nar_hash,
        form,
        len: row.file_size,
        etag,
    }
}

fn plain_entry(nar_hash: NarHash, len: u64) -> Entry {
    let (form, etag) = (Form::Served(ServedForm::Plain), etag(&nar_hash.nix32()));
    Entry {
        nar_hash,
        form,
        len,
        etag,
    }
}

fn etag(digits: &str) -> HeaderValue {
    HeaderValue::try_from(format!("\"{digits}\"")).expect("digits make a header value")
}

/// `None` if the NAR turns out to be damaged.
async fn serve(
    server: &Arc<Server>,
    cache: &Cache,
    entry: Entry,
    form: ServedForm,
    head: &Parts,
) -> Option<Response<Body>> {
    let selection = match chosen(cache, &entry, head) {
        Ok(selection) => selection,
        Err(response) => return Some(*response),
    };
    let body = match head.method {
        Method::HEAD => {
            let (store, hash) = (server.local.store.clone(), entry.nar_hash);
            let here = blocking(move || store.open_nar(&hash)).await;
            here.map(|reader| reader.map(|_| Body::empty()))
        }
        _ => open(server, cache, &entry, form, selection.range(&entry)).await,
    };
    match body {
        Ok(Some(body)) => Some(selected(Response::new(body), cache, &entry, &selection)),
        Ok(None) => {
            // The store hid the NAR after the lookup, so its cached narinfos are stale.
            server.local.narinfos.clear();
            None
        }
        Err(error) => {
            server.local.read_failed("nar", &error);
            let decayed = matches!(error, StoreError::Chunk(_));
            (!decayed).then(not_found)
        }
    }
}

/// The requested part of a file, or the final response if it has no body.
fn chosen(cache: &Cache, entry: &Entry, head: &Parts) -> Result<Selection, Box<Response<Body>>> {
    if is_known(&head.headers, entry.etag.as_bytes()) {
        let response = with_headers(Response::new(Body::empty()), cache, entry, 0..0);
        return Err(Box::new(with_status(response, StatusCode::NOT_MODIFIED)));
    }
    let header = |name| head.headers.get(name).map(HeaderValue::as_bytes);
    // Ranges are defined for GET alone.
    let range = header(RANGE).filter(|_| head.method == Method::GET);
    match select(range, header(IF_RANGE), entry.etag.as_bytes(), entry.len) {
        Selection::Beyond => Err(Box::new(beyond(cache, entry))),
        selection => Ok(selection),
    }
}

/// Like [`chosen`], and also answers a `HEAD` request.
fn wanted_part(
    cache: &Cache,
    entry: &Entry,
    head: &Parts,
) -> Result<Selection, Box<Response<Body>>> {
    let selection = chosen(cache, entry, head)?;
    match head.method {
        Method::HEAD => Err(Box::new(selected(
            Response::new(Body::empty()),
            cache,
            entry,
            &selection,
        ))),
        _ => Ok(selection),
    }
}

impl Selection {
    fn range(&self, entry: &Entry) -> Range<u64> {
        match self {
            Selection::Whole => 0..entry.len,
            Selection::Part(range) => range.clone(),
            Selection::Beyond => 0..0,
        }
    }
}

/// Adds the status and headers for `selection`.
fn selected(
    response: Response<Body>,
    cache: &Cache,
    entry: &Entry,
    selection: &Selection,
) -> Response<Body> {
    let response = with_headers(response, cache, entry, selection.range(entry));
    match selection {
        Selection::Part(range) => with_range(response, range, entry),
        Selection::Whole | Selection::Beyond => response,
    }
}

/// A body whose first block is here. `None` when the NAR cannot be read whole.
async fn open(
    server: &Arc<Server>,
    cache: &Cache,
    entry: &Entry,
    form: ServedForm,
    range: Range<u64>,
) -> Result<Option<Body>, StoreError> {
    let (store, hash) = (server.local.store.clone(), entry.nar_hash);
    let (len, end) = (range.end - range.start, range.end);
    let len_max = server.block_len();
    let first_block = move || -> Result<_, StoreError> {
        let Some(nar) = store.open_nar(&hash)? else {
            return Ok(None);
        };
        let mut blocks = form.read(&nar, range);
        let first = blocks
            .next_block_within(len_max)?
            .map(|block| (block, blocks));
        Ok(first.map(|first| (first, nar.row().file_hash)))
    };
    let first = blocking(first_block).await?;
    Ok(first.map(|(first, file_hash)| {
        let mender = cache.settings.shared_as.map(|cache| Mender {
            services: Arc::clone(&server.services),
            cache,
            nar_hash: hash,
            file_hash,
            form,
            end,
        });
        Body::nar(NarBody::new(Arc::clone(server), first, len, mender))
    }))
}

/// How long a client waits for the status line of a NAR that peers have.
const READY_MAX: Duration = Duration::from_secs(20);

/// A response with the headers of a NAR. `Accept-Ranges` is on every one of them, partial ones too:
/// Nix resumes only if the last answer had it.
fn with_headers(
    mut response: Response<Body>,
    cache: &Cache,
    entry: &Entry,
    range: Range<u64>,
) -> Response<Body> {
    let headers = response.headers_mut();
    headers.insert(
        CONTENT_TYPE,
        HeaderValue::from_static("application/x-nix-nar"),
    );
    headers.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    headers.insert(CACHE_CONTROL, immutable(cache));
    headers.insert(ETAG, entry.etag.clone());
    show_visibility(headers, cache);
    if !range.is_empty() {
        headers.insert(CONTENT_LENGTH, HeaderValue::from(range.end - range.start));
    }
    response
}

fn with_range(mut response: Response<Body>, range: &Range<u64>, entry: &Entry) -> Response<Body> {
    let value = format!("bytes {}-{}/{}", range.start, range.end - 1, entry.len);
    let value = HeaderValue::try_from(value).expect("numbers make a header value");
    response.headers_mut().insert(CONTENT_RANGE, value);
    with_status(response, StatusCode::PARTIAL_CONTENT)
}

fn with_status(mut response: Response<Body>, status: StatusCode) -> Response<Body> {
    *response.status_mut() = status;
    response
}

fn beyond(cache: &Cache, entry: &Entry) -> Response<Body> {
    let mut response = with_headers(Response::new(Body::empty()), cache, entry, 0..0);
    let value = HeaderValue::try_from(format!("bytes */{}", entry.len));
    response
        .headers_mut()
        .insert(CONTENT_RANGE, value.expect("numbers make a header value"));
    with_status(response, StatusCode::RANGE_NOT_SATISFIABLE)
}
