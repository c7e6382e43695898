//! A circuit breaker. Pure: time is an argument.
//!
//! Requests in flight when a connection breaks or a server stops fail together and count as one
//! failure. Five consecutive failures are an outage. Each timeout counts separately.

use std::time::{Duration, Instant};

/// Blocks requests to an unresponsive server, except for periodic probes.
#[derive(Debug, Default)]
pub(super) struct Breaker {
    /// Consecutive failures.
    failures: u32,
    /// When the last failure was counted.
    counted: Option<Instant>,
    /// Requests are blocked until this time; then one probe is admitted.
    open_until: Option<Instant>,
}

impl Breaker {
    /// Whether a request may be sent now. An open breaker admits one probe per [`PROBE_EVERY`],
    /// even if the probe never completes.
    pub(super) fn admits(&mut self, now: Instant) -> bool {
        match self.open_until {
            None => true,
            Some(until) if now < until => false,
            Some(_) => {
                self.open_until = Some(now + PROBE_EVERY);
                true
            }
        }
    }

    /// Records a response, successful or not.
    pub(super) fn answered(&mut self) {
        *self = Breaker::default();
    }

    /// Records a request that got no response or a server error. Ignored if it began before the
    /// last counted failure.
    pub(super) fn failed(&mut self, now: Instant, began: Instant) {
        if self.counted.is_some_and(|counted| began < counted) {
            return;
        }
        self.counted = Some(now);
        self.failures = self.failures.saturating_add(1);
        if self.failures >= FAILURES_MAX {
            self.open_until = self.open_until.max(Some(now + PROBE_EVERY));
        }
    }

    pub(super) fn open_until(&self) -> Option<Instant> {
        self.open_until
    }
}

/// Consecutive failures that open the breaker.
const FAILURES_MAX: u32 = 5;
const PROBE_EVERY: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn opens_after_five_failures_and_closes_on_a_response() {
        let (mut breaker, start) = (Breaker::default(), Instant::now());
        for _ in 0..4 {
            breaker.failed(start, start);
        }
        breaker.answered();
        for _ in 0..4 {
            breaker.failed(start, start);
        }
        assert!(breaker.admits(start));
        breaker.failed(start, start);
        assert!(!breaker.admits(start));
        assert_eq!(breaker.open_until(), Some(start + SECOND * 5));
        breaker.answered();
        assert!(breaker.admits(start) && breaker.admits(start));
    }

    #[test]
    fn open_breaker_admits_one_probe_every_five_seconds() {
        let (mut breaker, start) = (Breaker::default(), Instant::now());
        (0..5).for_each(|_| breaker.failed(start, start));
        let mut admitted = Vec::new();
        for second in 0..16 {
            let now = start + SECOND * second;
            for _ in 0..3 {
                if breaker.admits(now) {
                    admitted.push(second);
                    // Every second probe never completes.
                    if second % 2 == 0 {
                        breaker.failed(now, now);
                    }
                }
            }
        }
        assert_eq!(admitted, [5, 10, 15]);
    }

    #[test]
    fn requests_that_fail_together_count_once() {
        let (mut breaker, start) = (Breaker::default(), Instant::now());
        for round in 1..=4 {
            let (began, ended) = (start + SECOND * round, start + SECOND * (round + 1));
            (0..32).for_each(|_| breaker.failed(ended, began));
            assert_eq!(breaker.open_until(), None);
        }
        breaker.failed(start + SECOND * 6, start + SECOND * 5);
        assert!(breaker.open_until().is_some());
    }
}
