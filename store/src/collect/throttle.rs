//! Slows garbage collection down while it copies live records out of packs, to leave disk and CPU for clients.
//!
//! A client's upload waits for its data to be durable, and so for all writes queued before it. Copies are therefore
//! synced in small steps, each followed by a pause proportional to the step. Above `limits.start`, just below the
//! store's size cap, there are no pauses, because uploads are waiting for the space.

use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::error::Result;
use crate::store::inner::StoreInner;

/// Progress of the current step.
pub(super) struct RewriteThrottle {
    started_at: Instant,
    copied: u64,
}

impl RewriteThrottle {
    pub(super) fn begin() -> Self {
        Self {
            started_at: Instant::now(),
            copied: 0,
        }
    }
}

impl StoreInner {
    /// Counts a copied record of `len` bytes. At the end of a step, syncs and pauses.
    pub(super) fn throttle_rewrite(&self, throttle: &mut RewriteThrottle, len: u64) -> Result<()> {
        throttle.copied += len;
        if throttle.copied < STEP_LEN {
            return Ok(());
        }
        self.sync()?;
        let thresholds = self.eviction_thresholds();
        let is_near_cap = thresholds.is_some_and(|limits| self.size.total() > limits.start);
        if !is_near_cap {
            sleep((throttle.started_at.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX));
        }
        *throttle = RewriteThrottle::begin();
        Ok(())
    }
}

/// Bytes copied between two pauses.
const STEP_LEN: u64 = 1 << 20;
/// Pause length as a multiple of the step's duration.
const PAUSE_FACTOR: u32 = 3;
const PAUSE_MAX: Duration = Duration::from_millis(100);
