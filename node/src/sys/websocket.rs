//! WebSockets (RFC 6455) as byte streams, over connections that hyper has upgraded.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use attic_store::http_client::{HttpClient, HttpClientOptions, HttpError, ProxySettings};
use bytes::{Buf, Bytes};
use futures::{AsyncRead, AsyncWrite, SinkExt, StreamExt};
use http_body_util::Empty;
use hyper::header::{
    CONNECTION, HeaderMap, HeaderName, LOCATION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_VERSION, UPGRADE, USER_AGENT,
};
use hyper::upgrade::{self, Upgraded};
use hyper::{Request, StatusCode, Version};
use hyper_util::rt::TokioIo;
use thiserror::Error;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::client::generate_key;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error as FramingError, Message};
use url::Url;

use crate::sys::http_client::AGENT;
use crate::sys::tls::client_config;

/// Reads and writes the bytes of binary messages, whose boundaries mean nothing.
///
/// A proxy or router may drop a connection without notice, and TCP's keepalive reaches only the nearest proxy. So each
/// end sends a *heartbeat* while it waits to read, and the read fails once the other end has been silent for too long.
#[derive(Debug)]
pub(crate) struct WebSocket<T = TokioIo<Upgraded>> {
    messages: WebSocketStream<T>,
    unread: Bytes,
    heartbeat: Interval,
    /// The heartbeats since the last message arrived. Unlike a deadline, this ignores a pause of the process.
    silent_beats: u32,
}

pub(crate) trait Connection: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin {}

impl<T: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin> Connection for T {}

impl WebSocket {
    /// The server's end, once it has responded with status 101 and [`accept_headers`].
    pub(crate) async fn accept(connection: Upgraded) -> Self {
        Self::new(TokioIo::new(connection), Role::Server).await
    }
}

impl<T: Connection> WebSocket<T> {
    async fn new(connection: T, role: Role) -> Self {
        let config = WebSocketConfig::default()
            .read_buffer_size(BUFFER_LEN)
            .write_buffer_size(BUFFER_LEN)
            // Only a peer that sends pings and reads nothing fills this much.
            .max_write_buffer_size(4 * BUFFER_LEN)
            .max_frame_size(Some(BUFFER_LEN))
            .max_message_size(Some(BUFFER_LEN));
        let mut heartbeat = interval_at(Instant::now() + HEARTBEAT_INTERVAL, HEARTBEAT_INTERVAL);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            messages: WebSocketStream::from_raw_socket(connection, role, Some(config)).await,
            unread: Bytes::new(),
            heartbeat,
            silent_beats: 0,
        }
    }

    fn send_due_heartbeats(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        while self.heartbeat.poll_tick(cx).is_ready() {
            self.silent_beats += 1;
            if self.silent_beats >= SILENT_BEATS_MAX {
                return Err(io::ErrorKind::TimedOut.into());
            }
            // An empty message passes proxies that answer pings themselves. A full socket needs none.
            let _ = Pin::new(&mut *self).poll_write(cx, &[])?;
            let _ = Pin::new(&mut *self).poll_flush(cx)?;
        }
        Ok(())
    }
}

impl<T: Connection> AsyncRead for WebSocket<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        while self.unread.is_empty() {
            let Poll::Ready(message) = self.messages.poll_next_unpin(cx) else {
                self.send_due_heartbeats(cx)?;
                return Poll::Pending;
            };
            self.silent_beats = 0;
            match message {
                Some(Ok(Message::Binary(bytes))) => self.unread = bytes,
                Some(Ok(Message::Close(_))) | None => return Poll::Ready(Ok(0)),
                Some(Ok(_)) => {}
                Some(Err(error)) => return Poll::Ready(Err(to_io_error(error))),
            }
        }
        let len = self.unread.len().min(buffer.len());
        self.unread.copy_to_slice(&mut buffer[..len]);
        Poll::Ready(Ok(len))
    }
}

impl<T: Connection> AsyncWrite for WebSocket<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.messages.poll_ready_unpin(cx)).map_err(to_io_error)?;
        let len = bytes.len().min(MESSAGE_LEN_MAX);
        let message = Message::Binary(Bytes::copy_from_slice(&bytes[..len]));
        let sent = self.messages.start_send_unpin(message);
        Poll::Ready(sent.map(|()| len).map_err(to_io_error))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.messages.poll_flush_unpin(cx).map_err(to_io_error)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.messages.poll_close_unpin(cx).map_err(to_io_error)
    }
}

fn to_io_error(error: FramingError) -> io::Error {
    match error {
        FramingError::Io(error) => error,
        other => io::Error::new(io::ErrorKind::ConnectionReset, other),
    }
}

/// The headers of the response that accepts a WebSocket. `None` if the request does not open one.
pub(crate) fn accept_headers<B>(request: &Request<B>) -> Option<[(HeaderName, String); 3]> {
    let protocol = request.headers().get(UPGRADE)?.as_bytes();
    // nginx may pass the headers with HTTP/1.0, in which hyper upgrades no connection.
    if request.version() != Version::HTTP_11 || !protocol.eq_ignore_ascii_case(PROTOCOL.as_bytes())
    {
        return None;
    }
    let key = request.headers().get(SEC_WEBSOCKET_KEY)?.as_bytes();
    Some([
        (CONNECTION, "upgrade".to_owned()),
        (UPGRADE, PROTOCOL.to_owned()),
        (SEC_WEBSOCKET_ACCEPT, derive_accept_key(key)),
    ])
}

