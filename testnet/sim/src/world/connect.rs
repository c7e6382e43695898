//! Connects simulated hosts. Without dialers, each reachable pair connects if both membership gates admit the other.

use std::time::Duration;

use attic_p2p::dialer::BACKOFF_LOST_MAX;
use attic_p2p::replica::ReplicaEvent;

use crate::event_queue::TraceEventKind;
use crate::host::HostRunState;
use crate::index::HostIndex;
use crate::mutant::Mutant;
use crate::world::{SimulatedWorld, WorldEvent};

impl SimulatedWorld {
    /// Schedules dials from `at` to all other hosts.
    pub(crate) fn schedule_dials(&mut self, at: HostIndex) {
        if self.cluster.dialers {
            return self.start_dialer(at);
        }
        for other in 0..self.hosts.len() {
            if other != at {
                self.schedule_dial(at, other, RECONNECT_MAX);
            }
        }
    }

    /// Reconnects after a partition heals: dialers notice on their next attempt, and one success
    /// makes them dial all peers.
    pub(crate) fn reconnect_all(&mut self) {
        let spread = BACKOFF_LOST_MAX * 3 / 2;
        self.reconnecting_until = self.now() + spread;
        for at in 0..self.hosts.len() {
            for other in 0..at {
                self.schedule_dial(at, other, spread);
            }
        }
    }

    /// Moves the pending dials of `at` forward.
    fn advance_dials(&mut self, at: HostIndex) {
        for other in (0..self.hosts.len()).filter(|other| *other != at) {
            let one = at.min(other);
            let other = at.max(other);
            if self.dials_pending.contains(&(one, other)) && !self.are_linked(one, other) {
                let after =
                    Duration::from_nanos(self.random.below(REDIAL_MAX.as_nanos() as u64 + 1));
                self.events.after(after, WorldEvent::Dial(one, other));
            }
        }
    }

    /// Schedules a dial within `spread`, unless one is pending.
    pub(crate) fn schedule_dial(&mut self, one: HostIndex, other: HostIndex, spread: Duration) {
        let (one, other) = (one.min(other), one.max(other));
        let alive = |at: HostIndex| {
            matches!(
                self.hosts[at].state,
                HostRunState::Running | HostRunState::Asleep
            )
        };
        if !self.cluster.dialers
            && alive(one)
            && alive(other)
            && self.dials_pending.insert((one, other))
        {
            let after = Duration::from_nanos(self.random.below(spread.as_nanos() as u64 + 1));
            self.events.after(after, WorldEvent::Dial(one, other));
        }
    }

    pub(crate) fn dial(&mut self, one: HostIndex, other: HostIndex) {
        self.dials_pending.remove(&(one, other));
        // If they cannot connect, a start, wake-up or heal schedules a new dial.
        if !self.can_connect(one, other) || self.are_linked(one, other) {
            return;
        }
        let refused = || (!self.admits(one, other)).then(|| self.now() + REFUSED_PAUSE);
        if let Some(again) = self.banned_until(one, other).or_else(refused) {
            self.dials_pending.insert((one, other));
            return self.events.at(again, WorldEvent::Dial(one, other));
        }
        let handshake = 3 * self.links.transit_time(&mut self.random);
        self.events
            .after(handshake, WorldEvent::Connected(one, other));
    }

    pub(super) fn can_connect(&self, one: HostIndex, other: HostIndex) -> bool {
        let running = self.hosts[one].is_running() && self.hosts[other].is_running();
        running && self.links.connects(one, other)
    }

    /// Whether both have the same connection.
    pub(super) fn are_linked(&self, one: HostIndex, other: HostIndex) -> bool {
        let of = |at: HostIndex, to: HostIndex| self.hosts[at].links.get(&to);
        of(one, other).is_some() && of(one, other) == of(other, one)
    }

    pub(super) fn banned_until(&self, one: HostIndex, other: HostIndex) -> Option<Duration> {
        let ban = |at: HostIndex, of: HostIndex| self.hosts[at].bans.get(&of).copied();
        let until = ban(one, other).max(ban(other, one));
        until.filter(|until| *until > self.now())
    }

    /// Whether both gates let the other in.
    pub(super) fn admits(&self, one: HostIndex, other: HostIndex) -> bool {
        let dialer = &self.hosts[one];
        let listener = &self.hosts[other];
        for host in [dialer, listener] {
            host.gate.set_now(host.clock.wall(self.now()));
        }
        dialer.gate.admits(&listener.gate) || self.has_mutant(Mutant::AdmitsAnybody)
    }

