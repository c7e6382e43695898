//! The record of one peer: when it was last heard, what it has left unanswered, and its rate. Every layer that chooses
//! between peers reads this record, and keeps no memory of an outage itself. The module reads no clock: times are
//! durations since any fixed moment.

use std::time::Duration;

use crate::link_speed::LinkSpeed;
use crate::progress::LinkProgress;

#[derive(Debug, Default)]
pub(crate) struct PeerHealth {
    /// When data last arrived from the peer, which tells whether it is alive.
    pub(crate) progress: LinkProgress,
    pub(crate) speed: LinkSpeed,
    connection: ConnectionState,
    /// The number of open requests to which a responsive peer replies at once.
    open_requests: usize,
    /// Since when a reply is owed. A request that times out leaves this set until the peer next replies.
    pub(crate) awaiting_since: Option<Duration>,
    pub(crate) connected_at: Option<Duration>,
    /// When the peer last connected or sent anything.
    last_heard_at: Option<Duration>,
    /// When a download that has begun last waited for the peer.
    pub(crate) interrupted_at: Option<Duration>,
    /// When the peer last replied that a request must wait for its turn.
    pub(crate) busy_at: Option<Duration>,
    /// When a client last gave the peer up although it was heard. Any part of a NAR resets this.
    pub(crate) undelivered_at: Option<Duration>,
    probed_at: Option<Duration>,
    /// The number of consecutive queries for paths with a late reply or none, and the time of the last.
    late_lookups: Option<(u8, Duration)>,
}

#[derive(Clone, Copy, Debug, Default)]
enum ConnectionState {
    /// There is no connection, and this node has not tried to open one.
    #[default]
    Unneeded,
    Open {
        heard_at: Duration,
    },
    Lost {
        unanswered_since: Duration,
    },
    /// The source is a server without a lasting connection or pings, so only its replies tell whether it is there.
    PerRequest {
        last_request_ended_at: Duration,
    },
}

impl PeerHealth {
    pub(crate) fn record_connected(&mut self, now: Duration) {
        self.connection = ConnectionState::Open { heard_at: now };
        self.connected_at = Some(now);
        self.last_heard_at = Some(now);
        self.restart_wait(now);
    }

    /// Records that a needed connection has closed, or has yet to open. An outage that has begun earlier continues.
    pub(crate) fn record_lost(&mut self, now: Duration) {
        let unanswered_since = self.unanswered_since().map_or(now, |since| since.min(now));
        self.connection = ConnectionState::Lost { unanswered_since };
    }

    pub(crate) fn record_unneeded(&mut self) {
        self.connection = ConnectionState::Unneeded;
    }

    pub(crate) fn connect_per_request(&mut self) {
        self.connection = ConnectionState::PerRequest {
            last_request_ended_at: Duration::ZERO,
        };
    }

    /// Forgets the unanswered requests to a server that nobody has tried for a while, as no ping would end its outage.
    pub(crate) fn forget_old_requests(&mut self, now: Duration) {
        if let ConnectionState::PerRequest {
            last_request_ended_at,
        } = self.connection
            && self.open_requests == 0
            && now >= last_request_ended_at + UNANSWERED_TTL
        {
            self.awaiting_since = None;
        }
    }

    pub(crate) fn is_connected(&self) -> bool {
        matches!(
            self.connection,
            ConnectionState::Open { .. } | ConnectionState::PerRequest { .. }
        )
    }

    pub(crate) fn is_unneeded(&self) -> bool {
        matches!(self.connection, ConnectionState::Unneeded)
    }

    pub(crate) fn record_raw_bytes(&mut self, now: Duration, bytes: u64) {
        self.progress.record_raw_bytes(now, bytes);
        self.last_heard_at = Some(now);
        if let ConnectionState::Open { heard_at } = &mut self.connection {
            *heard_at = now;
        }
    }

    pub(crate) fn record_ping(&mut self, round_trip: Duration) {
        self.progress.record_ping(round_trip);
        if self.open_requests == 0 {
            self.awaiting_since = None;
        }
    }

