//! Makes outbound connection attempts: resolves names, dials, tries fallback addresses, and classifies failures.

use std::error::Error;
use std::io;
use std::time::Instant;

use libp2p::swarm::DialError as Failure;
use libp2p::swarm::dial_opts::{DialOpts, PeerCondition};
use libp2p::{Multiaddr, noise};

use crate::dialer::{AddressOrigin, DialTarget};
use crate::ids::NodeId;
use crate::multiaddr::{
    is_circuit, is_dialable, is_named, is_public, is_web, join, split, without_peer_id,
};
use crate::network::behaviour::PENDING_MAX;
use crate::network::command::ReplySender;
use crate::network::error::DialError;
use crate::network::swarm::peers::PeerConnections;
use crate::network::swarm::resolve::resolve;
use crate::network::swarm::{DialAttempt, SwarmTask};
use crate::transport::tcp::would_leak_to_provider;
use crate::transport::upgrade::UpgradeError;

impl SwarmTask<'_> {
    /// Makes the attempts that are due, directly and through relays.
    pub(super) fn dial_due(&mut self) {
        let now = Instant::now();
        let capacity = self.dial_capacity();
        for mut dial in self.state.dialer.take_due_dials(now, capacity) {
            // A hosting provider may take dials to private addresses for a scan, so only the user can request those.
            if !dial.is_requested {
                dial.addresses
                    .retain(|address| !would_leak_to_provider(address));
            }
            let attempt = DialAttempt {
                node: dial.target.node(),
                target: Some(dial.target),
                fallbacks: Vec::new(),
                reply: None,
                replaces_connection: false,
            };
            self.resolve_and_dial(attempt, dial.addresses);
        }
        self.open_due_circuits(now);
        // A peer that has lost its circuit counts as connected while it is rerouted.
        self.end_failed_reroutings(now);
        if self.state.is_seeking != self.searches.is_seeking_any() {
            self.publish_status();
        }
        // Due targets beyond the dial capacity wait for the end of an attempt, or for the next tick.
        let wakes = [
            self.state.dialer.next_due_after(now),
            self.searches.next_wake(now),
        ];
        self.wake_at = wakes.into_iter().flatten().min();
    }

    /// How many more dials may begin: the dialer's limit on connections, less the attempts that are under way.
    pub(super) fn dial_capacity(&self) -> usize {
        let pending = self.attempts.len() + self.lookups.len() + self.opening_circuits.len();
        let outbound = self.peers.values().filter(|peer| peer.is_dialed()).count();
        self.state.dialer.capacity(outbound).saturating_sub(pending)
    }

    pub(super) fn is_direct(&self, node: NodeId) -> bool {
        let peer = self.peers.get(&node);
        peer.and_then(PeerConnections::direct).is_some()
    }

    /// Dials an address for a caller of the network handle, who gets the result through `reply`.
    pub(super) fn dial_for_caller(
        &mut self,
        address: &Multiaddr,
        reply: ReplySender<NodeId, DialError>,
    ) {
        let pending = self.attempts.len() + self.lookups.len();
        let outcome = match split(address).filter(|(_, address)| is_dialable(address)) {
            None => Err(DialError::Address(address.clone())),
            Some((Some(node), _)) if node == self.state.me => Err(DialError::OwnAddress),
            Some((Some(node), _)) if self.peers.contains_key(&node) => Ok(node),
            Some(_) if pending >= PENDING_MAX as usize => Err(DialError::Denied),
            Some((node, address)) => {
                let attempt = DialAttempt {
                    target: None,
                    node,
                    fallbacks: Vec::new(),
                    reply: Some(reply),
                    replaces_connection: false,
                };
                return self.resolve_and_dial(attempt, vec![address]);
            }
        };
        let _ = reply.send(outcome);
    }

    fn resolve_and_dial(&mut self, attempt: DialAttempt, addresses: Vec<Multiaddr>) {
        if addresses.iter().any(is_named) {
            let lookup = async move { (attempt, resolve(&addresses).await) };
            self.lookups.push(Box::pin(lookup));
        } else {
            self.dial(attempt, addresses);
        }
    }

    pub(super) fn dial(&mut self, mut attempt: DialAttempt, mut addresses: Vec<Multiaddr>) {
        let peer = attempt.node.and_then(|node| node.peer_id());
        // A directly connected node is dialed only to replace its connection. Finding no address is then no failure.
        if attempt.replaces_connection {
            if addresses.is_empty() {
                return;
            }
        } else if attempt.node.is_some_and(|node| self.is_direct(node)) {
            return self.on_dial_failed(attempt, &Failure::Aborted);
        }
        if addresses.is_empty() {
            return self.on_dial_failed(attempt, &Failure::NoAddresses);
        }
        let first = addresses[0].clone();
        // Skip this node's own addresses, but not circuits: all users of one relay have the same circuit address.
        addresses.retain(|address| is_circuit(address) || !self.listen_addresses.contains(address));
        if addresses.is_empty() {
            return self.on_dial_failed(attempt, &Failure::LocalPeerId { address: first });
        }
        // A public peer is dialed from the hole punching port, so that it can report how the router maps that port.
        let keep_port = addresses.iter().any(|at| is_public(at) && !is_web(at));
        // libp2p dials only a few addresses at a time, and a web address must not wait for silent ones.
        addresses.sort_by_key(|address| !is_web(address));
        let opts = match peer {
            Some(peer) => {
                attempt.fallbacks.clone_from(&addresses);
                let opts = DialOpts::peer_id(peer).condition(PeerCondition::Always);
                if keep_port {
                    opts.addresses(addresses).build()
                } else {
                    opts.addresses(addresses).allocate_new_port().build()
                }
            }
            // libp2p accepts only one address for an unknown peer.
            None => {
                let opts = DialOpts::unknown_peer_id().address(addresses.remove(0));
                attempt.fallbacks = addresses;
                if keep_port {
                    opts.build()
                } else {
                    opts.allocate_new_port().build()
                }
            }
        };
        let id = opts.connection_id();
        match self.swarm.dial(opts) {
            Ok(()) => {
                self.attempts.insert(id, attempt);
            }
            Err(error) => self.on_dial_failed(attempt, &error),
        }
    }

    pub(super) fn on_dial_failed(&mut self, mut attempt: DialAttempt, failure: &Failure) {
        let now = Instant::now();
        let error = to_dial_error(failure, attempt.node);
        tracing::debug!(target = ?attempt.target, %error, "dial");
        // A load balancer has chosen another member, which can then be reached there and relay to the expected one.
        if let Failure::WrongPeerId { obtained, address } = failure
            && is_web(address)
        {
            let found = join(
                NodeId::from_peer_id(obtained),
                &without_peer_id(address.clone()),
            );
            self.state
                .dialer
                .add(now, &found, AddressOrigin::Remembered);
        }
        let untried = untried(&mut attempt, failure, &error);
        if !untried.is_empty() {
            return self.dial(attempt, untried);
        }
        let should_retry = match error {
            DialError::Unreachable(_) | DialError::TurnedAway(_) | DialError::Denied => true,
            // The expected member has not refused, and may soon be reachable at another address.
            DialError::WrongNode(_) | DialError::OwnAddress => attempt.node.is_some(),
            DialError::Refused(_) | DialError::Address(_) | DialError::Unavailable => false,
        };
        match (&attempt.target, should_retry) {
            (Some(target), true) => self.state.dialer.on_dial_failed(now, target),
            (Some(target), false) => self.state.dialer.on_dial_refused(now, target),
            (None, _) => {}
        }
        // The node has connected meanwhile, so the dialer must not retry it.
        if let Some(DialTarget::Node(node)) = attempt.target
            && self.is_direct(node)
        {
            self.state.dialer.on_connected(now, node, None);
        }
        self.state.counters.dials_failed += u64::from(should_retry);
        if let Some(reply) = attempt.reply {
            let _ = reply.send(Err(error));
        }
        // The status tells callers when every target has had its first attempt.
        if !self.state.tried_all && self.state.dialer.has_tried_all(now) {
            self.publish_status();
        }
        self.dial_due();
    }
}

