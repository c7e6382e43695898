//! Wraps libp2p's transport for *circuits*, which are connections through a relaying peer, and hides its listen
//! addresses.
//!
//! A node has a *reservation* with each of its peers, which lets others reach it through that peer. libp2p makes each
//! one a listen address, and its identify protocol would send all of them to every peer.

use std::collections::HashMap;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use libp2p::Multiaddr;
use libp2p::core::transport::{DialOpts, ListenerId, Transport, TransportError, TransportEvent};
use libp2p::relay::client;

pub(crate) struct CircuitTransport {
    client: client::Transport,
    /// The address that each listener was started with, which names its relay.
    listeners: HashMap<ListenerId, Multiaddr>,
}

impl CircuitTransport {
    pub(crate) fn new(client: client::Transport) -> Self {
        Self {
            client,
            listeners: HashMap::new(),
        }
    }
}

impl Transport for CircuitTransport {
    type Output = client::Connection;
    type Error = client::transport::Error;
    type ListenerUpgrade = <client::Transport as Transport>::ListenerUpgrade;
    type Dial = <client::Transport as Transport>::Dial;

    fn listen_on(
        &mut self,
        id: ListenerId,
        address: Multiaddr,
    ) -> Result<(), TransportError<Self::Error>> {
        self.client.listen_on(id, address.clone())?;
        self.listeners.insert(id, address);
        Ok(())
    }

    fn remove_listener(&mut self, id: ListenerId) -> bool {
        self.client.remove_listener(id)
    }

    fn dial(
        &mut self,
        address: Multiaddr,
        opts: DialOpts,
    ) -> Result<Self::Dial, TransportError<Self::Error>> {
        self.client.dial(address, opts)
    }

    fn poll(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<TransportEvent<Self::ListenerUpgrade, Self::Error>> {
        loop {
            let mut event = ready!(Pin::new(&mut self.client).poll(cx));
            match &mut event {
                TransportEvent::NewAddress { .. } | TransportEvent::AddressExpired { .. } => {
                    continue;
                }
                // The address must tell which relay was used, but libp2p's does so only if the relay was dialed by id.
                TransportEvent::Incoming {
                    listener_id,
                    local_addr,
                    ..
                } => {
                    if let Some(address) = self.listeners.get(listener_id) {
                        local_addr.clone_from(address);
                    }
                }
                TransportEvent::ListenerClosed { listener_id, .. } => {
                    self.listeners.remove(listener_id);
                }
                TransportEvent::ListenerError { .. } => {}
            }
            return Poll::Ready(event);
        }
    }
}
