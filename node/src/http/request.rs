//! Reads the caller, cache names and JSON bodies from requests, and has the results that handlers share.

use std::sync::Arc;

use attic_store::CacheName;
use axum::Json;
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use serde::de::DeserializeOwned;

use crate::api::ErrorKind;
use crate::api::caveats::{Caveat, WithCaveats};
use crate::api::failure::Failure;
use crate::api::rights::Rights;
use crate::auth::Caller;
use crate::caches::Cache;
use crate::http::client::is_exposed;
use crate::http::state::HttpServer;
use crate::service::caches::manage::find_cache;

/// The server, as a route's handler receives it.
pub(super) type AppState = State<Arc<HttpServer>>;
pub(super) type ApiResult<T> = Result<Json<T>, Failure>;
pub(super) type CreatedResult<T> = Result<(StatusCode, Json<T>), Failure>;

impl HttpServer {
    pub(super) async fn read_bytes(
        &self,
        request: Request,
        len_max: u64,
    ) -> Result<Bytes, Failure> {
        let (head, body) = request.into_parts();
        self.limit_body(&head, body, len_max)?.read().await
    }

    pub(super) async fn read_json<T: DeserializeOwned>(
        &self,
        request: Request,
    ) -> Result<T, Failure> {
        self.read_json_within(request, JSON_LEN_MAX).await
    }

    /// Parses a JSON body of at most `len_max` bytes. An empty body counts as `{}`.
    pub(super) async fn read_json_within<T: DeserializeOwned>(
        &self,
        request: Request,
        len_max: u64,
    ) -> Result<T, Failure> {
        let body = self.read_bytes(request, len_max).await?;
        let text: &[u8] = if body.is_empty() { b"{}" } else { &body };
        serde_json::from_slice(text).map_err(Failure::bad_request)
    }

    pub(super) fn cache(&self, name: &str) -> Result<Arc<Cache>, Failure> {
        find_cache(&self.services, &parse_name(name)?)
    }

    /// Whether a request may get a cache's objects and settings. Unlike `Services::may_read`, this needs a token for a
    /// public cache that [is guarded](Self::is_guarded). A missing cache is treated like a private one.
    pub(super) fn may_serve(&self, name: &str, headers: &HeaderMap) -> bool {
        self.is_open(name, headers) || self.rights(headers, name).pull
    }

    /// Whether a request may read a cache without a token.
    pub(super) fn is_open(&self, name: &str, headers: &HeaderMap) -> bool {
        let cache = self.local.caches.find(name);
        cache.is_some_and(|cache| cache.settings.public && !self.is_guarded(&cache, headers))
    }

    /// Whether a request needs a token although the cache is public.
    pub(super) fn is_guarded(&self, cache: &Cache, headers: &HeaderMap) -> bool {
        is_exposed(headers) && self.services.is_closed_to_outside(cache)
    }

    /// Whether a request is from a [visitor](crate::api::route).
    pub(super) fn is_visitor(&self, caller: &Caller, headers: &HeaderMap) -> bool {
        self.services.public_url.is_some()
            && is_exposed(headers)
            && !self.services.has_valid_token(caller)
    }

    /// Returns the rights that a request's token has on a cache.
    pub(super) fn rights(&self, headers: &HeaderMap, cache: &str) -> Rights {
        self.services.rights(&authenticate(self, headers), cache)
    }
}

pub(crate) fn parse_name(name: &str) -> Result<CacheName, Failure> {
    name.parse()
        .map_err(|error| Failure::new(ErrorKind::NoSuchCache, error))
}

/// The response to a change that has no result: 204, or 200 if there are caveats.
pub(super) fn caveats_only(caveats: Vec<Caveat>) -> Response {
    if caveats.is_empty() {
        return StatusCode::NO_CONTENT.into_response();
    }
    Json(WithCaveats { reply: (), caveats }).into_response()
}

/// Identifies the caller by the `Authorization` header. A token that a node outside the cluster has issued is invalid.
pub(crate) fn authenticate(server: &HttpServer, headers: &HeaderMap) -> Caller {
    let presented = headers.get(AUTHORIZATION).map(HeaderValue::as_bytes);
    let caller = server.services.authenticator.authenticate(presented);
    server.services.reject_foreign_issuer(caller)
}

const JSON_LEN_MAX: u64 = 1 << 20;

/// Marks a request that came over the socket for [guests](crate::api::route).
#[derive(Clone, Copy)]
pub(super) struct GuestMarker;

/// Marks a request that a visitor could not have made look like a local one: it is [marked](super::client::is_marked),
/// or has come over the node's own TLS.
#[derive(Clone, Copy)]
pub(super) struct ProxyMarker;

pub(super) fn has_proxy_marker<B>(request: &Request<B>) -> bool {
    request.extensions().get::<ProxyMarker>().is_some()
}