/// Opens WebSockets, through a proxy if there is one. Certificates are checked as for downloads.
#[derive(Debug)]
pub(crate) struct WebSocketClient {
    http: HttpClient<Empty<Bytes>>,
    /// A laptop's proxy may exist in only one of its networks. This client is used if the proxy makes no connection.
    without_proxy: Option<HttpClient<Empty<Bytes>>>,
}

#[derive(Debug, Error)]
pub(crate) enum WebSocketError {
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error("the reverse proxy does not pass the headers Upgrade and Connection")]
    NotUpgraded,
    #[error("the server redirects to {0}, as for a login, which a node cannot follow")]
    Redirected(String),
    #[error("the reverse proxy responds with status {0}, so it does not reach the node")]
    BadGateway(StatusCode),
    #[error("the server responds with status {0}, and not with a WebSocket")]
    Status(StatusCode),
    #[error("open a WebSocket")]
    Handshake(#[source] Box<dyn std::error::Error + Send + Sync>),
}

impl WebSocketClient {
    /// Opens no connection.
    pub(crate) fn new(proxies: ProxySettings) -> Self {
        let has_proxy = !proxies.http.is_empty() || !proxies.https.is_empty();
        Self {
            http: http_client(proxies),
            without_proxy: has_proxy.then(|| http_client(ProxySettings::default())),
        }
    }

    /// Connects to an `http://` or `https://` URL. Has no overall timeout, and dropping the future is safe.
    pub(crate) async fn open(&self, url: &Url) -> Result<WebSocket, WebSocketError> {
        let opened = open_with(&self.http, url).await;
        let Some(without_proxy) = &self.without_proxy else {
            return opened;
        };
        match opened {
            Err(WebSocketError::Http(error)) => match open_with(without_proxy, url).await {
                // In a network that needs the proxy, its error is the one that helps.
                Err(WebSocketError::Http(_)) => Err(error.into()),
                opened => opened,
            },
            opened => opened,
        }
    }
}

fn http_client(proxies: ProxySettings) -> HttpClient<Empty<Bytes>> {
    let options = HttpClientOptions {
        connect_timeout: Some(CONNECT_TIMEOUT),
        idle_connections_max: Some(0),
        watches_addresses: true,
        proxies,
        ..HttpClientOptions::default()
    };
    HttpClient::new(client_config(Vec::new()), options)
}

async fn open_with(
    http: &HttpClient<Empty<Bytes>>,
    url: &Url,
) -> Result<WebSocket, WebSocketError> {
    let request = Request::get(url.as_str())
        .header(USER_AGENT, AGENT)
        .header(CONNECTION, "Upgrade")
        .header(UPGRADE, PROTOCOL)
        .header(SEC_WEBSOCKET_VERSION, "13")
        .header(SEC_WEBSOCKET_KEY, generate_key())
        .body(Empty::new())
        .map_err(|error| WebSocketError::Handshake(error.into()))?;
    let response = http.send(request).await?;
    // `Sec-WebSocket-Accept` is not checked, as it proves nothing that the caller's own handshake does not.
    match response.status() {
        StatusCode::SWITCHING_PROTOCOLS => {}
        StatusCode::UPGRADE_REQUIRED => return Err(WebSocketError::NotUpgraded),
        status @ (StatusCode::BAD_GATEWAY
        | StatusCode::SERVICE_UNAVAILABLE
        | StatusCode::GATEWAY_TIMEOUT) => return Err(WebSocketError::BadGateway(status)),
        status
            if status.is_redirection()
                && let Some(target) = redirect_target(url, response.headers()) =>
        {
            return Err(WebSocketError::Redirected(target));
        }
        status => return Err(WebSocketError::Status(status)),
    }
    let connection = upgrade::on(response)
        .await
        .map_err(|error| WebSocketError::Handshake(error.into()))?;
    Ok(WebSocket::new(TokioIo::new(connection), Role::Client).await)
}

/// Omits the query, which is long for a login and may hold a secret.
fn redirect_target(from: &Url, headers: &HeaderMap) -> Option<String> {
    let mut target = from.join(headers.get(LOCATION)?.to_str().ok()?).ok()?;
    target.set_query(None);
    Some(target.into())
}

const PROTOCOL: &str = "websocket";
/// The size of the buffer for each direction, and of the longest message that is accepted.
const BUFFER_LEN: usize = 64 << 10;
/// A reader sees only whole messages, and takes a long pause between two of them for a dead link.
const MESSAGE_LEN_MAX: usize = 16 << 10;
/// So short that an attempt with the proxy and one without it fit into one dial.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(2500);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// This leaves time to reconnect while a request of Nix is held.
const SILENT_BEATS_MAX: u32 = 4;

#[cfg(test)]
mod tests {
    use attic_p2p::link::OUTAGE_MAX;
    use futures::AsyncReadExt;
    use futures::future::select;
    use tokio::io::duplex;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_idle_connection_lasts() {
        let (near, far) = duplex(BUFFER_LEN);
        let mut client = WebSocket::new(near, Role::Client).await;
        let mut server = WebSocket::new(far, Role::Server).await;
        let (mut at_client, mut at_server) = ([0], [0]);
        let first_read = select(client.read(&mut at_client), server.read(&mut at_server));
        assert!(timeout(10 * OUTAGE_MAX, first_read).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_connection_fails_before_its_peer_is_given_up() {
        let (near, _far) = duplex(BUFFER_LEN);
        let mut client = WebSocket::new(near, Role::Client).await;
        let read = timeout(OUTAGE_MAX, client.read(&mut [0])).await.unwrap();
        assert_eq!(read.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
