//! A transport for connections through a member's public URL, which pass reverse proxies, tunnels and web proxies.
//!
//! The node's HTTP client and server make the WebSockets, so this transport only takes byte streams from them.

use std::fmt::Debug;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt};
use futures::{AsyncRead, AsyncWrite};
use libp2p::Multiaddr;
use libp2p::core::transport::{DialOpts, ListenerId, Transport, TransportError, TransportEvent};
use libp2p::multiaddr::Protocol;
use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep;
use url::Url;

use crate::multiaddr::{web_url, without_peer_id};
use crate::transport::handshakes::report_admission;

/// The bytes of a WebSocket's messages. Written bytes may stay in a buffer until they are flushed.
pub trait WebStream: AsyncRead + AsyncWrite + Debug + Send + Unpin {}

/// Opens WebSockets to members.
pub trait WebConnector: Debug + Send + Sync {
    /// Connects to the member whose public URL is `url`. Dropping the future abandons the attempt.
    fn connect(&self, url: Url) -> BoxFuture<'_, io::Result<Box<dyn WebStream>>>;
}

pub(crate) struct WebTransport {
    pub(crate) connector: Option<Arc<dyn WebConnector>>,
    /// The swarm's task fills this queue and empties it in turns.
    pub(crate) incoming: mpsc::UnboundedReceiver<IncomingWebStream>,
}

#[derive(Debug)]
pub(crate) struct IncomingWebStream {
    pub(crate) stream: Box<dyn WebStream>,
    /// Signalled if the remote is admitted, and else dropped.
    pub(crate) admitted: oneshot::Sender<()>,
}

impl Transport for WebTransport {
    type Output = Box<dyn WebStream>;
    type Error = io::Error;
    type ListenerUpgrade = BoxFuture<'static, io::Result<Box<dyn WebStream>>>;
    type Dial = BoxFuture<'static, io::Result<Box<dyn WebStream>>>;

    fn listen_on(
        &mut self,
        _: ListenerId,
        address: Multiaddr,
    ) -> Result<(), TransportError<io::Error>> {
        Err(TransportError::MultiaddrNotSupported(address))
    }

    fn remove_listener(&mut self, _: ListenerId) -> bool {
        false
    }

    fn dial(
        &mut self,
        address: Multiaddr,
        _: DialOpts,
    ) -> Result<Self::Dial, TransportError<io::Error>> {
        let url = web_url(&without_peer_id(address.clone()));
        let (Some(url), Some(connector)) = (url, self.connector.clone()) else {
            return Err(TransportError::MultiaddrNotSupported(address));
        };
        let dial = async move {
            sleep(TCP_HEAD_START).await;
            connector.connect(url).await
        };
        Ok(dial.boxed())
    }

    fn poll(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<TransportEvent<Self::ListenerUpgrade, io::Error>> {
        let Poll::Ready(Some(incoming)) = self.incoming.poll_recv(cx) else {
            return Poll::Pending;
        };
        // The socket's remote address may be a proxy's, which says nothing about the peer. So this one has no host.
        let address = Multiaddr::empty().with(Protocol::Wss("/".into()));
        let upgrade = async move {
            report_admission(incoming.admitted);
            Ok(incoming.stream)
        };
        Poll::Ready(TransportEvent::Incoming {
            listener_id: ListenerId::next(),
            upgrade: upgrade.boxed(),
            local_addr: address.clone(),
            send_back_addr: address,
        })
    }
}

/// All addresses of a node are dialed together, and the first connection wins. This delay lets a direct one win.
const TCP_HEAD_START: Duration = Duration::from_millis(500);
