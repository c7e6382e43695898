//! Drives the dialer of each host, in scenarios that have dialers. Relays are not simulated.

use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::dialer::DialTarget;
use attic_p2p::ids::NodeId;

use crate::dialing::HostDialer;
use crate::index::HostIndex;
use crate::world::{HostTimer, SimulatedWorld};

impl SimulatedWorld {
    /// The host has started or woken.
    pub(super) fn start_dialer(&mut self, at: HostIndex) {
        let seed = self.random.bits();
        self.hosts[at].dialing = Some(HostDialer::new(
            self.hosts[at].node,
            seed,
            Arc::clone(&self.members),
        ));
        for other in self.hosts[at].links.keys().copied().collect::<Vec<_>>() {
            self.dialer_on_connected(at, other);
        }
        self.dialer_tick(at);
    }

    pub(super) fn dialer_tick(&mut self, at: HostIndex) -> Option<()> {
        self.set_timer(at, TICK, HostTimer::Dialer);
        let downloads = &self.hosts[at].downloads;
        let is_downloading = !downloads.is_empty();
        let (dialing, now) = self.dialing(at)?;
        let dialed = dialing.outbound.iter().copied().collect();
        for node in dialing
            .dialer
            .surplus_peers(now, dialed, |_| is_downloading)
        {
            self.drop_link(at, self.by_node[&node]);
        }
        self.dial_due(at)
    }

    /// A download looks for one of these holders.
    pub(super) fn request_connection(&mut self, at: HostIndex, holders: &[NodeId]) -> Option<()> {
        let (dialing, now) = self.dialing(at)?;
        dialing.dialer.request_connection(now, holders);
        self.dial_due(at)
    }

    fn dial_due(&mut self, at: HostIndex) -> Option<()> {
        let (dialing, now) = self.dialing(at)?;
        let capacity = dialing
            .dialer
            .capacity(dialing.outbound.len())
            .saturating_sub(dialing.pending);
        let dials = dialing.dialer.take_due_dials(now, capacity);
        dialing.pending += dials.len();
        for node in dials.iter().filter_map(|dial| dial.target.node()) {
            let other = self.by_node[&node];
            let took = if self.can_connect(at, other) {
                HANDSHAKE_TRANSITS * self.links.transit_time(&mut self.random)
            } else {
                DIAL_TIMEOUT
            };
            self.set_timer(at, took, HostTimer::Dialed(other));
        }
        Some(())
    }

    pub(super) fn dial_ended(&mut self, at: HostIndex, other: HostIndex) -> Option<()> {
        let node = self.hosts[other].node;
        let is_open = self.can_connect(at, other)
            && self.banned_until(at, other).is_none()
            && self.admits(at, other);
        let is_new = is_open && !self.are_linked(at, other);
        if is_new {
            self.on_connected(at, other);
            self.dialer_on_connected(at, other);
            self.dialer_on_connected(other, at);
        }
        let (dialing, now) = self.dialing(at)?;
        dialing.pending = dialing.pending.saturating_sub(1);
        if is_new {
            dialing.outbound.insert(node);
        }
        if is_open {
            dialing.dialer.on_connected(now, node, None);
        } else {
            dialing.dialer.on_dial_failed(now, &DialTarget::Node(node));
        }
        self.dial_due(at)
    }

    fn dialer_on_connected(&mut self, at: HostIndex, other: HostIndex) {
        let node = self.hosts[other].node;
        if let Some((dialing, now)) = self.dialing(at) {
            dialing.dialer.peer_up(now, node);
            dialing.dialer.on_connected(now, node, None);
        }
    }

    pub(super) fn dialer_on_disconnected(&mut self, at: HostIndex, node: NodeId) {
        if let Some((dialing, now)) = self.dialing(at) {
            dialing.outbound.remove(&node);
            dialing.dialer.peer_down(now, node);
        }
    }

    fn dialing(&mut self, at: HostIndex) -> Option<(&mut HostDialer, Instant)> {
        let dialing = self.hosts[at].dialing.as_mut()?;
        let now = dialing.epoch + self.events.now();
        Some((dialing, now))
    }
}

const TICK: Duration = Duration::from_secs(1);
/// TCP, Noise and admission.
const HANDSHAKE_TRANSITS: u32 = 8;
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
