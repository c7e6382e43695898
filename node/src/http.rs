//! The node's HTTP server.
//!
//! A request passes the connection limits ([`serve`], [`connection`]), then the host check
//! ([`host`]). Its path then selects either a route (`/`, `/_node/`, `/healthz` …) or a cache
//! object for Nix.
//!
//! Invariants that Nix depends on:
//!
//! - Object reads return 200, 206, 304, 416 or else 404, because any other status can abort a
//!   build. Store errors are logged and return 404.
//! - Authorization precedes any lookup. An unauthorized read of a private cache gets the same bytes
//!   as a read of a nonexistent cache.
//! - A refused write gets a one-line reason.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::Router;
use hyper::body::Incoming;
use hyper::header::{CONNECTION, HOST, HeaderValue, TRANSFER_ENCODING};
use hyper::service::Service;
use hyper::{Method, Request, Response, Version};
use tokio_rustls::TlsAcceptor;
use tower::ServiceExt;
use tracing::field::Empty;
use tracing::{Instrument, Span, debug_span};

use crate::api::failure::{Failure, Kind};
use crate::auth::Caller;
use crate::caches::RESERVED;
use crate::http::body::Body;
use crate::http::connection::{Activity, Busy};
use crate::http::error::not_found;
use crate::http::request::caller;
use crate::http::state::Server;
use crate::http::target::{Object, Target};
use crate::metrics::Route;
use crate::sys::log::TRACED;

pub(crate) mod admin;
pub(crate) mod attic;
pub(crate) mod blob;
pub(crate) mod body;
pub(crate) mod bucket;
pub(crate) mod cluster;
pub(crate) mod condition;
pub(crate) mod connection;
pub(crate) mod error;
pub(crate) mod headers;
pub(crate) mod host;
pub(crate) mod ingest;
mod insight;
pub(crate) mod linger;
pub(crate) mod nar;
pub(crate) mod narinfo;
pub(crate) mod object;
mod page;
pub(crate) mod probe;
pub(crate) mod promised;
pub(crate) mod push;
pub(crate) mod recompress;
pub(crate) mod refused;
pub(crate) mod request;
pub(crate) mod serve;
mod sharing;
pub(crate) mod state;
pub(crate) mod target;
pub(crate) mod tls;
pub(crate) mod tokens;
pub(crate) mod upload;

/// The request handler behind a listener. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Endpoint {
    pub(crate) server: Arc<Server>,
    /// Everything that is not an object of a cache.
    routes: Router,
    socket: Socket,
    pub(crate) tls: Option<TlsAcceptor>,
}

/// The transport of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Socket {
    /// TCP, which a web page can reach through a browser.
    Tcp,
    /// A unix socket, which browsers cannot reach, so `Host` is ignored.
    Unix,
}

impl Endpoint {
    pub(crate) fn new(server: &Arc<Server>, socket: Socket) -> Endpoint {
        let routes = probe::routes()
            .nest("/_node/v1", admin::routes(server))
            .nest("/_api/v1", attic::routes());
        let routes = routes.with_state(Arc::clone(server));
        Endpoint {
            server: Arc::clone(server),
            routes,
            socket,
            tls: None,
        }
    }

    pub(crate) fn with_tls(self, tls: TlsAcceptor) -> Endpoint {
        Endpoint {
            tls: Some(tls),
            ..self
        }
    }
}

/// Answers the requests of one connection.
pub(crate) struct ConnectionService {
    endpoint: Endpoint,
    activity: Arc<Activity>,
}

impl ConnectionService {
    pub(crate) fn new(endpoint: Endpoint, activity: &Arc<Activity>) -> ConnectionService {
        ConnectionService {
            endpoint,
            activity: Arc::clone(activity),
        }
    }
}

impl Service<Request<Incoming>> for ConnectionService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Answer;

    fn call(&self, request: Request<Incoming>) -> Answer {
        let busy = self.activity.begin();
        match narinfo::remembered(&self.endpoint.server, &request, self.endpoint.socket) {
            Some(response) => Answer::Now(ready(Ok(held(response, busy)))),
            None => {
                let (endpoint, activity) = (self.endpoint.clone(), Arc::clone(&self.activity));
                let answer = async move {
                    let has_body = ingest::has_body(request.headers());
                    let response = answer(endpoint, request).await;
                    if has_body && !response.status().is_success() {
                        activity.refuse();
                    }
                    held(response, busy)
                };
                Answer::Later(Box::pin(answer))
            }
        }
    }
}

/// A ready or pending response. Dropping it abandons the request.
pub(crate) enum Answer {
    Now(Ready<Result<Response<Body>, Infallible>>),
    Later(Pin<Box<dyn Future<Output = Response<Body>> + Send>>),
}

impl Future for Answer {
    type Output = Result<Response<Body>, Infallible>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        match &mut *self {
            Answer::Now(answer) => Pin::new(answer).poll(cx),
            Answer::Later(answer) => answer.as_mut().poll(cx).map(Ok),
        }
    }
}

fn held(response: Response<Body>, busy: Busy) -> Response<Body> {
    response.map(|body| body.held(busy))
}

/// Answers a request and counts the answer.
async fn answer(endpoint: Endpoint, request: Request<Incoming>) -> Response<Body> {
    let span = debug_span!(
        target: TRACED,
        "request",
        http.route = Empty,
        otel.kind = "server",
        http.request.method = request.method().as_str(),
        http.response.status_code = Empty,
    );
    answer_in(&span, endpoint, request)
        .instrument(span.clone())
        .await
}

