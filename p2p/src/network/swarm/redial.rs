//! Dials a peer that is out of reach while a client waits for it, whatever the dialer's backoff says.
//!
//! TCP doubles its pause after each lost packet, on an open connection as in a handshake. So each attempt begins with a
//! plain TCP handshake that is abandoned after a second, and the peer is dialed only if that succeeds. A web
//! address is dialed in any case, because it may be reachable only through a proxy.

use std::time::Instant;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use libp2p::Multiaddr;

use crate::ids::NodeId;
use crate::link::{PROBE_INTERVAL, Reachability};
use crate::multiaddr::is_web;
use crate::network::behaviour::PENDING_MAX;
use crate::network::swarm::resolve::resolve;
use crate::network::swarm::route_upgrade::connects_within;
use crate::network::swarm::{DialAttempt, SwarmTask};
use crate::transport::tcp::would_leak_to_provider;

impl SwarmTask<'_> {
    pub(super) fn redial(&mut self, node: NodeId) {
        // The kernel of a suspended process accepts connections, which must not pile up there.
        let is_this_redial =
            |attempt: &DialAttempt| attempt.replaces_connection && attempt.node == Some(node);
        if self.attempts.values().any(is_this_redial) || self.lookups.len() >= PENDING_MAX as usize
        {
            return;
        }
        if !self.peers.contains_key(&node) {
            self.searches
                .start(node, Instant::now() + PROBE_INTERVAL / 2);
            self.dial_due();
        }
        let mut addresses = self.state.dialer.addresses_of(node);
        addresses.retain(|at| !self.listen_addresses.contains(at) && !would_leak_to_provider(at));
        let attempt = DialAttempt {
            target: None,
            node: Some(node),
            fallbacks: Vec::new(),
            reply: None,
            replaces_connection: true,
        };
        let link = self.state.links.link_to(node);
        // The event loop dials the addresses that this future returns.
        self.lookups.push(Box::pin(async move {
            let mut addresses = resolve(&addresses).await;
            if !is_any_open(&addresses).await {
                addresses.retain(is_web);
            }
            if link.reachability() == Reachability::Reachable {
                addresses.clear();
            }
            (attempt, addresses)
        }));
    }
}

async fn is_any_open(addresses: &[Multiaddr]) -> bool {
    let handshakes: FuturesUnordered<_> = addresses
        .iter()
        .map(|address| connects_within(address.clone(), PROBE_INTERVAL))
        .collect();
    handshakes.any(async |opened| opened.is_some()).await
}
