//! Estimates the speed of the link to a peer. Reads no clock: time is an argument.
//!
//! A chunk travels as a plain frame, or as a smaller delta, which costs CPU time. A link is *slow* if deltas save time
//! on it, and *outrun* if another source is four times as fast.
//! The download scheduler sizes its requests by a separate estimate, [goodput](crate::peer_stats).

use std::time::{Duration, Instant};

use crate::progress::FAR_ROUND_TRIP;

/// The rate that is assumed until one is measured, in bytes a second: 50 Mbit/s.
pub(crate) const RATE_UNKNOWN: u64 = 6_250_000;
/// The rates of sources behind one bottleneck, such as this node's uplink, differ by less than this factor.
pub const OUTRUN_FACTOR: u32 = 4;

/// The size and timing of a part of a NAR that a peer has sent.
#[derive(Clone, Copy, Debug)]
pub struct TransferSample {
    pub len: u64,
    pub is_delta: bool,
    pub requested_at: Instant,
}

/// The estimated speed of one link. Only plain frames are measured, since a delta may have waited for the CPU.
#[derive(Clone, Copy, Debug, Default)]
pub struct LinkSpeed {
    /// The connection's lowest round trip.
    pub(crate) round_trip: Duration,
    plain: Throughput,
    /// The time that deltas have taken since the last plain frame.
    delta_time: Duration,
    last_reply_at: Option<Instant>,
    /// The plain bytes since the last pause of [`BURST_PAUSE`].
    burst_bytes: u64,
}

impl LinkSpeed {
    pub(crate) fn record(&mut self, sample: TransferSample, now: Instant) {
        if !self.has_replied_within(BURST_PAUSE, now) {
            self.burst_bytes = 0;
        }
        // The link has been idle, so its old rate, which may date from a dip, must soon yield to the new samples.
        if !self.has_replied_within(BURST_PAUSE, sample.requested_at) {
            self.plain.shorten();
        }
        // Count only the time after the round trip and after the previous reply. The rest says nothing about the rate.
        let due_at = sample.requested_at + self.round_trip.max(FAR_ROUND_TRIP);
        let previous = self.last_reply_at.replace(now).unwrap_or(due_at);
        let waited = now.saturating_duration_since(previous.max(due_at));
        if sample.is_delta {
            self.delta_time += waited;
        } else {
            self.delta_time = Duration::ZERO;
            self.burst_bytes += sample.len;
            self.plain.add(sample.len, waited);
        }
    }

    pub(crate) fn forget_before(&mut self, connected_at: Instant) {
        if self.last_reply_at.is_some_and(|at| at < connected_at) {
            *self = Self::default();
        }
    }

    /// Bytes per second, once enough has arrived to tell.
    pub fn rate(&self) -> Option<u64> {
        if self.plain.bytes < WINDOW_LEN / 2 && self.plain.waited < WINDOW_TIME {
            return None;
        }
        Some(self.plain.rate())
    }

    /// How long a request for `len` bytes takes.
    pub fn time_for(&self, len: u64) -> Duration {
        let rate = self.rate().unwrap_or(RATE_UNKNOWN);
        self.round_trip + Duration::from_micros(len.saturating_mul(1_000_000) / rate)
    }

    /// Whether data is arriving at 120 Mbit/s or more right now. The rate of an earlier transfer does not count.
    pub fn is_delivering_fast(&self, now: Instant) -> bool {
        self.has_replied_within(BURST_PAUSE, now)
            && self.burst_bytes >= WINDOW_LEN
            && self.plain.rate() >= FAST_RATE
    }

    /// Whether the rate is below 120 Mbit/s. Until it is measured, a far or wireless link is slow.
    ///
    /// A busy machine can make a fast link look slow. The link then carries only deltas, which are not measured, so the
    /// error would last. A low rate therefore expires, after which a near, wired link gets plain frames again.
    pub fn is_slow(&self, is_wireless: impl FnOnce() -> bool, now: Instant) -> bool {
        let is_current = self.has_replied_within(SLOW_FOR, now)
            && self.delta_time < DELTA_TIME_FACTOR * self.time_for(WINDOW_LEN);
        match self.rate() {
            Some(FAST_RATE..) => false,
            Some(_) if is_current => true,
            Some(_) | None => self.round_trip >= FAR_ROUND_TRIP || is_wireless(),
        }
    }

