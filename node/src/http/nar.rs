//! Serves `nar/<hash>.nar.zst` and `nar/<hash>.nar`.
//!
//! `.nar.zst` is the concatenation of the stored frames. A range is therefore the same bytes on every node, and an
//! interrupted download can resume on any.
//!
//! Before sending the status line, the node locates every chunk, checks that each pack exists and is long enough, and
//! reads and verifies the first block. Corrupt chunks are refetched from the cluster, even mid-response
//! ([`MidResponseRepair`]). If no source has them, the connection is aborted without sending wrong bytes, and the NAR
//! is a 404 until pushed again. So corruption costs at most a truncated 200 for the requests in flight.
//!
//! A NAR that is not stored comes from a source: see [`crate::fetch::resolve`].

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use attic_store::narinfo::Compression;
use attic_store::{FileHash, NarHash, PathInfo, Store, StoreError, StorePathHash};
use futures::FutureExt;
use hyper::header::{
    ACCEPT_RANGES, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_RANGE, ETAG, HeaderValue, IF_RANGE, RANGE,
};
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};

use crate::api::ErrorKind;
use crate::api::diagnosis::MissReason;
use crate::api::failure::Failure;
use crate::caches::Cache;
use crate::caches::nar_file::{NarFileName, NarSuffix};
use crate::fetch::download::progress::ProgressClock;
use crate::fetch::download::spec::{DownloadSpec, NarEncoding};
use crate::fetch::resolve::nar::{NarSearch, ResolvedNar};
use crate::fetch::resolve::request::SourceRequest;
use crate::fetch::resolve::{EarlyDownload, Miss, NarQuery};
use crate::http::body::{Body, NarBodyReader};
use crate::http::client::{NixRequest, client_location};
use crate::http::condition::{RangeSelection, select_range};
use crate::http::error::{node_stops, not_found};
use crate::http::headers::{NAR_TYPE, client_has_etag, etag, object_response};
use crate::http::hold::{accompany, prefers_no_wait};
use crate::http::recompress::recompressed_response;
use crate::http::state::HttpServer;
use crate::http::stored_nar::{MidResponseRepair, StoredNarReader, read_stored};
use crate::metrics::{Origin, Route};
use crate::service::savings::TrackedFetch;
use crate::sys::clock::unix_now;
use crate::sys::task::blocking;

/// Handles `GET` and `HEAD` of a NAR. Every failure except overload becomes a 404.
pub(crate) async fn get(
    server: &Arc<HttpServer>,
    cache: Arc<Cache>,
    file: NarFileName,
    path: Option<StorePathHash>,
    head: &Parts,
) -> Response<Body> {
    let request = NarRequest {
        server,
        cache: &cache,
        file,
        path,
        head,
    };
    request.respond().await.unwrap_or_else(|reason| {
        server.record_miss(Route::Nar, &cache, path, reason);
        not_found()
    })
}

struct NarRequest<'a> {
    server: &'a Arc<HttpServer>,
    cache: &'a Arc<Cache>,
    file: NarFileName,
    path: Option<StorePathHash>,
    head: &'a Parts,
}

