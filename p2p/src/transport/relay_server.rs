//! Wraps libp2p's relay to limit the circuits at both of their ends.
//!
//! A circuit takes a stream on the relay's connections to both the caller and the callee, and one stream too many
//! closes a connection. libp2p counts only the caller's. It also opens at most ten circuits to a callee at a time and
//! silently drops further requests, so this wrapper queues them.

use std::net::Ipv4Addr;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use libp2p::core::Endpoint;
use libp2p::core::transport::PortUse;
use libp2p::swarm::behaviour::{ConnectionClosed, ExternalAddrConfirmed};
use libp2p::swarm::derive_prelude::Either;
use libp2p::swarm::{
    ConnectionDenied, ConnectionId, FromSwarm, NetworkBehaviour, THandler, THandlerInEvent,
    THandlerOutEvent, ToSwarm,
};
use libp2p::{Multiaddr, PeerId, relay};

/// Circuits on one connection.
pub(crate) const CIRCUITS_PER_PEER_MAX: usize = 128;
/// The most nodes that can be reached through one relay. Each keeps a connection to it.
pub(crate) const RESERVATIONS_MAX: u32 = 1024;

pub(crate) struct RelayServer {
    relay: relay::Behaviour,
    /// Caller and callee of each circuit, from its request to its end.
    circuits: Vec<[PeerId; 2]>,
    /// The circuits that their callee has not accepted or refused yet.
    opening: Vec<[PeerId; 2]>,
    /// Circuit requests that have not been passed to `relay` yet, oldest first.
    waiting: Vec<CircuitRequest>,
    /// Whether `relay` may grant the request that is being passed to it. It reads this through a custom rate limiter.
    has_capacity: Arc<AtomicBool>,
}

struct CircuitRequest {
    ends: [PeerId; 2],
    connection: ConnectionId,
    event: THandlerOutEvent<relay::Behaviour>,
}

impl RelayServer {
    /// Raises libp2p's limits, which suit public relays. This relay serves only the members of its cluster, and a whole
    /// office of them may share one IP address.
    pub(crate) fn new(local_peer: PeerId) -> Self {
        let has_capacity = Arc::new(AtomicBool::new(true));
        let decision = Arc::clone(&has_capacity);
        let limiter = move |_, _: &Multiaddr, _| decision.load(Ordering::Relaxed);
        let config = relay::Config {
            max_reservations: RESERVATIONS_MAX as usize,
            reservation_duration: YEAR,
            max_circuits: CIRCUITS_MAX,
            max_circuits_per_peer: CIRCUITS_PER_PEER_MAX,
            max_circuit_duration: YEAR,
            max_circuit_bytes: u64::MAX,
            reservation_rate_limiters: Vec::new(),
            circuit_src_rate_limiters: vec![Box::new(limiter)],
            ..relay::Config::default()
        }
        .reservation_rate_per_peer(REQUEST_BURST, REQUEST_EVERY)
        .circuit_src_per_peer(REQUEST_BURST, REQUEST_EVERY);
        let mut relay = relay::Behaviour::new(local_peer, config);
        // A reservation must name an address, but members use the connection that they have.
        let addr = &Multiaddr::from(Ipv4Addr::UNSPECIFIED);
        let confirmed = ExternalAddrConfirmed { addr };
        relay.on_swarm_event(FromSwarm::ExternalAddrConfirmed(confirmed));
        Self {
            relay,
            circuits: Vec::new(),
            opening: Vec::new(),
            waiting: Vec::new(),
            has_capacity,
        }
    }

    pub(crate) fn is_relaying_for(&self, peer: &PeerId) -> bool {
        self.circuits.iter().any(|ends| ends.contains(peer))
    }

    /// Opens, queues or denies a requested circuit. Even a denied one is added to `circuits`, because `relay` reports
    /// the denial with an event, on which `poll` removes an entry.
    fn receive(&mut self, request: CircuitRequest) {
        let has_capacity = request.ends.iter().all(|end| self.has_capacity_at(end));
        self.circuits.push(request.ends);
        if has_capacity {
            self.open_or_wait(request);
        } else {
            self.pass_to_relay(request, false);
        }
    }

    fn open_or_wait(&mut self, request: CircuitRequest) {
        let [_, callee] = request.ends;
        let opening = self.opening.iter().filter(|[_, other]| *other == callee);
        if opening.count() < OPENING_MAX {
            self.opening.push(request.ends);
            self.pass_to_relay(request, true);
        } else {
            self.waiting.push(request);
        }
    }

    fn pass_to_relay(&mut self, request: CircuitRequest, has_capacity: bool) {
        let [caller, _] = request.ends;
        self.has_capacity.store(has_capacity, Ordering::Relaxed);
        self.relay
            .on_connection_handler_event(caller, request.connection, request.event);
    }

    fn open_waiting(&mut self) {
        for request in std::mem::take(&mut self.waiting) {
            self.open_or_wait(request);
        }
    }

