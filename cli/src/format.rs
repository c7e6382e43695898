//! Formats sizes, counts, times and errors for people.

use attic_node_core::api::cluster::UnixTime;
pub(crate) use attic_node_core::sys::log::chain;
use indicatif::BinaryBytes;

/// Formats a byte count: `29.69 MiB`.
pub(crate) fn bytes(bytes: u64) -> String {
    BinaryBytes(bytes).to_string()
}

/// Formats a number with its noun: `1 path`, `2 paths`.
pub(crate) fn count(number: u64, noun: &str) -> String {
    let plural = if number == 1 { "" } else { "s" };
    format!("{number} {noun}{plural}")
}

/// Returns the text or an empty string, for an optional part of a line.
pub(crate) fn suffix(text: Option<impl Into<String>>) -> String {
    text.map(Into::into).unwrap_or_default()
}

/// Formats a duration in the largest unit that divides it: `30 days`. A year has 365.25 days, and a month 30.44.
pub(crate) fn span(seconds: u64) -> String {
    let units = [
        (31_557_600, "year"),
        (2_630_016, "month"),
        (86_400, "day"),
        (3_600, "hour"),
        (60, "minute"),
    ];
    let divides = |(unit, _): &(u64, _)| seconds > 0 && seconds.is_multiple_of(*unit);
    match units.into_iter().find(divides) {
        Some((unit, noun)) => count(seconds / unit, noun),
        None => count(seconds, "second"),
    }
}

/// Formats a duration with its two largest units: `2 min 5 s`.
pub(crate) fn elapsed(seconds: u64) -> String {
    let days = seconds / 86_400;
    let hours = seconds / 3600 % 24;
    let minutes = seconds / 60 % 60;
    let seconds = seconds % 60;
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{seconds} s"),
        (0, 0, _) => format!("{minutes} min {seconds} s"),
        (0, _, _) => format!("{hours} h {minutes} min"),
        _ => format!("{days} d {hours} h"),
    }
}

/// Formats a timestamp: `2026-11-22 18:36 UTC`.
pub(crate) fn date(unix_seconds: u64) -> String {
    format!("{:#}", UnixTime(unix_seconds))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_use_the_largest_exact_unit() {
        let seconds = ["0 seconds", "1 second", "90 seconds"];
        assert_eq!([0, 1, 90].map(span), seconds);
        assert_eq!([120, 5_400].map(span), ["2 minutes", "90 minutes"]);
        for text in ["3 months", "25 months", "1 year", "365 days"] {
            let parsed = attic_node_core::config::duration(text).unwrap();
            assert_eq!(span(parsed.as_secs()), text);
        }
        assert_eq!(span(7_200), "2 hours");
        assert_eq!([86_400, 2_592_000].map(span), ["1 day", "30 days"]);
    }

    #[test]
    fn dates_are_gregorian() {
        let check = |seconds, text| assert_eq!(date(seconds), text);
        check(0, "1970-01-01 00:00 UTC");
        check(951_782_399, "2000-02-28 23:59 UTC");
        check(951_825_600, "2000-02-29 12:00 UTC");
        check(951_868_800, "2000-03-01 00:00 UTC");
        check(4_107_542_400, "2100-03-01 00:00 UTC");
    }

    #[test]
    fn counts_agree_with_their_noun() {
        let counts = [0, 1, 2].map(|n| count(n, "path"));
        assert_eq!(counts, ["0 paths", "1 path", "2 paths"]);
    }
}
