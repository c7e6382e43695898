//! A circuit breaker, which keeps requests away from a failing server. It reads no clock: time is an argument.
//!
//! Consecutive failures open the breaker for a pause, which doubles with each further failure.
//! After the pause one probe is admitted. The caller decides which outcomes close it again.

use std::time::{Duration, Instant};

use crate::backoff::Backoff;

/// Keeps requests from a server that fails, except for periodic probes.
#[derive(Clone, Debug)]
pub struct CircuitBreaker {
    policy: BreakerPolicy,
    /// Consecutive failures.
    failures: u32,
    last_failure: Option<Instant>,
    open_until: Option<Instant>,
}

/// When a [`CircuitBreaker`] opens, and for how long.
#[derive(Clone, Copy, Debug)]
pub struct BreakerPolicy {
    /// Consecutive failures that open the breaker.
    pub failures_max: u32,
    /// The first pause.
    pub pause_min: Duration,
    /// The longest pause, and the time that a probe has before the next is admitted.
    pub pause_max: Duration,
}

impl CircuitBreaker {
    pub fn new(policy: BreakerPolicy) -> Self {
        Self {
            policy,
            failures: 0,
            last_failure: None,
            open_until: None,
        }
    }

    /// Whether a request may be sent now. If the breaker is open, that request is the probe, and
    /// counts even if it never completes.
    pub fn try_admit(&mut self, now: Instant) -> bool {
        match self.open_until {
            None => true,
            Some(until) if now < until => false,
            Some(_) => {
                self.open_until = Some(now + self.policy.pause_max);
                true
            }
        }
    }

    /// When the next probe is due; `None` while the breaker is closed.
    pub fn open_until(&self) -> Option<Instant> {
        self.open_until
    }

    /// Closes the breaker and forgets the failures.
    pub fn close(&mut self) {
        *self = Self::new(self.policy);
    }

    /// Counts a failure, and opens the breaker once there are enough in a row.
    pub fn record_failure(&mut self, now: Instant) {
        self.count_failure(now);
        if let Some(doublings) = self.failures.checked_sub(self.policy.failures_max) {
            let backoff = Backoff {
                first: self.policy.pause_min,
                max: self.policy.pause_max,
            };
            self.open(now, backoff.pause(doublings));
        }
    }

    /// Counts the failure of a request unless another has failed since it `began`. When a server
    /// stops, all requests in flight fail together, which is one failure.
    pub fn record_concurrent_failure(&mut self, now: Instant, began: Instant) {
        if self.last_failure.is_none_or(|last| last <= began) {
            self.record_failure(now);
        }
    }

    fn count_failure(&mut self, now: Instant) {
        self.failures = self.failures.saturating_add(1);
        self.last_failure = Some(now);
    }

    fn open(&mut self, now: Instant, pause: Duration) {
        let until = now + pause.min(self.policy.pause_max);
        self.open_until = self.open_until.max(Some(until));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const POLICY: BreakerPolicy = BreakerPolicy {
        failures_max: 5,
        pause_min: Duration::from_secs(5),
        pause_max: Duration::from_secs(5),
    };

    #[test]
    fn opens_after_five_failures_in_a_row() {
        let mut breaker = CircuitBreaker::new(POLICY);
        let start = Instant::now();
        for _ in 0..4 {
            breaker.record_failure(start);
        }
        breaker.close();
        for _ in 0..4 {
            breaker.record_failure(start);
        }
        assert!(breaker.try_admit(start));
        breaker.record_failure(start);
        assert!(!breaker.try_admit(start));
        assert_eq!(breaker.open_until(), Some(start + SECOND * 5));
        breaker.close();
        assert!(breaker.try_admit(start) && breaker.try_admit(start));
    }

    #[test]
    fn open_breaker_admits_one_probe_every_five_seconds() {
        let mut breaker = CircuitBreaker::new(POLICY);
        let start = Instant::now();
        (0..5).for_each(|_| breaker.record_failure(start));
        let mut admitted = Vec::new();
        for second in 0..16 {
            let now = start + SECOND * second;
            for _ in 0..3 {
                if breaker.try_admit(now) {
                    admitted.push(second);
                    // Every second probe never completes.
                    if second % 2 == 0 {
                        breaker.record_failure(now);
                    }
                }
            }
        }
        assert_eq!(admitted, [5, 10, 15]);
    }

    #[test]
    fn pauses_double_up_to_the_longest() {
        let pause_max = SECOND * 30;
        let mut breaker = CircuitBreaker::new(BreakerPolicy {
            pause_max,
            ..POLICY
        });
        let start = Instant::now();
        let pauses: Vec<_> = (0..100)
            .filter_map(|_| {
                breaker.record_failure(start);
                Some((breaker.open_until()? - start).as_secs())
            })
            .collect();
        assert_eq!(pauses[..3], [5, 10, 20]);
        assert_eq!(pauses[3..], [30; 93]);
    }

    #[test]
    fn requests_that_fail_together_count_once() {
        let mut breaker = CircuitBreaker::new(POLICY);
        let start = Instant::now();
        for round in 1..=4 {
            let began = start + SECOND * round;
            let ended = start + SECOND * (round + 1);
            (0..32).for_each(|_| breaker.record_concurrent_failure(ended, began));
            assert_eq!(breaker.open_until(), None);
        }
        breaker.record_concurrent_failure(start + SECOND * 6, start + SECOND * 5);
        assert!(breaker.open_until().is_some());
    }
}
