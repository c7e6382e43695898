//! Decides whether and when to repeat a failed HTTP request.

use std::time::{Duration, Instant};

use attic_store::Backoff;

use crate::sys::http_client::error::FetchError;
use crate::sys::random::random;

/// The retries of one request: as many as Nix makes by default, after the same pauses.
pub(crate) struct RetryState {
    count: u32,
    /// No retry begins later than this after the first failure.
    time_max: Duration,
    first_failure: Option<Instant>,
}

impl RetryState {
    pub(crate) fn within(time_max: Duration) -> Self {
        Self {
            count: 0,
            time_max,
            first_failure: None,
        }
    }

    /// The pause before the next attempt; `None` to give up. It honours `Retry-After`, as far as the time allows.
    pub(crate) fn pause_after(&mut self, error: &FetchError) -> Option<Duration> {
        let [random_fraction] = random();
        self.pause(error, Instant::now(), f64::from(random_fraction) / 256.0)
    }

    /// Records a failure that does not count against the number of retries. Returns whether there is time for another.
    pub(crate) fn has_time_left(&mut self) -> bool {
        let first_failure = self.first_failure.get_or_insert_with(Instant::now);
        first_failure.elapsed() < self.time_max
    }

    fn pause(
        &mut self,
        error: &FetchError,
        now: Instant,
        random_fraction: f64,
    ) -> Option<Duration> {
        let spent = now - *self.first_failure.get_or_insert(now);
        let left = self.time_max.saturating_sub(spent);
        if self.count == RETRIES_MAX || left.is_zero() || !error.is_transient() {
            return None;
        }
        let backoff = BACKOFF.pause(self.count);
        self.count += 1;
        let retry_after = match error {
            FetchError::Status { retry_after, .. } => retry_after.unwrap_or_default(),
            _ => Duration::ZERO,
        };
        // Up to 40 % of jitter keeps requests that were refused together from being retried together.
        let jitter = backoff.mul_f64(random_fraction * 0.4);
        Some(backoff.max(retry_after).saturating_add(jitter).min(left))
    }
}

const RETRIES_MAX: u32 = 4;
/// A single pause has no limit. The number of retries and their total time are limited instead.
const BACKOFF: Backoff = Backoff {
    first: Duration::from_millis(250),
    max: Duration::MAX,
};

#[cfg(test)]
mod tests {
    use std::iter::from_fn;

    use super::*;

    /// All pauses, in milliseconds, if each attempt gets this response at once.
    fn pauses(status: u16, retry_after: Option<u64>) -> Vec<u128> {
        let error = FetchError::Status {
            elsewhere: None,
            status: status.try_into().unwrap(),
            retry_after: retry_after.map(Duration::from_secs),
        };
        let mut retries = RetryState::within(Duration::from_secs(5));
        let mut now = Instant::now();
        let pauses = from_fn(|| {
            retries
                .pause(&error, now, 0.0)
                .inspect(|pause| now += *pause)
        });
        pauses.map(|pause| pause.as_millis()).collect()
    }

    #[test]
    fn pauses_double_and_follow_the_server_until_the_time_is_up() {
        for status in [408, 429, 500, 502, 503, 504, 522] {
            assert_eq!(pauses(status, None), [250, 500, 1000, 2000]);
        }
        assert_eq!(pauses(429, Some(2)), [2000, 2000, 1000]);
        assert_eq!(pauses(503, Some(u64::MAX)), [5000]);
        for status in [400, 401, 403, 404, 501, 507] {
            assert!(pauses(status, Some(1)).is_empty(), "{status}");
        }
    }
}
