//! The outgoing HTTP client that both the S3 SDK and the node's downloads use.
//!
//! It speaks HTTP/1.1, plain or over TLS, and optionally HTTP/2. It reuses connections, follows no redirect and repeats
//! no request that was sent. The `proxy` module opens its TCP connections, directly or through a proxy.
//!
//! reqwest cannot replace it: it resolves `.` and `..` in a URL's path, which are ordinary folders in a bucket's prefix.

use std::error::Error;
use std::io;
use std::iter::successors;
use std::time::Duration;

use hyper::body::{Body, Incoming};
use hyper::{Request, Response};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::{Client, Error as HyperError};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use rustls::ClientConfig;
use thiserror::Error;
use tokio::time::timeout;

use self::proxy::ProxyConnector;

pub use self::proxy::ProxySettings;

mod proxy;

/// Sends requests with bodies of type `B`. Clones share connections.
#[derive(Debug)]
pub struct HttpClient<B> {
    pool: Client<HttpsConnector<ProxyConnector>, B>,
    connector: ProxyConnector,
    response_timeout: Duration,
}

#[derive(Clone, Debug, Default)]
pub struct HttpClientOptions {
    /// Time to open a TCP connection.
    pub connect_timeout: Option<Duration>,
    /// Time from the start of a request to the head of its response.
    pub response_timeout: Option<Duration>,
    /// Idle connections kept to one host.
    pub idle_connections_max: Option<usize>,
    /// Whether HTTP/2 is offered over TLS, so that all requests to a host share one connection.
    pub http2: bool,
    pub proxies: ProxySettings,
    /// Whether connections fail once their local IP address is gone. Otherwise, after a change of network, requests
    /// would be sent on dead pooled connections.
    pub watches_addresses: bool,
}

/// Why a request got no response.
#[derive(Debug, Error)]
pub enum HttpError {
    /// The head of the response did not arrive in time.
    #[error("no answer for {0:.1?}")]
    ResponseTimeout(Duration),
    /// No connection was made in time, so nothing was sent.
    #[error("connect")]
    ConnectTimeout(#[source] HyperError),
    /// No connection was made, so nothing was sent.
    #[error("connect")]
    Connect(#[source] HyperError),
    /// The connection failed; the server may have received the request.
    #[error("request")]
    Request(#[source] HyperError),
}

impl<B> HttpClient<B>
where
    B: Body<Data: Send, Error: Into<Box<dyn Error + Send + Sync>>> + Send + Unpin + 'static,
{
    /// A client that trusts the servers that `tls` trusts. Opens no connection.
    pub fn new(tls: ClientConfig, options: HttpClientOptions) -> HttpClient<B> {
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(options.connect_timeout);
        let connector = ProxyConnector::new(tcp, &options.proxies, options.watches_addresses);
        let https = HttpsConnectorBuilder::new()
            .with_tls_config(tls)
            .https_or_http()
            .enable_http1();
        let https = if options.http2 {
            https.enable_http2().wrap_connector(connector.clone())
        } else {
            https.wrap_connector(connector.clone())
        };
        let pool = Client::builder(TokioExecutor::new())
            .timer(TokioTimer::new())
            .http2_initial_stream_window_size(STREAM_WINDOW)
            .http2_initial_connection_window_size(CONNECTION_WINDOW)
            .http2_keep_alive_interval(PING_AFTER)
            .http2_keep_alive_timeout(PING_TIMEOUT)
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(options.idle_connections_max.unwrap_or(usize::MAX))
            .build(https);
        HttpClient {
            pool,
            connector,

            response_timeout: options.response_timeout.unwrap_or(Duration::MAX),
        }
    }

    /// Returns the response as soon as its head has arrived. Dropping the future abandons the request.
    pub async fn send(&self, mut request: Request<B>) -> Result<Response<Incoming>, HttpError> {
        self.connector.authorize(&mut request);
        let response = timeout(self.response_timeout, self.pool.request(request))
            .await
            .map_err(|_| HttpError::ResponseTimeout(self.response_timeout))?;
        response.map_err(classify)
    }
}

// A derive would demand that bodies can be cloned.
impl<B> Clone for HttpClient<B> {
    fn clone(&self) -> HttpClient<B> {
        HttpClient {
            pool: self.pool.clone(),
            connector: self.connector.clone(),
            response_timeout: self.response_timeout,
        }
    }
}

fn classify(error: HyperError) -> HttpError {
    let is_timeout = successors(error.source(), |&cause| cause.source())
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| cause.kind() == io::ErrorKind::TimedOut);
    if !error.is_connect() {
        HttpError::Request(error)
    } else if is_timeout {
        HttpError::ConnectTimeout(error)
    } else {
        HttpError::Connect(error)
    }
}

/// Shorter than servers' keep-alive timeouts, so requests rarely meet a connection just closed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// HTTP/2 bytes that a response may be ahead of its reader: about what the kernel allows a TCP connection.
const STREAM_WINDOW: u32 = 4 << 20;
/// The window of a whole HTTP/2 connection. It is so large that responses with slow readers never block the others.
const CONNECTION_WINDOW: u32 = 1 << 30;
/// Pings detect a dead HTTP/2 connection, as after a router's restart. It would otherwise get every new request.
const PING_AFTER: Duration = Duration::from_secs(2);
const PING_TIMEOUT: Duration = Duration::from_secs(10);
