//! Reads the clocks, and aligns the timers of polling tasks so that they wake together.

use std::sync::LazyLock;
use std::time::{Duration, Instant, UNIX_EPOCH};

/// Seconds since the Unix epoch; 0 on a clock set before it.
pub fn unix_now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// Milliseconds since the Unix epoch; 0 on a clock set before it.
pub(crate) fn unix_now_millis() -> u64 {
    let since = UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

/// Whether something has happened, and less than `time` ago.
pub(crate) fn is_within(at: Option<Instant>, time: Duration) -> bool {
    at.is_some_and(|at| at.elapsed() < time)
}

/// The pause for a task that polls every second. All such tasks then wake the processor only once.
pub(crate) fn until_next_second() -> Duration {
    static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);
    Duration::from_secs(1) - Duration::from_nanos(EPOCH.elapsed().subsec_nanos().into())
}

/// Like `until_next_second`, for a task whose work rarely begins and can begin a little late.
pub(crate) fn until_next_idle_poll() -> Duration {
    until_next_second() + Duration::from_secs(4)
}
