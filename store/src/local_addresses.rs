//! Fails the sockets whose local address has gone. The kernel would keep them until they time out.

use std::collections::BTreeMap;
use std::future::ready;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::stream::{self, BoxStream};
use futures::{AsyncWrite, FutureExt, StreamExt};
use if_watch::tokio::IfWatcher;
use parking_lot::Mutex;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use crate::tap::Hook;

/// The addresses that sockets use, each with port 0. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct LocalAddresses(Arc<Mutex<BTreeMap<SocketAddr, CancellationToken>>>);

/// Ends with an error when an address has gone.
pub(crate) struct AddressLoss(Pin<Box<WaitForCancellationFutureOwned>>);

impl LocalAddresses {
    pub(crate) fn loss_of(&self, mut address: SocketAddr) -> AddressLoss {
        address.set_port(0);
        let token = self.0.lock().entry(address).or_default().clone();
        AddressLoss(Box::pin(token.cancelled_owned()))
    }

    /// Yields when the machine has gained or lost an address. Sockets fail only while this is polled.
    pub(crate) fn changes(&self) -> BoxStream<'static, ()> {
        let watcher = IfWatcher::new()
            .inspect_err(|error| tracing::warn!(%error, "changes of network will be noticed late"));
        let addresses = self.clone();
        stream::iter(watcher)
            .flatten()
            .take_while(|event| ready(event.is_ok()))
            .map(move |_| addresses.fail_lost())
            .fuse()
            .boxed()
    }

    /// Tries each address, since the event for a point-to-point link names its other end.
    fn fail_lost(&self) {
        self.0.lock().retain(|address, token| {
            let is_lost = UdpSocket::bind(address)
                .is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable);
            if is_lost {
                token.cancel();
            }
            !is_lost
        });
    }
}

impl Future for AddressLoss {
    type Output = io::Error;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Error> {
        self.0
            .poll_unpin(cx)
            .map(|()| io::ErrorKind::AddrNotAvailable.into())
    }
}

impl<T: AsyncWrite + Unpin> Hook<T> for AddressLoss {
    fn poll_failure(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        self.poll_unpin(cx)
    }
}
