//! Sends requests to a public URL, to see where and how they arrive.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Empty;
use hyper::Request;
use hyper::client::conn::http1;
use hyper::header::{CONNECTION, HOST, USER_AGENT};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use url::{Position, Url};

use crate::api::routes;
use crate::cluster::network::web::mesh_url;
use crate::config::Config;
use crate::sys::http_client::AGENT;
use crate::sys::log::chain;
use crate::sys::tls::{client_config, loopback_client_config};
use crate::sys::websocket::{WebSocketClient, WebSocketError};

/// The query of a WebSocket that only tests the way, and on which no handshake follows.
pub(crate) const TRIAL_QUERY: &str = "trial";

#[derive(Clone, Copy)]
pub(super) enum ProbeRoute {
    /// As a visitor comes. It avoids the web proxy, which may add marks of its own.
    Network,
    /// To the URL's port on this machine, for a network that cannot reach its own address or distrusts the certificate.
    Loopback,
}

/// Why no WebSocket has opened.
#[derive(Clone)]
pub(crate) struct UrlFailure {
    pub(crate) kind: UrlFailureKind,
    pub(crate) cause: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum UrlFailureKind {
    Unreachable,
    BadCertificate,
    NotUpgraded,
    Redirected,
    BadGateway,
    OtherResponse,
}

/// Requests the route of `nonce`. The response means nothing: only the request's arrival at this node does.
pub(super) async fn send(url: &Url, route: ProbeRoute, nonce: &str) {
    if let Ok(Err(error)) = timeout(SEND_TIMEOUT, connect_and_send(url, route, nonce)).await {
        tracing::debug!(%error, "probe the public URL");
    }
}

type ProbeResult = Result<(), Box<dyn Error + Send + Sync>>;

async fn connect_and_send(url: &Url, route: ProbeRoute, nonce: &str) -> ProbeResult {
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let port = url.port_or_known_default().unwrap_or_default();
    let (target, tls) = match route {
        ProbeRoute::Network => (host, client_config(Vec::new())),
        ProbeRoute::Loopback => ("127.0.0.1", loopback_client_config()),
    };
    let path = routes::arrival.absolute_path().replace("{nonce}", nonce);
    let request = Request::get(format!("{}{path}", url.path().trim_end_matches('/')))
        .header(HOST, &url[Position::BeforeHost..Position::AfterPort])
        .header(USER_AGENT, AGENT)
        .header(CONNECTION, "close")
        .body(Empty::new())?;
    let tcp = TcpStream::connect((target, port)).await?;
    if url.scheme() == "http" {
        return exchange(tcp, request).await;
    }
    let name = ServerName::try_from(host.to_owned())?;
    let stream = TlsConnector::from(Arc::new(tls)).connect(name, tcp).await?;
    exchange(stream, request).await
}

async fn exchange(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    request: Request<Empty<Bytes>>,
) -> ProbeResult {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let response = async { sender.send_request(request).await.map(drop) };
    Ok(tokio::join!(response, connection).0?)
}

/// Opens a WebSocket to this node, as a member would.
pub(super) async fn open_own(config: &Config, url: &Url) -> Result<(), UrlFailure> {
    let mut url = url.clone();
    url.set_query(Some(TRIAL_QUERY));
    open(config, url).await
}

pub(crate) async fn open(config: &Config, url: Url) -> Result<(), UrlFailure> {
    let client = WebSocketClient::new(config.proxies());
    let error = match timeout(OPEN_TIMEOUT, client.open(&mesh_url(url))).await {
        Ok(Ok(_)) => return Ok(()),
        Ok(Err(error)) => error,
        Err(_) => {
            return Err(UrlFailure {
                kind: UrlFailureKind::Unreachable,
                cause: "timed out".to_owned(),
            });
        }
    };
    let cause = chain(&error);
    let kind = match error {
        // The error of rustls is wrapped in I/O errors that hide its type.
        WebSocketError::Http(_) if cause.contains("invalid peer certificate") => {
            UrlFailureKind::BadCertificate
        }
        WebSocketError::Http(_) => UrlFailureKind::Unreachable,
        WebSocketError::NotUpgraded => UrlFailureKind::NotUpgraded,
        WebSocketError::Redirected(_) => UrlFailureKind::Redirected,
        WebSocketError::BadGateway(_) => UrlFailureKind::BadGateway,
        WebSocketError::Status(_) | WebSocketError::Handshake(_) => UrlFailureKind::OtherResponse,
    };
    Err(UrlFailure { kind, cause })
}

const SEND_TIMEOUT: Duration = Duration::from_secs(2);
const OPEN_TIMEOUT: Duration = Duration::from_secs(4);
