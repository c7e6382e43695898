//! The clock that supplies the time to the protocol state machines, which never read a clock themselves.

use std::time::{Duration, Instant};

use attic_p2p::time::UnixMillis;

use crate::sys::clock::unix_now_millis;

/// Reports Unix time in milliseconds. It reads the wall clock only once, so its time never jumps.
pub(super) struct ProtocolClock {
    start: Instant,
    start_millis: u64,
}

impl ProtocolClock {
    pub(super) fn new() -> Self {
        Self {
            start: Instant::now(),
            start_millis: unix_now_millis(),
        }
    }

    pub(super) fn now(&self) -> UnixMillis {
        UnixMillis(self.start_millis + self.start.elapsed().as_millis() as u64)
    }

    /// Converts a state machine's wake-up time into a deadline for a timer.
    pub(super) fn to_instant(&self, at: UnixMillis) -> Instant {
        let at = at.0.min(self.now().0 + WAKE_MAX_MILLIS);
        let after = at.saturating_sub(self.start_millis);
        // The timer fires one millisecond late, because an early tick would find nothing due.
        self.start + Duration::from_millis(after + 1)
    }
}

/// Wake-up times are capped at one year from now, so that a far-off time cannot overflow an `Instant`.
const WAKE_MAX_MILLIS: u64 = 365 * 24 * 3600 * 1000;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn timers_still_wait_after_two_years() {
        let clock = ProtocolClock::new();
        tokio::time::advance(Duration::from_millis(2 * WAKE_MAX_MILLIS)).await;
        assert!(clock.to_instant(UnixMillis(clock.now().0 + 1000)) > Instant::now());
    }
}
