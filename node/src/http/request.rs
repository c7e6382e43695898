//! Reads the caller, cache names and JSON bodies from requests.

use attic_store::CacheName;
use axum::extract::Request;
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use serde::de::DeserializeOwned;

use crate::api::failure::{Failure, Kind};
use crate::auth::Caller;
use crate::http::ingest::{Limits, check_announced, read_small};
use crate::http::state::Server;

/// The body of a request as JSON of at most `len_max` bytes. An empty body is an empty object.
pub(crate) async fn json_body<T: DeserializeOwned>(
    server: &Server,
    request: Request,
    len_max: u64,
) -> Result<T, Failure> {
    let (head, body) = request.into_parts();
    check_announced(&head.headers, len_max)?;
    let limits = Limits {
        len_max,
        idle: server.local.config.http.body_idle_timeout,
    };
    let body = read_small(body, limits).await?;
    let text = if body.is_empty() {
        &b"{}"[..]
    } else {
        &body[..]
    };
    serde_json::from_slice(text).map_err(Failure::bad_request)
}

pub(crate) fn parse_name(name: &str) -> Result<CacheName, Failure> {
    name.parse()
        .map_err(|error| Failure::new(Kind::NoSuchCache, error))
}

/// Authenticates a request.
pub(crate) fn caller(server: &Server, headers: &HeaderMap) -> Caller {
    let presented = headers.get(AUTHORIZATION);
    server.services.vouched(
        server
            .services
            .doorkeeper
            .authenticate(presented.map(HeaderValue::as_bytes)),
    )
}

pub(crate) const JSON_LEN_MAX: u64 = 1 << 20;
