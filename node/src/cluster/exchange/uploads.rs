//! Applies `mesh.upload-rate-max` to all bytes of NARs that this node sends to other members.
//!
//! A single reply goes through [`UploadRateLimiter::admit`], and a stream of chunks through
//! [`UploadRateLimiter::admit_slice`]. Messages without NAR bytes, such as narinfos and the cluster's logs, never wait
//! here.

use std::num::NonZeroU64;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// The node's one upload limit, which all code that serves peers shares. Each sender reserves the slice of time
/// that its bytes take at the rate, in order of arrival.
pub(crate) struct UploadRateLimiter {
    rate: Option<NonZeroU64>,
    /// The time at which the next bytes may be sent.
    free_at: Mutex<Instant>,
}

/// The upload limit is used up for now. The peer is told to repeat its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UploadLimitReached;

impl UploadRateLimiter {
    /// `rate` is in bytes per second, or `None` for no limit.
    pub(crate) fn new(rate: Option<NonZeroU64>) -> Self {
        let free_at = Mutex::new(Instant::now());
        Self { rate, free_at }
    }

    /// Prepares a reply, and waits until its `nar_bytes` may be sent. A reply that would wait long is refused and uses
    /// none of the limit, because the network would drop it after its deadline.
    pub(crate) async fn admit<T>(
        &self,
        prepare: impl Future<Output = T>,
        nar_bytes: impl FnOnce(&T) -> u64,
    ) -> Result<T, UploadLimitReached> {
        self.check_backlog()?;
        let reply = prepare.await;
        let len = nar_bytes(&reply);
        if len > 0 {
            self.check_backlog()?;
            self.wait(len).await;
        }
        Ok(reply)
    }

    /// Waits until the start of `bytes` may be sent, and returns that part. A low limit thus slows a stream down
    /// without making it silent.
    pub(crate) async fn admit_slice<'a>(&self, bytes: &'a [u8]) -> &'a [u8] {
        // A slice is as long as the limit allows in 20 ms, but at least a packet.
        let slice_len = (self.reply_len_max() / 50).max(1024);
        let len = slice_len.min(bytes.len() as u64);
        self.wait(len).await;
        &bytes[..len as usize]
    }

    /// Returns the most bytes that one reply should have: as many as the limit allows in a second.
    pub(crate) fn reply_len_max(&self) -> u64 {
        self.rate.map_or(u64::MAX, NonZeroU64::get)
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.reply_len_max() < u64::MAX
    }

    fn check_backlog(&self) -> Result<(), UploadLimitReached> {
        if self.free_at.lock().duration_since(Instant::now()) > WAIT_MAX {
            return Err(UploadLimitReached);
        }
        Ok(())
    }

    /// Waits until `bytes` may be sent. Cancelling wastes the slice.
    async fn wait(&self, bytes: u64) {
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

/// A reply that would wait longer is refused. This exceeds the peer's pause before a retry, so the line stays busy.
const WAIT_MAX: Duration = Duration::from_millis(250);
/// After an idle period, a slice may begin this far in the past, which allows a short burst.
const BURST: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test]
    async fn a_limit_holds_on_average_and_allows_a_short_burst() {
        let rate = NonZeroU64::new(1_000_000).unwrap();
        let limit = UploadRateLimiter::new(Some(rate));
        let now = Instant::now() + Duration::from_secs(1);
        // 50 ms are saved up, and the next second takes a million bytes.
        let last = (0..105)
            .map(|_| limit.reserve_slice(now, 10_000, rate))
            .last();
        let wait = last.unwrap() - now;
        assert_eq!(wait.as_millis(), 990, "{wait:?}");
    }

    /// Four concurrent pulls must not wait past their deadlines, or the limit is spent on replies that are dropped.
    #[tokio::test(start_paused = true)]
    async fn a_reply_leaves_soon_or_is_refused_without_spending_the_limit() {
        let uploads = UploadRateLimiter::new(NonZeroU64::new(64_000));
        let admit = |len: u64| uploads.admit(async move { len }, |len| *len);
        let begun = Instant::now();
        let mut sent = 0;
        while sent < 4 {
            let requested_at = Instant::now();
            sent += u32::from(admit(512_000).await.is_ok());
            assert!(requested_at.elapsed() <= WAIT_MAX);
            sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(begun.elapsed().as_secs(), 3 * 8);
    }
}
