//! The errors of the API client, and how an HTTP error response from a node or a proxy becomes one.

use std::error::Error;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use attic_node_core::api::{ErrorBody, ErrorKind, ONLY_ADMIN};
use attic_node_core::sys::file::FileError;
use attic_node_core::sys::http_status;
use reqwest::StatusCode;
use reqwest::header::{CONTENT_TYPE, HeaderMap, HeaderValue, SERVER, X_CONTENT_TYPE_OPTIONS};

use super::Endpoint;

pub(super) type Result<T> = std::result::Result<T, ClientError>;
type ErrorCause = Box<dyn Error + Send + Sync>;

/// A failed request, which messages name by its method and path.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("set up HTTP")]
    Setup(#[source] reqwest::Error),
    #[error("connect to {0}")]
    Unreachable(Box<Endpoint>, ConnectFailure, #[source] ErrorCause),
    #[error("no node runs in {}", .0.display())]
    NotRunning(PathBuf),
    #[error("the node in {} is starting or stopping", .0.display())]
    NotServing(PathBuf),
    /// The node started at an unexpected address; nothing was sent there.
    #[error("the node serves at {now}, not at {before}")]
    Moved { before: SocketAddr, now: SocketAddr },
    /// Another account listens on the service's port. Nothing was sent to it.
    #[error("port {port} belongs to user {user}, not to the service")]
    PortTaken { port: u16, user: u32 },
    #[error(transparent)]
    DataFile(#[from] FileError),
    #[error("{0}: connection lost")]
    ConnectionLost(String, #[source] ErrorCause),
    #[error("{request}: no answer for {} s", limit.as_secs())]
    IdleTimeout { request: String, limit: Duration },
    #[error("{}", error.message)]
    Refused {
        status: StatusCode,
        error: ErrorBody,
        retry_after: Option<Duration>,
    },
    /// `to` is another origin, to which nothing was sent.
    #[error(
        "{endpoint} redirects to {to}, and a token goes to no other address than the one given"
    )]
    Redirected { endpoint: String, to: String },
    /// A path was banned from the cache after the push began. Opening a new push session would have lifted that ban.
    #[error("a path of this push was quarantined meanwhile")]
    Quarantined,
    /// The plan for a new push session no longer finds a path that the first plan has found.
    #[error("the cache has dropped a path that this push needs")]
    ReferenceDropped,
    /// The response is too long, or does not match this API version.
    #[error("{0}: invalid response")]
    BadResponse(String, #[source] Option<ErrorCause>),
}

/// Why no connection came about, as far as that decides the hint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectFailure {
    Certificate,
    ProxyTunnel,
    Other,
}

impl ConnectFailure {
    pub(super) fn of(error: &(dyn Error + 'static)) -> Self {
        if let Some(rustls::Error::InvalidCertificate(_)) = error.downcast_ref() {
            return Self::Certificate;
        }
        // `source` skips the error that an I/O error wraps.
        let wrapped = error.downcast_ref().and_then(std::io::Error::get_ref);
        match wrapped.map(|inner| inner as &dyn Error).or(error.source()) {
            Some(inner) => Self::of(inner),
            // hyper does not export the type of this error.
            None if error.to_string().contains("tunnel") => Self::ProxyTunnel,
            None => Self::Other,
        }
    }
}

impl ClientError {
    pub(super) fn bad_response<E: Into<ErrorCause>>(request: &str) -> impl Fn(E) -> Self {
        move |error| Self::BadResponse(request.to_owned(), Some(error.into()))
    }

    pub(crate) fn status(&self) -> Option<u16> {
        match self {
            Self::Refused { status, .. } => Some(status.as_u16()),
            _ => None,
        }
    }

    /// The node's reason, if it has refused with one that this version knows.
    pub(crate) fn kind(&self) -> Option<ErrorKind> {
        match self {
            Self::Refused { error, .. } => ErrorKind::from_name(&error.error),
            _ => None,
        }
    }

    pub(crate) fn is(&self, kind: ErrorKind) -> bool {
        self.kind() == Some(kind)
    }

    /// Whether the requested resource, or the session in its URL, does not exist.
    pub(crate) fn is_not_found(&self) -> bool {
        self.is(ErrorKind::NotFound)
    }

    /// Whether a 403 is due to the token's rights, and not to the node's rights in its cluster. Only the text tells.
    pub(crate) fn is_token_insufficient(&self) -> bool {
        let is_forbidden = self.status() == Some(403) && !self.is(ErrorKind::WrongToken);
        is_forbidden && self.to_string().contains("token")
    }

    /// Whether only the admin token allows the request.
    pub(crate) fn needs_admin(&self) -> bool {
        self.is(ErrorKind::Forbidden) && self.to_string() == ONLY_ADMIN
    }

    /// Whether the failure is transient, and leaves it unknown whether the node has executed the request.
    pub(crate) fn may_have_run(&self) -> bool {
        match self.status() {
            Some(status) => http_status::is_transient(status) && !self.is_retry_later(),
            None => matches!(self, Self::ConnectionLost(..) | Self::IdleTimeout { .. }),
        }
    }

    /// Whether the request was refused temporarily and had no effect. A 503 from a gateway does not count, since the
    /// gateway may have passed the request on.
    pub(super) fn is_retry_later(&self) -> bool {
        let Self::Refused { status, error, .. } = self else {
            return false;
        };
        *status == StatusCode::TOO_MANY_REQUESTS
            || (*status == StatusCode::SERVICE_UNAVAILABLE && error.error != FOREIGN_ERROR)
    }

    pub(super) fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Refused { retry_after, .. } => *retry_after,
            _ => None,
        }
    }
}

