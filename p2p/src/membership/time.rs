//! The timestamp type of certificates, tickets and revocations.
//!
//! Whole seconds are enough for lifetimes of days, and a plain count has no time zones, no leap
//! seconds and one encoding. The type reads no clock: callers pass the time in.

use std::fmt::{Display, Formatter, Result as FmtResult};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use time::UtcDateTime;

/// A point in time.
///
/// **Units**: seconds since 1970-01-01 00:00 UTC. Text is `2026-11-22 21:54:01 UTC`; `{:#}` leaves the seconds out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct UnixTime(pub u64);

impl UnixTime {
    /// Adds the whole seconds of `span`, saturating.
    pub const fn plus(self, span: Duration) -> Self {
        Self(self.0.saturating_add(span.as_secs()))
    }

    /// How much later this is than `earlier`; zero if it is not.
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_secs(self.0.saturating_sub(earlier.0))
    }
}

impl Display for UnixTime {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        let seconds = i64::try_from(self.0).unwrap_or(i64::MAX);
        let Ok(time) = UtcDateTime::from_unix_timestamp(seconds) else {
            return f.write_str("a time after the year 9999");
        };
        let (hour, minute, second) = time.as_hms();
        write!(f, "{} {hour:02}:{minute:02}", time.date())?;
        if !f.alternate() {
            write!(f, ":{second:02}")?;
        }
        f.write_str(" UTC")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_the_date_in_utc() {
        for (seconds, text) in [
            (0, "1970-01-01 00:00:00 UTC"),
            (951_782_399, "2000-02-28 23:59:59 UTC"),
            (951_782_400, "2000-02-29 00:00:00 UTC"),
            (1_795_384_441, "2026-11-22 21:54:01 UTC"),
            (4_107_542_400, "2100-03-01 00:00:00 UTC"),
        ] {
            assert_eq!(UnixTime(seconds).to_string(), text);
        }
    }

    #[test]
    fn no_value_is_too_large() {
        assert_eq!(UnixTime(u64::MAX).to_string(), "a time after the year 9999");
        assert_eq!(
            UnixTime(u64::MAX).plus(Duration::from_secs(1)),
            UnixTime(u64::MAX)
        );
        assert_eq!(UnixTime(1).since(UnixTime(2)), Duration::ZERO);
    }
}
