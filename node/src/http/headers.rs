//! Response headers for caching and visibility.

use hyper::header::{HeaderMap, HeaderName, HeaderValue, IF_NONE_MATCH};

use crate::caches::Cache;
use crate::http::condition::none_match;

static VISIBILITY: HeaderName = HeaderName::from_static("x-attic-cache-visibility");

/// Marks a response from a public cache for proxies, as attic does.
pub(crate) fn show_visibility(headers: &mut HeaderMap, cache: &Cache) {
    if cache.settings.public {
        headers.insert(&VISIBILITY, HeaderValue::from_static("public"));
    }
}

/// Whether `If-None-Match` matches `etag`.
pub(crate) fn is_known(headers: &HeaderMap, etag: &[u8]) -> bool {
    headers
        .get(IF_NONE_MATCH)
        .is_some_and(|known| none_match(known.as_bytes(), etag))
}

/// `Cache-Control` for mutable objects. Always revalidating costs a round trip without a body, but
/// makes removals and pushes visible at once.
pub(crate) fn revalidated(cache: &Cache) -> HeaderValue {
    HeaderValue::from_static(match cache.settings.public {
        true => "public, no-cache",
        false => "private, no-cache",
    })
}

/// `Cache-Control` for immutable objects.
pub(crate) fn immutable(cache: &Cache) -> HeaderValue {
    HeaderValue::from_static(match cache.settings.public {
        true => "public, max-age=31536000, immutable",
        false => "private, max-age=31536000, immutable",
    })
}
