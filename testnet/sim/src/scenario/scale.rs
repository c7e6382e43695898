//! The scales at which a scenario can run, and scenario values that depend on the scale.

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::scenario::Span;

/// How large a run is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Scale {
    /// For tests: fifty seeds run in seconds.
    Small,
    /// For published figures.
    Full,
    /// For overnight runs.
    Long,
}

impl Scale {
    /// As on the command line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Scale::Small => "small",
            Scale::Full => "full",
            Scale::Long => "long",
        }
    }
}

/// A value, or one for each [`Scale`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(untagged)]
pub enum Scaled<T> {
    /// The same for all.
    One(T),
    /// An omitted scale uses the next smaller scale's value.
    Each(Scales<T>),
}

/// One value for each [`Scale`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scales<T> {
    small: T,
    full: Option<T>,
    long: Option<T>,
}

impl Default for Scaled<Span> {
    fn default() -> Self {
        Scaled::One(Span::default())
    }
}

impl<T: Copy> Scaled<T> {
    /// The value at `scale`.
    pub fn at(&self, scale: Scale) -> T {
        match self {
            Scaled::One(value) => *value,
            Scaled::Each(each) => match scale {
                Scale::Small => each.small,
                Scale::Full => each.full.unwrap_or(each.small),
                Scale::Long => each.long.or(each.full).unwrap_or(each.small),
            },
        }
    }
}
