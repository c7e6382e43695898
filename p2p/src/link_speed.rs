//! How fast a peer's link is: whether deltas are worth their processor time, and whether another
//! peer would deliver sooner. Pure: time is an argument.

use std::time::{Duration, Instant};

use crate::progress::FAR_ROUND_TRIP;

/// The rate that is assumed until one is measured, in bytes a second: 50 Mbit/s.
pub const RATE_UNKNOWN: u64 = 6_250_000;

/// A chunk or a piece that a peer has sent.
#[derive(Clone, Copy, Debug)]
pub struct Answer {
    /// Its bytes on the line.
    pub len: u64,
    /// Whether it came as a delta.
    pub is_delta: bool,
    /// When it was requested.
    pub asked_at: Instant,
}

/// Measured by plain frames alone, since a delta may have waited for a processor.
#[derive(Clone, Copy, Debug, Default)]
pub struct LinkSpeed {
    /// Bytes per second, and when they were measured.
    rate: Option<(u64, Instant)>,
    last_answer_at: Option<Instant>,
    /// The sample that is being taken.
    bytes: u64,
    waited: Duration,
    latest: LatestAnswers,
}

/// The answers of the last two seconds or megabyte, of any length. They show a slow link sooner
/// than a sample does.
#[derive(Clone, Copy, Debug, Default)]
struct LatestAnswers {
    bytes: u64,
    /// Without the round trip within a building, which is all the time of a short answer.
    waited: Duration,
}

impl LatestAnswers {
    fn add(&mut self, len: u64, waited: Duration) {
        if self.bytes >= LATEST_LEN || self.waited >= SAMPLE_TIME {
            self.bytes /= 2;
            self.waited /= 2;
        }
        self.bytes += len;
        self.waited += waited;
    }

    /// Bytes per second. Infinite if no answer was waited for.
    fn rate(&self) -> f64 {
        self.bytes.max(1) as f64 / self.waited.as_secs_f64()
    }

    fn is_below(&self, rate: f64) -> bool {
        self.waited >= LATEST_TIME_MIN && self.rate() < rate
    }
}

impl LinkSpeed {
    pub(crate) fn note(&mut self, answer: Answer, now: Instant) {
        let previous = self.last_answer_at.replace(now);
        if answer.is_delta {
            return;
        }
        let waited_since =
            |at: Instant| now.saturating_duration_since(previous.unwrap_or(at).max(at));
        self.latest
            .add(answer.len, waited_since(answer.asked_at + FAR_ROUND_TRIP));
        if answer.len < ANSWER_LEN_MIN {
            return;
        }
        self.waited += waited_since(answer.asked_at);
        self.bytes += answer.len;
        if self.bytes >= SAMPLE_LEN || self.waited >= SAMPLE_TIME {
            let sample = (self.bytes as f64 / self.waited.as_secs_f64()) as u64;
            // A low sample may be the fault of a busy machine, while a high one is never wrong.
            let before = self.rate().unwrap_or(0) / 4 * 3;
            self.rate = Some((sample.max(before), now));
            self.bytes = 0;
            self.waited = Duration::ZERO;
        }
    }

    /// Forgets what was measured on an earlier connection.
    pub(crate) fn forget_before(&mut self, connected_at: Instant) {
        if self.last_answer_at.is_some_and(|at| at < connected_at) {
            *self = LinkSpeed::default();
        }
    }

    /// Bytes per second, if they are known.
    pub fn rate(&self) -> Option<u64> {
        self.rate.map(|(rate, _)| rate)
    }

    /// While the rate is unknown, a long round trip stands for a slow link. A low rate is forgotten
    /// after a while, as deltas would never correct it.
    pub fn is_slow(&self, round_trip: Option<Duration>, now: Instant) -> bool {
        match self.rate {
            Some((rate, _)) if rate >= FAST_RATE => false,
            Some((_, at)) if now.saturating_duration_since(at) < SLOW_FOR => true,
            Some(_) | None => round_trip.is_some_and(|time| time >= FAR_ROUND_TRIP),
        }
    }

    /// Whether the latest answers came slowly. Unlike [`LinkSpeed::is_slow`], this shows within a
    /// megabyte, but may be the fault of a busy machine.
    pub fn is_lagging(&self, now: Instant) -> bool {
        self.has_answered_within(SLOW_FOR, now) && self.latest.is_below(FAST_RATE as f64)
    }

    /// Whether this link keeps downloads waiting, and one of the `rivals` is four times as fast, or
    /// none was tried. If this node's own line is the slow part, the rivals turn out to be slow too.
    pub fn is_outrun(&self, rivals: impl FnOnce() -> Vec<LinkSpeed>, now: Instant) -> bool {
        if !self.has_answered_within(OUTRUN_FOR, now) || !self.latest.is_below(AMPLE_RATE) {
            return false;
        }
        let rate = self.latest.rate();
        let mut tried = rivals();
        tried.retain(|rival| rival.latest.bytes > 0 && rival.has_answered_within(SLOW_FOR, now));
        tried.is_empty() || tried.iter().any(|rival| rival.latest.rate() > 4.0 * rate)
    }

