//! The node's HTTP server.
//!
//! A request passes the connection limits ([`serve`], [`connection`], [`linger`]), [`tls`] and the [`host`] check. Its
//! path then selects one of the API's [`routes`] or, as parsed by [`target`], an object of a cache. All handlers share the [`state`].
//!
//! Invariants that Nix depends on:
//!
//! - Object reads return 200, 206, 304, 416 or else 404 (also for store errors), as any other status can abort a build.
//!   Only a node that stops or is too busy answers 503, so that Nix tries again.
//! - Authorization precedes any lookup. A private cache gives an unauthorized reader the same bytes as a missing cache.
//! - A refused write gets a one-line reason.

use std::future::{Ready, ready};
use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, State};
use futures::future::{BoxFuture, Either};
use hyper::body::Incoming;
use hyper::header::{CACHE_CONTROL, CONNECTION, HOST, HeaderValue, TRANSFER_ENCODING, VIA};
use hyper::http::request::Parts;
use hyper::service::Service;
use hyper::{Method, Request, Response, Version};
use tokio_rustls::TlsAcceptor;
use tower::ServiceExt;
use tracing::field::Empty;
use tracing::{Instrument, debug_span};

use crate::api::ErrorKind;
use crate::api::failure::Failure;
use crate::caches::RESERVED;
use crate::http::body::Body;
use crate::http::client::{ConnectedClient, EXPOSED, FORWARDED_PROTO, is_marked};
use crate::http::connection::ConnectionActivity;
use crate::http::error::not_found;
use crate::http::state::HttpServer;
use crate::http::target::{CacheObject, RequestTarget};
use crate::metrics::Route;
use crate::service::public_url::PublicUrl;
use crate::sys::log::REQUEST_SPAN_TARGET;

mod admission;
mod attic_nar;
pub(crate) mod body;
pub(crate) mod client;
pub(crate) mod condition;
mod connection;
mod error;
mod headers;
mod hold;
pub(crate) mod host;
mod ingest;
mod linger;
pub(crate) mod nar;
pub(crate) mod narinfo;
mod object;
mod page;
mod recompress;
mod refused;
pub(crate) mod request;
pub(crate) mod routes;
pub(crate) mod serve;
pub(crate) mod state;
mod stored_nar;
pub(crate) mod target;
pub(crate) mod tls;
mod upload;

/// The request handler behind a listener. Cheap to clone.
#[derive(Clone)]
pub(crate) struct HttpEndpoint {
    pub(crate) server: Arc<HttpServer>,
    /// The routes for everything that is not an object of a cache.
    pub(crate) routes: Router,
    socket: SocketKind,
    /// The listener's TCP port, once it serves.
    port: Option<u16>,
    pub(crate) tls: Option<TlsAcceptor>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SocketKind {
    /// TCP, which a web page can reach through a browser.
    Tcp,
    /// A unix socket, which browsers cannot reach, so `Host` is ignored.
    Unix,
    /// A unix socket on which the users of this machine may also see the status and public paths.
    Guest,
}

impl HttpEndpoint {
    pub(crate) fn new(
        server: &Arc<HttpServer>,
        socket: SocketKind,
        tls: Option<TlsAcceptor>,
    ) -> Self {
        Self {
            server: Arc::clone(server),
            routes: routes::router(server),
            socket,
            port: None,
            tls,
        }
    }
}

/// The hyper service that handles the requests of one connection.
pub(crate) struct ConnectionService {
    endpoint: HttpEndpoint,
    activity: Arc<ConnectionActivity>,
    client: Arc<ConnectedClient>,
}

impl ConnectionService {
    /// Records in the headers how a request has arrived, whether a proxy has said so or not. Handlers read it there.
    fn mark_route(&self, request: &mut Request<Incoming>) {
        let endpoint = &self.endpoint;
        let server = &endpoint.server;
        let is_proxy = self
            .client
            .is_proxy(&*request, endpoint.port, &server.hosts);
        let is_tls = endpoint.tls.is_some();
        if is_tls || (is_proxy && is_marked(request.headers())) {
            request.extensions_mut().insert(request::ProxyMarker);
        }
        let public_url = server.services.public_url.as_deref();
        let is_unclear = endpoint.socket != SocketKind::Guest
            && public_url.is_some_and(PublicUrl::hides_visitors);
        let headers = request.headers_mut();
        if is_proxy {
            headers.insert(VIA, HeaderValue::from_static("1.1 proxy"));
        }
        if is_tls {
            headers.insert(FORWARDED_PROTO, HeaderValue::from_static("https"));
        }
        if is_proxy || is_tls || is_unclear {
            headers.insert(EXPOSED, HeaderValue::from_static("1"));
        }
    }
}

type ServiceResult = Result<Response<Body>, !>;

impl Service<Request<Incoming>> for ConnectionService {
    type Response = Response<Body>;
    type Error = !;
    /// Dropping it abandons the request.
    type Future = Either<Ready<ServiceResult>, BoxFuture<'static, ServiceResult>>;

