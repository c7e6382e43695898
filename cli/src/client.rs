//! Client for a node's admin and push API, with bounded retries, idle timeouts and typed responses.
//!
//! Transient failures (no connection, a reset, [some statuses](attic_node_core::sys::http_status)) are
//! retried after a random delay, if the request is safe to repeat or has had no effect. There is no
//! overall timeout; a request fails after being idle for its `idle_timeout`.

use std::pin::Pin;
use std::time::Duration;

use attic_node_core::api::PREFIX;
use attic_node_core::api::caveats::{Caveat, WithCaveats};
use attic_node_core::sys::tls::client_config;
use bytes::{Bytes, BytesMut};
use reqwest::header::{AUTHORIZATION, CONTENT_ENCODING, CONTENT_TYPE, HeaderValue, RETRY_AFTER};
use reqwest::{Method, Response};
use rustls::pki_types::CertificateDer;
use serde::de::DeserializeOwned;
use tokio::time::sleep;

pub(crate) use self::activity::BytesWritten;
use self::activity::{ActivityClock, TrackedBody};
pub(crate) use self::address::TokenError;
pub use self::address::{BearerToken, Endpoint};
pub(crate) use self::error::{ClientError, ConnectFailure};
use self::error::{PLAIN_TEXT_ERROR, Result, error_body, is_web_page, root_cause};
pub(crate) use self::local_node::{LocalNodeCheck, connectable_address, serving_address};
use self::request::ApiRequest;
pub(crate) use self::retry::RetryPolicy;
pub(crate) use self::service_port::PortOwnerCheck;

mod activity;
mod address;
mod declared;
mod error;
mod local_node;
pub(crate) mod redirect;
mod request;
mod retry;
mod routes;
pub(crate) mod send_queue;
mod service_port;

/// A handle on one node; clones share its connections.
#[derive(Clone, Debug)]
pub struct Client {
    http: reqwest::Client,
    endpoint: Endpoint,
    token: Option<BearerToken>,
    /// The only node that may receive the token; `None` allows any listener at the endpoint.
    local_node: Option<LocalNodeCheck>,
    /// Set if the endpoint is the port of the machine's service, which must itself listen there to get the token.
    pub(crate) service_port: Option<PortOwnerCheck>,
    /// A client without a token, which repeats the GET requests that the token is not allowed to make.
    pub(crate) guest: Option<Box<Client>>,
    /// Whether the endpoint and token come from a login.
    pub(crate) is_from_login: bool,
    retries: RetryPolicy,
}

impl Client {
    /// A client of the node at `endpoint`. Does not connect yet.
    pub fn new(endpoint: Endpoint, token: Option<BearerToken>) -> Result<Self> {
        Self::build(endpoint, token, Vec::new(), None)
    }

    /// Like [`Client::new`], but also trusts `certificates`. With a `local_node`, it checks before each request that
    /// this node is running, and sends nothing otherwise.
    pub(crate) fn build(
        endpoint: Endpoint,
        token: Option<BearerToken>,
        certificates: Vec<CertificateDer<'static>>,
        local_node: Option<LocalNodeCheck>,
    ) -> Result<Self> {
        let mut builder = reqwest::Client::builder()
            .tls_backend_preconfigured(client_config(certificates))
            .redirect(redirect::within_origin())
            .connect_timeout(CONNECT_TIMEOUT);
        if endpoint.is_loopback() || local_node.is_some() {
            builder = builder.no_proxy();
        }
        if let Some(node) = &local_node
            && !endpoint.is_https()
        {
            // The name has two addresses, and another program may listen on the one that the node does not use.
            builder = builder.resolve("localhost", node.address());
        }
        if let Some(socket) = endpoint.unix_socket() {
            builder = builder.unix_socket(socket);
        }
        let http = builder.build().map_err(ClientError::Setup)?;
        Ok(Self {
            http,
            endpoint,
            token,
            local_node,
            service_port: None,
            guest: None,
            is_from_login: false,
            retries: RetryPolicy::INTERACTIVE,
        })
    }

    /// Whether the node is presumably this machine's own, which is good enough for hints and for `doctor`'s checks.
    pub(crate) fn is_on_this_machine(&self) -> bool {
        self.endpoint.is_loopback() && !self.is_from_login
    }

    pub(crate) fn with_retries(&self, retries: RetryPolicy) -> Self {
        Self {
            retries,
            ..self.clone()
        }
    }

    /// Whether the node is proven to run on this machine. A loopback address is not proof: it may be a tunnel.
    pub(crate) fn is_node_local(&self) -> bool {
        self.local_node.is_some()
    }

