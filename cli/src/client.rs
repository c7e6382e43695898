//! Client for a node's admin and push API, with bounded retries, idle timeouts and typed responses.
//!
//! All requests go through [`Client::call`]. Transient failures (no connection, a reset, 408, 429,
//! 500, 502, 503, 504) are retried after a random delay, as often as [`Patience`] allows. There is
//! no overall timeout; a request fails after being idle for its `silence_max`. The routes are in
//! [`routes`].

use std::time::Duration;

use attic_node_core::api::PREFIX;
use bytes::{Bytes, BytesMut};
use reqwest::header::{AUTHORIZATION, CONTENT_ENCODING, CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use reqwest::{Method, Response};
use tokio::time::sleep;

pub use self::address::{Endpoint, EndpointError, Token, TokenError};
pub use self::error::{ClientError, HttpCause};
use self::error::{error_body, is_web_page};
pub use self::owner::Owner;
pub(crate) use self::owner::reachable;
use self::pace::{Paced, Pulse};
pub use self::retry::Patience;
use crate::client::tls::Authorities;

mod address;
mod error;
mod owner;
mod pace;
mod retry;
pub mod routes;
pub mod tls;

/// A handle on one node; clones share its connections.
#[derive(Clone, Debug)]
pub struct Client {
    http: reqwest::Client,
    endpoint: Endpoint,
    token: Option<Token>,
    /// The only node that may receive the token; `None` allows any listener at the endpoint.
    owner: Option<Owner>,
    patience: Patience,
}

impl Client {
    /// A client of the node at `endpoint`. Does not connect yet.
    ///
    /// **Errors**: [`ClientError::Setup`] when the system's proxy settings are unusable.
    pub fn new(endpoint: Endpoint, token: Option<Token>) -> Result<Client, ClientError> {
        Client::trusting(Authorities::default(), endpoint, token)
    }

    /// Like [`Client::new`], for a node whose certificate `authorities` may have signed.
    pub fn trusting(
        authorities: Authorities,
        endpoint: Endpoint,
        token: Option<Token>,
    ) -> Result<Client, ClientError> {
        let mut builder = authorities
            .builder_for(endpoint.base_url())
            .connect_timeout(CONNECT_TIMEOUT);
        if endpoint.is_loopback() {
            builder = builder.no_proxy();
        }
        if let Some(socket) = endpoint.unix_socket() {
            builder = builder.unix_socket(socket);
        }
        let http = builder.build().map_err(ClientError::Setup)?;
        Ok(Client {
            http,
            endpoint,
            token,
            owner: None,
            patience: Patience::PROMPT,
        })
    }

    /// Makes the client check before each request that `owner` is running, and send nothing
    /// otherwise.
    pub fn only_to(self, owner: Owner) -> Client {
        Client {
            owner: Some(owner),
            ..self
        }
    }

    /// Returns a clone with different retry limits.
    pub fn with_patience(&self, patience: Patience) -> Client {
        Client {
            patience,
            ..self.clone()
        }
    }

    /// Whether the node is known to run on this machine. A loopback address is not proof: it may be
    /// a tunnel.
    pub fn stays_on_this_machine(&self) -> bool {
        self.owner.is_some()
    }

    /// The node's address.
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Sends `call`, retrying as needed, and returns the body of the successful response.
    ///
    /// Dropping the future abandons the request; the node may or may not have executed it.
    ///
    /// **Errors**: any [`ClientError`] but `Setup`, of the last attempt.
    pub async fn call(&self, call: &Call) -> Result<Bytes, ClientError> {
        Ok(self.call_noting_loss(call).await?.0)
    }

    /// Like [`call`](Client::call); also returns whether an earlier attempt may have been executed.
    async fn call_noting_loss(&self, call: &Call) -> Result<(Bytes, bool), ClientError> {
        let (mut failed, mut answer_lost) = (0, false);
        loop {
            // Only retries are preceded by the probe.
            let question = call.asks_first.as_deref().filter(|_| failed > 0);
            let error = match self.attempt_after(question, call).await {
                Ok(body) => return Ok((body, answer_lost)),
                // An earlier delete succeeded, but its response was lost.
                Err(error) if answer_lost && call.deletes() && error.is_unknown() => {
                    return Ok((Bytes::new(), true));
                }
                Err(error) => error,
            };
            failed += 1;
            answer_lost |= match &error {
                ClientError::Broken { .. } | ClientError::Silent { .. } => true,
                ClientError::Refused { status, .. } => {
                    matches!(status.as_u16(), 408 | 500 | 502 | 504)
                }
                _ => false,
            };
            if failed >= self.attempts(call, &error) {
                return Err(error);
            }
            sleep(retry::pause(failed, random(), error.retry_after())).await;
        }
    }

    /// Total attempts allowed, given the last error.
    fn attempts(&self, call: &Call, error: &ClientError) -> u32 {
        let Patience {
            attempts_max,
            connects_max,
        } = self.patience;
        match error {
            ClientError::Unreachable { .. } | ClientError::NotRunning(_) => connects_max,
            ClientError::NotServing(_) => connects_max.max(STARTING_MAX),
            ClientError::Refused { status, .. } => match status.as_u16() {
                429 | 503 => attempts_max,
                408 | 500 | 502 | 504 if call.repeatable => attempts_max,
                _ => 1,
            },
            ClientError::Broken { .. } if call.repeatable => attempts_max,
            ClientError::Silent { .. } if call.repeatable => attempts_max.min(SILENCES_MAX),
            ClientError::Broken { .. } | ClientError::Silent { .. } => 1,
            ClientError::Setup(_)
            | ClientError::Moved { .. }
            | ClientError::DataFile(_)
            | ClientError::Unintelligible { .. } => 1,
        }
    }

    async fn attempt_after(
        &self,
        question: Option<&Call>,
        call: &Call,
    ) -> Result<Bytes, ClientError> {
        if let Some(question) = question {
            self.attempt(question).await?;
        }
        self.attempt(call).await
    }

    async fn attempt(&self, call: &Call) -> Result<Bytes, ClientError> {
        if let Some(owner) = &self.owner {
            owner.check()?;
        }
        let pulse = Pulse::new();
        let url = format!("{}{}{}", self.endpoint.base_url(), call.prefix, call.path);
        let mut request = self.http.request(call.method.clone(), url);
        if let Some(token) = &self.token {
            request = request.header(AUTHORIZATION, token.header());
        }
        if let Some(kind) = call.payload.content_type() {
            let body = reqwest::Body::wrap(Paced::new(call.payload.segments(), pulse.clone()));
            request = request.header(CONTENT_TYPE, kind).body(body);
            if let Some(encoding) = call.payload.content_encoding() {
                request = request.header(CONTENT_ENCODING, encoding);
            }
        }
        let exchange = async {
            let response = request
                .send()
                .await
                .map_err(|error| self.broken(call, error))?;
            self.read(call, response, &pulse).await
        };
        match call.silence_max {
            None => exchange.await,
            Some(limit) => tokio::select! {
                answer = exchange => answer,
                () = pulse.silent_for(limit) => {
                    Err(ClientError::Silent { what: call.describe(), limit })
                }
            },
        }
    }

    async fn read(
        &self,
        call: &Call,
        mut response: Response,
        pulse: &Pulse,
    ) -> Result<Bytes, ClientError> {
        let status = response.status();
        let retry_after = seconds(response.headers().get(RETRY_AFTER));
        let mut body = BytesMut::new();
        while let Some(piece) = response.chunk().await.map_err(|e| self.broken(call, e))? {
            pulse.beat();
            if body.len() + piece.len() > ANSWER_LEN_MAX {
                return Err(ClientError::Unintelligible {
                    what: call.describe(),
                    source: None,
                });
            }
            body.extend_from_slice(&piece);
        }
        if status.is_success() && !is_web_page(response.headers()) {
            return Ok(body.freeze());
        }
        let what = call.describe();
        let error = error_body(status, response.headers(), &what, &body);
        Err(ClientError::Refused {
            what,
            status,
            error,
            retry_after,
        })
    }

    fn broken(&self, call: &Call, error: reqwest::Error) -> ClientError {
        let source = HttpCause(error);
        if source.0.is_connect() {
            ClientError::Unreachable {
                endpoint: self.endpoint.clone(),
                source,
            }
        } else {
            ClientError::Broken {
                what: call.describe(),
                source,
            }
        }
    }
}

/// One request.
#[derive(Clone, Debug)]
pub struct Call {
    method: Method,
    /// [`PREFIX`], or `/` for an object of a cache.
    prefix: &'static str,
    path: String,
    payload: Payload,
    /// Whether the request is idempotent.
    repeatable: bool,
    silence_max: Option<Duration>,
    /// A small probe sent before each retry. The large request is not resent while the probe fails.
    asks_first: Option<Box<Call>>,
}

impl Call {
    /// A repeatable request without a body.
    pub fn new(method: Method, path: impl Into<String>) -> Call {
        Call {
            method,
            prefix: PREFIX,
            path: path.into(),
            payload: Payload::None,
            repeatable: true,
            silence_max: Some(SILENCE_MAX),
            asks_first: None,
        }
    }

    /// A repeatable `PUT` of an object of a cache, as Nix itself makes it.
    pub fn put_object(path: impl Into<String>, payload: Payload) -> Call {
        Call {
            prefix: "/",
            ..Call::new(Method::PUT, path).payload(payload)
        }
    }

    /// Sets the body.
    pub fn payload(self, payload: Payload) -> Call {
        Call { payload, ..self }
    }

    /// Disables retries once the node may have received the request.
    pub fn once(self) -> Call {
        Call {
            repeatable: false,
            ..self
        }
    }

    /// Requires the probe `question` to succeed before each retry.
    pub fn asks_first(self, question: Call) -> Call {
        Call {
            asks_first: Some(Box::new(question)),
            ..self
        }
    }

    /// Sets the idle timeout; `None` disables it.
    pub fn silence_max(self, silence_max: Option<Duration>) -> Call {
        Call {
            silence_max,
            ..self
        }
    }

    fn deletes(&self) -> bool {
        self.method == Method::DELETE && self.repeatable
    }

    fn describe(&self) -> String {
        format!("{} {}", self.method, self.path)
    }
}

/// Body of a request.
#[derive(Clone, Debug)]
pub enum Payload {
    /// Nothing.
    None,
    /// JSON text.
    Json([Bytes; 1]),
    /// One of the binary bodies, in segments.
    Binary(Vec<Bytes>),
    /// Text, as a zstd frame.
    ZstdText([Bytes; 1]),
}

impl Payload {
    fn content_type(&self) -> Option<HeaderValue> {
        match self {
            Payload::None => None,
            Payload::Json(_) => Some(HeaderValue::from_static("application/json")),
            Payload::Binary(_) => Some(HeaderValue::from_static("application/octet-stream")),
            Payload::ZstdText(_) => Some(HeaderValue::from_static("text/plain; charset=utf-8")),
        }
    }

    fn content_encoding(&self) -> Option<HeaderValue> {
        match self {
            Payload::ZstdText(_) => Some(HeaderValue::from_static("zstd")),
            Payload::None | Payload::Json(_) | Payload::Binary(_) => None,
        }
    }

    fn segments(&self) -> &[Bytes] {
        match self {
            Payload::None => &[],
            Payload::Json(text) | Payload::ZstdText(text) => text,
            Payload::Binary(segments) => segments,
        }
    }
}

fn seconds(header: Option<&HeaderValue>) -> Option<Duration> {
    header?
        .to_str()
        .ok()?
        .trim()
        .parse()
        .ok()
        .map(Duration::from_secs)
}

/// Uniform in 0..1. Falls back to 0.5 without system randomness, which only loses jitter.
fn random() -> f64 {
    getrandom::u32().map_or(0.5, |bits| f64::from(bits) / (f64::from(u32::MAX) + 1.0))
}

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const SILENCE_MAX: Duration = Duration::from_secs(60);
const SILENCES_MAX: u32 = 3;
/// Attempts while a node starts: about three seconds.
const STARTING_MAX: u32 = 8;
/// A page of 4096 paths with a thousand references each fits.
const ANSWER_LEN_MAX: usize = 512 << 20;