    pub(crate) fn record_reply_bytes(&mut self, now: Duration, bytes: u64) {
        self.progress.record_reply_bytes(now, bytes);
        self.last_heard_at = Some(now);
        if self.open_requests == 0 {
            self.awaiting_since = None;
        }
    }

    pub(crate) fn expect_reply(&mut self, now: Duration) {
        self.awaiting_since.get_or_insert(now);
        self.open_requests += 1;
    }

    /// Ends one [`PeerHealth::expect_reply`].
    pub(crate) fn stop_expecting(&mut self, now: Duration, has_replied: bool) {
        self.open_requests -= 1;
        if let ConnectionState::PerRequest {
            last_request_ended_at,
        } = &mut self.connection
        {
            *last_request_ended_at = now;
            if has_replied {
                self.last_heard_at = Some(now);
            }
        }
        if has_replied {
            self.restart_wait(now);
        }
    }

    fn restart_wait(&mut self, now: Duration) {
        self.awaiting_since = (self.open_requests > 0).then_some(now);
    }

    /// The time of the first unanswered request or ping, or of the peer's goodbye. On a healthy connection this lies
    /// in the future: it is the time by which the next ping is sent.
    pub(crate) fn unanswered_since(&self) -> Option<Duration> {
        match self.connection {
            ConnectionState::Unneeded => None,
            ConnectionState::Open { heard_at } => {
                let ping_at = heard_at + PING_INTERVAL;
                let requested_at = self.awaiting_since.unwrap_or(ping_at);
                Some(ping_at.min(requested_at.max(self.progress.last_progress_at())))
            }
            ConnectionState::Lost { unanswered_since } => Some(unanswered_since),
            ConnectionState::PerRequest { .. } => {
                Some(self.awaiting_since?.max(self.progress.last_progress_at()))
            }
        }
    }

    /// When the peer was last known to be within reach, or was treated so for the sake of a download.
    pub(crate) fn last_contact_at(&self) -> Option<Duration> {
        self.last_heard_at.max(self.interrupted_at)
    }

    /// A peer that was not heard during the wait has an ordinary outage, which is at least that old, and ends when it
    /// returns.
    pub(crate) fn record_undelivered(&mut self, now: Duration, waited: Duration) {
        let began_at = now.saturating_sub(waited);
        if self.last_heard_at > Some(began_at) {
            self.undelivered_at = Some(now);
        } else if let ConnectionState::Lost { unanswered_since } = &mut self.connection {
            *unanswered_since = began_at.min(*unanswered_since);
        }
    }

    pub(crate) fn has_failed_to_deliver(&self) -> bool {
        self.undelivered_at
            .is_some_and(|at| !self.progress.has_delivered_since(at))
    }

    /// Takes a pause of this process out of the peer's outage, since the peer could not be heard meanwhile.
    pub(crate) fn discount_pause(&mut self, pause: Duration) {
        if let Some(since) = &mut self.awaiting_since {
            *since = self.progress.last_progress_at().max(*since) + pause;
        }
        match &mut self.connection {
            ConnectionState::Unneeded | ConnectionState::PerRequest { .. } => {}
            ConnectionState::Open { heard_at } => *heard_at += pause,
            ConnectionState::Lost { unanswered_since } => *unanswered_since += pause,
        }
    }

    /// Whether a probe is due. The first one for a peer that is dialed on demand begins that peer's outage.
    pub(crate) fn try_begin_probe(&mut self, now: Duration) -> bool {
        if self.probed_at.is_some_and(|at| now < at + PROBE_INTERVAL) {
            return false;
        }
        self.probed_at = Some(now);
        if self.is_unneeded() {
            self.record_lost(now);
        }
        true
    }

    /// Records a late look-up. Overlapping ones count once, so that a single pause does not mark a peer as always late.
    pub(crate) fn record_late_lookup(&mut self, now: Duration, late_after: Duration) {
        let (count, at) = self.late_lookups.get_or_insert((1, now));
        if now >= *at + late_after {
            *count = count.saturating_add(1);
            *at = now;
        }
    }

