//! Client errors.

use std::error::Error;
use std::fmt::{self, Display, Formatter};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use attic_node_core::api::ErrorBody;
use attic_node_core::sys::data_dir::FileError;
use reqwest::StatusCode;
use reqwest::header::{CONTENT_TYPE, HeaderMap, HeaderValue, SERVER};

use super::Endpoint;

/// A failed request, classified by what the caller can do.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The HTTP client could not be built.
    #[error("set up HTTP")]
    Setup(#[source] reqwest::Error),
    /// The connection could not be established.
    #[error("connect to {endpoint}")]
    Unreachable {
        /// The address.
        endpoint: Endpoint,
        /// The underlying error.
        source: HttpCause,
    },
    /// The token's node is not running; nothing was sent.
    #[error("no node runs in {}", .0.display())]
    NotRunning(PathBuf),
    /// A node is starting or stopping on the data directory; nothing was sent.
    #[error("the node in {} is starting or stopping", .0.display())]
    NotServing(PathBuf),
    /// The node started at an unexpected address; nothing was sent there.
    #[error("the node serves at {now}, not at {before}")]
    Moved {
        /// The node's address when the client was created, or its configured address.
        before: SocketAddr,
        /// The current address.
        now: SocketAddr,
    },
    /// The data directory cannot be read; nothing was sent.
    #[error(transparent)]
    DataFile(#[from] FileError),
    /// The connection broke before the answer was complete.
    #[error("{what}: connection broke")]
    Broken {
        /// Method and path.
        what: String,
        /// The underlying error.
        source: HttpCause,
    },
    /// The request was idle for too long.
    #[error("{what}: no answer for {} s", limit.as_secs())]
    Silent {
        /// Method and path.
        what: String,
        /// The idle timeout.
        limit: Duration,
    },
    /// The node refused the request.
    #[error("{}", error.message)]
    Refused {
        /// Method and path.
        what: String,
        /// The status.
        status: StatusCode,
        /// The response body.
        error: ErrorBody,
        /// The delay requested by `Retry-After`.
        retry_after: Option<Duration>,
    },
    /// The response does not match this API version.
    #[error("{what}: answer not understood")]
    Unintelligible {
        /// Method and path.
        what: String,
        /// The cause; `None` if the response was too long.
        source: Option<Box<dyn Error + Send + Sync>>,
    },
}

impl ClientError {
    /// Whether the requested resource, or the session in its URL, does not exist.
    pub(crate) fn is_unknown(&self) -> bool {
        let by_name = |name: &str| matches!(name, "NoSuchSession" | "NotFound");
        matches!(self, ClientError::Refused { status, error, .. }
            if *status == StatusCode::NOT_FOUND && by_name(&error.error))
    }

    pub(crate) fn is_no_such_cache(&self) -> bool {
        matches!(self, ClientError::Refused { error, .. } if error.error == "NoSuchCache")
    }

    /// Whether creating or joining a cluster failed because the node is already in one.
    pub(crate) fn is_in_cluster(&self) -> bool {
        matches!(self, ClientError::Refused { error, .. } if error.error == "InCluster")
    }

    pub(super) fn retry_after(&self) -> Option<Duration> {
        match self {
            ClientError::Refused { retry_after, .. } => *retry_after,
            _ => None,
        }
    }
}

/// An HTTP library error that displays only its root cause; the outer layers do not help users.
#[derive(Debug)]
pub struct HttpCause(pub(super) reqwest::Error);

impl Display for HttpCause {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let mut innermost: &dyn Error = &self.0;
        while let Some(source) = innermost.source() {
            innermost = source;
        }
        Display::fmt(innermost, f)
    }
}

impl Error for HttpCause {}

/// The node's reason for a refusal, or a description of an answer that did not come from a node.
pub(super) fn error_body(
    status: StatusCode,
    headers: &HeaderMap,
    what: &str,
    body: &[u8],
) -> ErrorBody {
    serde_json::from_slice(body).unwrap_or_else(|_| {
        let remedy = match status.as_u16() {
            200..=299 => "; a login page, or another program at this address",
            401 | 403 | 407 => "; it wants a login of its own",
            413 => {
                "; let it take larger bodies (with nginx: client_max_body_size 32m), or set push.body-max of the \
                 node to what it takes"
            }
            502..=504 => "; it does not reach the node",
            _ => "",
        };
        ErrorBody {
            code: status.as_u16(),
            error: FOREIGN.to_owned(),
            message: format!(
                "{what}: {status}, answered by {} and not by a node{remedy}",
                sender(headers)
            ),
        }
    })
}

/// Whether the response is HTML, which a node never returns.
pub(super) fn is_web_page(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    kind.is_some_and(|kind| kind.to_ascii_lowercase().starts_with(b"text/html"))
}

/// The responding program's name, from the `Server` header.
fn sender(headers: &HeaderMap) -> String {
    let server = headers.get(SERVER).and_then(|server| server.to_str().ok());
    let server = server.unwrap_or_default().trim();
    match server.is_empty() {
        true => "another program".to_owned(),
        false => server.chars().take(SENDER_LEN_MAX).collect(),
    }
}

/// Name of an error that did not come from a node.
const FOREIGN: &str = "Foreign";
const SENDER_LEN_MAX: usize = 60;
