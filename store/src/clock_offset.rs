//! Formats the difference between two clocks for error messages.

use std::fmt::{self, Display, Formatter};

/// Seconds by which a clock is ahead of another; negative if it is behind.
///
/// Displays as `400 days behind` or `3 hours ahead of`, rounded, to be followed by the other clock.
#[derive(Clone, Copy, Debug)]
pub struct ClockOffset(pub i64);

impl Display for ClockOffset {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let seconds = self.0.unsigned_abs();
        let units = [(86_400, "days"), (3600, "hours"), (60, "minutes")];
        let unit = units.into_iter().find(|(unit, _)| seconds >= 2 * unit);
        let (unit, name) = unit.unwrap_or((1, "s"));
        let side = if self.0 < 0 { "behind" } else { "ahead of" };
        write!(f, "{} {name} {side}", (seconds + unit / 2) / unit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_offset_is_rounded_to_a_unit_that_suits_it() {
        for (seconds, text) in [
            (1, "1 s ahead of"),
            (-119, "119 s behind"),
            (3600, "60 minutes ahead of"),
            (3 * 3600 - 1, "3 hours ahead of"),
            (1 - 400 * 86_400, "400 days behind"),
            (i64::MIN, "106751991167301 days behind"),
        ] {
            assert_eq!(ClockOffset(seconds).to_string(), text);
        }
    }
}