    pub(crate) fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    pub(crate) fn token_text(&self) -> Option<&str> {
        let BearerToken(header) = self.token.as_ref()?;
        header.to_str().ok()?.strip_prefix("Bearer ")
    }

    /// Sends `call`, retrying as needed, and returns the successful response or the last error.
    ///
    /// Dropping the future abandons the request; the node may or may not have executed it.
    fn call(&self, call: ApiRequest) -> ResponseFuture<'_> {
        Box::pin(async move {
            let mut outcome = self.retry(&call).await;
            if let Some(guest) = &self.guest
                && call.method == Method::GET
                && matches!(&outcome, Err(error) if error.status() == Some(403))
            {
                // If a guest is refused too, the first error says more.
                let guest = guest.with_retries(self.retries);
                outcome = guest.retry(&call).await.or(outcome);
            }
            let (body, response_lost) = outcome?;
            Ok(ApiResponse {
                request: call.describe(),
                body,
                response_lost,
            })
        })
    }

    /// Attempts `call` until it succeeds. Returns the body, and whether a failed attempt may have been executed too.
    async fn retry(&self, call: &ApiRequest) -> Result<(Bytes, bool)> {
        let mut failed = 0;
        let mut response_lost = false;
        let deletes = call.method == Method::DELETE && call.repeatable;
        loop {
            let attempt = async {
                if failed > 0
                    && let Some(probe) = call.probe.as_deref()
                {
                    self.attempt(probe).await?;
                }
                self.attempt(call).await
            };
            let error = match attempt.await {
                Ok(body) => return Ok((body, response_lost)),
                // An earlier delete succeeded, but its response was lost.
                Err(error) if response_lost && deletes && error.is_not_found() => {
                    return Ok((Bytes::new(), true));
                }
                Err(error) => error,
            };
            call.written.set(0);
            failed += 1;
            response_lost |= error.may_have_run();
            if failed >= self.attempts_allowed(call, &error) {
                return Err(error);
            }
            sleep(retry::retry_delay(failed, random(), error.retry_after())).await;
        }
    }

    /// Returns the total attempts allowed after `error`. The node is `NotServing` while it starts or stops.
    fn attempts_allowed(&self, call: &ApiRequest, error: &ClientError) -> u32 {
        let RetryPolicy {
            attempts_max,
            connects_max,
        } = self.retries;
        match error {
            ClientError::Unreachable { .. } | ClientError::NotRunning(_) => connects_max,
            ClientError::NotServing(_) => connects_max.max(STARTING_ATTEMPTS_MAX),
            _ if error.is_retry_later() => attempts_max,
            _ if !call.repeatable || !error.may_have_run() => 1,
            ClientError::IdleTimeout { .. } if call.fails_fast => 1,
            ClientError::IdleTimeout { .. } => attempts_max.min(IDLE_TIMEOUTS_MAX),
            _ if call.fails_fast => attempts_max.min(FAST_ATTEMPTS_MAX),
            _ => attempts_max,
        }
    }

    async fn attempt(&self, call: &ApiRequest) -> Result<Bytes> {
        if let Some(local_node) = &self.local_node {
            local_node.check()?;
        }
        let activity = ActivityClock::new();
        let url = format!("{}{}{}", self.endpoint.base_url(), call.prefix, call.path);
        let mut request = self.http.request(call.method.clone(), url);
        if let Some(token) = &self.token {
            if let Some(port) = &self.service_port {
                port.check()?;
            }
            request = request.header(AUTHORIZATION, token.0.clone());
        }
        if let Some((content_type, segments)) = &call.body {
            let body = TrackedBody::new(segments, activity.clone(), call.written.clone());
            request = request
                .header(CONTENT_TYPE, *content_type)
                .body(reqwest::Body::wrap(body));
        }
        if let Some(encoding) = call.content_encoding {
            request = request.header(CONTENT_ENCODING, encoding);
        }
        if !call.may_be_held {
            request = request.header("prefer", "wait=0");
        }
        let exchange = async {
            let sent = request.send().await;
            let response = sent.map_err(|e| self.transport_error(call, e))?;
            let response = self.follow(call, response).await?;
            self.read_body(call, response, &activity).await
        };
        match call.idle_timeout {
            None => exchange.await,
            Some(limit) => tokio::select! {
                result = exchange => result,
                () = activity.wait_until_idle(limit) => Err(ClientError::IdleTimeout { request: call.describe(), limit }),
            },
        }
    }

    /// Follows redirects to other origins, without the token. Only downloads of a cache's files and GET requests
    /// without a token are followed: others would get their response from an unknown server, or have a secret body.
    async fn follow(&self, call: &ApiRequest, mut response: Response) -> Result<Response> {
        let needs_no_token = self.token.is_none() || call.prefix != PREFIX;
        for _ in 0..redirect::HOPS_MAX {
            let Some(target) = redirect::cross_origin_target(&response) else {
                break;
            };
            if call.method != Method::GET || !needs_no_token {
                return Err(ClientError::Redirected {
                    endpoint: self.endpoint.to_string(),
                    to: redirect::endpoint_of(&target, &format!("{}{}", call.prefix, call.path)),
                });
            }
            let sent = self.http.get(target).send().await;
            response = sent.map_err(|e| self.transport_error(call, e))?;
        }
        Ok(response)
    }

    async fn read_body(
        &self,
        call: &ApiRequest,
        mut response: Response,
        activity: &ActivityClock,
    ) -> Result<Bytes> {
        let status = response.status();
        let retry_after = parse_seconds(response.headers().get(RETRY_AFTER));
        let mut body = BytesMut::new();
        let transport_error = |error: reqwest::Error| self.transport_error(call, error);
        while let Some(part) = response.chunk().await.map_err(transport_error)? {
            activity.record();
            if body.len() + part.len() > RESPONSE_LEN_MAX {
                return Err(ClientError::BadResponse(call.describe(), None));
            }
            body.extend_from_slice(&part);
            if status.is_success() && call.read_limit.is_some_and(|len| body.len() >= len) {
                break;
            }
        }
        if status.is_success() && !is_web_page(response.headers()) {
            return Ok(body.freeze());
        }
        let mut error = error_body(status, response.headers(), &call.describe(), &body);
        // If the endpoint is a cache's URL, the node mistakes the API request for a file of that cache.
        let is_misplaced = call.prefix == PREFIX && matches!(status.as_u16(), 404 | 405);
        if is_misplaced && self.endpoint.has_path() && error.error == PLAIN_TEXT_ERROR {
            error.message = format!("no node is at {}; leave out a cache's name", self.endpoint);
        }
        Err(ClientError::Refused {
            status,
            error,
            retry_after,
        })
    }

    fn transport_error(&self, call: &ApiRequest, error: reqwest::Error) -> ClientError {
        if error.is_connect() {
            ClientError::Unreachable(
                Box::new(self.endpoint.clone()),
                ConnectFailure::of(&error),
                root_cause(&error),
            )
        } else {
            ClientError::ConnectionLost(call.describe(), root_cause(&error))
        }
    }
}

