//! Reads the caller, cache names and JSON bodies from requests.

use std::sync::Arc;

use attic_store::CacheName;
use axum::Json;
use axum::extract::{Request, State};
use bytes::Bytes;
use hyper::StatusCode;
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use serde::de::DeserializeOwned;

use crate::api::ErrorKind;
use crate::api::failure::Failure;
use crate::api::rights::Rights;
use crate::auth::Caller;
use crate::caches::Cache;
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

    pub(super) fn is_public(&self, name: &str) -> bool {
        let cache = self.local.caches.find(name);
        cache.is_some_and(|cache| cache.settings.public)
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

/// Identifies the caller by the `Authorization` header. A token that a node outside the cluster has issued is invalid.
pub(crate) fn authenticate(server: &HttpServer, headers: &HeaderMap) -> Caller {
    let presented = headers.get(AUTHORIZATION).map(HeaderValue::as_bytes);
    let caller = server.services.authenticator.authenticate(presented);
    server.services.reject_foreign_issuer(caller)
}

const JSON_LEN_MAX: u64 = 1 << 20;

/// Marks a request that came over the socket for *guests*: the users of this machine, who need no token.
#[derive(Clone, Copy)]
pub(super) struct GuestMarker;
