//! How fast a peer's link is, and so whether deltas are worth their processor time. Pure: time is
//! an argument.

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
}

impl LinkSpeed {
    pub(crate) fn note(&mut self, answer: Answer, now: Instant) {
        let previous = self.last_answer_at.replace(now);
        if answer.is_delta || answer.len < ANSWER_LEN_MIN {
            return;
        }
        let since = previous.map_or(answer.asked_at, |at| at.max(answer.asked_at));
        self.waited += now.saturating_duration_since(since);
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
}

/// 120 Mbit/s, so that a link of 100 is clearly slow. At 300, frames arrive sooner than deltas.
const FAST_RATE: u64 = 15_000_000;
const SLOW_FOR: Duration = Duration::from_secs(10 * 60);
/// A shorter answer shows the round trip rather than the rate.
const ANSWER_LEN_MIN: u64 = 16 << 10;
const SAMPLE_LEN: u64 = 4 << 20;
const SAMPLE_TIME: Duration = Duration::from_secs(2);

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
