//! Computes the retry delays and timeouts of S3 requests. Does no I/O, and takes randomness as an argument.

use std::time::Duration;

use crate::backoff::Backoff;

#[derive(Clone, Debug)]
pub struct S3RetryPolicy {
    /// Maximum attempts per operation, at least one. A put is repeated only after throttling, or with a new access key.
    pub tries_max: u32,
    /// Upper bound of the first backoff. Doubles with each retry.
    pub pause_first: Duration,
    /// Upper bound of any backoff. Also caps the server's `Retry-After`.
    pub pause_max: Duration,
    /// Timeout for an operation across all attempts, excluding transfer time.
    pub operation_time_max: Duration,
    /// Timeout per attempt, excluding transfer time. Also the longest stall in a response body.
    pub attempt_time_max: Duration,
    pub connect_time_max: Duration,
    /// Slowest tolerated transfer rate, in bytes per second.
    pub bytes_per_second_min: u64,
}

impl Default for S3RetryPolicy {
    fn default() -> Self {
        Self {
            tries_max: 6,
            pause_first: Duration::from_millis(200),
            pause_max: Duration::from_secs(10),
            operation_time_max: Duration::from_secs(60),
            attempt_time_max: Duration::from_secs(20),
            connect_time_max: Duration::from_secs(5),
            // Half the slowest DSL rate. A stalled response is detected much sooner.
            bytes_per_second_min: 4 << 10,
        }
    }
}

impl S3RetryPolicy {
    /// The pause after `attempt` (1-based): a random `fraction` of the backoff's bound ("full jitter"), plus any delay
    /// that the server requested, which is capped at `pause_max`.
    pub(super) fn pause(
        &self,
        attempt: u32,
        fraction: f64,
        retry_after: Option<Duration>,
    ) -> Duration {
        let backoff = Backoff {
            first: self.pause_first,
            max: self.pause_max,
        };
        let bound = backoff.pause(attempt.saturating_sub(1));
        let jitter = bound.mul_f64(fraction.clamp(0.0, 1.0));
        // The jitter keeps throttled requests from all retrying at once.
        retry_after.unwrap_or_default().min(self.pause_max) + jitter
    }

    /// Timeout for an attempt that transfers `bytes`. Allows for the link being much slower than
    /// the last measured `bytes_per_second`.
    pub(super) fn attempt_time(&self, bytes: u64, bytes_per_second: Option<u64>) -> Duration {
        let slowest = bytes_per_second.unwrap_or(0) / SLOWDOWN_MAX;
        self.attempt_time_max + self.transfer_time(bytes, slowest)
    }

    /// Timeout for all attempts of an operation that transfers `bytes`. It assumes the slowest tolerated rate.
    pub(super) fn operation_time(&self, bytes: u64) -> Duration {
        self.operation_time_max + self.transfer_time(bytes, 0)
    }

    fn transfer_time(&self, bytes: u64, bytes_per_second: u64) -> Duration {
        Duration::from_secs(bytes / bytes_per_second.max(self.bytes_per_second_min).max(1))
    }
}

/// The factor by which the link may have slowed down since it was measured, before an attempt times out.
const SLOWDOWN_MAX: u64 = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_their_bound_and_jitter_takes_any_share_of_them() {
        let policy = S3RetryPolicy::default();
        let bounds: Vec<u128> = (1..=8)
            .map(|attempt| policy.pause(attempt, 1.0, None).as_millis())
            .collect();
        assert_eq!(bounds, [200, 400, 800, 1600, 3200, 6400, 10_000, 10_000]);
        assert_eq!(policy.pause(3, 0.0, None), Duration::ZERO);
        assert_eq!(policy.pause(3, 0.5, None), Duration::from_millis(400));
    }

    #[test]
    fn retry_after_is_honoured_up_to_the_cap() {
        let policy = S3RetryPolicy::default();
        let pause = |seconds| policy.pause(1, 0.5, Some(Duration::from_secs(seconds)));
        assert_eq!(pause(2), Duration::from_millis(2100));
        assert_eq!(pause(3600), Duration::from_millis(10_100));
    }

    #[test]
    fn timeouts_grow_with_transfer_size() {
        let policy = S3RetryPolicy::default();
        let attempt = |bytes, speed| policy.attempt_time(bytes, speed).as_secs();
        assert_eq!(attempt(0, None), 20);
        assert_eq!(attempt(1 << 20, None), 20 + 256);
        assert_eq!(attempt(1 << 20, Some(10)), 20 + 256);
        // A hang on a fast link is detected quickly.
        assert_eq!(attempt(16 << 20, Some(16 << 20)), 20 + 16);
        assert_eq!(
            policy.operation_time(u64::MAX / 2).as_secs(),
            60 + ((u64::MAX / 2) >> 12)
        );
    }
}
