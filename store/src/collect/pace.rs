//! Throttles pack rewriting to leave disk and CPU for clients.
//!
//! A push waits for its data to be durable, and so for all writes queued before it. Copies are
//! therefore synced in small steps, each followed by a pause proportional to the step. Near the
//! size cap there are no pauses, because pushes are waiting for the space.

use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::error::Result;
use crate::store::inner::Inner;

/// Progress of the current step.
pub(super) struct Pace {
    begun: Instant,
    copied: u64,
}

impl Pace {
    pub(super) fn begin() -> Pace {
        Pace {
            begun: Instant::now(),
            copied: 0,
        }
    }
}

impl Inner {
    /// Counts a copied record of `len` bytes. At the end of a step, syncs and pauses.
    pub(super) fn keep_pace(&self, pace: &mut Pace, len: u64) -> Result<()> {
        pace.copied += len;
        if pace.copied < STEP {
            return Ok(());
        }
        self.sync()?;
        let is_pressed = self
            .pressure()
            .is_some_and(|pressure| self.size.total() > pressure.start);
        if !is_pressed {
            sleep((pace.begun.elapsed() * PAUSE).min(PAUSE_MAX));
        }
        *pace = Pace::begin();
        Ok(())
    }
}

/// Bytes copied between two pauses.
const STEP: u64 = 1 << 20;
/// Pause length as a multiple of the step's duration.
const PAUSE: u32 = 3;
const PAUSE_MAX: Duration = Duration::from_millis(100);
