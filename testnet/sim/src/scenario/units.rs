//! Parsers for quantities with units and for host selections.

use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Deserializer};

use crate::index::HostIndex;
use crate::seed::TestRng;

/// A time: `200us`, `50ms`, `1.5s`, `10min`, `3h`, `2d`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimeSpan(pub Duration);

/// Bytes: `500B`, `64KiB`, `1MB`, `2GiB`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ByteSize(pub u64);

/// Bytes per second, written in bits: `250Mbit/s`, `1Gbit/s`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ByteRate(pub u64);

impl FromStr for TimeSpan {
    type Err = String;

    fn from_str(text: &str) -> Result<TimeSpan, String> {
        let nanos = [
            ("us", 1e3),
            ("ms", 1e6),
            ("min", 60e9),
            ("s", 1e9),
            ("h", 3600e9),
            ("d", 86_400e9),
        ];
        let nanos = number(text, &nanos).ok_or_else(|| format!("not a time: {text:?}"))?;
        Ok(TimeSpan(Duration::from_nanos(nanos)))
    }
}

impl FromStr for ByteSize {
    type Err = String;

    fn from_str(text: &str) -> Result<ByteSize, String> {
        let units = [
            ("KiB", 1024.0),
            ("MiB", 1024.0 * 1024.0),
            ("GiB", 1024.0 * 1024.0 * 1024.0),
            ("kB", 1e3),
            ("MB", 1e6),
            ("GB", 1e9),
            ("B", 1.0),
        ];
        let bytes = number(text, &units).ok_or_else(|| format!("not a size: {text:?}"))?;
        Ok(ByteSize(bytes))
    }
}

impl FromStr for ByteRate {
    type Err = String;

    fn from_str(text: &str) -> Result<ByteRate, String> {
        let units = [("kbit/s", 125.0), ("Mbit/s", 125e3), ("Gbit/s", 125e6)];
        let rate = number(text, &units).filter(|rate| *rate > 0);
        Ok(ByteRate(
            rate.ok_or_else(|| format!("not a rate: {text:?}"))?,
        ))
    }
}

/// A number before the first unit that fits.
fn number(text: &str, units: &[(&str, f64)]) -> Option<u64> {
    units.iter().find_map(|(unit, factor)| {
        let number: f64 = text.strip_suffix(unit)?.trim_end().parse().ok()?;
        (number >= 0.0).then_some((number * factor).round() as u64)
    })
}

/// A host selection: `all`, `none`, `3`, `2..5`, `4..`, `odd`, `even`, or a random `10%`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum HostSelection {
    All,
    #[default]
    None,
    /// A half-open range.
    Range(HostIndex, Option<HostIndex>),
    Odd,
    Even,
    Percent(u32),
}

impl HostSelection {
    /// The selected indices out of `count` hosts, ascending.
    pub(crate) fn select_from(self, count: usize, random: &mut TestRng) -> Vec<HostIndex> {
        let mut all: Vec<HostIndex> = (0..count).collect();
        match self {
            HostSelection::All => {}
            HostSelection::None => all.clear(),
            HostSelection::Range(first, end) => {
                all.retain(|host| *host >= first && end.is_none_or(|end| *host < end));
            }
            HostSelection::Odd => all.retain(|host| host % 2 == 1),
            HostSelection::Even => all.retain(|host| host % 2 == 0),
            HostSelection::Percent(percent) => {
                let chosen = (count * percent as usize).div_ceil(100).min(count);
                while all.len() > chosen {
                    all.remove(random.below(all.len() as u64) as usize);
                }
            }
        }
        all
    }
}

impl FromStr for HostSelection {
    type Err = String;

    fn from_str(text: &str) -> Result<HostSelection, String> {
        let hosts = match text {
            "all" => Some(HostSelection::All),
            "none" => Some(HostSelection::None),
            "odd" => Some(HostSelection::Odd),
            "even" => Some(HostSelection::Even),
            _ => numbered(text),
        };
        hosts.ok_or_else(|| format!("not hosts: {text:?}"))
    }
}

fn numbered(text: &str) -> Option<HostSelection> {
    if let Some(percent) = text.strip_suffix('%') {
        return percent.parse().ok().map(HostSelection::Percent);
    }
    let first: HostIndex = text.split("..").next()?.parse().ok()?;
    let end = match text.split_once("..") {
        None => Some(first + 1),
        Some((_, "")) => None,
        Some((_, end)) => Some(end.parse().ok().filter(|end| first < *end)?),
    };
    Some(HostSelection::Range(first, end))
}

macro_rules! from_text {
    ($($name:ty),*) => {
        $(impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<$name, D::Error> {
                let text = String::deserialize(deserializer)?;
                text.parse().map_err(serde::de::Error::custom)
            }
        })*
    };
}

from_text!(TimeSpan, ByteSize, ByteRate, HostSelection);
