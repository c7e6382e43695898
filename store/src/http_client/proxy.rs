//! Opens the HTTP client's TCP connections, directly or through a proxy, and fails them when their local IP is gone.

use std::error::Error;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::{fmt, io};

use futures::{FutureExt, StreamExt};
use hyper::header::PROXY_AUTHORIZATION;
use hyper::{Request, Uri};
use hyper_util::client::legacy::connect::proxy::Tunnel;
use hyper_util::client::legacy::connect::{Connected, Connection, HttpConnector};
use hyper_util::client::proxy::matcher::Matcher;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_util::task::AbortOnDropHandle;
use tower::{Service, ServiceExt};

use crate::local_addresses::{AddressLossFuture, LocalAddressMonitor};

/// The proxy for each scheme; an empty URL means none. `Debug` omits them, as they may have passwords.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct ProxySettings {
    pub http: String,
    pub https: String,
    /// Hosts that are reached directly, each item in the syntax of `no_proxy`.
    pub except: Vec<String>,
}

impl fmt::Debug for ProxySettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProxySettings")
            .field("except", &self.except)
            .finish_non_exhaustive()
    }
}

#[derive(Clone, Debug)]
pub(super) struct ProxyConnector {
    tcp: HttpConnector,
    matcher: Arc<Matcher>,
    watcher: Option<Arc<LocalAddressWatcher>>,
}

/// Notices that the machine loses an IP address. Its task starts with the first connection that is not to the loopback.
#[derive(Debug, Default)]
struct LocalAddressWatcher {
    addresses: LocalAddressMonitor,
    task: OnceLock<AbortOnDropHandle<()>>,
}

impl LocalAddressWatcher {
    fn loss_of(&self, address: SocketAddr) -> AddressLossFuture {
        self.task.get_or_init(|| {
            // The monitor detects losses only while its stream is polled.
            let changes = self.addresses.changes().for_each(|()| async {});
            AbortOnDropHandle::new(tokio::spawn(changes))
        });
        self.addresses.watch_for_loss(address)
    }
}

impl ProxyConnector {
    pub(super) fn new(
        tcp: HttpConnector,
        proxies: &ProxySettings,
        watches_addresses: bool,
    ) -> Self {
        let matcher = Matcher::builder()
            .http(&proxies.http)
            .https(&proxies.https)
            .no(proxies.except.join(","));
        Self {
            tcp,
            matcher: Arc::new(matcher.build_lossy()),
            watcher: watches_addresses.then(Arc::default),
        }
    }

    /// Adds the proxy's password to an `http://` request. For `https://`, it is sent when the tunnel is opened.
    pub(super) fn authorize<B>(&self, request: &mut Request<B>) {
        if !is_plain_http(request.uri()) {
            return;
        }
        let proxy = self.matcher.intercept(request.uri());
        if let Some(password) = proxy.as_ref().and_then(|proxy| proxy.basic_auth()) {
            let headers = request.headers_mut();
            headers.insert(PROXY_AUTHORIZATION, password.clone());
        }
    }

    async fn connect(self, server: Uri) -> Result<TokioIo<ProxyAwareStream>, BoxError> {
        let (tcp, is_to_proxy) = match self.matcher.intercept(&server) {
            None => (self.tcp.oneshot(server).await?, false),
            Some(proxy) if !is_plain_http(proxy.uri()) => {
                return Err("the proxy's URL does not begin with http://".into());
            }
            // Plain requests go to the proxy itself, because most proxies open tunnels to port 443 only.
            Some(proxy) if is_plain_http(&server) => {
                (self.tcp.oneshot(proxy.uri().clone()).await?, true)
            }
            Some(proxy) => {
                let mut tunnel = Tunnel::new(proxy.uri().clone(), self.tcp);
                if let Some(password) = proxy.basic_auth() {
                    tunnel = tunnel.with_auth(password.clone());
                }
                let opened = tunnel.oneshot(server.clone()).await;
                (
                    opened.map_err(|error| tunnel_error(&server, error.into()))?,
                    false,
                )
            }
        };
        let tcp = tcp.into_inner();
        let local = tcp.local_addr()?;
        let watcher = self.watcher.filter(|_| !local.ip().is_loopback());
        Ok(TokioIo::new(ProxyAwareStream {
            tcp,
            loss: watcher.map(|watcher| watcher.loss_of(local)),
            is_to_proxy,
        }))
    }
}

/// An error without a source is the proxy's answer, which hyper calls only "unsuccessful".
fn tunnel_error(server: &Uri, error: BoxError) -> BoxError {
    if error.source().is_some() {
        return error;
    }
    let host = server.host().unwrap_or_default();
    let port = server.port_u16().unwrap_or(443);
    let mut message = format!("the web proxy refuses CONNECT to {host}:{port} ({error})");
    if port != 443 {
        message += "; many allow only port 443";
    }
    message.into()
}

fn is_plain_http(uri: &Uri) -> bool {
    uri.scheme_str() == Some("http")
}

type BoxError = Box<dyn Error + Send + Sync>;

impl Service<Uri> for ProxyConnector {
    type Response = TokioIo<ProxyAwareStream>;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<TokioIo<ProxyAwareStream>, BoxError>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, server: Uri) -> Self::Future {
        Box::pin(self.clone().connect(server))
    }
}

/// A connection that tells hyper if it leads to a proxy, which needs whole URLs. Reads fail once `loss` resolves.
#[derive(Debug)]
pub(super) struct ProxyAwareStream {
    tcp: TcpStream,
    loss: Option<AddressLossFuture>,
    is_to_proxy: bool,
}

impl Connection for ProxyAwareStream {
    fn connected(&self) -> Connected {
        self.tcp.connected().proxy(self.is_to_proxy)
    }
}

impl AsyncRead for ProxyAwareStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.tcp).poll_read(context, buffer);
        match &mut self.loss {
            // hyper also reads from idle connections, so this error takes them out of its pool too.
            Some(loss) if read.is_pending() => loss.poll_unpin(context).map(Err),
            Some(_) | None => read,
        }
    }
}

impl AsyncWrite for ProxyAwareStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.tcp.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(context)
    }
}
