//! Types for command-line values that are validated while parsing: store paths, pin names, durations and times.

use std::ffi::OsString;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use attic_node_core::config::duration;
use attic_store::store_path::{StorePath, StorePathHash};
use time::{Date, Month};

use crate::nix::argument::{HAS_QUOTES, below, follow_links, has_quotes};

/// A path in a cache, as given by the user.
///
/// **Shape**: a full store path, a base name, a hash part, or a file that stands for a store path as `nix path-info`
/// takes it: a link to one, or a file inside. The path need not be in the local store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StorePathArg {
    pub(crate) text: String,
    pub(crate) hash: StorePathHash,
    /// The store path; `None` if only the hash part was given.
    pub(crate) path: Option<StorePath>,
}

impl FromStr for StorePathArg {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        let hash = text.parse().ok();
        let path = match hash {
            Some(_) => None,
            None => text.parse().ok().or_else(|| resolve(Path::new(text))),
        };
        if path.is_none() && has_quotes(text) {
            return Err(HAS_QUOTES);
        }
        let hash = hash
            .or_else(|| path.as_ref().map(|path| *path.hash()))
            .ok_or("neither a store path, nor the hash part of one, nor a link to one")?;
        let text = text.to_owned();
        Ok(Self { text, hash, path })
    }
}

/// Finds the store path that `file` links to or lies in: in `/nix/store`, or else in any directory named `store`.
fn resolve(file: &Path) -> Option<StorePath> {
    let parse = |name: OsString| name.to_str()?.parse::<StorePath>().ok();
    let in_usual_store = |path: &Path| below(path, Path::new("/nix/store")).and_then(parse);
    let in_some_store = |path: &Path| {
        let dirs = path.ancestors().filter(|dir| dir.ends_with("store"));
        dirs.filter_map(|dir| below(path, dir).and_then(parse))
            .last()
    };
    let followed = follow_links(file, in_usual_store)
        .ok()
        .flatten()
        .or_else(|| follow_links(file, in_some_store).ok().flatten());
    // The path may belong to a store on another machine, so as a last resort any component with the right form counts.
    let named = || {
        let mut parts = file.components();
        parts.find_map(|part| parse(part.as_os_str().to_owned()))
    };
    followed.or_else(named)
}

/// The name of a pin, which protects a path from removal. It can be used in a URL without escaping.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PinName(String);

impl PinName {
    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for PinName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '+' | '-' | '.' | '_');
        let fits = (1..=128).contains(&text.len()) && !text.starts_with('.');
        if fits && text.chars().all(allowed) {
            return Ok(Self(text.to_owned()));
        }
        Err("a pin's name is 1 to 128 letters, digits, +, -, . or _, and does not begin with .")
    }
}

/// A validity period or time limit of at least one second.
///
/// **Shape**: a whole number and a unit, `90s`, `15m`, `24h`, `7d`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DurationArg(Duration);

impl DurationArg {
    pub(crate) fn seconds(self) -> u64 {
        self.0.as_secs()
    }
}

impl FromStr for DurationArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let usage_error = |phrase: String| format!("wanted {phrase}");
        let expiry = Self(duration(text).map_err(usage_error)?);
        match expiry.seconds() {
            0 => Err(usage_error("at least \"1s\"".to_owned())),
            _ => Ok(expiry),
        }
    }
}

/// A moment in the past.
///
/// **Shape**: a time ago, `3d`; or in UTC `2026-12-24`, with or without `18:00` or `18:00:30`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PastTime {
    Ago(Duration),
    /// In seconds since 1970.
    At(u64),
}

impl PastTime {
    pub(crate) fn unix_seconds(self, now: u64) -> u64 {
        match self {
            Self::Ago(time) => now.saturating_sub(time.as_secs()),
            Self::At(seconds) => seconds,
        }
    }
}

impl FromStr for PastTime {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        let time_ago = duration(text).ok().map(Self::Ago);
        time_ago
            .or_else(|| parse_date(text).map(Self::At))
            .ok_or("wanted a time ago like \"3d\", or a time in UTC like \"2026-12-24\" or \"2026-12-24T18:00\"")
    }
}

/// Parses a date in UTC into Unix seconds. Also accepts the format that this program prints, `2026-11-22 18:36 UTC`.
fn parse_date(text: &str) -> Option<u64> {
    let text = text.trim().trim_end_matches(" UTC").trim_end_matches('Z');
    let (date, clock) = text.split_once(['T', ' ']).unwrap_or((text, "0:0"));
    let date: Vec<&str> = date.split('-').collect();
    let [year, month, day] = date[..] else {
        return None;
    };
    let month = Month::try_from(month.parse::<u8>().ok()?).ok()?;
    let date = Date::from_calendar_date(year.parse().ok()?, month, day.parse().ok()?).ok()?;
    let numbers = clock.split(':').map(str::parse);
    let clock: Vec<u8> = numbers.collect::<Result<_, _>>().ok()?;
    let time = match clock[..] {
        [hour, minute] => date.with_hms(hour, minute, 0),
        [hour, minute, second] => date.with_hms(hour, minute, second),
        _ => return None,
    };
    time.ok()?.assume_utc().unix_timestamp().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_past_time_is_a_time_ago_or_a_date_in_utc() {
        let now = 1_800_000_000;
        for (text, expected) in [
            ("2d", Some(now - 2 * 86_400)),
            ("2026-12-24", Some(1_798_070_400)),
            ("2026-12-24 18:00 UTC", Some(1_798_135_200)),
            ("2026-12-24T18:00:30Z", Some(1_798_135_230)),
            ("2026-12-24T18:00+01:00", None),
            ("2026-02-30", None),
            ("yesterday", None),
        ] {
            let seconds = text
                .parse::<PastTime>()
                .map(|moment| moment.unix_seconds(now));
            assert_eq!(seconds.ok(), expected, "{text}");
        }
    }
}