    fn on_closed(&mut self, closed: &ConnectionClosed<'_>) {
        let is_gone = |ends: &[PeerId; 2]| {
            closed.remaining_established == 0 && ends.contains(&closed.peer_id)
        };
        let is_obsolete = |request: &mut CircuitRequest| {
            request.connection == closed.connection_id || is_gone(&request.ends)
        };
        for request in self.waiting.extract_if(.., is_obsolete) {
            remove_one(&mut self.circuits, request.ends);
        }
        // libp2p reports no outcome for a circuit whose connection closed while it was being opened.
        self.opening.retain(|ends| !ends.contains(&closed.peer_id));
        self.circuits.retain(|ends| !is_gone(ends));
    }

    fn has_capacity_at(&self, peer: &PeerId) -> bool {
        let open = self.circuits.iter().filter(|ends| ends.contains(peer));
        open.count() < CIRCUITS_PER_PEER_MAX
    }
}

impl NetworkBehaviour for RelayServer {
    type ConnectionHandler = THandler<relay::Behaviour>;
    type ToSwarm = relay::Event;

    fn handle_established_inbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        local: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        self.relay
            .handle_established_inbound_connection(id, peer, local, remote)
    }

    fn handle_established_outbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        remote: &Multiaddr,
        role: Endpoint,
        port_use: PortUse,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        self.relay
            .handle_established_outbound_connection(id, peer, remote, role, port_use)
    }

    fn on_swarm_event(&mut self, event: FromSwarm<'_>) {
        match event {
            // Reservations name only the placeholder address from `new`, so real ones are not passed on.
            FromSwarm::ExternalAddrConfirmed(_) | FromSwarm::ExternalAddrExpired(_) => return,
            FromSwarm::ConnectionClosed(closed) => self.on_closed(&closed),
            _ => {}
        }
        self.relay.on_swarm_event(event);
        self.open_waiting();
    }

    fn on_connection_handler_event(
        &mut self,
        peer: PeerId,
        id: ConnectionId,
        event: THandlerOutEvent<Self>,
    ) {
        if let Either::Left(RelayHandlerEvent::CircuitReqReceived {
            inbound_circuit_req,
            ..
        }) = &event
        {
            let ends = [peer, inbound_circuit_req.dst()];
            return self.receive(CircuitRequest {
                ends,
                connection: id,
                event,
            });
        }
        self.relay.on_connection_handler_event(peer, id, event);
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<ToSwarm<relay::Event, THandlerInEvent<Self>>> {
        let action = ready!(self.relay.poll(cx));
        if let ToSwarm::GenerateEvent(event) = &action {
            if let relay::Event::CircuitReqAccepted {
                src_peer_id,
                dst_peer_id,
            } = *event
            {
                remove_one(&mut self.opening, [src_peer_id, dst_peer_id]);
            } else if let Some(ends) = ended_circuit(event) {
                remove_one(&mut self.opening, ends);
                remove_one(&mut self.circuits, ends);
            }
            self.open_waiting();
        }
        Poll::Ready(action)
    }
}

fn remove_one(circuits: &mut Vec<[PeerId; 2]>, ends: [PeerId; 2]) {
    if let Some(index) = circuits.iter().position(|other| *other == ends) {
        circuits.swap_remove(index);
    }
}

#[expect(deprecated, reason = "nothing else reports these failures")]
fn ended_circuit(event: &relay::Event) -> Option<[PeerId; 2]> {
    match *event {
        relay::Event::CircuitReqDenied {
            src_peer_id,
            dst_peer_id,
            ..
        }
        | relay::Event::CircuitReqDenyFailed {
            src_peer_id,
            dst_peer_id,
            ..
        }
        | relay::Event::CircuitReqAcceptFailed {
            src_peer_id,
            dst_peer_id,
            ..
        }
        | relay::Event::CircuitClosed {
            src_peer_id,
            dst_peer_id,
            ..
        } => Some([src_peer_id, dst_peer_id]),
        _ => None,
    }
}

/// libp2p exports this type only as one side of an `Either`.
type RelayHandlerEvent = <THandlerOutEvent<relay::Behaviour> as EitherLeftType>::Left;

trait EitherLeftType {
    type Left;
}

impl<L, R> EitherLeftType for Either<L, R> {
    type Left = L;
}

/// The most circuits being opened to one callee. libp2p's limit of ten also counts attempts of callers that have gone.
const OPENING_MAX: usize = 8;
const CIRCUITS_MAX: usize = 4096;
/// This stands for no time limit: reservations and circuits end with their connections.
const YEAR: Duration = Duration::from_hours(365 * 24);
/// Burst size and refill interval for one node's requests, which include those for offline members.
const REQUEST_BURST: NonZeroU32 = NonZeroU32::new(4096).expect("not zero");
const REQUEST_EVERY: Duration = Duration::from_millis(100);