    fn call(&self, mut request: Request<Incoming>) -> Self::Future {
        let endpoint = &self.endpoint;
        let busy = self.activity.begin_request();
        self.mark_route(&mut request);
        if let Some(response) = narinfo::from_memory(&endpoint.server, &request, endpoint.socket) {
            return Either::Left(ready(Ok(response.map(|body| body.with_guard(busy)))));
        }
        request.extensions_mut().insert(Arc::clone(&self.client));
        request.extensions_mut().insert(Arc::clone(&self.activity));
        let endpoint = endpoint.clone();
        let activity = Arc::clone(&self.activity);
        Either::Right(Box::pin(async move {
            let has_body = ingest::has_body(request.headers());
            let response = handle_request(endpoint, request).await;
            if has_body && !response.status().is_success() {
                // The client may still be sending. The socket is then drained, or a reset could lose the response.
                activity.record_refusal();
            }
            Ok(response.map(|body| body.with_guard(busy)))
        }))
    }
}

async fn handle_request(endpoint: HttpEndpoint, request: Request<Incoming>) -> Response<Body> {
    let span = debug_span!(
        target: REQUEST_SPAN_TARGET,
        "request",
        http.route = Empty,
        otel.kind = "server",
        http.request.method = request.method().as_str(),
        http.response.status_code = Empty,
    );
    let server = Arc::clone(&endpoint.server);
    if let Some(public_url) = &server.services.public_url
        && public_url.hides_visitors()
        && request::has_proxy_marker(&request)
    {
        public_url.reconsider().await;
    }
    let chunked = request.headers().contains_key(TRANSFER_ENCODING);
    let (route, mut response) = match check_request(&server, endpoint.socket, &request) {
        Ok(()) => dispatch(endpoint, request).instrument(span.clone()).await,
        Err(failure) => (Route::Other, failure.into_text()),
    };
    if chunked {
        // hyper drops a `Content-Length` on a chunked request, but a proxy may have framed the body by it.
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(CONNECTION, close);
    }
    let status = response.status().as_u16();
    server.local.metrics.count_response(route, status);
    span.record("http.route", route.name());
    span.record("http.response.status_code", status);
    response
}

/// Refuses requests with an ambiguous or disallowed host.
fn check_request<B>(
    server: &HttpServer,
    socket: SocketKind,
    request: &Request<B>,
) -> Result<(), Failure> {
    if socket != SocketKind::Tcp {
        return Ok(());
    }
    let mut hosts = request.headers().get_all(HOST).iter();
    let host = match (request.uri().authority(), hosts.next(), hosts.next()) {
        (_, _, Some(_)) => return Err(Failure::bad_request("more than one Host")),
        (Some(authority), _, None) => authority.as_str().as_bytes(),
        (None, Some(host), None) => host.as_bytes(),
        (None, None, None) if request.version() < Version::HTTP_11 => return Ok(()),
        (None, None, None) => return Err(Failure::bad_request("no Host")),
    };
    if !server.hosts.allow(host) {
        let message = "this node does not answer to that host name (see http.allowed-hosts)";
        return Err(Failure::new(ErrorKind::Misdirected, message));
    }
    Ok(())
}

/// Passes a request to its handler. The returned [`Route`] is only its label in the metrics.
async fn dispatch(
    endpoint: HttpEndpoint,
    mut request: Request<Incoming>,
) -> (Route, Response<Body>) {
    if let Some(page) = page::try_serve(&endpoint.server, &request) {
        return (Route::Probe, page);
    }
    if endpoint.socket == SocketKind::Guest {
        request.extensions_mut().insert(request::GuestMarker);
    }
    let path = request.uri().path();
    let below = path.strip_prefix('/').and_then(|path| path.split_once('/'));
    if let Some((cache, "attic-cache-info")) = below {
        let server = State(endpoint.server);
        let name = Path(cache.to_owned());
        let info = routes::attic::cache_config(server, name, request.headers().clone()).await;
        return (Route::Attic, forbid_caching(info.map(Body::from_axum)));
    }
    let route = match path.strip_prefix('/') {
        Some(path) if path.starts_with("_api/") => Route::Attic,
        Some(path) if path.starts_with("_node/") => Route::Admin,
        Some(name) if name.is_empty() || RESERVED.contains(&name) => Route::Probe,
        _ => return handle_cache_request(&endpoint.server, request).await,
    };
    let request = request.map(axum::body::Body::new);
    let Ok(response) = endpoint.routes.oneshot(request).await;
    let route = response.extensions().get().copied().unwrap_or(route);
    (route, forbid_caching(response.map(Body::from_axum)))
}

/// Forbids caching. An API response depends on the caller's token, and a proxy may otherwise store it.
fn forbid_caching(mut response: Response<Body>) -> Response<Body> {
    let no_store = HeaderValue::from_static("no-store");
    response.headers_mut().insert(CACHE_CONTROL, no_store);
    response
}

async fn handle_cache_request(
    server: &Arc<HttpServer>,
    request: Request<Incoming>,
) -> (Route, Response<Body>) {
    let (head, body) = request.into_parts();
    let target = head
        .uri
        .path_and_query()
        .map_or("", |target| target.as_str());
    match head.method {
        Method::GET | Method::HEAD => read(server, target, &head).await,
        Method::PUT => {
            let outcome = match server.services.cluster.require_started().await {
                Ok(()) => upload::put(server, target, &head, body).await,
                Err(failure) => Err(failure),
            };
            (Route::Upload, outcome.unwrap_or_else(Failure::into_text))
        }
        _ => {
            let failure = Failure::new(ErrorKind::MethodNotAllowed, "only GET, HEAD and PUT");
            (Route::Other, failure.into_text())
        }
    }
}

async fn read(server: &Arc<HttpServer>, target: &str, head: &Parts) -> (Route, Response<Body>) {
    let Some(RequestTarget { cache, object }) = RequestTarget::parse(target) else {
        return (Route::Other, not_found());
    };
    let found = server.local.caches.find(cache);
    let guarded = found
        .as_ref()
        .filter(|cache| server.is_guarded(cache, &head.headers));
    let is_guarded = guarded.is_some();
    if !server.may_serve(cache, &head.headers) {
        if let Some(cache) = guarded {
            server.services.count_refused_read(&cache.name);
        }
        return (Route::Other, not_found());
    }
    let (Some(cache), Some(object)) = (found, object) else {
        return (Route::Other, not_found());
    };
    let route = match object {
        CacheObject::CacheInfo => Route::CacheInfo,
        CacheObject::NarInfo(_) => Route::Narinfo,
        CacheObject::Nar { .. } | CacheObject::AtticNar(_) => Route::Nar,
        CacheObject::Listing(_) => Route::Listing,
        CacheObject::Blob(_) | CacheObject::Pin(_) => Route::Blob,
    };
    let mut response = match object {
        CacheObject::CacheInfo => object::cache_info(&cache, head),
        CacheObject::NarInfo(hash) => narinfo::get(server, cache, hash, head).await,
        CacheObject::Nar { file, path } => nar::get(server, cache, file, path, head).await,
        CacheObject::AtticNar(hash) => attic_nar::get_by_attic_url(server, cache, hash, head).await,
        CacheObject::Listing(hash) => object::listing(server, cache, hash, head).await,
        CacheObject::Blob(key) => object::blob(server, cache, key, head).await,
        CacheObject::Pin(name) => object::pin(server, cache, name, head).await,
    };
    if is_guarded {
        headers::mark_private(response.headers_mut());
    }
    (route, response)
}