    fn has_answered_within(&self, time: Duration, now: Instant) -> bool {
        self.last_answer_at
            .is_some_and(|at| now.saturating_duration_since(at) < time)
    }
}

/// 120 Mbit/s, so that a link of 100 is clearly slow. At 300, frames arrive sooner than deltas.
const FAST_RATE: u64 = 15_000_000;
const SLOW_FOR: Duration = Duration::from_secs(10 * 60);
/// A shorter answer shows the round trip rather than the rate.
const ANSWER_LEN_MIN: u64 = 16 << 10;
const SAMPLE_LEN: u64 = 4 << 20;
const SAMPLE_TIME: Duration = Duration::from_secs(2);
const LATEST_LEN: u64 = 1 << 20;
const LATEST_TIME_MIN: Duration = Duration::from_millis(200);
/// At this rate, the requests that a source holds take half a second.
const AMPLE_RATE: f64 = 2e6;
/// A link that has been outrun is no longer measured, so it is tried again after this time.
const OUTRUN_FOR: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;

    const NEAR: Option<Duration> = Some(Duration::from_micros(300));
    const FAR: Option<Duration> = Some(Duration::from_millis(30));

    /// Receives 8 MiB that were asked for at once.
    fn receive(speed: &mut LinkSpeed, now: &mut Instant, mbit: u64, is_delta: bool) {
        let answer = Answer {
            len: 128 << 10,
            is_delta,
            asked_at: *now,
        };
        for _ in 0..64 {
            *now += Duration::from_micros(answer.len * 8 / mbit);
            speed.note(answer, *now);
        }
    }

    #[test]
    fn the_round_trip_decides_until_a_rate_is_measured() {
        let mut now = Instant::now();
        let mut speed = LinkSpeed::default();
        assert!(speed.is_slow(FAR, now));
        assert!(!speed.is_slow(NEAR, now));
        receive(&mut speed, &mut now, 20, false);
        assert!(speed.is_slow(NEAR, now));
        assert!(!speed.is_slow(NEAR, now + SLOW_FOR));
        receive(&mut speed, &mut now, 300, false);
        assert!(!speed.is_slow(FAR, now + SLOW_FOR));
    }

    #[test]
    fn a_link_lags_as_soon_as_it_turns_slow_and_only_until_it_is_fast_again() {
        let mut now = Instant::now();
        let mut speed = LinkSpeed::default();
        assert!(!speed.is_lagging(now));
        receive(&mut speed, &mut now, 1000, false);
        assert!(!speed.is_lagging(now));
        receive(&mut speed, &mut now, 20, false);
        assert!(speed.is_lagging(now));
        assert!(!speed.is_slow(NEAR, now));
        assert!(!speed.is_lagging(now + SLOW_FOR));
        receive(&mut speed, &mut now, 300, false);
        assert!(!speed.is_lagging(now));
    }

    /// After 400 answers of 2 kB, each asked for when the one before had come.
    fn one_by_one(end: Instant, micros_each: u64) -> LinkSpeed {
        let each = Duration::from_micros(micros_each);
        let mut speed = LinkSpeed::default();
        for left in (1..=400).rev() {
            let asked_at = end - each * left;
            speed.note(
                Answer {
                    len: 2000,
                    is_delta: false,
                    asked_at,
                },
                asked_at + each,
            );
        }
        speed
    }

    #[test]
    fn only_a_slow_link_is_outrun_and_only_by_a_faster_or_untried_one() {
        let now = Instant::now() + Duration::from_secs(60);
        let slow = one_by_one(now, 16_000);
        let fast = one_by_one(now, 3_000);
        let untried = LinkSpeed::default();
        assert!(slow.is_outrun(|| vec![untried], now));
        assert!(slow.is_outrun(|| vec![slow, fast], now));
        assert!(!slow.is_outrun(|| vec![slow, untried], now));
        assert!(!slow.is_outrun(|| vec![fast], now + OUTRUN_FOR));
        assert!(!fast.is_outrun(|| vec![untried], now));
    }

    #[test]
    fn neither_deltas_nor_pauses_make_a_link_slow() {
        let mut now = Instant::now();
        let mut speed = LinkSpeed::default();
        for _ in 0..20 {
            receive(&mut speed, &mut now, 300, false);
            receive(&mut speed, &mut now, 1, true);
            now += Duration::from_secs(60);
        }
        assert!(!speed.is_slow(FAR, now));
    }

    #[test]
    fn a_new_connection_is_measured_anew() {
        let mut now = Instant::now();
        let connected_at = now;
        let mut speed = LinkSpeed::default();
        receive(&mut speed, &mut now, 300, false);
        speed.forget_before(connected_at);
        assert!(!speed.is_slow(FAR, now));
        speed.forget_before(now + Duration::from_secs(1));
        assert!(speed.is_slow(FAR, now));
    }
}
