//! Renders failures as HTTP responses.

use axum::response::IntoResponse;
use hyper::header::{
    ALLOW, CACHE_CONTROL, CONNECTION, CONTENT_TYPE, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE,
};
use hyper::{Response, StatusCode};

use crate::api::failure::Failure;
use crate::api::{ErrorBody, ErrorKind};
use crate::http::body::Body;

fn status_of(kind: ErrorKind) -> StatusCode {
    StatusCode::from_u16(kind.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

impl Failure {
    /// One line of text, which is what Nix shows to its user.
    pub(crate) fn into_text(self) -> Response<Body> {
        self.log();
        let mut response = Response::new(Body::full(format!("{}\n", self.message)));
        let text = HeaderValue::from_static("text/plain; charset=utf-8");
        response.headers_mut().insert(CONTENT_TYPE, text);
        if self.kind == ErrorKind::MethodNotAllowed {
            let allowed = HeaderValue::from_static("GET, HEAD, PUT");
            response.headers_mut().insert(ALLOW, allowed);
        }
        self.add_headers(&mut response);
        response
    }

    pub(crate) fn into_json(self, name: &str) -> Response<axum::body::Body> {
        self.log();
        let body = ErrorBody {
            code: status_of(self.kind).as_u16(),
            error: name.to_owned(),
            message: self.message.clone(),
        };
        let mut response = axum::Json(body).into_response();
        self.add_headers(&mut response);
        response
    }

    fn add_headers<B>(&self, response: &mut Response<B>) {
        *response.status_mut() = status_of(self.kind);
        let (name, value) = match self.kind {
            // A stalled, unframed or misdirected request leaves the connection unfit for another one.
            ErrorKind::Timeout | ErrorKind::LengthRequired | ErrorKind::Misdirected => {
                (CONNECTION, "close")
            }
            ErrorKind::Busy => (RETRY_AFTER, "1"),
            ErrorKind::Unauthorized => (WWW_AUTHENTICATE, "Basic realm=\"attic-node\""),
            _ => return,
        };
        let value = HeaderValue::from_static(value);
        response.headers_mut().insert(name, value);
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response<axum::body::Body> {
        let name = self.kind.name();
        self.into_json(name)
    }
}

/// The single response for missing and forbidden objects. It is not cacheable: the object may be pushed at any moment.
pub(crate) fn not_found() -> Response<Body> {
    let mut response = Failure::new(ErrorKind::NotFound, "not found").into_text();
    let no_store = HeaderValue::from_static("no-store");
    response.headers_mut().insert(CACHE_CONTROL, no_store);
    response
}

/// Nix would remember a 404. After a 503 it repeats its request, and may then reach this node's next process.
pub(super) fn node_stops() -> Response<Body> {
    Failure::new(ErrorKind::Busy, "the node is stopping").into_text()
}

#[cfg(test)]
mod tests {
    use crate::sys::file::FileError;

    use std::io;
    use std::sync::Arc;

    use attic_store::StoreError;

    use super::*;
    use crate::caches::CacheError;
    use crate::caches::publish_error::PublishError;
    use crate::cluster::replica::change_error::LogChangeError;

    #[test]
    fn causes_stay_out_of_responses() {
        let source = std::io::Error::other("/secret/path");
        let error = StoreError::Io {
            action: "read",
            path: "/secret/pack".into(),
            source,
        };
        let response = Failure::from(error).into_text();
        assert_eq!(response.status(), 500);
        let full = StoreError::NoSpace {
            what: "/secret/pack".into(),
            cap: None,
            source: None,
        };
        let failure = Failure::from(full);
        assert!(!failure.message.contains("secret"));
        assert_eq!(failure.into_text().status(), 507);
    }

    /// `cache create` and `key rotate` must not report a full disk as an internal error.
    #[test]
    fn a_full_disk_is_507_for_any_file() {
        let file = |kind: io::ErrorKind| FileError::new("write", "/secret".as_ref(), kind.into());
        let full = io::ErrorKind::StorageFull;
        let quota = io::ErrorKind::QuotaExceeded;
        let rows: [(Failure, u16); 7] = [
            (CacheError::File(file(full)).into(), 507),
            (CacheError::File(file(quota)).into(), 507),
            (CacheError::File(file(io::ErrorKind::Other)).into(), 500),
            (LogChangeError::Outbox(full.into()).into(), 507),
            (PublishError::Outbox(Arc::new(full.into())).into(), 507),
            (LogChangeError::File(file(full).into()).into(), 507),
            (LogChangeError::Cache(file(full).into()).into(), 507),
        ];
        for (failure, status) in rows {
            assert!(!failure.message.contains("secret"));
            assert_eq!(failure.into_text().status(), status);
        }
    }

    #[test]
    fn a_401_has_a_www_authenticate_header() {
        let response = Failure::new(ErrorKind::Unauthorized, "x").into_text();
        assert_eq!(
            response.headers()[WWW_AUTHENTICATE],
            "Basic realm=\"attic-node\""
        );
    }
}
