//! Detects that the machine has lost an IP address, as after a change of network, and fails the sockets that use it.
//! The kernel would keep them until they time out.

use std::collections::BTreeMap;
use std::future::ready;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use if_watch::IfEvent;
use if_watch::tokio::IfWatcher;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

/// Has a token for each local IP address in use (with port 0), which is cancelled when it is lost. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct LocalAddressMonitor(Arc<Mutex<BTreeMap<SocketAddr, CancellationToken>>>);

/// A future that resolves to an error when its address is gone.
#[derive(Debug)]
pub struct AddressLossFuture(Pin<Box<WaitForCancellationFutureOwned>>);

impl LocalAddressMonitor {
    /// Returns a future for the loss of a socket's local address.
    pub fn watch_for_loss(&self, mut address: SocketAddr) -> AddressLossFuture {
        address.set_port(0);
        let token = self.lock().entry(address).or_default().clone();
        AddressLossFuture(Box::pin(token.cancelled_owned()))
    }

    /// Yields when the machine has gained or lost an address. Sockets fail only while this is polled.
    pub fn changes(&self) -> BoxStream<'static, ()> {
        let watcher = IfWatcher::new()
            .inspect_err(|error| tracing::warn!(%error, "changes of network will be noticed late"));
        let addresses = self.clone();
        stream::iter(watcher)
            .flatten()
            .take_while(|event| ready(event.is_ok()))
            .map(move |event| addresses.fail_lost(event.ok()))
            .fuse()
            .boxed()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<SocketAddr, CancellationToken>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Cancels the tokens of lost addresses. Each is tested by binding to it, since the event for a point-to-point link
    /// names the remote end. The address that the event names counts as lost even if it can be bound again, because the
    /// next network may have handed out the same one.
    fn fail_lost(&self, event: Option<IfEvent>) {
        self.lock().retain(|address, token| {
            let is_named =
                matches!(event, Some(IfEvent::Down(network)) if network.addr() == address.ip());
            let is_lost = is_named
                || UdpSocket::bind(address)
                    .is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable);
            if is_lost {
                token.cancel();
            }
            !is_lost
        });
    }
}

impl Future for AddressLossFuture {
    type Output = io::Error;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Error> {
        self.0
            .poll_unpin(cx)
            .map(|()| io::ErrorKind::AddrNotAvailable.into())
    }
}
