//! Applies `mesh.upload-rate-max` to all bytes of NARs that this node sends to other members.
//!
//! A single reply goes through [`UploadRateLimiter::admit`], and a stream of chunks through
//! [`UploadRateLimiter::admit_slice`]. Messages without NAR bytes, such as narinfos and the cluster's logs, never wait
//! here.

use std::num::NonZeroU64;
use std::time::Duration;

use crate::cluster::exchange::rate_limit::RateLimit;

/// The node's one upload limit, which all code that serves peers shares.
pub(crate) struct UploadRateLimiter(RateLimit);

/// The upload limit is used up for now. The peer is told to repeat its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct UploadLimitReached;

impl UploadRateLimiter {
    /// `rate` is in bytes per second, or `None` for no limit.
    pub(crate) fn new(rate: Option<NonZeroU64>) -> Self {
        Self(RateLimit::new(rate))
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
            self.0.wait(len).await;
        }
        Ok(reply)
    }

    /// Waits until the start of `bytes` may be sent, and returns that part. A low limit thus slows a stream down
    /// without making it silent.
    pub(crate) async fn admit_slice<'a>(&self, bytes: &'a [u8]) -> &'a [u8] {
        let len = self.0.slice_len().min(bytes.len() as u64);
        self.0.wait(len).await;
        &bytes[..len as usize]
    }

    /// Returns the most bytes that one reply should have: as many as the limit allows in a second.
    pub(crate) fn reply_len_max(&self) -> u64 {
        self.0.per_second()
    }

    pub(crate) fn is_limited(&self) -> bool {
        self.0.per_second() < u64::MAX
    }

    fn check_backlog(&self) -> Result<(), UploadLimitReached> {
        if self.0.backlog() > WAIT_MAX {
            return Err(UploadLimitReached);
        }
        Ok(())
    }
}

/// A reply that would wait longer is refused. This exceeds the peer's pause before a retry, so the line stays busy.
const WAIT_MAX: Duration = Duration::from_millis(250);

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, sleep};

    use super::*;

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