/// Boxed, so that the retry loop is not part of the future of every route and command.
type ResponseFuture<'a> = Pin<Box<dyn Future<Output = Result<ApiResponse>> + Send + 'a>>;

struct ApiResponse {
    request: String,
    body: Bytes,
    /// Whether an earlier attempt may have been executed.
    response_lost: bool,
}

impl ApiResponse {
    /// The empty body of a 204 parses as `()`.
    fn json<T: DeserializeOwned>(&self) -> Result<T> {
        let text: &[u8] = if self.body.is_empty() {
            b"null"
        } else {
            &self.body
        };
        serde_json::from_slice(text).map_err(ClientError::bad_response(&self.request))
    }

    /// For a route whose response has a body only if there are caveats.
    fn caveats(&self) -> Result<Vec<Caveat>> {
        if self.body.is_empty() {
            return Ok(Vec::new());
        }
        Ok(self.json::<WithCaveats<()>>()?.caveats)
    }
}

fn parse_seconds(header: Option<&HeaderValue>) -> Option<Duration> {
    let text = header?.to_str().ok()?;
    text.trim().parse().ok().map(Duration::from_secs)
}

/// Uniform in 0..1. Falls back to 0.5 without system randomness, which only loses jitter.
fn random() -> f64 {
    getrandom::u32().map_or(0.5, |bits| f64::from(bits) / (f64::from(u32::MAX) + 1.0))
}

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const IDLE_TIMEOUTS_MAX: u32 = 3;
/// Attempts for a request that fails fast: about three seconds, which is as long as Nix tries.
const FAST_ATTEMPTS_MAX: u32 = 8;
/// Attempts while a node starts: about three seconds.
const STARTING_ATTEMPTS_MAX: u32 = 8;
/// Large enough for the largest response: a listing of 4096 paths with a thousand references each.
const RESPONSE_LEN_MAX: usize = 512 << 20;
