//! The wall clock, read in one place.

use std::time::UNIX_EPOCH;

/// Seconds since the Unix epoch; 0 on a clock set before it.
pub(crate) fn unix_now() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// Milliseconds since the Unix epoch; 0 on a clock set before it.
pub(crate) fn unix_now_millis() -> u64 {
    let since = UNIX_EPOCH.elapsed().unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