impl NarRequest<'_> {
    /// Serves the NAR from the store, or else from a source. A damaged local copy also falls back to a source.
    async fn respond(&self) -> Result<Response<Body>, MissReason> {
        let server = self.server;
        let needs_body = self.head.method != Method::HEAD;
        let mut prefetch = self.notify_fetch_ahead();
        let downloads = &server.services.resolver.downloads;
        let before = downloads.generation();
        let served = match self.find_stored().await? {
            Some(served) => served,
            None => {
                let reason = match self.serve_from_source(prefetch.take()).await {
                    Ok(response) => return Ok(response),
                    Err(reason) => reason,
                };
                // `generation` counts ended downloads. If one has ended since `before`, it may have stored this NAR.
                let nar = NarHash::from_bytes(self.file.hash);
                let is_this_nar = |spec: &DownloadSpec| spec.key.nar == nar;
                if !downloads.may_be_stored_since(before, is_this_nar).await {
                    return Err(reason);
                }
                self.find_stored().await?.ok_or(reason)?
            }
        };
        let nar = served.nar_hash;
        // A NAR that was prefetched for this client counts under its source in the statistics.
        let prefetched = prefetch.as_ref().map(|prefetch| &prefetch.download);
        let origin = prefetched.and_then(|download| download.origin());
        let origin = origin.unwrap_or(Origin::Local);
        match served.content {
            FileEncoding::Stored(encoding) => {
                match self.serve_stored(&served, encoding, origin).await {
                    None => self.serve_from_source(prefetch).await,
                    Some(response) => Ok(response),
                }
            }
            FileEncoding::Recompressed(_) if !needs_body => {
                Ok(self.base_response(&served, served.len))
            }
            FileEncoding::Recompressed(to) => {
                let response = recompressed_response(server, self.cache, nar, to).await;
                response.ok_or(MissReason::Undelivered)
            }
        }
    }

    async fn find_stored(&self) -> Result<Option<ServedFile>, MissReason> {
        let cache = Arc::clone(self.cache);
        let file = self.file;
        let needs_body = self.head.method != Method::HEAD;
        let served = self.server.read("nar", move |store| {
            let served = find_served_file(store, &cache, &file, needs_body)?;
            if let Some(served) = &served {
                // This use delays the path's expiry. Narinfo requests would not do, as Nix caches those for 30 days.
                store.touch_nar(&cache.name, &served.nar_hash, unix_now())?;
            }
            Ok(served)
        });
        served.await.map_err(|_| MissReason::Undelivered)
    }

    /// Reports this request to the session that prefetches for the client. Returns its download of this NAR, if any.
    fn notify_fetch_ahead(&self) -> Option<EarlyDownload> {
        if self.head.method != Method::GET {
            return None;
        }
        let nix = NixRequest::from_head(self.head)?;
        let session = nix.session(&self.server.services.fetch_ahead, self.cache)?;
        session.on_nar_requested(self.cache, NarHash::from_bytes(self.file.hash), self.path)
    }

    /// Returns a tracker that counts this response in the statistics, if the client is Nix and will then have the whole
    /// NAR: the range reaches the end, and starts at 0 or resumes a recent request that did (`begin` tests that).
    fn track_fetch(
        &self,
        range: &Range<u64>,
        len: u64,
        info: Option<PathInfo>,
    ) -> Option<TrackedFetch> {
        let services = &self.server.services;
        let client = NixRequest::from_head(self.head)?.ip();
        let nar = NarHash::from_bytes(self.file.hash);
        let fetches = &services.fetches;
        let completes = range.end == len && fetches.begin(client, nar, range.start, Instant::now());
        completes.then(|| TrackedFetch {
            services: Arc::clone(services),
            cache: Arc::clone(self.cache),
            client,
            nar,
            named: self.path,
            info,
            external_origin: None,
        })
    }

    /// Serves a stored NAR, and credits `origin` in the statistics. `None` means damage, so a source may be tried.
    async fn serve_stored(
        &self,
        served: &ServedFile,
        encoding: NarEncoding,
        origin: Origin,
    ) -> Option<Response<Body>> {
        let (response, range) = self.response_head(served);
        let hash = served.nar_hash;
        let body = match range {
            Some(range) => {
                let mut fetch = self.track_fetch(&range, served.len, None);
                if let Some(fetch) = &mut fetch {
                    fetch.record_origin(origin);
                }
                self.open_body(hash, encoding, range, fetch).await
            }
            // A HEAD request has no body, but must also fail if the store does not have the complete NAR.
            None if response.status().is_success() => {
                let nar = self.server.read("nar", move |store| store.open_nar(&hash));
                nar.await.map(|nar| nar.map(|_| Body::empty()))
            }
            None => return Some(response),
        };
        match body {
            Ok(Some(body)) => Some(response.map(|_| body)),
            Ok(None) => None,
            Err(StoreError::Chunk(_)) => None,
            Err(_) => Some(not_found()),
        }
    }

    /// Opens a body and reads its first block. `None` if the store lacks a part of the NAR.
    async fn open_body(
        &self,
        nar_hash: NarHash,
        encoding: NarEncoding,
        Range { start, end }: Range<u64>,
        fetch: Option<TrackedFetch>,
    ) -> Result<Option<Body>, StoreError> {
        let len_max = self.server.block_len();
        let first = self.server.read("nar", move |store| {
            let Some(nar) = store.open_nar(&nar_hash)? else {
                return Ok(None);
            };
            let mut blocks = read_stored(&nar, encoding, start..end);
            let first = blocks.next_block_within(len_max)?;
            Ok(first.map(|first| (first, blocks, nar.row().file_hash)))
        });
        Ok(first.await?.map(|(first, blocks, file_hash)| {
            // Only a cache that is shared with the cluster has other members from which to refetch corrupt chunks.
            let repair = self.cache.settings.shared_as.map(|_| MidResponseRepair {
                query: NarQuery::frames(self.cache, nar_hash),
                file_hash,
                encoding,
                end,
            });
            let reader = StoredNarReader::new(self.server, (blocks, Ok(Some(first))), repair);
            Body::nar(
                self.server,
                NarBodyReader::Store(reader),
                end - start,
                fetch,
            )
        }))
    }

    /// Serves a NAR that is missing or damaged locally, if the file name is one that this node's narinfos use.
    /// Dropping the future or the response detaches this client from the download.
    async fn serve_from_source(
        &self,
        prefetch: Option<EarlyDownload>,
    ) -> Result<Response<Body>, MissReason> {
        let encoding = match self.file.suffix {
            NarSuffix::Zstd => NarEncoding::Frames,
            NarSuffix::Plain => NarEncoding::Plain,
            NarSuffix::Xz | NarSuffix::Bzip2 | NarSuffix::Br => return Err(MissReason::Unknown),
        };
        let cache = Arc::clone(self.cache);
        let nar = NarHash::from_bytes(self.file.hash);
        let query = NarQuery {
            cache,
            nar,
            path: self.path,
            encoding,
        };
        // Once the resolver knows the NAR's length, this prepares the response and tells it which range to read.
        let select = |spec: &DownloadSpec, info: &PathInfo| {
            let served = match (encoding, spec.file) {
                (NarEncoding::Frames, Some((hash, len))) => frames_file(nar, len, &hash),
                _ => plain_file(nar, spec.nar_size),
            };
            let (response, range) = self.response_head(&served);
            let sent = range.clone().unwrap_or_default();
            let fetch = self.track_fetch(&sent, served.len, Some(info.clone()));
            ((response, sent.end - sent.start, fetch), range)
        };
        let resolver = &self.server.services.resolver;
        // This machine's Nix store may be a source too, but not for the local Nix, which asks only to repair that copy.
        let location = client_location(self.head);
        let request = SourceRequest {
            resolver: Arc::clone(resolver),
            cache: Arc::clone(self.cache),
            path: self.path,
            nar: Some(nar),
            clock: Arc::new(ProgressClock::started()),
        };
        let search = NarSearch::new(resolver, &query, location, &request.clock, select);
        let search = if prefers_no_wait(self.head) {
            search.try_once().boxed()
        } else {
            search.hold(prefetch).boxed()
        };
        let resolved = match accompany(self.head, &request, search).await {
            None => return Ok(node_stops()),
            // The stop itself cancels downloads.
            Some(Err(_) | Ok(ResolvedNar::Busy)) if resolver.downloads.is_closing() => {
                return Ok(node_stops());
            }
            Some(resolved) => resolved,
        };
        match resolved.map_err(Miss::reason)? {
            ResolvedNar::Remote((response, ..), None) => Ok(response),
            ResolvedNar::Remote((response, len, fetch), Some(reader)) => {
                let reader = NarBodyReader::Download(reader, request);
                Ok(response.map(|_| Body::nar(self.server, reader, len, fetch)))
            }
            ResolvedNar::Busy => {
                Ok(Failure::new(ErrorKind::Busy, "too many downloads").into_text())
            }
            // The NAR has reached the store meanwhile. `handle` protects it from garbage collection.
            ResolvedNar::Stored(handle) => {
                let store = self.server.local.store.clone();
                let file = self.file;
                let cache = Arc::clone(self.cache);
                let served = blocking(move || find_served_file(&store, &cache, &file, true)).await;
                let served = served.ok().flatten().ok_or(MissReason::Undelivered)?;
                let response = self.serve_stored(&served, encoding, handle.spec.key.origin);
                response.await.ok_or(MissReason::Undelivered)
            }
        }
    }

    /// The response without its body, and the part of the file that belongs in the body, if any.
    fn response_head(&self, served: &ServedFile) -> (Response<Body>, Option<Range<u64>>) {
        let head = self.head;
        let etag = served.etag.as_bytes();
        let header = |name| head.headers.get(name).map(HeaderValue::as_bytes);
        // Ranges are defined for GET alone.
        let range = if head.method == Method::GET {
            header(RANGE)
        } else {
            None
        };
        let (status, range, content_range) =
            match select_range(range, header(IF_RANGE), etag, served.len) {
                _ if client_has_etag(&head.headers, etag) => (StatusCode::NOT_MODIFIED, 0..0, None),
                RangeSelection::Full => (StatusCode::OK, 0..served.len, None),
                RangeSelection::Unsatisfiable => {
                    (StatusCode::RANGE_NOT_SATISFIABLE, 0..0, Some("*".into()))
                }
                RangeSelection::Partial(range) => {
                    let content_range = format!("{}-{}", range.start, range.end - 1);
                    (StatusCode::PARTIAL_CONTENT, range, Some(content_range))
                }
            };
        let mut response = self.base_response(served, range.end - range.start);
        *response.status_mut() = status;
        if let Some(content_range) = content_range {
            let value = HeaderValue::try_from(format!("bytes {content_range}/{}", served.len))
                .expect("numbers make a header value");
            response.headers_mut().insert(CONTENT_RANGE, value);
        }
        let has_body = status.is_success() && head.method != Method::HEAD;
        (response, has_body.then_some(range))
    }

    /// `Accept-Ranges` is on every response, partial ones too: Nix resumes only if the last had it.
    fn base_response(&self, served: &ServedFile, len: u64) -> Response<Body> {
        let cache_control = if self.cache.settings.public {
            "public, max-age=31536000, immutable"
        } else {
            "private, max-age=31536000, immutable"
        };
        let mut response = object_response(self.cache, NAR_TYPE, Body::empty());
        let headers = response.headers_mut();
        headers.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static(cache_control));
        headers.insert(ETAG, served.etag.clone());
        if len > 0 {
            headers.insert(CONTENT_LENGTH, len.into());
        }
        response
    }
}