/// The addresses to dial at once after a failure. Private addresses are not unique, so the dial may
/// have reached another node or this node.
fn untried(attempt: &mut DialAttempt, failure: &Failure, error: &DialError) -> Vec<Multiaddr> {
    let mut addresses = std::mem::take(&mut attempt.fallbacks);
    if attempt.node.is_none() {
        if matches!(error, DialError::Refused(_) | DialError::Denied) {
            addresses.clear();
        }
        return addresses;
    }
    // libp2p dials all addresses of a node together, and drops the others when any node answers.
    let (Failure::LocalPeerId { address } | Failure::WrongPeerId { address, .. }) = failure else {
        return Vec::new();
    };
    let wrong = without_peer_id(address.clone());
    if !addresses.contains(&wrong) {
        return Vec::new();
    }
    addresses.retain(|address| *address != wrong);
    addresses
}

fn to_dial_error(failure: &Failure, expected: Option<NodeId>) -> DialError {
    match failure {
        Failure::LocalPeerId { .. } => DialError::OwnAddress,
        Failure::WrongPeerId { obtained, .. } => match NodeId::from_peer_id(obtained) {
            Some(node) => DialError::WrongNode(node),
            None => DialError::Unreachable(failure.to_string()),
        },
        Failure::NoAddresses => DialError::Unreachable("no address is known".to_owned()),
        Failure::DialPeerConditionFalse(_) | Failure::Aborted | Failure::Denied { .. } => {
            DialError::Denied
        }
        Failure::Transport(errors) => {
            let mut other_node = None;
            let mut was_turned_away = false;
            for cause in errors.iter().flat_map(|(_, error)| causes(error)) {
                was_turned_away |= is_turned_away(cause);
                if let Some(UpgradeError::Refused { remote, refusal }) = cause.downcast_ref() {
                    if expected.is_none_or(|node| node == *remote) {
                        return DialError::Refused(refusal.clone());
                    }
                    other_node = Some(*remote);
                }
            }
            if was_turned_away {
                return DialError::TurnedAway(unreachable_text(errors));
            }
            match other_node {
                Some(node) => DialError::WrongNode(node),
                None => DialError::Unreachable(unreachable_text(errors)),
            }
        }
    }
}

