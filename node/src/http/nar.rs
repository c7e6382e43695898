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
//! [`crate::service::read::nar`] decides which file is served, and from where.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use attic_store::narinfo::Compression;
use attic_store::{NarHash, PathInfo, StoreError, StorePathHash};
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
use crate::caches::nar_file::NarFileName;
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
use crate::service::read::nar::{NarSender, ServedFile, WantedNar, frames_file, plain_file};
use crate::service::savings::TrackedFetch;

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
    let prefetch = request.notify_fetch_ahead();
    let response = request.wanted().serve(&request, prefetch).await;
    response.unwrap_or_else(|reason| {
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
    fn wanted(&self) -> WantedNar<'_> {
        WantedNar {
            services: &self.server.services,
            cache: self.cache,
            file: self.file,
            needs_body: self.head.method != Method::HEAD,
        }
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

    /// Opens a body and reads its first block. `None` if the store lacks a part of the NAR.
    async fn open_body(
        &self,
        nar_hash: NarHash,
        encoding: NarEncoding,
        Range { start, end }: Range<u64>,
        fetch: Option<TrackedFetch>,
    ) -> Result<Option<Body>, StoreError> {
        let len_max = self.server.block_len();
        let first = self.server.local.read_store("nar", move |store| {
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

    /// The response without its body, and the part of the file that belongs in the body, if any.
    fn response_head(&self, served: &ServedFile) -> (Response<Body>, Option<Range<u64>>) {
        let head = self.head;
        let etag = etag(&served.tag);
        let etag = etag.as_bytes();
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
        headers.insert(ETAG, etag(&served.tag));
        if len > 0 {
            headers.insert(CONTENT_LENGTH, len.into());
        }
        response
    }
}

impl NarSender for NarRequest<'_> {
    type Response = Response<Body>;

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
                let nar = self
                    .server
                    .local
                    .read_store("nar", move |store| store.open_nar(&hash));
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

    async fn serve_recompressed(
        &self,
        served: &ServedFile,
        compression: Compression,
    ) -> Option<Response<Body>> {
        if self.head.method == Method::HEAD {
            return Some(self.base_response(served, served.len));
        }
        recompressed_response(self.server, self.cache, served.nar_hash, compression).await
    }

    /// Dropping the future or the response detaches this client from the download.
    async fn serve_from_source(
        &self,
        encoding: NarEncoding,
        prefetch: Option<EarlyDownload>,
    ) -> Result<Response<Body>, MissReason> {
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
                let served = self.wanted().find_stored().await?;
                let served = served.ok_or(MissReason::Undelivered)?;
                let response = self.serve_stored(&served, encoding, handle.spec.key.origin);
                response.await.ok_or(MissReason::Undelivered)
            }
        }
    }
}
