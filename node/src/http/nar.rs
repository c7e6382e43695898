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
use attic_store::{FileHash, NarHash, Store, StoreError, StorePathHash};
use hyper::header::{
    ACCEPT_RANGES, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_RANGE, ETAG, HeaderValue, IF_RANGE, RANGE,
};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use tokio::time::{Instant, timeout_at};
use tracing::instrument;

use crate::caches::Cache;
use crate::caches::nar_file::{NarFile, NarSuffix};
use crate::http::body::{Body, Reader, StoreReader};
use crate::http::condition::{Selection, select};
use crate::http::error::not_found;
use crate::http::headers::{NAR_TYPE, etag, is_known, object};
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

/// Answers `GET` and `HEAD` of a NAR.
pub(crate) async fn get(
    server: &Arc<Server>,
    cache: Arc<Cache>,
    wanted: Wanted,
    head: &Parts,
) -> Response<Body> {
    let request = NarRequest {
        server,
        cache: &cache,
        file: wanted.file,
        path: wanted.path,
        head,
    };
    request.answer().await.unwrap_or_else(not_found)
}

/// A request for a NAR. Each source answers `None` if it cannot serve the NAR.
struct NarRequest<'a> {
    server: &'a Arc<Server>,
    cache: &'a Arc<Cache>,
    file: NarFile,
    path: Option<StorePathHash>,
    head: &'a Parts,
}

