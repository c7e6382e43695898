//! An HTTP client for downloads from external binary caches, with limits on time, size and redirects. It can resume.

use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_store::http_client::{HttpClient, HttpClientOptions, ProxySettings};
use attic_store::narinfo::Compression;
use bytes::{Bytes, BytesMut};
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::header::{
    CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, ETAG, HeaderValue, IF_RANGE, LOCATION, RANGE,
    USER_AGENT,
};
use hyper::{Request, Response, StatusCode};
use rustls::ClientConfig;
use tokio::time::timeout;
use url::Url;

use crate::sys::decode::{BodyDecodeError, decode_small, parse_content_encoding};
use crate::sys::redact::redact;

use self::error::RedirectedOrigin;
pub(crate) use self::error::{FetchError, FetchFailureKind};
pub(crate) use self::login::{LoginSource, ServerLogin};
pub(crate) use self::retry::RetryState;

mod error;
mod login;
mod retry;

/// Downloads files from one upstream. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct DownloadClient {
    http: HttpClient<Empty<Bytes>>,
    read_timeout: Duration,
    login: Option<Arc<ServerLogin>>,
}

type FetchResult<T> = Result<T, FetchError>;

/// How far a download has come, and what identifies its file, so that another request can continue it.
#[derive(Clone, Debug, Default)]
pub(crate) struct ResumeState {
    /// The bytes already received, before any decoding. The caller advances this.
    pub(crate) offset: u64,
    /// Their content encoding.
    pub(crate) encoding: Compression,
    /// The file's ETag, unless it is weak (`W/`), since a weak one does not promise the same bytes.
    etag: Option<HeaderValue>,
    /// Total length, if known.
    len: Option<u64>,
}

pub(crate) struct DownloadBody {
    pub(crate) body: Incoming,
    /// The bytes at the start of `body` that were received before.
    skip: u64,
}

impl DownloadBody {
    /// Returns the bytes of the next `part` that were not received before, which may be none.
    pub(crate) fn new_bytes(&mut self, mut part: Bytes) -> Bytes {
        let skipped = self.skip.min(part.len() as u64);
        self.skip -= skipped;
        part.split_off(skipped as usize)
    }
}

impl DownloadClient {
    pub(crate) fn new(
        tls: ClientConfig,
        proxies: ProxySettings,
        connect_timeout: Duration,
        read_timeout: Duration,
    ) -> Self {
        let options = HttpClientOptions {
            connect_timeout: Some(connect_timeout),
            response_timeout: Some(read_timeout),
            idle_connections_max: Some(IDLE_CONNECTIONS_MAX),
            http2: true,
            watches_addresses: true,
            proxies,
        };
        let http = HttpClient::new(tls, options);
        Self {
            http,
            read_timeout,
            login: None,
        }
    }

    pub(crate) fn with_login(self, login: Option<ServerLogin>) -> Self {
        Self {
            login: login.map(Arc::new),
            ..self
        }
    }

    /// Fetches a small file into memory; `None` if it does not exist. Dropping the future abandons the request.
    pub(crate) async fn fetch(&self, url: &Url, len_max: usize) -> FetchResult<Option<Bytes>> {
        match self.fetch_required(url, len_max).await {
            Err(error) if error.is_not_found() => Ok(None),
            fetched => fetched.map(Some),
        }
    }

    /// Like `fetch`, but a missing file is an error with the server's status.
    pub(crate) async fn fetch_required(&self, url: &Url, len_max: usize) -> FetchResult<Bytes> {
        let response = self.get(url, &ResumeState::default()).await?;
        if response.status() != StatusCode::OK {
            return Err(FetchError::from_response(&response));
        }
        // Nix may store these files encoded, and servers send that encoding regardless of the request.
        let encoding = encoding(&response).ok_or(FetchError::Encoded)?;
        let mut body = response.into_body();
        let mut buffer = BytesMut::new();
        while let Some(part) = self.next_part(&mut body).await? {
            if buffer.len() + part.len() > len_max {
                return Err(FetchError::TooLong(len_max as u64));
            }
            buffer.extend_from_slice(&part);
        }
        let decoded = decode_small(encoding, buffer.freeze(), len_max as u64).await;
        decoded.map_err(|error| match error {
            BodyDecodeError::Damaged(error) => FetchError::Damaged(error),
            BodyDecodeError::TooLong => FetchError::TooLong(len_max as u64),
        })
    }

