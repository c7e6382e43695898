//! Limits the downloads from external binary caches, by their number and by the memory of their decoders.

use std::sync::Arc;
use std::time::Duration;

use attic_store::narinfo::Compression;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// Admits downloads in the order of their arrival. Clones share the limits.
#[derive(Clone)]
pub(super) struct DownloadPermits {
    count: Arc<Semaphore>,
    count_max: usize,
    /// One permit is one MiB.
    memory: Arc<Semaphore>,
}

/// Counts one download against the limits until it is dropped.
pub(super) struct DownloadPermit {
    _count: OwnedSemaphorePermit,
    _memory: Option<OwnedSemaphorePermit>,
}

impl DownloadPermits {
    pub(super) fn new(count_max: usize) -> Self {
        Self {
            count: Arc::new(Semaphore::new(count_max)),
            count_max,
            memory: Arc::new(Semaphore::new(MEMORY_MAX_MIB)),
        }
    }

    pub(super) fn taken(&self) -> u32 {
        (self.count_max - self.count.available_permits()) as u32
    }

    /// Waits until a NAR of `nar_size` bytes may be downloaded. This is cancel safe.
    ///
    /// On a slow line, large NARs may occupy the memory for longer than Nix waits for a response. So after
    /// [`MEMORY_WAIT_MAX`], a download exceeds that limit instead of failing.
    pub(super) async fn acquire(
        &self,
        compression: Compression,
        nar_size: u64,
    ) -> Option<DownloadPermit> {
        // A decoder touches no more of its window than the NAR fills.
        let mib = nar_size.min(WINDOW_LEN) >> 20;
        let mut memory = None;
        if mib > 0 && compression != Compression::None {
            let acquire = Arc::clone(&self.memory).acquire_many_owned(mib as u32);
            if let Ok(permit) = timeout(MEMORY_WAIT_MAX, acquire).await {
                memory = permit.ok();
            }
        }
        Some(DownloadPermit {
            _count: Arc::clone(&self.count).acquire_owned().await.ok()?,
            _memory: memory,
        })
    }
}

/// The dictionary of xz at its default level, which Nix uses. zstd's window is no larger up to level 19.
const WINDOW_LEN: u64 = 8 << 20;
const MEMORY_MAX_MIB: usize = 64;
/// This is half of the time after which a download without bytes fails.
const MEMORY_WAIT_MAX: Duration = Duration::from_mins(2);

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::time::Instant;

    use super::*;

    const LARGE: u64 = 100 << 20;

    fn try_acquire(permits: &DownloadPermits, nar_size: u64) -> Option<DownloadPermit> {
        permits.acquire(Compression::Xz, nar_size).now_or_never()?
    }

    fn fill(permits: &DownloadPermits) -> Vec<DownloadPermit> {
        std::iter::from_fn(|| try_acquire(permits, LARGE)).collect()
    }

    #[tokio::test]
    async fn large_compressed_nars_wait_for_memory_while_small_and_plain_ones_pass() {
        let permits = DownloadPermits::new(32);
        let mut running = fill(&permits);
        assert_eq!(running.len(), 8);
        assert!(try_acquire(&permits, 500_000).is_some());
        let plain = permits.acquire(Compression::None, LARGE);
        assert!(plain.now_or_never().is_some());
        running.pop();
        assert!(try_acquire(&permits, LARGE).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_download_exceeds_the_memory_limit_before_nix_would_give_up() {
        let permits = DownloadPermits::new(32);
        let _running = fill(&permits);
        let begun = Instant::now();
        assert!(permits.acquire(Compression::Xz, LARGE).await.is_some());
        assert_eq!(begun.elapsed(), MEMORY_WAIT_MAX);
    }
}