impl NarRequest<'_> {
    async fn answer(&self) -> Option<Response<Body>> {
        let (server, cache) = (self.server, Arc::clone(self.cache));
        let (file, reads) = (self.file, self.head.method != Method::HEAD);
        let entry = server.read("nar", move |store| {
            let entry = find(store, &cache, &file, reads)?;
            if let Some(entry) = &entry {
                // Nix asks for a narinfo once in 30 days, and for the NAR each time.
                store.touch_nar(&cache.name, &entry.nar_hash, unix_now())?;
            }
            Ok(entry)
        });
        let Some(entry) = entry.await.ok()? else {
            return self.fetch().await;
        };
        let nar = entry.nar_hash;
        match entry.form {
            Form::Served(form) => match self.serve(&entry, form).await {
                None if is_held_elsewhere(&server.services, self.cache, &nar) => self.fetch().await,
                response => response,
            },
            Form::Recompressed(_) if !reads => Some(self.headers(&entry, entry.len)),
            Form::Recompressed(to) => recompressed(server, self.cache, nar, to).await,
        }
    }

    /// Serves a stored NAR; `None` if it turns out to be damaged.
    async fn serve(&self, entry: &Entry, form: ServedForm) -> Option<Response<Body>> {
        let (response, range) = self.begin(entry);
        let hash = entry.nar_hash;
        let body = match range {
            Some(range) => self.open(hash, form, range).await,
            None if response.status().is_success() => {
                let nar = self.server.read("nar", move |store| store.open_nar(&hash));
                nar.await.map(|nar| nar.map(|_| Body::empty()))
            }
            None => return Some(response),
        };
        match body {
            Ok(Some(body)) => Some(response.map(|_| body)),
            Ok(None) => {
                // The store hid the NAR after the lookup, so its cached narinfos are stale.
                self.server.local.narinfos.clear();
                None
            }
            Err(StoreError::Chunk(_)) => None,
            Err(_) => Some(not_found()),
        }
    }

    /// A body whose first block is read. `None` when the NAR cannot be read whole.
    async fn open(
        &self,
        nar_hash: NarHash,
        form: ServedForm,
        Range { start, end }: Range<u64>,
    ) -> Result<Option<Body>, StoreError> {
        let len_max = self.server.block_len();
        let first = self.server.read("nar", move |store| {
            let Some(nar) = store.open_nar(&nar_hash)? else {
                return Ok(None);
            };
            let mut blocks = form.read(&nar, start..end);
            let first = blocks.next_block_within(len_max)?;
            Ok(first.map(|first| (first, blocks, nar.row().file_hash)))
        });
        Ok(first.await?.map(|(first, blocks, file_hash)| {
            let mender = self.cache.settings.shared_as.map(|cache| Mender {
                services: Arc::clone(&self.server.services),
                cache,
                nar_hash,
                file_hash,
                form,
                end,
            });
            let reader = StoreReader::new(self.server, (blocks, Ok(Some(first))), mender);
            Body::nar(self.server, Reader::Store(reader), end - start)
        }))
    }

    /// Serves a missing NAR from the cluster or an upstream.
    async fn fetch(&self) -> Option<Response<Body>> {
        let nar = NarHash::from_bytes(self.file.hash);
        let samples = &self.server.services.samples;
        let sample = self.path.and_then(|path| samples.find(self.cache, &path));
        if let Some((_, bytes)) = sample.filter(|(info, _)| info.nar_hash == nar) {
            return Some(Response::new(Body::full(bytes)));
        }
        if let Some(response) = self.fetch_from_peers(nar).await {
            return Some(response);
        }
        if let Some(response) = self.fetch_from_stores(nar, Ask::ByFilter).await {
            return Some(response);
        }
        if let Some(response) = self.pull(nar).await {
            return Some(response);
        }
        self.fetch_from_stores(nar, Ask::Everyone).await
    }

    async fn fetch_from_peers(&self, nar: NarHash) -> Option<Response<Body>> {
        let (id, mesh) = self.server.services.shared_once_started(self.cache).await?;
        match mesh.fetch_for_client(mesh.finder.nar(id, nar).await?).await {
            Ok(flight) => self.serve_flight(flight).await,
            Err(error) => {
                tracing::warn!(cause = chain(&error), "NAR not fetched from peers");
                None
            }
        }
    }

    /// The status line waits, up to [`READY_MAX`], until every chunk is local or has a connected
    /// source, and the first block is verified. Dropping the future, or the response, leaves the
    /// flight.
    #[instrument(target = TRACED, level = "debug", name = "cluster fetch", skip_all)]
    async fn serve_flight(&self, flight: Follower) -> Option<Response<Body>> {
        let form = match self.file.suffix {
            NarSuffix::Zstd => ServedForm::Frames,
            NarSuffix::Plain => ServedForm::Plain,
            NarSuffix::Xz | NarSuffix::Bzip2 | NarSuffix::Br => return None,
        };
        let (nar, deadline) = (flight.wanted().nar, Instant::now() + READY_MAX);
        let failed = |error| unavailable(&self.server.services, &nar, &error);
        let manifest = flight.ready(deadline).await.map_err(failed).ok()?;
        let (response, range) = self.begin(&match form {
            ServedForm::Frames => frames_entry(nar, manifest.file_size(), manifest.file_hash()),
            ServedForm::Plain => plain_entry(nar, manifest.nar_size()),
        });
        let Some(Range { start, end }) = range else {
            return Some(response);
        };
        let mut reader = match form {
            ServedForm::Frames => FlightReader::frames(flight, start..end)?,
            ServedForm::Plain => FlightReader::plain(flight, start..end)?,
        };
        if let Ok(begun) = timeout_at(deadline, reader.begun()).await {
            begun.map_err(failed).ok()?;
        }
        Some(response.map(|_| Body::nar(self.server, Reader::Peers(reader), end - start)))
    }

    async fn fetch_from_stores(&self, nar: NarHash, ask: Ask) -> Option<Response<Body>> {
        let NarRequest { server, cache, .. } = *self;
        let path = self.path.filter(|_| self.file.suffix == NarSuffix::Plain)?;
        let (mesh, sharing) = (server.services.mesh.get()?, &server.services.sharing);
        let found = sharing.find(&mesh, cache, path, Some(nar), ask).await?;
        let (response, range) = self.begin(&plain_entry(nar, found.info.nar_size));
        let Some(range) = range else {
            return Some(response);
        };
        let len = range.end - range.start;
        let download = sharing.download(&server.local, cache, &found, range).await;
        let download = download.inspect_err(|error| tracing::info!(%path, "{error}"));
        let reader = Reader::NixStores(Box::new(download.ok()?));
        Some(response.map(|_| Body::nar(server, reader, len)))
    }

    /// Serves a NAR from an upstream, if the file name is one this node generates.
    ///
    /// If the NAR is no longer remembered, the path in the URL is looked up upstream again.
    async fn pull(&self, nar: NarHash) -> Option<Response<Body>> {
        let NarRequest { server, cache, .. } = *self;
        let upstreams = &server.services.upstreams;
        let found = match upstreams.nar(cache, &nar) {
            Some(found) => found,
            None => upstreams.path_with_nar(cache, self.path?, &nar).await?,
        };
        match self.file.suffix {
            NarSuffix::Plain => {}
            NarSuffix::Zstd => return self.pull_frames(&found).await,
            NarSuffix::Xz | NarSuffix::Bzip2 | NarSuffix::Br => return None,
        }
        let entry = plain_entry(nar, found.info.nar_size);
        let (response, range) = self.begin(&entry);
        let Some(range) = range else {
            return Some(response);
        };
        if upstreams.adopt(cache, &found).await {
            return self.serve(&entry, ServedForm::Plain).await;
        }
        let len = range.end - range.start;
        let reader = if upstreams.has_room_for(&found).await {
            let pull = begin_pull(&server.services, cache, &found, range.start).await?;
            Reader::Upstream(PullReader::new(server.local.store.clone(), pull, range))
        } else {
            Reader::Passing(upstreams.pass(found, range, PULL_READY_MAX).await?)
        };
        Some(response.map(|_| Body::nar(server, reader, len)))
    }

    /// Fetches a whole NAR from an upstream, then serves its frames. For clients whose narinfo
    /// predates the NAR's collection.
    async fn pull_frames(&self, found: &Arc<Found>) -> Option<Response<Body>> {
        let (store, cache) = (self.server.local.store.clone(), Arc::clone(self.cache));
        let (lease, file) = (store.lease(), self.file);
        pull_whole(&self.server.services, &cache, found, &lease).await?;
        let entry = blocking(move || find(&store, &cache, &file, true)).await;
        self.serve(&entry.ok()??, ServedForm::Frames).await
    }

    /// The response without its body, and the part of the file that belongs in the body, if any.
    fn begin(&self, entry: &Entry) -> (Response<Body>, Option<Range<u64>>) {
        let (head, etag) = (self.head, entry.etag.as_bytes());
        let header = |name| head.headers.get(name).map(HeaderValue::as_bytes);
        // Ranges are defined for GET alone.
        let range = header(RANGE).filter(|_| head.method == Method::GET);
        let (status, range, shown) = match select(range, header(IF_RANGE), etag, entry.len) {
            _ if is_known(&head.headers, etag) => (StatusCode::NOT_MODIFIED, 0..0, None),
            Selection::Whole => (StatusCode::OK, 0..entry.len, None),
            Selection::Beyond => (StatusCode::RANGE_NOT_SATISFIABLE, 0..0, Some("*".into())),
            Selection::Part(range) => {
                let shown = format!("{}-{}", range.start, range.end - 1);
                (StatusCode::PARTIAL_CONTENT, range, Some(shown))
            }
        };
        let mut response = self.headers(entry, range.end - range.start);
        *response.status_mut() = status;
        if let Some(shown) = shown {
            let value = HeaderValue::try_from(format!("bytes {shown}/{}", entry.len));
            let value = value.expect("numbers make a header value");
            response.headers_mut().insert(CONTENT_RANGE, value);
        }
        let has_body = status.is_success() && head.method != Method::HEAD;
        (response, has_body.then_some(range))
    }

    /// `Accept-Ranges` is on every response, partial ones too: Nix resumes only if the last had it.
    fn headers(&self, entry: &Entry, len: u64) -> Response<Body> {
        let freshness = match self.cache.settings.public {
            true => "public, max-age=31536000, immutable",
            false => "private, max-age=31536000, immutable",
        };
        let mut response = object(self.cache, NAR_TYPE, Body::empty());
        let headers = response.headers_mut();
        headers.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static(freshness));
        headers.insert(ETAG, entry.etag.clone());
        if len > 0 {
            headers.insert(CONTENT_LENGTH, len.into());
        }
        response
    }
}

