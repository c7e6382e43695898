//! The timestamp type of certificates, tickets and revocations.
//!
//! Whole seconds are enough for lifetimes of days, and a plain count has no time zones, no leap
//! seconds and one encoding. The type reads no clock: callers pass the time in.

use std::fmt::{Display, Formatter, Result as FmtResult};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A point in time.
///
/// **Units**: seconds since 1970-01-01 00:00 UTC. Text is `2026-11-22 21:54:01 UTC`.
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

    /// Year, month and day in UTC.
    ///
    /// This is Howard Hinnant's `civil_from_days`. Years are counted from a first of March, which puts the leap day
    /// last. Five months then always have 153 days, and 4, 100 and 400 years each have a fixed number.
    pub fn date(self) -> (u64, u64, u64) {
        let days = self.0 / DAY + DAYS_TO_1970;
        let block = days / DAYS_OF_400_YEARS;
        let day = days % DAYS_OF_400_YEARS;
        let leap_days = day / 1_460 - day / 36_524 + day / 146_096;
        let year = (day - leap_days) / 365;
        let day = day - (365 * year + year / 4 - year / 100);
        let month = (5 * day + 2) / 153;
        let day = day - (153 * month + 2) / 5 + 1;
        let is_next_year = month >= 10;
        let month = if is_next_year { month - 9 } else { month + 3 };
        (400 * block + year + u64::from(is_next_year), month, day)
    }
}

impl Display for UnixTime {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        let second = self.0 % DAY;
        let (year, month, day) = self.date();
        let hour = second / 3600;
        let minute = second / 60 % 60;
        let second = second % 60;
        write!(
            f,
            "{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02} UTC"
        )
    }
}

const DAY: u64 = 24 * 60 * 60;
const DAYS_OF_400_YEARS: u64 = 146_097;
/// From the first of March of the year 0.
const DAYS_TO_1970: u64 = 719_468;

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
        assert!(UnixTime(u64::MAX).to_string().ends_with("UTC"));
        assert_eq!(
            UnixTime(u64::MAX).plus(Duration::from_secs(1)),
            UnixTime(u64::MAX)
        );
        assert_eq!(UnixTime(1).since(UnixTime(2)), Duration::ZERO);
    }
}
