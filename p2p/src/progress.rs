//! Decides whether the link to a peer makes progress. Reads no clock: times are durations since any fixed moment.
//!
//! A request has no deadline of its own, since it may wait behind this node's other requests. Its peer has failed if
//! the link is *silent* for longer than the caller's timeout, or *trickles*: it delivers replies at less than
//! [`RATE_MIN`]. To detect that, each [`QUOTA_BYTES`] of replies *meet the quota*, which must happen every
//! [`RATE_SPAN`]. A *line* is the physical connection, which several links may share. A link is *far* if its round trip
//! is too long for a local network.

use std::time::Duration;

/// The time that a node has to begin its response, and the silence of a link that fails a request.
pub const REQUEST_DEADLINE: Duration = Duration::from_secs(5);
/// The lowest rate of a living link, in bytes a second. Sixteen such links fill 256 kbit/s.
pub const RATE_MIN: u64 = 2_000;
/// The time over which a link must reach [`RATE_MIN`].
pub const RATE_SPAN: Duration = Duration::from_secs(30);
/// The bytes of one [`RATE_SPAN`] at [`RATE_MIN`].
pub const QUOTA_BYTES: u64 = RATE_MIN * RATE_SPAN.as_secs();

/// Records when data has arrived from one peer, for all requests together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LinkProgress {
    last_progress_at: Duration,
    quota_met_at: Option<Duration>,
    bytes_since_quota: u64,
    round_trip: Duration,
    /// Whether any ping was quick enough for a local network. A full queue makes later ones look far.
    has_been_near: bool,
    /// When another far link last met its quota.
    line_busy_at: Option<Duration>,
    /// When a transfer, in either direction, last filled a slow line.
    congested_at: Option<Duration>,
}

impl LinkProgress {
    pub fn record_reply_bytes(&mut self, now: Duration, bytes: u64) {
        self.last_progress_at = now;
        self.bytes_since_quota += bytes;
        if self.bytes_since_quota >= QUOTA_BYTES {
            if self.is_fast(now) {
                self.congested_at = None;
            }
            self.bytes_since_quota = 0;
            self.quota_met_at = Some(now);
        }
    }

    /// Records bytes that are still encrypted. On a slow line, one encrypted message takes seconds to complete, so any
    /// packet that is too long to be a ping counts as progress. Such bytes do not count towards the quota.
    pub fn record_raw_bytes(&mut self, now: Duration, bytes: u64) {
        if bytes >= PACKET_LEN_MIN {
            self.last_progress_at = now;
        }
    }

    /// Records that a transfer has advanced. `waited` is how long it has waited for the line: since a message's first
    /// byte arrived, or since a write found the socket full.
    pub fn record_transfer(&mut self, now: Duration, waited: Duration) {
        if waited >= SLOW_AFTER && !self.is_fast(now) {
            self.last_progress_at = now;
            self.congested_at = Some(now);
        }
    }

    /// Whether this node's own traffic fills a slow line. Its queue then drops packets, and TCP
    /// delivers nothing for seconds.
    pub fn is_congested(&self, now: Duration) -> bool {
        self.congested_at.is_some_and(|at| now < at + CONGESTED_FOR)
    }

    /// Whether the link has met a quota a moment ago, so that its line cannot be slow.
    fn is_fast(&self, now: Duration) -> bool {
        matches!(self.quota_met_at, Some(at) if now < at + 2 * SLOW_AFTER)
    }

    /// Records the round trip of a ping. A ping does not count as progress.
    pub fn record_ping(&mut self, round_trip: Duration) {
        self.round_trip = round_trip;
        self.has_been_near |= !self.is_far();
    }

    /// Takes another link of this node into account. Two far links may share a line, whose queue one of them fills. Two
    /// near links may do so too, if the line is slow.
    pub fn account_for_other(&mut self, other: &Self) {
        if self.is_far() && other.is_far() {
            self.line_busy_at = self.line_busy_at.max(other.quota_met_at);
        }
        if self.is_far() == other.is_far() || (self.has_been_near && other.has_been_near) {
            self.congested_at = self.congested_at.max(other.congested_at);
        }
    }

    /// Whether the peer is beyond the local network.
    pub fn is_far(&self) -> bool {
        self.round_trip >= FAR_ROUND_TRIP
    }

    /// How long a silence is excused, because round trips, full queues and lost packets explain it.
    pub fn delay(&self, now: Duration) -> Duration {
        let is_line_busy = self.line_busy_at.is_some_and(|at| now < at + DELAY_MAX);
        if self.is_congested(now) {
            CONGESTED_DELAY
        } else if is_line_busy {
            DELAY_MAX
        } else {
            (self.round_trip * ROUND_TRIPS).min(DELAY_MAX)
        }
    }

