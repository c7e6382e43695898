//! Limits the rate at which this node sends NARs to peers.

use std::num::NonZeroU64;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// A bandwidth limit. Each sender reserves the slice of time that its bytes take at the rate, in order of arrival.
pub(super) struct RateLimit {
    rate: Option<NonZeroU64>,
    /// The time at which the next bytes may be sent.
    free_at: Mutex<Instant>,
}

impl RateLimit {
    /// Limits sending to `rate` bytes per second. `None` is unlimited.
    pub(super) fn new(rate: Option<NonZeroU64>) -> Self {
        let free_at = Mutex::new(Instant::now());
        Self { rate, free_at }
    }

    /// Returns the limit in bytes per second.
    pub(super) fn per_second(&self) -> u64 {
        self.rate.map_or(u64::MAX, NonZeroU64::get)
    }

    /// Returns how many bytes to send at a time: as many as the limit allows in 20 ms, but at least a packet.
    pub(super) fn slice_len(&self) -> u64 {
        (self.per_second() / 50).max(1024)
    }

    /// Returns the time that the next call of [`RateLimit::wait`] would take.
    pub(super) fn backlog(&self) -> Duration {
        self.free_at.lock().duration_since(Instant::now())
    }

    /// Waits until `bytes` may be sent. Cancelling wastes the slice.
    pub(super) async fn wait(&self, bytes: u64) {
        if let Some(rate) = self.rate {
            sleep_until(self.reserve_slice(Instant::now(), bytes, rate)).await;
        }
    }

    fn reserve_slice(&self, now: Instant, bytes: u64, rate: NonZeroU64) -> Instant {
        let micros = bytes.saturating_mul(1_000_000) / rate;
        let mut free_at = self.free_at.lock();
        let earliest = now.checked_sub(BURST).unwrap_or(now);
        let begin = (*free_at).max(earliest);
        *free_at = begin + Duration::from_micros(micros);
        begin
    }
}

/// After an idle period, a slice may begin this far in the past, which allows a short burst.
const BURST: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_limit_holds_on_average_and_allows_a_short_burst() {
        let rate = NonZeroU64::new(1_000_000).unwrap();
        let limit = RateLimit::new(Some(rate));
        let now = Instant::now() + Duration::from_secs(1);
        // 50 ms are saved up, and the next second takes a million bytes.
        let last = (0..105)
            .map(|_| limit.reserve_slice(now, 10_000, rate))
            .last();
        let wait = last.unwrap() - now;
        assert_eq!(wait.as_millis(), 990, "{wait:?}");
    }
}