    /// Whether to prefer the `rivals`, the links to other sources. The peer divides its bandwidth among `recipients`
    /// nodes, so its total rate is compared. That must be low, and a rival must be four times as fast unless none was
    /// measured lately. If this node's own line is the bottleneck, the rivals turn out slow too, and the peer is kept.
    pub fn is_outrun(
        &self,
        recipients: u32,
        rivals: impl FnOnce() -> Vec<Self>,
        now: Instant,
    ) -> bool {
        let Some(own_rate) = self.rate() else {
            return false;
        };
        let rate = own_rate.saturating_mul(recipients.into());
        let ample_rate = match recipients {
            0 | 1 => AMPLE_RATE,
            _ => SHARED_AMPLE_RATE,
        };
        // A link that is outrun is no longer measured. It gets another chance the sooner, the less that costs.
        let outrun_for = self
            .time_for(WINDOW_LEN)
            .clamp(OUTRUN_FOR_MIN, OUTRUN_FOR_MAX);
        if rate >= ample_rate || !self.has_replied_within(outrun_for, now) {
            return false;
        }
        let mut tried = rivals();
        tried.retain(|rival| rival.plain.bytes > 0 && rival.has_replied_within(SLOW_FOR, now));
        let rate_to_beat = rate * u64::from(OUTRUN_FACTOR);
        tried.is_empty() || tried.iter().any(|rival| rival.plain.rate() > rate_to_beat)
    }

    fn has_replied_within(&self, time: Duration, now: Instant) -> bool {
        self.last_reply_at
            .is_some_and(|at| now.saturating_duration_since(at) < time)
    }
}

/// The bytes received and the time spent waiting for them. Older samples weigh less.
#[derive(Clone, Copy, Debug, Default)]
struct Throughput {
    bytes: u64,
    waited: Duration,
}

impl Throughput {
    fn add(&mut self, len: u64, waited: Duration) {
        let is_full = self.bytes >= WINDOW_LEN && self.waited >= WINDOW_TIME;
        if is_full || self.waited >= WINDOW_TIME_MAX {
            self.bytes /= 2;
            self.waited /= 2;
        }
        self.bytes += len;
        self.waited += waited;
    }

    /// Keeps the rate, with the least weight at which it is still known.
    fn shorten(&mut self) {
        if self.waited > WINDOW_TIME {
            self.bytes = (self.rate() as f64 * WINDOW_TIME.as_secs_f64()) as u64;
            self.waited = WINDOW_TIME;
        }
    }

    /// Bytes per second, at least one.
    fn rate(&self) -> u64 {
        let micros = self.waited.as_micros().max(1) as u64;
        (self.bytes.saturating_mul(1_000_000) / micros).max(1)
    }
}

