//! Keeps secrets from following a redirect to another origin.
//!
//! reqwest drops the `Authorization` header for only one hop, and resends a body to any origin.

use reqwest::header::LOCATION;
use reqwest::redirect::Policy;
use reqwest::{Response, Url};

/// Follows redirects within the origin of the request, and returns any other as the response.
pub(crate) fn within_origin() -> Policy {
    Policy::custom(|attempt| {
        let first = attempt.previous().first();
        if first.is_none_or(|first| first.origin() != attempt.url().origin()) {
            attempt.stop()
        } else {
            Policy::default().redirect(attempt)
        }
    })
}

/// The target, if the response redirects to another origin.
pub(crate) fn cross_origin_target(response: &Response) -> Option<Url> {
    if !response.status().is_redirection() {
        return None;
    }
    let location = response.headers().get(LOCATION)?.to_str().ok()?;
    let target = response.url().join(location).ok()?;
    (target.origin() != response.url().origin()).then_some(target)
}

/// Derives the node's address from the `target` to which a request for `route` was redirected, for an error message.
/// The query is left out, since it may contain a secret.
pub(crate) fn endpoint_of(target: &Url, route: &str) -> String {
    let route = route.split('?').next().unwrap_or(route);
    let path = target.path().trim_suffix(route);
    format!("{}{path}", target.origin().ascii_serialization())
}

/// The most redirects to follow, which is also reqwest's limit.
pub(super) const HOPS_MAX: usize = 10;
