//! Builds the responses for objects of a cache, with their headers for caching and visibility.

use bytes::Bytes;
use hyper::header::{
    CACHE_CONTROL, CONTENT_TYPE, ETAG, HeaderMap, HeaderName, HeaderValue, IF_NONE_MATCH,
};
use hyper::{Response, StatusCode};

use crate::caches::Cache;
use crate::http::body::Body;
use crate::http::condition::is_etag_listed;

pub(crate) const NAR_TYPE: HeaderValue = HeaderValue::from_static("application/x-nix-nar");

// These are constants, because `from_static` would otherwise check each byte for each response.
const VISIBILITY: HeaderName = HeaderName::from_static("x-attic-cache-visibility");
const PUBLIC: HeaderValue = HeaderValue::from_static("public");
const PUBLIC_NO_CACHE: HeaderValue = HeaderValue::from_static("public, no-cache");
const PRIVATE_NO_CACHE: HeaderValue = HeaderValue::from_static("private, no-cache");

/// Builds a response with an object of a cache. Like attic, it marks a public one with a header for caching proxies.
pub(crate) fn object_response(
    cache: &Cache,
    content_type: HeaderValue,
    body: Body,
) -> Response<Body> {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, content_type);
    if cache.settings.public {
        headers.insert(VISIBILITY, PUBLIC);
    }
    response
}

/// Takes back the marks of a public object, so that a caching proxy does not serve it to clients without a token.
pub(super) fn mark_private(headers: &mut HeaderMap) {
    headers.remove(VISIBILITY);
    headers.insert(CACHE_CONTROL, PRIVATE_NO_CACHE);
}

/// A strong entity tag.
pub(crate) fn etag(digits: &str) -> HeaderValue {
    HeaderValue::try_from(format!("\"{digits}\"")).expect("digits make a header value")
}

pub(crate) fn client_has_etag(headers: &HeaderMap, etag: &[u8]) -> bool {
    let known = headers.get(IF_NONE_MATCH);
    known.is_some_and(|known| is_etag_listed(known.as_bytes(), etag))
}

/// A response with a mutable object, or 304 if the client has it. The client must always revalidate it, which costs a
/// round trip without a body, but makes removals and pushes visible at once.
pub(crate) fn revalidated_response(
    cache: &Cache,
    content_type: HeaderValue,
    (body, etag): (Bytes, HeaderValue),
    request: &HeaderMap,
) -> Response<Body> {
    let mut response = object_response(cache, content_type, Body::full(body));
    if client_has_etag(request, etag.as_bytes()) {
        *response.status_mut() = StatusCode::NOT_MODIFIED;
        *response.body_mut() = Body::empty();
    }
    let cache_control = if cache.settings.public {
        PUBLIC_NO_CACHE
    } else {
        PRIVATE_NO_CACHE
    };
    response.headers_mut().insert(CACHE_CONTROL, cache_control);
    response.headers_mut().insert(ETAG, etag);
    response
}