/// 120 Mbit/s in bytes a second, so that a link of 100 Mbit/s is clearly slow.
/// On two cores of a 2 GHz Xeon, deltas stop paying between 120 and 140 Mbit/s (`bench update`).
const FAST_RATE: u64 = 15_000_000;
/// How long after the last reply a measured rate still counts.
const SLOW_FOR: Duration = Duration::from_mins(10);
/// Replies that are further apart belong to different transfers.
const BURST_PAUSE: Duration = Duration::from_millis(500);
/// The link is measured again once deltas have taken this many times as long as a measurement would.
const DELTA_TIME_FACTOR: u32 = 30;
/// The rate is averaged over about this many bytes.
const WINDOW_LEN: u64 = 1 << 20;
/// The rate is averaged over at least this time, so that a short pause does not make a fast link look slow.
const WINDOW_TIME: Duration = Duration::from_millis(200);
/// The rate is averaged over at most this time.
const WINDOW_TIME_MAX: Duration = Duration::from_secs(4);
/// A peer that sends this many bytes a second is never outrun, since it clears its queued requests in half a second.
const AMPLE_RATE: u64 = 2_000_000;
/// The same bound for a peer with several recipients. It is far lower, because they share the rate so unevenly that one
/// of them may underestimate the total by a factor of three.
const SHARED_AMPLE_RATE: u64 = 250_000;
const OUTRUN_FOR_MIN: Duration = Duration::from_secs(3);
const OUTRUN_FOR_MAX: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;

    const FAR: Duration = Duration::from_millis(30);

    struct SimulatedLink {
        speed: LinkSpeed,
        is_wireless: bool,
        now: Instant,
    }

    impl SimulatedLink {
        fn new(round_trip: Duration) -> SimulatedLink {
            let speed = LinkSpeed {
                round_trip,
                ..LinkSpeed::default()
            };
            SimulatedLink {
                speed,
                is_wireless: false,
                now: Instant::now(),
            }
        }

        /// Receives mebibytes that were asked for at once.
        fn receive(&mut self, mib: u64, mbit: u64, is_delta: bool) {
            let sample = TransferSample {
                len: 128 << 10,
                is_delta,
                requested_at: self.now,
            };
            self.now += self.speed.round_trip;
            for _ in 0..8 * mib {
                self.now += Duration::from_micros(sample.len * 8 / mbit);
                self.speed.record(sample, self.now);
            }
        }

        /// Receives 400 answers of 2 kB, each asked for when the one before had come.
        fn one_by_one(mut self, millis_each: u64) -> LinkSpeed {
            for _ in 0..400 {
                let sample = TransferSample {
                    len: 2000,
                    is_delta: false,
                    requested_at: self.now,
                };
                self.now += Duration::from_millis(millis_each);
                self.speed.record(sample, self.now);
            }
            self.speed
        }

        fn is_slow(&self) -> bool {
            self.speed.is_slow(|| self.is_wireless, self.now)
        }
    }

    #[test]
    fn a_far_or_wireless_link_is_slow_until_it_is_measured() {
        let mut wireless = SimulatedLink::new(Duration::ZERO);
        assert!(!wireless.is_slow());
        wireless.is_wireless = true;
        for mut line in [SimulatedLink::new(FAR), wireless] {
            assert!(line.is_slow());
            line.receive(1, 300, false);
            line.now += SLOW_FOR;
            assert!(!line.is_slow());
        }
    }

    #[test]
    fn a_near_link_is_slow_within_a_megabyte_and_until_it_is_fast_again() {
        let mut line = SimulatedLink::new(Duration::ZERO);
        line.receive(1, 40, false);
        assert!(line.is_slow());
        assert!(!line.speed.is_slow(|| false, line.now + SLOW_FOR));
        line.receive(4, 1000, false);
        assert!(!line.is_slow());
        line.receive(4, 40, false);
        assert!(line.is_slow());
    }

    #[test]
    fn only_the_running_transfer_shows_that_a_link_delivers_fast() {
        let mut line = SimulatedLink::new(Duration::ZERO);
        line.receive(8, 1000, false);
        assert!(line.speed.is_delivering_fast(line.now));
        line.now += BURST_PAUSE;
        assert!(!line.speed.is_delivering_fast(line.now));
        line.receive(1, 1000, true);
        assert!(!line.speed.is_delivering_fast(line.now));
        line.receive(1, 1000, false);
        assert!(line.speed.is_delivering_fast(line.now));
        line.receive(1, 10, false);
        assert!(!line.speed.is_delivering_fast(line.now));
    }

    #[test]
    fn a_near_link_is_measured_again_after_many_deltas() {
        for (round_trip, stays_slow) in [(Duration::ZERO, false), (FAR, true)] {
            let mut line = SimulatedLink::new(round_trip);
            line.receive(1, 40, false);
            line.receive(20, 40, true);
            assert!(line.is_slow());
            line.receive(20, 40, true);
            assert_eq!(line.is_slow(), stays_slow);
            line.receive(1, 40, false);
            assert!(line.is_slow());
        }
    }

    #[test]
    fn neither_deltas_nor_pauses_make_a_link_slow() {
        let mut line = SimulatedLink::new(FAR);
        for _ in 0..20 {
            line.receive(8, 1000, false);
            line.receive(1, 80, false);
            line.receive(8, 1, true);
            line.now += Duration::from_secs(60);
            assert!(!line.is_slow());
        }
    }

    #[test]
    fn short_replies_do_not_count_the_round_trip_as_a_low_rate() {
        let time = SimulatedLink::new(FAR).one_by_one(31).time_for(200_000);
        assert_eq!(time, FAR + Duration::from_millis(100));
    }

    #[test]
    fn only_a_slow_link_is_outrun_and_only_by_a_faster_or_untried_one() {
        let slow = SimulatedLink::new(Duration::ZERO).one_by_one(16);
        let fast = SimulatedLink::new(Duration::ZERO).one_by_one(3);
        let untried = LinkSpeed::default();
        let now = slow.last_reply_at.unwrap();
        assert!(slow.is_outrun(1, || vec![untried], now));
        assert!(slow.is_outrun(1, || vec![slow, fast], now));
        assert!(!slow.is_outrun(1, || vec![slow, untried], now));
        assert!(!slow.is_outrun(1, || vec![fast], now + OUTRUN_FOR_MAX));
        assert!(!fast.is_outrun(1, || vec![untried], now));
    }

    #[test]
    fn a_link_that_is_slow_because_of_other_recipients_is_not_outrun() {
        let slow = SimulatedLink::new(Duration::ZERO).one_by_one(16);
        let now = slow.last_reply_at.unwrap();
        assert!(!slow.is_outrun(2, || vec![LinkSpeed::default()], now));
    }

    #[test]
    fn a_peer_that_is_very_slow_for_all_its_recipients_is_outrun() {
        let slow = SimulatedLink::new(Duration::ZERO).one_by_one(400);
        let now = slow.last_reply_at.unwrap();
        assert!(slow.is_outrun(2, || vec![LinkSpeed::default()], now));
    }

    #[test]
    fn a_link_that_was_outrun_in_a_dip_is_soon_tried_and_rated_anew() {
        let mut line = SimulatedLink::new(Duration::ZERO);
        let is_outrun = |line: &SimulatedLink| line.speed.is_outrun(1, Vec::new, line.now);
        line.receive(2, 2, false);
        assert!(is_outrun(&line));
        line.now += Duration::from_secs(5);
        assert!(!is_outrun(&line));
        line.receive(1, 50, false);
        assert!(!is_outrun(&line));
    }

    #[test]
    fn a_new_connection_is_measured_anew() {
        let mut line = SimulatedLink::new(FAR);
        let connected_at = line.now;
        line.receive(1, 300, false);
        line.speed.forget_before(connected_at);
        assert!(line.speed.rate().is_some());
        line.speed.forget_before(line.now + Duration::from_secs(1));
        assert_eq!(line.speed.rate(), None);
    }
}