/// Whether the handshake timed out or the remote hung up during it, so the address is reachable but admitted no one.
fn is_turned_away(cause: &(dyn Error + 'static)) -> bool {
    use std::io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    match cause.downcast_ref() {
        Some(UpgradeError::Deadline) => true,
        Some(UpgradeError::Io(error) | UpgradeError::Noise(noise::Error::Io(error))) => {
            matches!(error.kind(), ConnectionReset | BrokenPipe | UnexpectedEof)
        }
        _ => false,
    }
}

type TransportError = libp2p::core::transport::TransportError<io::Error>;

/// Lists the root cause for each address.
fn unreachable_text(errors: &[(Multiaddr, TransportError)]) -> String {
    let each = errors.iter().map(|(address, error)| {
        let deepest = causes(error).last().map(ToString::to_string);
        format!("{address}: {}", deepest.unwrap_or_default())
    });
    each.collect::<Vec<_>>().join(", ")
}

/// An error's causes, outermost first. libp2p wraps errors into I/O errors, whose `source` skips what they wrap.
fn causes(error: &TransportError) -> impl Iterator<Item = &(dyn Error + 'static)> {
    let outermost: Option<&(dyn Error + 'static)> = match error {
        TransportError::Other(error) => Some(error),
        TransportError::MultiaddrNotSupported(_) => None,
    };
    std::iter::successors(outermost, |&error| {
        match error.downcast_ref().and_then(io::Error::get_ref) {
            Some(inner) => Some(inner),
            None => error.source(),
        }
    })
}
