//! Opens the sockets for clients. If an IP address or folder is missing, as before a VPN is up, a worker retries later.

use std::fmt::{Display, Formatter};
use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fmt, fs, io};

use attic_store::Backoff;
use axum::serve::{Listener, ListenerExt};
use thiserror::Error;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::oneshot;

use crate::http::client::HasClientIp;
use crate::sys::worker::{UNTIL_WOKEN, Worker};

#[derive(Debug, Error)]
#[error("listen on {address}")]
pub struct ListenError {
    address: String,
    pub source: io::Error,
}

/// A TCP address or unix socket path at which the node can listen.
pub(super) trait ListenAddress: Display + Clone + Send + Sync + 'static {
    type Listener: Listener<Addr: HasClientIp>;

    /// Returns the listener with its address, in which the system may have chosen the port.
    fn bind(&self) -> impl Future<Output = io::Result<(Self::Listener, Self)>> + Send;

    /// Whether `bind` has failed because something is missing that may still appear.
    fn may_appear(&self, error: &io::Error) -> bool;
}

/// An address with its listener, which is `None` while the address is missing.
pub(super) struct ListenerBinding<A: ListenAddress> {
    pub(super) address: A,
    pub(super) listener: Option<A::Listener>,
}

impl<A: ListenAddress> ListenerBinding<A> {
    pub(super) async fn open(address: A) -> Result<ListenerBinding<A>, ListenError> {
        let (listener, address) = match address.bind().await {
            Ok((listener, bound)) => (Some(listener), bound),
            Err(error) if address.may_appear(&error) => (None, address),
            Err(source) => {
                let address = address.to_string();
                return Err(ListenError { address, source });
            }
        };
        Ok(ListenerBinding { address, listener })
    }
}

/// Tries a missing address until it can be opened, and then hands the listener to its server.
pub(super) struct ListenRetrier<A: ListenAddress> {
    address: A,
    to_server: Option<oneshot::Sender<A::Listener>>,
    tries: u32,
}

impl<A: ListenAddress> ListenRetrier<A> {
    pub(super) fn new(address: A, to_server: oneshot::Sender<A::Listener>) -> ListenRetrier<A> {
        ListenRetrier {
            address,
            to_server: Some(to_server),
            tries: 0,
        }
    }
}

impl<A: ListenAddress> Worker for ListenRetrier<A> {
    type Error = ListenError;

    fn name(&self) -> &'static str {
        "opener of listen addresses"
    }

    async fn step(&mut self) -> Result<Duration, ListenError> {
        let Some(listener) = ListenerBinding::open(self.address.clone()).await?.listener else {
            self.tries = self.tries.saturating_add(1);
            return Ok(BACKOFF.pause(self.tries - 1));
        };
        tracing::info!(address = %self.address, "listening");
        if let Some(to_server) = self.to_server.take() {
            // This fails only while the node stops.
            let _ = to_server.send(listener);
        }
        Ok(UNTIL_WOKEN)
    }
}

impl ListenAddress for SocketAddr {
    type Listener = axum::serve::TapIo<TcpListener, fn(&mut tokio::net::TcpStream)>;

    async fn bind(&self) -> io::Result<(Self::Listener, SocketAddr)> {
        let listener = TcpListener::bind(self).await?;
        let bound = listener.local_addr()?;
        // Nagle's algorithm would delay small responses.
        let set_nodelay: fn(&mut tokio::net::TcpStream) = |stream| drop(stream.set_nodelay(true));
        Ok((listener.tap_io(set_nodelay), bound))
    }

    /// Port 0 is not retried, because the port that the system chooses must be known at the start.
    fn may_appear(&self, error: &io::Error) -> bool {
        error.kind() == io::ErrorKind::AddrNotAvailable && self.port() != 0
    }
}

/// The path of a unix socket. Like a TCP port it is open to all users, subject to its folder's permissions.
#[derive(Clone)]
pub(super) struct SocketPath(pub(super) PathBuf);

impl ListenAddress for SocketPath {
    type Listener = UnixListener;

    async fn bind(&self) -> io::Result<(UnixListener, Self)> {
        Ok((bind_unix(&self.0)?, self.clone()))
    }

    fn may_appear(&self, error: &io::Error) -> bool {
        error.kind() == io::ErrorKind::NotFound
    }
}

impl Display for SocketPath {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "unix:{}", self.0.display())
    }
}

/// Binds a unix socket, replacing a stale one that no process listens on.
fn bind_unix(path: &Path) -> io::Result<UnixListener> {
    if UnixStream::connect(path).is_ok() {
        return Err(io::ErrorKind::AddrInUse.into());
    }
    if fs::symlink_metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket()) {
        fs::remove_file(path)?;
    }
    let was_there = fs::symlink_metadata(path).is_ok();
    let listener = UnixListener::bind(path).inspect_err(|_| {
        // exFAT leaves a regular file that would block the next start.
        if !was_there {
            let _ = fs::remove_file(path);
        }
    })?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o666))?;
    Ok(listener)
}

const BACKOFF: Backoff = Backoff {
    first: Duration::from_millis(250),
    max: Duration::from_secs(4),
};