    pub(crate) fn on_connected(&mut self, one: HostIndex, other: HostIndex) {
        if !self.can_connect(one, other) {
            return self.schedule_dial(one, other, RECONNECT_MAX);
        }
        if self.are_linked(one, other) {
            return;
        }
        // Drop any stale half of an old connection.
        self.drop_link(one, other);
        self.drop_link(other, one);
        self.dials_pending.remove(&(one, other));
        self.next_session += 1;
        let session = self.next_session;
        self.trace_event(
            TraceEventKind::Connected,
            [one as u64, other as u64, session],
        );
        for (at, to) in [(one, other), (other, one)] {
            self.hosts[at].links.insert(to, session);
        }
        if self.now() < self.reconnecting_until {
            self.advance_dials(one);
            self.advance_dials(other);
        }
        self.mesh_on_connected(one, other);
        for (at, to) in [(one, other), (other, one)] {
            let node = self.hosts[to].node;
            self.drive_replica(at, ReplicaEvent::PeerUp(node));
            self.resume_downloads(at, to);
        }
    }

    /// `at` ends its connection, or notices that it is gone.
    pub(crate) fn drop_link(&mut self, at: HostIndex, other: HostIndex) {
        let Some(session) = self.hosts[at].links.remove(&other) else {
            return;
        };
        self.trace_event(
            TraceEventKind::Disconnected,
            [at as u64, other as u64, session],
        );
        self.hosts[at].liveness.forget(other);
        self.mesh_on_disconnected(at, other);
        let node = self.hosts[other].node;
        self.dialer_on_disconnected(at, node);
        self.drive_replica(at, ReplicaEvent::PeerDown(node));
        self.on_peer_lost(at, other);
        if self.hosts[other].links.get(&at) == Some(&session) {
            self.close(at, other, session, false);
        }
        self.schedule_dial(at, other, RECONNECT_MAX);
    }

    /// Schedules the peers of `at` to notice its loss: quickly if its OS closes the connections,
    /// otherwise after a ping timeout.
    pub(crate) fn disconnect_peers(&mut self, at: HostIndex, silently: bool) {
        for other in 0..self.hosts.len() {
            if let Some(session) = self.hosts[other].links.get(&at).copied() {
                self.close(at, other, session, silently);
            }
        }
    }

    fn close(&mut self, at: HostIndex, other: HostIndex, session: u64, silently: bool) {
        let after = if silently || !self.links.reaches(at, other) {
            self.ping_timeout()
        } else {
            self.links.conditions.latency.0
        };
        self.schedule_loss_check(other, at, session, after);
    }

    /// Schedules ping timeouts at both ends of connections cut by a new partition.
    pub(crate) fn notice_partition(&mut self) {
        for at in 0..self.hosts.len() {
            for (other, session) in self.hosts[at].links.clone() {
                if !self.links.connects(at, other) {
                    let after = self.ping_timeout();
                    self.schedule_loss_check(at, other, session, after);
                }
            }
        }
    }

    pub(crate) fn schedule_loss_check(
        &mut self,
        at: HostIndex,
        other: HostIndex,
        session: u64,
        after: Duration,
    ) {
        let notice = WorldEvent::Notice { at, other, session };
        self.events.after(after, notice);
    }

    /// Handles a ping timeout or close: drops the connection if the peer is still unreachable.
    pub(crate) fn check_connection_loss(&mut self, at: HostIndex, other: HostIndex, session: u64) {
        let host = &self.hosts[at];
        let is_open = host.links.get(&other) == Some(&session);
        let is_reachable = self.can_connect(at, other) && self.are_linked(at, other);
        if is_open && host.is_running() && !is_reachable {
            self.drop_link(at, other);
        }
    }

    fn ping_timeout(&mut self) -> Duration {
        let spread = (PINGS_MAX - PINGS_MIN).as_nanos() as u64;
        PINGS_MIN + Duration::from_nanos(self.random.below(spread))
    }

    pub(crate) fn ban(&mut self, at: HostIndex, other: HostIndex, time: Duration) {
        let until = self.now() + time;
        self.hosts[at].bans.insert(other, until);
        self.measurements.bans += 1;
        self.drop_link(at, other);
    }
}

/// Maximum delay before dialing all peers once a lost peer is back.
const REDIAL_MAX: Duration = Duration::from_millis(250);
/// Maximum delay before dialing a newly discovered or just lost peer.
const RECONNECT_MAX: Duration = Duration::from_secs(2);
/// Redial delay after a refusal.
const REFUSED_PAUSE: Duration = Duration::from_secs(60);
/// Range of the time needed to detect two unanswered pings.
const PINGS_MIN: Duration = Duration::from_secs(20);
const PINGS_MAX: Duration = Duration::from_secs(60);