    pub(crate) fn record_prompt_lookup(&mut self) {
        self.late_lookups = None;
    }

    /// Whether the peer's last look-ups were all late, so that callers should no longer wait for its reply.
    pub(crate) fn is_always_late(&self) -> bool {
        matches!(self.late_lookups, Some((count, _)) if count >= LATE_IN_A_ROW)
    }
}

/// How often a connection is pinged.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(20);
/// How often a peer that a client waits for is queried or dialed.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// This is longer than the pause between two attempts to reach a server.
const UNANSWERED_TTL: Duration = Duration::from_secs(10);
const LATE_IN_A_ROW: u8 = 3;

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn connected() -> PeerHealth {
        let mut peer = PeerHealth::default();
        peer.record_connected(Duration::ZERO);
        peer
    }

    fn after_a_failed_request() -> PeerHealth {
        let mut peer = connected();
        peer.expect_reply(SECOND);
        peer.stop_expecting(6 * SECOND, false);
        peer
    }

    #[test]
    fn an_outage_dates_from_the_first_unanswered_request_across_retries_and_a_disconnect() {
        let mut peer = after_a_failed_request();
        peer.expect_reply(10 * SECOND);
        assert_eq!(peer.unanswered_since(), Some(SECOND));
        peer.record_lost(16 * SECOND);
        peer.stop_expecting(16 * SECOND, true);
        assert!(peer.try_begin_probe(17 * SECOND));
        assert_eq!(peer.unanswered_since(), Some(SECOND));
    }

    #[test]
    fn without_a_request_an_outage_dates_from_the_goodbye_or_the_first_missed_ping() {
        for (closed_at, since) in [(5 * SECOND, 5 * SECOND), (70 * SECOND, PING_INTERVAL)] {
            let mut peer = connected();
            peer.record_lost(closed_at);
            assert_eq!(peer.unanswered_since(), Some(since));
        }
    }

    #[test]
    fn a_reply_a_ping_or_a_new_connection_ends_an_outage() {
        let signs: [fn(&mut PeerHealth); 3] = [
            |peer| peer.record_reply_bytes(7 * SECOND, 1),
            |peer| peer.record_ping(SECOND),
            |peer| peer.record_connected(7 * SECOND),
        ];
        for sign in signs {
            let mut peer = after_a_failed_request();
            sign(&mut peer);
            assert!(peer.unanswered_since() >= Some(PING_INTERVAL));
        }
    }

    #[test]
    fn the_outage_of_a_peer_on_demand_begins_with_its_first_probe() {
        let mut peer = PeerHealth::default();
        assert_eq!(peer.unanswered_since(), None);
        assert!(peer.try_begin_probe(100 * SECOND));
        assert!(!peer.try_begin_probe(100 * SECOND + PROBE_INTERVAL / 2));
        assert!(peer.try_begin_probe(100 * SECOND + PROBE_INTERVAL));
        assert_eq!(peer.unanswered_since(), Some(100 * SECOND));
    }

    #[test]
    fn a_reply_restarts_the_wait_of_the_other_open_requests() {
        let mut peer = PeerHealth::default();
        peer.expect_reply(SECOND);
        peer.expect_reply(SECOND);
        peer.stop_expecting(2 * SECOND, true);
        assert_eq!(peer.awaiting_since, Some(2 * SECOND));
        peer.stop_expecting(3 * SECOND, true);
        assert_eq!(peer.awaiting_since, None);
    }

    #[test]
    fn a_peer_is_always_late_after_three_pauses_until_it_is_prompt() {
        let mut peer = PeerHealth::default();
        for _ in 0..10 {
            peer.record_late_lookup(SECOND, SECOND);
        }
        peer.record_late_lookup(2 * SECOND, SECOND);
        assert!(!peer.is_always_late());
        peer.record_late_lookup(3 * SECOND, SECOND);
        assert!(peer.is_always_late());
        peer.record_prompt_lookup();
        assert!(!peer.is_always_late());
    }
}