    /// Starts or resumes a download, and records in `resume` what identifies the file. The caller must decode the body
    /// according to [`ResumeState::encoding`].
    pub(crate) async fn open(
        &self,
        url: &Url,
        resume: &mut ResumeState,
    ) -> FetchResult<DownloadBody> {
        let response = self.get(url, resume).await?;
        let header = |name| response.headers().get(name);
        let number = |value: &HeaderValue| value.to_str().ok()?.parse().ok();
        let etag = header(ETAG)
            .filter(|tag| !tag.as_bytes().starts_with(b"W/"))
            .cloned();
        let (offset, len) = match response.status() {
            StatusCode::OK => (0, header(CONTENT_LENGTH).and_then(number)),
            StatusCode::PARTIAL_CONTENT if resume.offset > 0 => {
                let range = header(CONTENT_RANGE).and_then(content_range);
                range.ok_or(FetchError::Changed)?
            }
            _ => return Err(FetchError::from_response(&response)),
        };
        let encoding = encoding(&response).ok_or(FetchError::Encoded)?;
        let is_changed = matches!((resume.len, len), (Some(was), Some(is)) if was != is)
            || (resume.etag.is_some() && etag != resume.etag)
            || encoding != resume.encoding;
        // A resumed response must be of the same file, and leave no gap. It may begin earlier: see `skip`.
        if resume.offset > 0 && (offset > resume.offset || is_changed) {
            return Err(FetchError::Changed);
        }
        resume.encoding = encoding;
        resume.etag = etag;
        resume.len = len;
        Ok(DownloadBody {
            body: response.into_body(),
            skip: resume.offset - offset,
        })
    }

    /// The next bytes of a body, never empty; `None` at its end.
    pub(crate) async fn next_part(&self, body: &mut Incoming) -> FetchResult<Option<Bytes>> {
        loop {
            let frame = timeout(self.read_timeout, body.frame())
                .await
                .map_err(|_| FetchError::Timeout(self.read_timeout))?;
            let Some(frame) = frame else { return Ok(None) };
            let data = frame.map_err(FetchError::Broken)?.into_data();
            if let Some(data) = data.ok().filter(|data| !data.is_empty()) {
                return Ok(Some(data));
            }
        }
    }

    /// Sends a `GET` and follows redirects. A refused request is repeated if the login has a newer key. A response from
    /// another origin is marked, so that its error can say that no login was sent there. The body is not read yet.
    async fn get(&self, url: &Url, resume: &ResumeState) -> FetchResult<Response<Incoming>> {
        let origin = url.origin();
        let mut url = url.clone();
        for _ in 0..=REDIRECTS_MAX {
            let began = Instant::now();
            let mut request = request(&url, resume)?;
            if let Some(login) = &self.login {
                login.apply(&url, &mut request).await?;
            }
            let mut response = self.http.send(request).await?;
            if self.login.is_some() && url.origin() != origin {
                let redirect = RedirectedOrigin(url.origin().ascii_serialization());
                response.extensions_mut().insert(redirect);
            }
            if matches!(response.status().as_u16(), 400 | 401 | 403)
                && let Some(login) = &self.login
                && login.renew(began).await
            {
                continue;
            }
            if !response.status().is_redirection() || response.status() == StatusCode::NOT_MODIFIED
            {
                return Ok(response);
            }
            let location = response.headers().get(LOCATION);
            let next = location.and_then(|location| url.join(location.to_str().ok()?).ok());
            url = next.ok_or(FetchError::Redirect)?;
        }
        Err(FetchError::Redirect)
    }
}

fn request(url: &Url, resume: &ResumeState) -> FetchResult<Request<Empty<Bytes>>> {
    let refused = || FetchError::Url(redact(url.as_str()).into());
    if !matches!(url.scheme(), "http" | "https") {
        return Err(refused());
    }
    let mut request = Request::get(url.as_str()).header(USER_AGENT, AGENT);
    // A server that compresses on the fly applies ranges to the plain file, so an encoded download restarts at 0.
    if resume.offset > 0 && resume.encoding == Compression::None {
        request = request.header(RANGE, format!("bytes={}-", resume.offset));
        if let Some(etag) = &resume.etag {
            request = request.header(IF_RANGE, etag);
        }
    }
    request.body(Empty::new()).map_err(|_| refused())
}

/// `None` for an unsupported encoding.
fn encoding(response: &Response<Incoming>) -> Option<Compression> {
    match response.headers().get(CONTENT_ENCODING) {
        Some(name) => parse_content_encoding(name.to_str().ok()?),
        None => Some(Compression::None),
    }
}

/// Parses `bytes 5-9/10` into the start offset and the total length, if given.
fn content_range(value: &HeaderValue) -> Option<(u64, Option<u64>)> {
    let range = value.to_str().ok()?.strip_prefix("bytes ")?;
    let (range, len) = range.split_once('/')?;
    let (begin, _) = range.split_once('-')?;
    Some((begin.parse().ok()?, len.parse().ok()))
}

pub(crate) const AGENT: &str = concat!("attic-node/", env!("CARGO_PKG_VERSION"));
const REDIRECTS_MAX: usize = 5;
const IDLE_CONNECTIONS_MAX: usize = 32;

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
        for (text, expected) in rows {
            let value = HeaderValue::from_static(text);
            assert_eq!(content_range(&value), expected, "{text}");
        }
    }
}