/// The file that a NAR's URL resolves to.
struct ServedFile {
    nar_hash: NarHash,
    content: FileEncoding,
    len: u64,
    etag: HeaderValue,
}

#[derive(Clone, Copy)]
enum FileEncoding {
    /// The bytes come from the store as they are.
    Stored(NarEncoding),
    /// The NAR was uploaded in a compression that the store does not keep, so it is recompressed for each request.
    Recompressed(Compression),
}

/// Looks up a NAR by its hash, or else by the file name under which a client such as `nix copy` has uploaded it. Until
/// a path in the cache references it, an upload is visible to `HEAD` but cannot be read.
fn find_served_file(
    store: &Store,
    cache: &Cache,
    file: &NarFileName,
    needs_body: bool,
) -> Result<Option<ServedFile>, StoreError> {
    let nar_hash = NarHash::from_bytes(file.hash);
    // Storage is shared by all caches, so knowing a hash must not grant access.
    if let Some(row) = store.nar(&nar_hash)?
        && store.exposes_nar(&cache.name, &nar_hash)?
    {
        match file.suffix {
            NarSuffix::Zstd => {
                return Ok(Some(frames_file(nar_hash, row.file_size, &row.file_hash)));
            }
            NarSuffix::Plain => return Ok(Some(plain_file(nar_hash, row.nar_size))),
            NarSuffix::Xz | NarSuffix::Bzip2 | NarSuffix::Br => {}
        }
    }
    let Some(upload) = store.visible_upload(&cache.name, &file.to_string())? else {
        return Ok(None);
    };
    if needs_body && !store.exposes_nar(&cache.name, &upload.nar_hash)? {
        return Ok(None);
    }
    let Some(row) = store.nar(&upload.nar_hash)? else {
        return Ok(None);
    };
    let recompressed = |compression| ServedFile {
        nar_hash: upload.nar_hash,
        content: FileEncoding::Recompressed(compression),
        len: upload.body_len,
        etag: etag(&upload.body_hash.nix32()),
    };
    Ok(Some(match file.suffix {
        NarSuffix::Zstd => frames_file(upload.nar_hash, row.file_size, &row.file_hash),
        // An upload under the plain name whose length differs from the NAR's was compressed with gzip.
        NarSuffix::Plain if upload.body_len != row.nar_size => recompressed(Compression::Gzip),
        NarSuffix::Plain => plain_file(upload.nar_hash, row.nar_size),
        NarSuffix::Xz => recompressed(Compression::Xz),
        NarSuffix::Bzip2 => recompressed(Compression::Bzip2),
        NarSuffix::Br => recompressed(Compression::Br),
    }))
}

fn frames_file(nar_hash: NarHash, len: u64, file_hash: &FileHash) -> ServedFile {
    ServedFile {
        nar_hash,
        content: FileEncoding::Stored(NarEncoding::Frames),
        len,
        etag: etag(&file_hash.nix32()),
    }
}

fn plain_file(nar_hash: NarHash, len: u64) -> ServedFile {
    ServedFile {
        nar_hash,
        content: FileEncoding::Stored(NarEncoding::Plain),
        len,
        etag: etag(&nar_hash.nix32()),
    }
}
