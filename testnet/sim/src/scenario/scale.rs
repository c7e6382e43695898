//! The scales at which a scenario can run, and scenario values that depend on the scale.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::scenario::TimeSpan;

/// How large a run is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RunScale {
    /// For tests: fifty seeds run in seconds.
    Small,
    /// For published figures.
    Full,
    /// For overnight runs.
    Long,
}

impl RunScale {
    /// As on the command line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            RunScale::Small => "small",
            RunScale::Full => "full",
            RunScale::Long => "long",
        }
    }
}

/// A value, or one for each [`RunScale`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(untagged)]
pub enum ScaledValue<T> {
    /// The same for all.
    One(T),
    /// An omitted scale uses the next smaller scale's value.
    Each(ValuesByScale<T>),
}

/// One value for each [`RunScale`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ValuesByScale<T> {
    small: T,
    full: Option<T>,
    long: Option<T>,
}

impl Default for ScaledValue<TimeSpan> {
    fn default() -> Self {
        ScaledValue::One(TimeSpan::default())
    }
}

impl<T: Copy> ScaledValue<T> {
    /// The value at `scale`.
    pub fn at(&self, scale: RunScale) -> T {
        match self {
            ScaledValue::One(value) => *value,
            ScaledValue::Each(each) => match scale {
                RunScale::Small => each.small,
                RunScale::Full => each.full.unwrap_or(each.small),
                RunScale::Long => each.long.or(each.full).unwrap_or(each.small),
            },
        }
    }
}
