//! A TCP transport for machines that change networks and sit behind NAT routers.
//!
//! Listening is left to libp2p's transport, but dialing is not, because libp2p punches holes from the listen port. The
//! nodes behind a router usually listen on the same port, and the router can preserve that number for only one of them.
//! A connection also fails as soon as this machine loses its local address ([`AddressLossFuture`]), without a timeout.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::{Arc, Once};
use std::task::{Context, Poll};
use std::time::Duration;

use attic_store::local_addresses::{AddressLossFuture, LocalAddressMonitor};
use futures::AsyncWrite;
use futures::future::{BoxFuture, FutureExt, TryFutureExt};
use libp2p::core::transport::{
    DialOpts, ListenerId, PortUse, Transport, TransportError, TransportEvent,
};
use libp2p::{Multiaddr, tcp};
use rustix::io::Errno;
use socket2::{Domain, SockRef, Socket, TcpKeepalive, Type};
use tokio::net::TcpStream;

use crate::multiaddr::{is_public, socket_address, without_peer_id};
use crate::transport::DEFAULT_CONGESTION_CONTROL;
use crate::transport::send_queue::SocketBufferLimit;
use crate::transport::tap::{HookedStream, StreamHook};

/// The libp2p transport. A dial with [`PortUse::Reuse`] leaves from the [`HolePunchPort`], if there is one.
#[derive(Default)]
pub(crate) struct TcpTransport {
    listeners: tcp::tokio::Transport,
    addresses: LocalAddressMonitor,
    punch_port: Option<HolePunchPort>,
    congestion_control: Option<Arc<str>>,
}

type TcpConnection =
    HookedStream<HookedStream<tcp::tokio::TcpStream, SocketBufferLimit>, AddressLossFuture>;

/// A random port from which hole punching dials. A bound socket keeps it for this node, and nothing listens on it.
pub(crate) struct HolePunchPort {
    pub(crate) number: u16,
    _socket: Socket,
}

impl HolePunchPort {
    pub(crate) fn reserve() -> io::Result<Self> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)).into())?;
        // Reuse is enabled after binding, or the system could choose a port that another program shares.
        socket.set_reuse_port(true)?;
        let address = socket.local_addr()?.as_socket();
        Ok(Self {
            number: address.ok_or(io::ErrorKind::Unsupported)?.port(),
            _socket: socket,
        })
    }
}

impl TcpTransport {
    pub(crate) fn new(
        addresses: LocalAddressMonitor,
        punch_port: Option<HolePunchPort>,
        congestion_control: Option<Arc<str>>,
    ) -> Self {
        Self {
            listeners: tcp::tokio::Transport::default(),
            addresses,
            punch_port,
            congestion_control,
        }
    }
}

impl Transport for TcpTransport {
    type Output = TcpConnection;
    type Error = io::Error;
    type ListenerUpgrade = BoxFuture<'static, io::Result<TcpConnection>>;
    type Dial = BoxFuture<'static, io::Result<TcpConnection>>;

    fn listen_on(
        &mut self,
        id: ListenerId,
        address: Multiaddr,
    ) -> Result<(), TransportError<io::Error>> {
        self.listeners.listen_on(id, address)
    }

    fn remove_listener(&mut self, id: ListenerId) -> bool {
        self.listeners.remove_listener(id)
    }

    fn dial(
        &mut self,
        address: Multiaddr,
        opts: DialOpts,
    ) -> Result<Self::Dial, TransportError<io::Error>> {
        let remote =
            remote_address(&address).ok_or(TransportError::MultiaddrNotSupported(address))?;
        let port = match opts.port_use {
            PortUse::Reuse => self.punch_port.as_ref().map(|port| port.number),
            PortUse::New => None,
        };
        let congestion_control = self.congestion_control.clone();
        Ok(connect(remote, port, self.addresses.clone(), congestion_control).boxed())
    }