    /// The silence beyond the expected delay, for a caller that began to wait at `since`.
    pub fn silence(&self, now: Duration, since: Duration) -> Duration {
        now.saturating_sub(since.max(self.last_progress_at) + self.delay(now))
    }

    pub(crate) fn last_progress_at(&self) -> Duration {
        self.last_progress_at
    }

    pub(crate) fn has_delivered_since(&self, since: Duration) -> bool {
        self.quota_met_at > Some(since)
    }

    /// The time at which the link trickles for a caller that began to wait at `since`, unless more arrives.
    pub fn trickles_at(&self, since: Duration) -> Duration {
        since.max(self.quota_met_at.unwrap_or_default()) + RATE_SPAN
    }

    /// The time at which the link is silent or trickles for a caller that began at `since`, unless more arrives.
    pub fn stalls_at(&self, now: Duration, since: Duration, timeout: Duration) -> Duration {
        let silent_at = since.max(self.last_progress_at) + self.delay(now) + timeout;
        silent_at.min(self.trickles_at(since))
    }
}

/// No round trip within a building takes this long.
pub const FAR_ROUND_TRIP: Duration = Duration::from_millis(5);
/// The round trips of silence to expect: those of a request, and TCP's timeout after a lost packet.
const ROUND_TRIPS: u32 = 4;
/// The longest excused silence, unless the line is congested. It applies in full while another link fills the line.
const DELAY_MAX: Duration = Duration::from_secs(4);
/// A transfer that waits this long marks its line as congested for `CONGESTED_FOR`, which excuses `CONGESTED_DELAY`.
const SLOW_AFTER: Duration = Duration::from_millis(100);
const CONGESTED_DELAY: Duration = Duration::from_secs(10);
const CONGESTED_FOR: Duration = Duration::from_secs(20);
const PACKET_LEN_MIN: u64 = 512;

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// The second in which a caller with a patience of 5 s gives up, within ten minutes.
    fn stall(each_second: impl Fn(&mut LinkProgress, Duration)) -> Option<u32> {
        let mut link = LinkProgress::default();
        (1..600).find(|second| {
            let now = SECOND * *second;
            each_second(&mut link, now);
            link.stalls_at(now, Duration::ZERO, 5 * SECOND) <= now
        })
    }

    #[test]
    fn a_link_lives_at_the_lowest_rate_and_fails_below_it() {
        assert_eq!(
            stall(|link, now| link.record_reply_bytes(now, RATE_MIN)),
            None
        );
        assert_eq!(
            stall(|link, now| link.record_reply_bytes(now, RATE_MIN - 1)),
            Some(30)
        );
    }

    #[test]
    fn pings_and_gossip_keep_no_request_alive() {
        assert_eq!(stall(|link, now| link.record_raw_bytes(now, 62)), Some(5));
        assert_eq!(
            stall(|link, now| link.record_raw_bytes(now, 60_000)),
            Some(30)
        );
    }

    #[test]
    fn a_pause_is_excused_only_in_a_slow_transfer() {
        for (bytes, second) in [(1_000, 16), (QUOTA_BYTES, 6)] {
            let stalled = stall(|link, now| {
                if now == SECOND {
                    link.record_reply_bytes(now, bytes);
                    link.record_transfer(now, SECOND);
                }
            });
            assert_eq!(stalled, Some(second));
        }
    }

    #[test]
    fn a_congested_neighbour_excuses_a_silent_one_even_if_its_ping_was_queued() {
        for (first_ping, second) in [(Duration::ZERO, 15), (SECOND, 5)] {
            let stalled = stall(|link, now| {
                let mut congested = LinkProgress::default();
                congested.record_ping(first_ping);
                congested.record_ping(SECOND);
                congested.record_transfer(now, SECOND);
                link.record_ping(Duration::ZERO);
                link.account_for_other(&congested);
            });
            assert_eq!(stalled, Some(second));
        }
    }

    #[test]
    fn a_busy_line_excuses_only_a_far_peer_and_only_for_a_while() {
        for (round_trip, second) in [(Duration::ZERO, 5), (SECOND / 30, 9)] {
            let stalled = stall(|link, now| {
                let mut busy = LinkProgress::default();
                busy.record_ping(SECOND / 30);
                busy.record_reply_bytes(now, QUOTA_BYTES);
                link.record_ping(round_trip);
                link.account_for_other(&busy);
            });
            assert_eq!(stalled, Some(second));
        }
    }
}
