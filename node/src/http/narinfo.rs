//! Serves `<hash>.narinfo`, the most frequent request.
//!
//! Rendered responses are cached in memory, under the cache's local id (`serial`) and the hash. Such a hit, and most
//! misses, are served without awaiting ([`from_memory`]). The slow path ([`get`]) gives the same response.

use std::sync::Arc;

use attic_store::StorePathHash;
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode};

use crate::api::diagnosis::MissReason;
use crate::caches::Cache;
use crate::caches::narinfo_memory::RenderedNarinfo;
use crate::fetch::ahead::PrefetchSession;
use crate::fetch::download::progress::ProgressClock;
use crate::fetch::resolve::ClientLocation;
use crate::fetch::resolve::request::SourceRequest;
use crate::http::body::Body;
use crate::http::client::{NixRequest, client_location, supports_zstd};
use crate::http::error::{node_stops, not_found};
use crate::http::headers::revalidated_response;
use crate::http::hold::{accompany, prefers_no_wait};
use crate::http::state::HttpServer;
use crate::http::target::{CacheObject, RequestTarget};
use crate::http::{SocketKind, check_request};
use crate::metrics::{Origin, Route};
use crate::service::read::narinfo::{self, NarinfoReader};

/// Fast path for a cached or unknown narinfo of a public cache; `None` otherwise.
pub(crate) fn from_memory<B>(
    server: &HttpServer,
    request: &Request<B>,
    socket: SocketKind,
) -> Option<Response<Body>> {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return None;
    }
    let target = RequestTarget::parse(request.uri().path_and_query()?.as_str())?;
    let CacheObject::NarInfo(hash) = target.object? else {
        return None;
    };
    let headers = request.headers();
    if headers.contains_key(AUTHORIZATION)
        || !supports_zstd(headers)
        || check_request(server, socket, request).is_err()
    {
        return None;
    }
    let cache = server.local.caches.find(target.cache)?;
    if !cache.settings.public || server.is_guarded(&cache, headers) {
        return None;
    }
    let response = match narinfo::from_memory(&server.services, &cache, hash) {
        Some(rendered) => respond(server, &cache, &rendered, headers, Origin::Local),
        None if narinfo::is_unknown(&server.services, &cache, hash) => {
            report_miss(server, &cache, hash, MissReason::Unknown)
        }
        None => return None,
    };
    let status = response.status().as_u16();
    server.local.metrics.count_response(Route::Narinfo, status);
    Some(response)
}

/// Serves a narinfo from the local store, or else from a source. The request is held while the answer is "not yet".
pub(crate) async fn get(
    server: &Arc<HttpServer>,
    cache: Arc<Cache>,
    hash: StorePathHash,
    head: &Parts,
) -> Response<Body> {
    let request = SourceRequest {
        resolver: Arc::clone(&server.services.resolver),
        cache: Arc::clone(&cache),
        path: Some(hash),
        nar: None,
        clock: Arc::new(ProgressClock::started()),
    };
    let reader = NarinfoRequest {
        server,
        cache: &cache,
        head,
    };
    let search = request.hold_narinfo(|| narinfo::find(&server.services, &cache, hash, &reader));
    match accompany(head, &request, search).await.flatten() {
        Some(Ok((rendered, origin))) => respond(server, &cache, &rendered, &head.headers, origin),
        Some(Err(reason)) => report_miss(server, &cache, hash, reason),
        None => node_stops(),
    }
}

fn report_miss(
    server: &HttpServer,
    cache: &Cache,
    hash: StorePathHash,
    reason: MissReason,
) -> Response<Body> {
    server.local.metrics.narinfo_misses.inc();
    server.record_miss(Route::Narinfo, cache, Some(hash), reason);
    not_found()
}

struct NarinfoRequest<'a> {
    server: &'a HttpServer,
    cache: &'a Cache,
    head: &'a Parts,
}

impl NarinfoRequest<'_> {
    /// Nix sends `HEAD` only to learn whether a path exists.
    fn substituting_nix(&self) -> Option<NixRequest<'_>> {
        NixRequest::from_head(self.head).filter(|_| self.head.method == Method::GET)
    }
}

impl NarinfoReader for NarinfoRequest<'_> {
    fn supports_zstd(&self) -> bool {
        supports_zstd(&self.head.headers)
    }

    fn location(&self) -> ClientLocation {
        client_location(self.head)
    }

    fn may_push(&self) -> bool {
        let name = self.cache.name.as_str();
        self.server.rights(&self.head.headers, name).push
    }

    fn may_wait(&self) -> bool {
        !prefers_no_wait(self.head)
    }

    fn is_local_nix(&self) -> bool {
        self.substituting_nix().is_some_and(|nix| nix.is_local())
    }

    fn prefetch_session(&self) -> Option<Arc<PrefetchSession>> {
        let sessions = &self.server.services.fetch_ahead;
        self.substituting_nix()?.session(sessions, self.cache)
    }
}

fn respond(
    server: &HttpServer,
    cache: &Cache,
    rendered: &RenderedNarinfo,
    request: &HeaderMap,
    origin: Origin,
) -> Response<Body> {
    let metrics = &server.local.metrics;
    metrics.narinfo_hits(origin).inc();
    let tagged = (rendered.body.clone(), rendered.etag.clone());
    let response = revalidated_response(cache, NARINFO_TYPE, tagged, request);
    if response.status() == StatusCode::OK {
        metrics.sent(origin).inc_by(rendered.body.len() as u64);
    }
    response
}

const NARINFO_TYPE: HeaderValue = HeaderValue::from_static("text/x-nix-narinfo");
