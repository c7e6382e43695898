//! Bounds the inbound handshakes, which anybody can begin.
//!
//! At the limit, an old handshake makes room for the new one. Refusing the new one would let a client lock members out
//! by holding idle connections. Those that have not even named this protocol go first.

use std::collections::BTreeMap;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures::future::{BoxFuture, FutureExt};
use libp2p::Multiaddr;
use libp2p::core::transport::{
    Boxed, DialOpts, ListenerId, Transport, TransportError, TransportEvent,
};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

pub(crate) const HANDSHAKES_MAX: usize = 64;

pub(crate) struct BoundedHandshakes<O> {
    inner: Boxed<O>,
    running: Arc<Mutex<BTreeMap<u64, Arc<Handshake>>>>,
    next_number: u64,
}

#[derive(Default)]
struct Handshake {
    displaced: CancellationToken,
    progress: Mutex<Progress>,
}

#[derive(Default)]
struct Progress {
    has_spoken: bool,
    on_admission: Option<oneshot::Sender<()>>,
}

tokio::task_local! {
    /// libp2p passes nothing but the stream from one layer of an upgrade to the next.
    static CURRENT: Arc<Handshake>;
}

/// Notes that the remote of the current inbound handshake has named this protocol.
pub(super) fn record_protocol() {
    let _ = CURRENT.try_with(|handshake| handshake.progress.lock().has_spoken = true);
}

/// Signals `admitted` if the current inbound handshake succeeds.
pub(super) fn report_admission(admitted: oneshot::Sender<()>) {
    let _ = CURRENT.try_with(|handshake| handshake.progress.lock().on_admission = Some(admitted));
}

impl<O: 'static> BoundedHandshakes<O> {
    pub(crate) fn new(inner: Boxed<O>) -> Self {
        Self {
            inner,
            running: Arc::default(),
            next_number: 0,
        }
    }

    fn begin(
        &mut self,
        upgrade: BoxFuture<'static, io::Result<O>>,
    ) -> BoxFuture<'static, io::Result<O>> {
        let number = self.next_number;
        self.next_number += 1;
        let handshake = Arc::new(Handshake::default());
        let mut running = self.running.lock();
        if running.len() >= HANDSHAKES_MAX {
            let by_age = running.iter();
            let first = by_age.min_by_key(|(_, other)| other.progress.lock().has_spoken);
            if let Some((&oldest, other)) = first {
                other.displaced.cancel();
                running.remove(&oldest);
            }
        }
        running.insert(number, Arc::clone(&handshake));
        let running = Arc::clone(&self.running);
        async move {
            let upgrade = CURRENT.scope(Arc::clone(&handshake), upgrade);
            let outcome = handshake.displaced.run_until_cancelled(upgrade).await;
            running.lock().remove(&number);
            let output = outcome.ok_or_else(|| io::Error::other("too many handshakes"))??;
            if let Some(admitted) = handshake.progress.lock().on_admission.take() {
                let _ = admitted.send(());
            }
            Ok(output)
        }
        .boxed()
    }
}

impl<O: 'static> Transport for BoundedHandshakes<O> {
    type Output = O;
    type Error = io::Error;
    type ListenerUpgrade = BoxFuture<'static, io::Result<O>>;
    type Dial = BoxFuture<'static, io::Result<O>>;

    fn listen_on(
        &mut self,
        id: ListenerId,
        address: Multiaddr,
    ) -> Result<(), TransportError<io::Error>> {
        self.inner.listen_on(id, address)
    }

    fn remove_listener(&mut self, id: ListenerId) -> bool {
        self.inner.remove_listener(id)
    }

    fn dial(
        &mut self,
        address: Multiaddr,
        options: DialOpts,
    ) -> Result<Self::Dial, TransportError<io::Error>> {
        self.inner.dial(address, options)
    }

    fn poll(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<TransportEvent<Self::ListenerUpgrade, io::Error>> {
        let event = ready!(Pin::new(&mut self.inner).poll(cx));
        Poll::Ready(event.map_upgrade(|upgrade| self.begin(upgrade)))
    }
}