/// A resolved NAR file name.
pub(super) struct Entry {
    pub(super) nar_hash: NarHash,
    form: Form,
    /// Bytes of the file.
    len: u64,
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

/// Looks up a NAR by its canonical name or the name it was uploaded under.
///
/// Until a path in the cache references it, an upload is visible to existence checks but cannot be
/// read.
pub(super) fn find(
    store: &Store,
    cache: &Cache,
    file: &NarFile,
    reads: bool,
) -> Result<Option<Entry>, StoreError> {
    let nar_hash = NarHash::from_bytes(file.hash);
    // Storage is shared by all caches, so knowing a hash must not grant access.
    if let Some(row) = store.nar(&nar_hash)?
        && store.shows_nar(&cache.name, &nar_hash)?
    {
        match file.suffix {
            NarSuffix::Zstd => {
                return Ok(Some(frames_entry(nar_hash, row.file_size, &row.file_hash)));
            }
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
    let recompressed = |compression| Entry {
        nar_hash: upload.nar_hash,
        form: Form::Recompressed(compression),
        len: upload.body_len,
        etag: etag(&upload.body_hash.nix32()),
    };
    Ok(Some(match file.suffix {
        NarSuffix::Zstd => frames_entry(upload.nar_hash, row.file_size, &row.file_hash),
        // A plain name over a shorter body was gzip.
        NarSuffix::Plain if upload.body_len != row.nar_size => recompressed(Compression::Gzip),
        NarSuffix::Plain => plain_entry(upload.nar_hash, row.nar_size),
        NarSuffix::Xz => recompressed(Compression::Xz),
        NarSuffix::Bzip2 => recompressed(Compression::Bzip2),
        NarSuffix::Br => recompressed(Compression::Br),
    }))
}

fn frames_entry(nar_hash: NarHash, len: u64, file_hash: &FileHash) -> Entry {
    Entry {
        nar_hash,
        form: Form::Served(ServedForm::Frames),
        len,
        etag: etag(&file_hash.nix32()),
    }
}

fn plain_entry(nar_hash: NarHash, len: u64) -> Entry {
    Entry {
        nar_hash,
        form: Form::Served(ServedForm::Plain),
        len,
        etag: etag(&nar_hash.nix32()),
    }
}

/// How long a client waits for the status line of a NAR that peers have.
const READY_MAX: Duration = Duration::from_secs(20);