    fn poll(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<TransportEvent<Self::ListenerUpgrade, io::Error>> {
        let event = std::task::ready!(Pin::new(&mut self.listeners).poll(cx));
        let addresses = self.addresses.clone();
        let congestion_control = self.congestion_control.clone();
        Poll::Ready(event.map_upgrade(|accepted| {
            accepted
                .and_then(async move |stream| prepare(stream.0, &addresses, congestion_control))
                .boxed()
        }))
    }
}

impl<T: AsyncWrite + Unpin> StreamHook<T> for AddressLossFuture {
    fn poll_failure(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        self.poll_unpin(cx)
    }
}

/// Whether a private address would be dialed from a public one. Such packets go to the hosting provider, which may take
/// them for a scan. The route is looked up by connecting a UDP socket, which sends nothing.
pub(crate) fn would_leak_to_provider(address: &Multiaddr) -> bool {
    !is_public(address)
        && remote_address(address)
            .and_then(|remote| source_of_route(remote).ok())
            .is_some_and(|source| is_public(&source.into()))
}

fn source_of_route(remote: SocketAddr) -> io::Result<IpAddr> {
    let socket = Socket::new(Domain::for_address(remote), Type::DGRAM, None)?;
    socket.connect(&remote.into())?;
    Ok(UdpSocket::from(socket).local_addr()?.ip())
}

async fn connect(
    remote: SocketAddr,
    port: Option<u16>,
    addresses: LocalAddressMonitor,
    congestion_control: Option<Arc<str>>,
) -> io::Result<TcpConnection> {
    let stream = match start_connecting(remote, port) {
        // An earlier connection may still have this pair of ports, so the dial falls back to any local port.
        Err(_) if port.is_some() => start_connecting(remote, None)?,
        started => started?,
    };
    let loss = addresses.watch_for_loss(stream.local_addr()?);
    tokio::select! {
        ready = stream.writable() => ready?,
        error = loss => return Err(error),
    }
    match stream.take_error()? {
        Some(error) => Err(error),
        None => prepare(stream, &addresses, congestion_control),
    }
}

fn start_connecting(remote: SocketAddr, port: Option<u16>) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(remote), Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    socket.set_reuse_address(true)?;
    if let Some(port) = port {
        let any: IpAddr = match remote {
            SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        socket.set_reuse_port(true)?;
        socket.bind(&SocketAddr::new(any, port).into())?;
    }
    match socket.connect(&remote.into()) {
        Err(error) if Errno::from_io_error(&error) != Some(Errno::INPROGRESS) => Err(error),
        _ => TcpStream::from_std(socket.into()),
    }
}

fn prepare(
    stream: TcpStream,
    addresses: &LocalAddressMonitor,
    congestion_control: Option<Arc<str>>,
) -> io::Result<TcpConnection> {
    stream.set_nodelay(true)?;
    if let Err(error) = set_keepalive(&SockRef::from(&stream)) {
        tracing::debug!(%error, "cannot set TCP keepalive");
    }
    if let Some(name) = congestion_control
        && let Err(error) = set_congestion_control(&SockRef::from(&stream), &name)
    {
        static LOGGED: Once = Once::new();
        LOGGED.call_once(|| {
            // Many systems do not have the default, so that is no warning. Any other name may be mistyped.
            if &*name == DEFAULT_CONGESTION_CONTROL {
                tracing::info!(%error, "cannot choose BBR: the system's congestion control is used");
            } else {
                tracing::warn!(%name, %error, "cannot choose mesh.congestion-control: the system's is used");
            }
        });
    }
    let loss = addresses.watch_for_loss(stream.local_addr()?);
    Ok(loss.wrap(SocketBufferLimit::default().wrap(tcp::tokio::TcpStream(stream))))
}

/// Makes the OS close a connection soon after the remote machine silently disappears.
fn set_keepalive(socket: &Socket) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(LOST_AFTER))?;
    let keepalive = TcpKeepalive::new().with_time(PROBE_AFTER);
    socket.set_tcp_keepalive(&keepalive.with_interval(PROBE_EVERY))
}

#[cfg(target_os = "linux")]
fn set_congestion_control(socket: &Socket, name: &str) -> io::Result<()> {
    socket.set_tcp_congestion(name.as_bytes())
}

#[cfg(not(target_os = "linux"))]
fn set_congestion_control(_socket: &Socket, _name: &str) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

fn remote_address(address: &Multiaddr) -> Option<SocketAddr> {
    socket_address(&without_peer_id(address.clone())).filter(|remote| !remote.ip().is_unspecified())
}

/// TCP keepalive idle time and interval.
const PROBE_AFTER: Duration = Duration::from_secs(10);
const PROBE_EVERY: Duration = Duration::from_secs(5);

/// A connection is dropped after this long without acknowledgements or with a full receive window.
#[cfg(target_os = "linux")]
const LOST_AFTER: Duration = Duration::from_secs(15);

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn the_system_gives_up_on_a_silent_peer() {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        set_keepalive(&socket).unwrap();
        assert!(socket.keepalive().unwrap());
        assert_eq!(socket.tcp_keepalive_time().unwrap(), PROBE_AFTER);
        assert_eq!(socket.tcp_user_timeout().unwrap(), Some(LOST_AFTER));
    }

    #[tokio::test]
    async fn dials_leave_from_the_punch_port_where_it_is_free_and_nothing_listens_there() {
        let port = HolePunchPort::reserve().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut open = Vec::new();
        for is_free in [true, false] {
            let dialed = connect(
                listener.local_addr().unwrap(),
                Some(port.number),
                LocalAddressMonitor::default(),
                None,
            )
            .await;
            let (accepted, from) = listener.accept().await.unwrap();
            assert_eq!(from.port() == port.number, is_free);
            open.push((dialed.unwrap(), accepted));
        }
        assert!(
            TcpStream::connect(("127.0.0.1", port.number))
                .await
                .is_err()
        );
    }
}
