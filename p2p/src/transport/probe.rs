//! Wraps libp2p's autonat client, which has peers dial this node back (a *probe*) to learn whether it can be reached.
//!
//! Every peer reports the address at which it sees us, a *candidate*. The client tries each once and stores it forever,
//! so this wrapper bounds them: a member that keeps reporting new addresses could exhaust memory.
//!
//! The wrapper also delays probes while a connection is young ([`YOUNG_CONNECTION_AGE`]). The peer's dial back makes a
//! second connection, and of two young connections to a peer, one is closed as a duplicate. That could interrupt the
//! probe, and the client never retries the address.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use libp2p::autonat::v2::client;
use libp2p::core::Endpoint;
use libp2p::core::transport::PortUse;
use libp2p::swarm::{
    ConnectionDenied, ConnectionId, FromSwarm, NetworkBehaviour, THandler, THandlerInEvent,
    THandlerOutEvent, ToSwarm,
};
use libp2p::{Multiaddr, PeerId};
use tokio::time::{Instant, Sleep, sleep_until};

use crate::multiaddr::{is_circuit, is_dialable, is_web};

#[derive(Default)]
pub(crate) struct AutonatClient {
    client: client::Behaviour,
    /// The addresses passed to the client.
    candidates: BTreeSet<Multiaddr>,
    /// Outbound connections without a handler event yet, and when they stop being young. The first event tells the
    /// client that the peer supports probes, so delaying it delays the probe.
    young: BTreeMap<ConnectionId, Instant>,
    /// First events, which are delayed while their connection is young.
    delayed_events:
        BTreeMap<(Instant, ConnectionId), (PeerId, THandlerOutEvent<client::Behaviour>)>,
    timer: Option<Pin<Box<Sleep>>>,
}

impl AutonatClient {
    /// Records an address if it is worth probing and the set is not full. Returns whether it is a candidate.
    fn admit_candidate(&mut self, address: &Multiaddr) -> bool {
        if !is_dialable(address) || is_circuit(address) || is_web(address) {
            return false;
        }
        let has_capacity = self.candidates.len() < CANDIDATES_MAX;
        self.candidates.contains(address)
            || (has_capacity && self.candidates.insert(address.clone()))
    }

    /// Passes the delayed events that are due to the client.
    fn release_due_events(&mut self, cx: &mut Context<'_>) {
        while let Some(next) = self.delayed_events.first_entry() {
            let (until, id) = *next.key();
            if until > Instant::now() {
                let new = || Box::pin(sleep_until(until));
                let timer = self.timer.get_or_insert_with(new);
                timer.as_mut().reset(until);
                if timer.poll_unpin(cx).is_pending() {
                    return;
                }
            }
            let (peer, event) = next.remove();
            self.client.on_connection_handler_event(peer, id, event);
        }
    }
}

impl NetworkBehaviour for AutonatClient {
    type ConnectionHandler = THandler<client::Behaviour>;
    type ToSwarm = client::Event;

    fn handle_established_inbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        local: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        (self.client).handle_established_inbound_connection(id, peer, local, remote)
    }

    fn handle_established_outbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        remote: &Multiaddr,
        role: Endpoint,
        port_use: PortUse,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        (self.client).handle_established_outbound_connection(id, peer, remote, role, port_use)
    }

    fn on_swarm_event(&mut self, event: FromSwarm<'_>) {
        match event {
            FromSwarm::NewExternalAddrCandidate(new) if !self.admit_candidate(new.addr) => return,
            FromSwarm::ConnectionEstablished(made) if made.endpoint.is_dialer() => {
                let until = Instant::now() + YOUNG_CONNECTION_AGE + SLACK;
                self.young.insert(made.connection_id, until);
            }
            FromSwarm::ConnectionClosed(closed) => {
                self.young.remove(&closed.connection_id);
                self.delayed_events
                    .retain(|(_, id), _| *id != closed.connection_id);
            }
            _ => {}
        }
        self.client.on_swarm_event(event);
    }

    fn on_connection_handler_event(
        &mut self,
        peer: PeerId,
        id: ConnectionId,
        event: THandlerOutEvent<Self>,
    ) {
        if let Some(until) = self.young.remove(&id) {
            self.delayed_events.insert((until, id), (peer, event));
            return;
        }
        (self.client).on_connection_handler_event(peer, id, event);
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<ToSwarm<Self::ToSwarm, THandlerInEvent<Self>>> {
        self.release_due_events(cx);
        self.client.poll(cx)
    }
}

/// Margin for latency and clock differences: the peer must also consider the connection old.
const SLACK: Duration = Duration::from_secs(1);

/// Maximum addresses probed per network start. A node normally gains a few each time it moves.
const CANDIDATES_MAX: usize = 256;
/// A connection counts as young for this long. Two young connections to a peer are taken for dials that crossed, and
/// the node with the lower id closes one. Later, whichever side notices a duplicate closes it.
pub(crate) const YOUNG_CONNECTION_AGE: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use libp2p::swarm::NewExternalAddrCandidate;

    use super::*;

    #[test]
    fn candidates_are_bounded() {
        let mut probe = AutonatClient::default();
        let mut report = |text: String| {
            let addr: Multiaddr = text.parse().unwrap();
            let event = NewExternalAddrCandidate { addr: &addr };
            probe.on_swarm_event(FromSwarm::NewExternalAddrCandidate(event));
        };
        report("/ip4/192.0.2.1/udp/1".to_owned());
        (1..10_000).for_each(|port| report(format!("/ip4/192.0.2.1/tcp/{port}")));
        assert_eq!(probe.candidates.len(), CANDIDATES_MAX);
        let [first, later] = [1, 9_999].map(|port| format!("/ip4/192.0.2.1/tcp/{port}"));
        assert!(
            probe.admit_candidate(&first.parse().unwrap()),
            "known before"
        );
        assert!(!probe.admit_candidate(&later.parse().unwrap()));
    }
}