/// Returns the innermost error, because the outer layers of an HTTP library error do not help users.
pub(super) fn root_cause(error: &dyn Error) -> ErrorCause {
    match error.source() {
        Some(source) => root_cause(source),
        None => error.to_string().into(),
    }
}

/// Parses the node's reason for a refusal, or describes a response that did not come from a node.
pub(super) fn error_body(
    status: StatusCode,
    headers: &HeaderMap,
    request: &str,
    body: &[u8],
) -> ErrorBody {
    if let Some(line) = plain_text_reason(headers, body) {
        return ErrorBody {
            code: status.as_u16(),
            error: PLAIN_TEXT_ERROR.to_owned(),
            message: line.to_owned(),
        };
    }
    serde_json::from_slice(body).unwrap_or_else(|_| {
        let hint = match status.as_u16() {
            200..=299 => "; a login page, or another program at this address",
            401 | 403 | 407 => "; it wants a login of its own",
            413 => {
                "; let it take larger bodies (with nginx: client_max_body_size 32m), or set push.body-max of the \
                 node to its limit"
            }
            502..=504 | 520..=530 => "; it does not reach the node",
            _ => "",
        };
        let server_name = server_name(headers);
        ErrorBody {
            code: status.as_u16(),
            error: FOREIGN_ERROR.to_owned(),
            message: format!("{request}: {status}, answered by {server_name} and not by a node{hint}"),
        }
    })
}

/// Extracts the one line of text with which the node refuses requests meant for Nix, such as for a cache's files.
/// Proxies written in Go respond in the same form, but add the header `X-Content-Type-Options`.
fn plain_text_reason<'a>(headers: &HeaderMap, body: &'a [u8]) -> Option<&'a str> {
    let is_text = headers.get(CONTENT_TYPE)? == "text/plain; charset=utf-8";
    let line = str::from_utf8(body).ok()?.strip_suffix('\n')?;
    let is_line = !line.is_empty() && !line.contains(char::is_control);
    (is_text && is_line && !headers.contains_key(X_CONTENT_TYPE_OPTIONS)).then_some(line)
}

/// Whether the response is HTML, which a node never returns.
pub(super) fn is_web_page(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    kind.is_some_and(|kind| kind.to_ascii_lowercase().starts_with(b"text/html"))
}

/// The responding program's name, from the `Server` header.
fn server_name(headers: &HeaderMap) -> String {
    let server = headers.get(SERVER).and_then(|server| server.to_str().ok());
    let server = server.unwrap_or_default().trim();
    if server.is_empty() {
        "another program".to_owned()
    } else {
        server.chars().take(SERVER_NAME_LEN_MAX).collect()
    }
}

/// The name of an error that came as a line of text.
pub(super) const PLAIN_TEXT_ERROR: &str = "Plain";
/// The name of an error that did not come from a node.
const FOREIGN_ERROR: &str = "Foreign";
const SERVER_NAME_LEN_MAX: usize = 60;
