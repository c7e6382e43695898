//! Why a download failed, and whether it is worth another attempt.

use std::time::{Duration, SystemTime};
use std::{fmt, io};

use attic_store::http_client::HttpError;
use httpdate::parse_http_date;
use hyper::body::Incoming;
use hyper::header::{HeaderValue, RETRY_AFTER};
use hyper::{Response, StatusCode};
use thiserror::Error;

use crate::sys::http_status;

#[derive(Debug, Error)]
pub(crate) enum FetchError {
    #[error("no answer for {0:.1?}")]
    Timeout(Duration),
    #[error(transparent)]
    Send(#[from] HttpError),
    #[error("the answer broke off")]
    Broken(#[source] hyper::Error),
    #[error("answered {status}{}", elsewhere.as_ref().map(RedirectedOrigin::to_string).unwrap_or_default())]
    Status {
        status: StatusCode,
        elsewhere: Option<RedirectedOrigin>,
        retry_after: Option<Duration>,
    },
    #[error("the answer is longer than {0} bytes")]
    TooLong(u64),
    #[error("the answer has a content encoding that is not read here")]
    Encoded,
    #[error("the answer does not match its declared encoding")]
    Damaged(#[source] io::Error),
    #[error("redirected too often or to an invalid location")]
    Redirect,
    #[error("{0} cannot be requested")]
    Url(Box<str>),
    #[error("cannot sign in: {0}")]
    Login(String),
    /// The file changed before the download was resumed.
    #[error("it changed while it was read")]
    Changed,
}

/// Another origin that a request was redirected to, and that therefore did not get the credentials.
#[derive(Clone, Debug)]
pub(crate) struct RedirectedOrigin(pub(super) String);

impl fmt::Display for RedirectedOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let origin = &self.0;
        write!(
            f,
            " after a redirect to {origin}, which gets no login: if it needs one, name that address instead"
        )
    }
}

impl FetchError {
    pub(crate) fn kind(&self) -> FetchFailureKind {
        match self {
            Self::Timeout(waited) | Self::Send(HttpError::ResponseTimeout(waited)) => {
                FetchFailureKind::Timeout(*waited)
            }
            Self::Send(HttpError::ConnectTimeout(_)) => FetchFailureKind::Timeout(Duration::ZERO),
            Self::Send(_) | Self::Broken(_) => FetchFailureKind::Disconnected,
            Self::Status { retry_after, .. } if self.is_overload() => {
                FetchFailureKind::Overloaded {
                    retry_after: retry_after.unwrap_or_default(),
                }
            }
            _ => FetchFailureKind::Permanent,
        }
    }

    /// The error for a response that does not carry the file.
    pub(super) fn from_response(response: &Response<Incoming>) -> Self {
        let header = response.headers().get(RETRY_AFTER);
        Self::Status {
            status: response.status(),
            elsewhere: response.extensions().get().cloned(),
            retry_after: header.and_then(|value| retry_after(value, SystemTime::now())),
        }
    }

    pub(crate) fn status(&self) -> Option<u16> {
        match self {
            Self::Status { status, .. } => Some(status.as_u16()),
            _ => None,
        }
    }

    /// Whether the file does not exist. Object stores return 403 for missing objects, and Nix treats it as a miss.
    pub(crate) fn is_not_found(&self) -> bool {
        matches!(self.status(), Some(403 | 404 | 410))
    }

    /// Whether the URL or the credentials are wrong.
    pub(crate) fn is_refusal(&self) -> bool {
        matches!(self, Self::Login(_)) || matches!(self.status(), Some(401 | 403 | 404))
    }

    /// Whether a retry may succeed.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Self::Timeout(_) | Self::Send(_)) || self.is_overload()
    }

    /// Whether the server is reachable, but failed this request in a way after which Nix would try again.
    pub(crate) fn is_overload(&self) -> bool {
        match self.status() {
            Some(status) => http_status::is_transient(status),
            None => matches!(self, Self::Send(HttpError::Request(_)) | Self::Broken(_)),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FetchFailureKind {
    /// The server has been silent for at least this long.
    Timeout(Duration),
    /// No connection could be made, or it broke.
    Disconnected,
    /// The server has responded with a status after which Nix would try again.
    Overloaded { retry_after: Duration },
    /// The server has responded, and would respond alike to a retry.
    Permanent,
}

/// Parses a `Retry-After`, which is a number of seconds or a date.
fn retry_after(value: &HeaderValue, now: SystemTime) -> Option<Duration> {
    let text = value.to_str().ok()?.trim();
    match text.parse() {
        Ok(seconds) => Some(Duration::from_secs(seconds)),
        Err(_) => parse_http_date(text).ok()?.duration_since(now).ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(10);
        for (text, seconds) in [
            ("3", Some(3)),
            ("Thu, 01 Jan 1970 00:00:12 GMT", Some(2)),
            ("Thu, 01 Jan 1970 00:00:09 GMT", None),
            ("soon", None),
        ] {
            let pause = retry_after(&HeaderValue::from_static(text), now);
            assert_eq!(pause, seconds.map(Duration::from_secs), "{text}");
        }
    }
}