async fn answer_in(span: &Span, endpoint: Endpoint, request: Request<Incoming>) -> Response<Body> {
    let server = Arc::clone(&endpoint.server);
    let chunked = request.headers().contains_key(TRANSFER_ENCODING);
    let (route, mut response) = match check_request(&server, endpoint.socket, &request) {
        Ok(()) => dispatch(endpoint, request).await,
        Err(failure) => (Route::Other, failure.into_text()),
    };
    if chunked {
        // hyper drops a `Content-Length` on a chunked request, but a proxy may have framed the body
        // by it.
        response
            .headers_mut()
            .insert(CONNECTION, HeaderValue::from_static("close"));
    }
    let status = response.status().as_u16();
    server.local.metrics.answered(route, status);
    span.record("http.route", route.name());
    span.record("http.response.status_code", status);
    response
}

/// Refuses requests with an ambiguous or disallowed host.
pub(crate) fn check_request<B>(
    server: &Server,
    socket: Socket,
    request: &Request<B>,
) -> Result<(), Failure> {
    if socket == Socket::Unix {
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
        return Err(Failure::new(Kind::Misdirected, message));
    }
    Ok(())
}

async fn dispatch(endpoint: Endpoint, mut request: Request<Incoming>) -> (Route, Response<Body>) {
    if let Some(page) = page::answer(&endpoint.server.local.caches, &request) {
        return (Route::Probe, page);
    }
    if endpoint.tls.is_some() {
        // Handlers read the scheme in one place, whether a proxy or this node ended TLS.
        request
            .headers_mut()
            .insert("x-forwarded-proto", HeaderValue::from_static("https"));
    }
    let path = request.uri().path();
    let below = path.strip_prefix('/').and_then(|path| path.split_once('/'));
    if let Some((cache, "attic-cache-info")) = below {
        let info = attic::cache_info(&endpoint.server, cache, request.headers());
        return (Route::Attic, info);
    }
    let routed = if path.starts_with("/_api/") {
        Some(Route::Attic)
    } else if path.starts_with("/_node/") {
        Some(if path.starts_with("/_node/v1/push") {
            Route::Push
        } else {
            Route::Admin
        })
    } else {
        let name = path.strip_prefix('/');
        let is_probe = name.is_some_and(|name| name.is_empty() || RESERVED.contains(&name));
        is_probe.then_some(Route::Probe)
    };
    match routed {
        Some(route) => {
            let Ok(response) = endpoint
                .routes
                .oneshot(request.map(axum::body::Body::new))
                .await;
            (route, response.map(Body::routed))
        }
        None => cache_request(&endpoint.server, request).await,
    }
}

/// A request for an object of a cache.
async fn cache_request(
    server: &Arc<Server>,
    request: Request<Incoming>,
) -> (Route, Response<Body>) {
    match *request.method() {
        Method::GET | Method::HEAD => read(server, request).await,
        Method::PUT => (Route::Upload, write(server, request).await),
        _ => {
            let failure = Failure::new(Kind::MethodNotAllowed, "only GET, HEAD and PUT");
            (Route::Other, failure.into_text())
        }
    }
}

async fn read(server: &Arc<Server>, request: Request<Incoming>) -> (Route, Response<Body>) {
    let head = request.into_parts().0;
    let target = head
        .uri
        .path_and_query()
        .map_or("", |target| target.as_str());
    let Some(Target { cache, object }) = Target::parse(target) else {
        return (Route::Other, not_found());
    };
    let found = server.local.caches.find(cache);
    // Public caches need no authentication. A missing cache is treated like a private one.
    let may_read = { found.as_ref() }.is_some_and(|cache| cache.settings.public)
        || server
            .services
            .rights(&caller(server, &head.headers), cache)
            .pull;
    let cache = found.filter(|_| may_read);
    let (Some(cache), Some(object)) = (cache, object) else {
        return (Route::Other, not_found());
    };
    match object {
        Object::CacheInfo => (Route::CacheInfo, object::cache_info(&cache, &head)),
        Object::NarInfo(hash) => (
            Route::Narinfo,
            narinfo::get(server, cache, hash, &head).await,
        ),
        Object::Nar { file, path } => {
            let wanted = nar::Wanted { file, path };
            (Route::Nar, nar::get(server, cache, wanted, &head).await)
        }
        Object::NarOf(hash) => (
            Route::Nar,
            promised::get_of_attic(server, cache, hash, &head).await,
        ),
        Object::Listing(hash) => (
            Route::Listing,
            object::listing(server, cache, hash, &head).await,
        ),
        Object::Blob(key) => (Route::Blob, object::blob(server, cache, key, &head).await),
    }
}

async fn write(server: &Arc<Server>, request: Request<Incoming>) -> Response<Body> {
    let caller = caller(server, request.headers());
    let cache = Target::parse(request.uri().path()).map_or("", |target| target.cache);
    let admission = match &caller {
        Caller::Holder(_) if server.services.rights(&caller, cache).push => Ok(()),
        caller => server.services.admitted(caller),
    };
    let outcome = match admission {
        Ok(()) => upload::put(server, request).await,
        Err(failure) => Err(failure),
    };
    outcome.unwrap_or_else(Failure::into_text)
}
