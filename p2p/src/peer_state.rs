//! Tracks how responsive one connected peer is, so that requests need not wait for one that is asleep or always late. A
//! *look-up* is a query for a path. The module reads no clock: times are durations since any fixed moment.

use std::time::Duration;

use crate::link_speed::LinkSpeed;
use crate::progress::LinkProgress;

#[derive(Debug, Default)]
pub(crate) struct PeerHealth {
    /// When data last arrived from the peer, which tells whether it is alive.
    pub(crate) progress: LinkProgress,
    pub(crate) speed: LinkSpeed,
    /// The number of open requests to which a responsive peer replies at once.
    open_requests: usize,
    /// Since when a reply is owed. Stays set when a request fails, so that a sleeping peer is waited for only once.
    awaiting_since: Option<Duration>,
    /// When a request last ended without a reply.
    failed_at: Duration,
    /// The number of consecutive look-ups with a late reply or none, and the time of the last.
    late_lookups: Option<(u8, Duration)>,
}

impl PeerHealth {
    pub(crate) fn record_reply_bytes(&mut self, now: Duration, bytes: u64) {
        self.progress.record_reply_bytes(now, bytes);
        if self.open_requests == 0 {
            self.awaiting_since = None;
        }
    }

    pub(crate) fn expect_reply(&mut self, now: Duration) {
        self.awaiting_since = self.awaiting_since(now).or(Some(now));
        self.open_requests += 1;
    }

    /// Ends one [`PeerHealth::expect_reply`].
    pub(crate) fn stop_expecting(&mut self, now: Duration, has_replied: bool) {
        self.open_requests -= 1;
        if has_replied {
            self.awaiting_since = (self.open_requests > 0).then_some(now);
        } else {
            self.failed_at = now;
        }
    }

    /// Records that a Nix client has waited in vain. A reply is then owed since time zero, so others need not wait.
    pub(crate) fn record_client_failure(&mut self, now: Duration) {
        self.awaiting_since = Some(Duration::ZERO);
        self.failed_at = now;
    }

    pub(crate) fn awaiting_since(&self, now: Duration) -> Option<Duration> {
        let is_forgotten = self.open_requests == 0 && now >= self.failed_at + FAILURE_COUNTS_FOR;
        self.awaiting_since.filter(|_| !is_forgotten)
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

/// How long the wait of a failed request is remembered. A connection to a sleeping peer times out sooner.
const FAILURE_COUNTS_FOR: Duration = Duration::from_secs(60);
const LATE_IN_A_ROW: u8 = 3;

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn after_a_failed_request() -> PeerHealth {
        let mut peer = PeerHealth::default();
        peer.expect_reply(SECOND);
        peer.stop_expecting(6 * SECOND, false);
        peer
    }

    #[test]
    fn the_wait_of_a_failed_request_counts_for_the_next_one() {
        let mut peer = after_a_failed_request();
        peer.expect_reply(10 * SECOND);
        assert_eq!(peer.awaiting_since(10 * SECOND), Some(SECOND));
    }

    #[test]
    fn any_reply_or_a_minute_ends_the_effect_of_a_failure() {
        let mut peer = after_a_failed_request();
        peer.record_reply_bytes(7 * SECOND, 1);
        assert_eq!(peer.awaiting_since(7 * SECOND), None);

        let mut peer = after_a_failed_request();
        peer.expect_reply(66 * SECOND);
        assert_eq!(peer.awaiting_since(66 * SECOND), Some(66 * SECOND));
    }

    #[test]
    fn a_reply_restarts_the_wait_of_the_other_open_requests() {
        let mut peer = PeerHealth::default();
        peer.expect_reply(SECOND);
        peer.expect_reply(SECOND);
        peer.stop_expecting(2 * SECOND, true);
        assert_eq!(peer.awaiting_since(99 * SECOND), Some(2 * SECOND));
        peer.stop_expecting(3 * SECOND, true);
        assert_eq!(peer.awaiting_since(3 * SECOND), None);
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
