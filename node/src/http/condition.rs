//! Evaluates the HTTP headers `Range`, `If-Range` and `If-None-Match`.
//!
//! **Source**: RFC 9110, sections 13 and 14. Malformed and multiple ranges are ignored, as the RFC
//! allows: the full response is always valid, and many ranges gain nothing.

use std::ops::Range;

/// The part of a representation to send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RangeSelection {
    /// All of it: 200.
    Full,
    /// These bytes, not empty: 206.
    Partial(Range<u64>),
    /// The range is unsatisfiable: 416.
    Unsatisfiable,
}

/// Evaluates a `Range` header, honoured only if `If-Range`, when present, is exactly `etag`.
pub(crate) fn select_range(
    range: Option<&[u8]>,
    if_range: Option<&[u8]>,
    etag: &[u8],
    size: u64,
) -> RangeSelection {
    let has_changed = if_range.is_some_and(|tag| tag.trim_ascii() != etag);
    match range.and_then(|range| parse_range(range, size)) {
        Some(range) if !has_changed && range.is_empty() => RangeSelection::Unsatisfiable,
        Some(range) if !has_changed => RangeSelection::Partial(range),
        _ => RangeSelection::Full,
    }
}

/// Whether an `If-None-Match` header names `etag`. Compares weakly, as it should for `GET`.
pub(crate) fn is_etag_listed(header: &[u8], etag: &[u8]) -> bool {
    let is_same = |tag: &[u8]| {
        let tag = tag.trim_ascii();
        tag.trim_prefix(b"W/") == etag
    };
    header.trim_ascii() == b"*" || header.split(|byte| *byte == b',').any(is_same)
}

/// The part of `size` bytes that a single range selects.
fn parse_range(header: &[u8], size: u64) -> Option<Range<u64>> {
    let header = std::str::from_utf8(header).ok()?.trim();
    let (unit, range) = header.split_once('=')?;
    let (start, last) = range.split_once('-')?;
    if !unit.eq_ignore_ascii_case("bytes") {
        return None;
    }
    match (start.trim_start(), last.trim_end()) {
        ("", len) => Some(size.saturating_sub(parse_number(len)?)..size),
        (start, "") => Some(parse_number(start)?..size),
        (start, last) => {
            let start = parse_number(start)?;
            let last = parse_number(last)?;
            (start <= last).then_some(start..size.min(last.saturating_add(1)))
        }
    }
}

/// Digits only; saturates at `u64::MAX`.
fn parse_number(text: &str) -> Option<u64> {
    let digits = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    digits.then(|| text.parse().unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_of_a_hundred_bytes() {
        let rows = [
            ("bytes=0-0", RangeSelection::Partial(0..1)),
            ("bytes=10-19", RangeSelection::Partial(10..20)),
            ("bytes=10-", RangeSelection::Partial(10..100)),
            ("bytes=-10", RangeSelection::Partial(90..100)),
            ("bytes=-1000", RangeSelection::Partial(0..100)),
            ("bytes=99-", RangeSelection::Partial(99..100)),
            ("bytes=90-1000", RangeSelection::Partial(90..100)),
            ("Bytes=0-99", RangeSelection::Partial(0..100)),
            ("bytes= 0-1 ", RangeSelection::Partial(0..2)),
            (
                "bytes=0-99999999999999999999999",
                RangeSelection::Partial(0..100),
            ),
            ("bytes=100-", RangeSelection::Unsatisfiable),
            ("bytes=100-200", RangeSelection::Unsatisfiable),
            ("bytes=-0", RangeSelection::Unsatisfiable),
            (
                "bytes=99999999999999999999999-",
                RangeSelection::Unsatisfiable,
            ),
            ("bytes=5-4", RangeSelection::Full),
            ("bytes=0-1,3-4", RangeSelection::Full),
            ("bytes=,0-1", RangeSelection::Full),
            ("bytes=a-b", RangeSelection::Full),
            ("bytes=+1-2", RangeSelection::Full),
            ("bytes=--1", RangeSelection::Full),
            ("bytes=-", RangeSelection::Full),
            ("bytes=", RangeSelection::Full),
            ("bytes", RangeSelection::Full),
            ("lines=1-2", RangeSelection::Full),
            ("", RangeSelection::Full),
        ];
        let selected = |header: &[u8]| select_range(Some(header), None, b"\"e\"", 100);
        for (header, expected) in rows {
            assert_eq!(selected(header.as_bytes()), expected, "{header}");
        }
        assert_eq!(selected(b"bytes=\xff-"), RangeSelection::Full);
        assert_eq!(
            select_range(None, None, b"\"e\"", 100),
            RangeSelection::Full
        );
    }

    #[test]
    fn if_range_must_match_exactly() {
        let rows: [(&[u8], bool); 5] = [
            (b"\"e\"", true),
            (b" \"e\" ", true),
            (b"\"f\"", false),
            (b"W/\"e\"", false),
            (b"Sat, 22 Nov 2025 00:00:00 GMT", false),
        ];
        for (tag, honoured) in rows {
            let selection = select_range(Some(b"bytes=1-"), Some(tag), b"\"e\"", 100);
            assert_eq!(
                selection == RangeSelection::Partial(1..100),
                honoured,
                "{tag:?}"
            );
        }
    }

    #[test]
    fn if_none_match_compares_weakly_in_a_list() {
        for header in ["\"e\"", "W/\"e\"", "\"a\", \"e\"", "*", " * "] {
            assert!(is_etag_listed(header.as_bytes(), b"\"e\""), "{header}");
        }
        for header in ["", "\"f\"", "e", "\"e", "\"a\",\"b\""] {
            assert!(!is_etag_listed(header.as_bytes(), b"\"e\""), "{header}");
        }
    }
}
