//! HTTP client for upstreams, with limits on time, size and redirects.

use std::io;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::header::{
    CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, ETAG, HeaderValue, IF_RANGE, LOCATION, RANGE,
    USER_AGENT,
};
use hyper::{Request, Response, StatusCode};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client as Pool;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use thiserror::Error;
use tokio::time::timeout;
use url::Url;

use crate::sys::decode::{Encoding, SmallError, decode_small};
use crate::sys::log::io_causes;

/// Requests to one upstream. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    pool: Connections,
    silence_max: Duration,
}

#[derive(Clone, Debug)]
enum Connections {
    Tls(Pool<HttpsConnector<HttpConnector>, Empty<Bytes>>),
    /// Fallback if the system has no root certificates.
    Plain(Pool<HttpConnector, Empty<Bytes>>),
}

type Fetched<T> = Result<T, FetchError>;

/// Why a request failed.
#[derive(Debug, Error)]
pub(crate) enum FetchError {
    #[error("no answer for {0:?}")]
    Silent(Duration),
    #[error("connect")]
    Connect(#[source] hyper_util::client::legacy::Error),
    #[error("request")]
    Request(#[source] hyper_util::client::legacy::Error),
    #[error("the answer broke off")]
    Broken(#[source] hyper::Error),
    #[error("answered {0}")]
    Status(StatusCode),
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
    /// The file changed before the download was resumed.
    #[error("it changed while it was read")]
    Changed,
}

impl FetchError {
    /// Classifies the error for the circuit breaker.
    pub(crate) fn trouble(&self) -> Trouble {
        let is_timeout = |kind| kind == io::ErrorKind::TimedOut;
        match self {
            FetchError::Silent(_) => Trouble::Silent,
            FetchError::Connect(error) if io_causes(error).any(is_timeout) => Trouble::Silent,
            _ => Trouble::Broken,
        }
    }

    /// Whether the file does not exist.
    pub(crate) fn is_absence(&self) -> bool {
        matches!(self, FetchError::Status(status) if is_absent(*status))
    }

    /// Whether a retry may succeed.
    pub(crate) fn is_passing(&self) -> bool {
        match self {
            Self::Silent(_) | Self::Connect(_) | Self::Request(_) | Self::Broken(_) => true,
            Self::Status(status) => status.is_server_error(),
            _ => false,
        }
    }
}

/// Object stores return 403 for missing objects, and Nix treats it as a miss.
fn is_absent(status: StatusCode) -> bool {
    matches!(status.as_u16(), 403 | 404 | 410)
}

/// State for resuming a download.
#[derive(Clone, Debug, Default)]
pub(crate) struct Resume {
    /// Bytes already received.
    pub(crate) at: u64,
    /// Strong tag of the file.
    pub(crate) etag: Option<HeaderValue>,
    /// Total length, if known.
    pub(crate) len: Option<u64>,
}

/// A body that can be read from [`Opened::at`] on.
pub(crate) struct Opened {
    pub(crate) body: Incoming,
    /// File offset at which the body begins.
    pub(crate) at: u64,
    pub(crate) etag: Option<HeaderValue>,
    /// Total file length, if known.
    pub(crate) len: Option<u64>,
}

impl Client {
    /// A client with the given connect and read timeouts.
    ///
    /// Reads the certificates of the machine, so it may block.
    pub(crate) fn new(connect_timeout: Duration, silence_max: Duration) -> Client {
        let mut http = HttpConnector::new();
        http.enforce_http(false);
        http.set_nodelay(true);
        http.set_connect_timeout(Some(connect_timeout));
        let mut pool = Pool::builder(TokioExecutor::new());
        pool.pool_timer(TokioTimer::new())
            .pool_idle_timeout(POOL_IDLE)
            .pool_max_idle_per_host(POOL_MAX);
        let pool = match HttpsConnectorBuilder::new().with_native_roots() {
            Ok(builder) => {
                let connector = builder.https_or_http().enable_http1().wrap_connector(http);
                Connections::Tls(pool.build(connector))
            }
            Err(error) => {
                tracing::warn!(%error, "upstreams can be reached by http alone");
                http.enforce_http(true);
                Connections::Plain(pool.build(http))
            }
        };
        Client { pool, silence_max }
    }

    /// A small file; `None` if it is not there. Dropping the future abandons the request.
    pub(crate) async fn small(&self, url: &Url, len_max: usize) -> Fetched<Option<Bytes>> {
        let response = self.get(url, &Resume::default()).await?;
        match response.status() {
            StatusCode::OK => {}
            status if is_absent(status) => return Ok(None),
            status => return Err(FetchError::Status(status)),
        }
        // Nix may store these files encoded, and servers send that encoding regardless of the
        // request.
        let encoding = encoding(&response).ok_or(FetchError::Encoded)?;
        let (mut body, mut whole) = (response.into_body(), BytesMut::new());
        while let Some(piece) = self.next_piece(&mut body).await? {
            if whole.len() + piece.len() > len_max {
                return Err(FetchError::TooLong(len_max as u64));
            }
            whole.extend_from_slice(&piece);
        }
        let decoded = decode_small(encoding, whole.freeze(), len_max as u64).await;
        decoded.map(Some).map_err(|error| match error {
            SmallError::Damaged(error) => FetchError::Damaged(error),
            SmallError::TooLong => FetchError::TooLong(len_max as u64),
        })
    }

    /// Starts or resumes a download.
    pub(crate) async fn open(&self, url: &Url, resume: &Resume) -> Fetched<Opened> {
        let response = self.get(url, resume).await?;
        // Length and ranges of a content-encoded file would not match.
        if encoding(&response) != Some(Encoding::Identity) {
            return Err(FetchError::Encoded);
        }
        let header = |name| response.headers().get(name);
        let number = |value: &HeaderValue| value.to_str().ok()?.parse().ok();
        let etag = header(ETAG).filter(|tag| !tag.as_bytes().starts_with(b"W/"));
        let etag = etag.cloned();
        let (at, len) = match response.status() {
            StatusCode::OK => (0, header(CONTENT_LENGTH).and_then(number)),
            StatusCode::PARTIAL_CONTENT if resume.at > 0 => {
                let range = header(CONTENT_RANGE).and_then(content_range);
                range.ok_or(FetchError::Changed)?
            }
            status => return Err(FetchError::Status(status)),
        };
        let differs = |was: Option<u64>| was.zip(len).is_some_and(|(was, is)| was != is);
        let retagged = resume.etag.is_some() && etag != resume.etag;
        if resume.at > 0 && (at > resume.at || differs(resume.len) || retagged) {
            return Err(FetchError::Changed);
        }
        let body = response.into_body();
        Ok(Opened {
            body,
            at,
            etag,
            len,
        })
    }

    /// The next bytes of a body, never empty; `None` at its end.
    pub(crate) async fn next_piece(&self, body: &mut Incoming) -> Fetched<Option<Bytes>> {
        loop {
            let frame = timeout(self.silence_max, body.frame()).await;
            let frame = frame.map_err(|_| FetchError::Silent(self.silence_max))?;
            let Some(frame) = frame else { return Ok(None) };
            let data = frame.map_err(FetchError::Broken)?.into_data();
            if let Some(data) = data.ok().filter(|data| !data.is_empty()) {
                return Ok(Some(data));
            }
        }
    }

    /// The head of the answer, after redirects.
    async fn get(&self, url: &Url, resume: &Resume) -> Fetched<Response<Incoming>> {
        let mut url = url.clone();
        for _ in 0..=REDIRECTS_MAX {
            let response = self.send(request(&url, resume)?).await?;
            if !response.status().is_redirection() || response.status() == StatusCode::NOT_MODIFIED
            {
                return Ok(response);
            }
            let location = response.headers().get(LOCATION);
            let location = location.and_then(|location| location.to_str().ok());
            let next = location.and_then(|location| url.join(location).ok());
            url = next.ok_or(FetchError::Redirect)?;
        }
        Err(FetchError::Redirect)
    }

    async fn send(&self, request: Request<Empty<Bytes>>) -> Fetched<Response<Incoming>> {
        let answer = match &self.pool {
            Connections::Tls(pool) => pool.request(request),
            Connections::Plain(pool) => pool.request(request),
        };
        let answer = timeout(self.silence_max, answer).await;
        let answer = answer.map_err(|_| FetchError::Silent(self.silence_max))?;
        answer.map_err(|error| match error.is_connect() {
            true => FetchError::Connect(error),
            false => FetchError::Request(error),
        })
    }
}

fn request(url: &Url, resume: &Resume) -> Fetched<Request<Empty<Bytes>>> {
    let refused = || FetchError::Url(url.to_string().into());
    if !matches!(url.scheme(), "http" | "https") {
        return Err(refused());
    }
    let mut request = Request::get(url.as_str()).header(USER_AGENT, AGENT);
    if resume.at > 0 {
        request = request.header(RANGE, format!("bytes={}-", resume.at));
        if let Some(etag) = &resume.etag {
            request = request.header(IF_RANGE, etag);
        }
    }
    request.body(Empty::new()).map_err(|_| refused())
}

/// `None` for an unsupported encoding.
fn encoding(response: &Response<Incoming>) -> Option<Encoding> {
    match response.headers().get(CONTENT_ENCODING) {
        Some(name) => Encoding::of_content(name.to_str().ok()?),
        None => Some(Encoding::Identity),
    }
}

/// Parses `bytes 5-9/10` into the start offset and the total length, if given.
fn content_range(value: &HeaderValue) -> Option<(u64, Option<u64>)> {
    let range = value.to_str().ok()?.strip_prefix("bytes ")?;
    let (range, len) = range.split_once('/')?;
    let (begin, _) = range.split_once('-')?;
    Some((begin.parse().ok()?, len.parse().ok()))
}

/// How a request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trouble {
    /// The request timed out.
    Silent,
    /// The request failed immediately.
    Broken,
}

const AGENT: &str = concat!("attic-node/", env!("CARGO_PKG_VERSION"));
const REDIRECTS_MAX: usize = 5;
/// Idle connections kept to an upstream, and for how long.
const POOL_MAX: usize = 32;
const POOL_IDLE: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_ranges() {
        let rows = [
            ("bytes 5-9/10", Some((5, Some(10)))),
            ("bytes 5-9/*", Some((5, None))),
            ("bytes */10", None),
            ("5-9/10", None),
            ("bytes x-9/10", None),
            ("bytes 5-9", None),
        ];
        for (text, wanted) in rows {
            let value = HeaderValue::from_static(text);
            assert_eq!(content_range(&value), wanted, "{text}");
        }
    }
}
