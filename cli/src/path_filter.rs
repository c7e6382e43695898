//! The options that choose what a push sends. [`PathFilter`] applies `--exclude` and `--size-max`. `--packages-only` sends
//! only packages and their references, since other builds, such as dotfiles or the variables of a development shell,
//! may contain secrets. So may a build log, such as the token in a download's URL.

use attic_node_core::api::name_pattern::{NamePattern, RegexLikePattern};
use attic_node_core::api::path_filter::{FilterMatch, PathExclusion, PathFilter};
use attic_node_core::auto_push::policy::attributes::{PathAttributes, PathKind};
use attic_node_core::config::size;
use attic_store::StorePath;
use clap::Args;
use serde::{Deserialize, Serialize};

use crate::format::bytes;
use crate::shell::quote;

#[derive(Args, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FilterArgs {
    /// Do not push paths of this name, nor those that refer to them; the name has no hash, and `*`
    /// stands for any characters (repeatable)
    #[arg(long, value_name = "PATTERN")]
    pub(crate) exclude: Vec<NamePattern>,
    /// Do not push paths whose uncompressed NAR is larger, such as 2GiB, nor those that refer to them
    #[arg(long, value_name = "SIZE", value_parser = parse_size_max)]
    pub(crate) size_max: Option<u64>,
    /// Also push the build logs, with any secret that a build has printed [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    #[serde(default)]
    pub(crate) logs: Option<bool>,
}

/// For the commands that push whatever a machine builds.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct PackagesOnlyArgs {
    /// Publish only builds from a `src`, and whatever those refer to. With false, which suits only a
    /// dedicated builder, dotfiles, systems, images and downloads are published too [default: true]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub(crate) packages_only: Option<bool>,
}

impl FilterArgs {
    /// Whether no path is left out by name or size.
    pub(crate) fn is_empty(&self) -> bool {
        self.exclude.is_empty() && self.size_max.is_none()
    }

    pub(crate) fn to_filter(&self) -> PathFilter {
        PathFilter {
            exclude: self.exclude.clone(),
            size_max: self.size_max,
        }
    }

    /// The patterns that look like regular expressions.
    pub(crate) fn regex_like(&self) -> impl Iterator<Item = RegexLikePattern> {
        self.exclude.iter().filter_map(NamePattern::regex_like)
    }

    /// Adds the names that `earlier` excludes, and takes each other option that was not given from there.
    pub(crate) fn or(&self, earlier: &Self) -> Self {
        let mut merged = Self {
            exclude: earlier.exclude.clone(),
            size_max: self.size_max.or(earlier.size_max),
            logs: self.logs.or(earlier.logs),
        };
        merged.add_names(self.exclude.iter().map(ToString::to_string));
        merged
    }

    /// Also excludes these patterns, such as those of `nix-store.exclude`.
    pub(crate) fn add_names(&mut self, patterns: impl IntoIterator<Item = String>) {
        for pattern in patterns.into_iter().flat_map(NamePattern::try_from) {
            if !self.exclude.contains(&pattern) {
                self.exclude.push(pattern);
            }
        }
    }

    /// Returns the options as words of a command line. They need no escaping for systemd or XML, but do for a shell.
    pub(crate) fn to_words(&self) -> Vec<String> {
        let mut words = Vec::new();
        for pattern in &self.exclude {
            words.push(format!("{EXCLUDE}{pattern}"));
        }
        if let Some(size) = self.size_max {
            words.push(format!("{SIZE_MAX}{}", exact_size(size)));
        }
        if self.logs == Some(true) {
            words.push(LOGS.to_owned());
        }
        words
    }

    /// The options to append to a command in a hint, each after a space.
    pub(crate) fn for_shell(&self) -> String {
        let mut options = String::new();
        for word in self.to_words() {
            options += &format!(" {}", quote(&word));
        }
        options
    }

    /// Finds the words of [`FilterArgs::to_words`] among others.
    pub(crate) fn from_words<'a>(words: impl Iterator<Item = &'a str>) -> Self {
        let mut filter = Self::default();
        for word in words {
            if let Some(pattern) = word.strip_prefix(EXCLUDE) {
                filter.exclude.extend(pattern.parse::<NamePattern>().ok());
            } else if let Some(size) = word.strip_prefix(SIZE_MAX) {
                filter.size_max = parse_size_max(size).ok();
            } else if word == LOGS {
                filter.logs = Some(true);
            }
        }
        filter
    }
}

/// Explains why a path is left out, in terms of the options. `name` formats the excluded path that it needs.
pub(crate) fn explain(exclusion: &PathExclusion, name: impl Fn(&StorePath) -> String) -> String {
    let cause = match &exclusion.cause {
        FilterMatch::Name(pattern) => format!("matches --exclude '{pattern}'"),
        FilterMatch::Size(size) => format!("exceeds --size-max with {}", bytes(*size)),
    };
    match &exclusion.needs {
        Some(needed) => format!("it needs {}, which {cause}", name(needed)),
        None => format!("it {cause}"),
    }
}

/// Explains why `--packages-only` leaves out a path that no package refers to.
pub(crate) fn explain_no_package(attributes: &PathAttributes) -> String {
    match attributes.kind {
        PathKind::OtherBuild(reason) => format!("it is no package, as {}", reason.describe()),
        PathKind::Shell => "it has the variables of a shell".to_owned(),
        PathKind::Source | PathKind::Tree | PathKind::Package | PathKind::Download => {
            "no package refers to it".to_owned()
        }
    }
}

/// Formats a size in the largest unit that needs no rounding.
fn exact_size(len: u64) -> String {
    for (unit, factor) in UNITS {
        if len.is_multiple_of(factor) {
            return format!("{}{unit}", len / factor);
        }
    }
    len.to_string()
}

fn parse_size_max(text: &str) -> Result<u64, String> {
    match size(text) {
        Ok(0) => Err("no path is that small; leave the option out for no limit".to_owned()),
        Ok(size) => Ok(size),
        Err(expected) => Err(format!("wanted {expected}")),
    }
}

const UNITS: [(&str, u64); 4] = [
    ("GiB", 1 << 30),
    ("GB", 1_000_000_000),
    ("MiB", 1 << 20),
    ("MB", 1_000_000),
];
const EXCLUDE: &str = "--exclude=";
const LOGS: &str = "--logs";
const SIZE_MAX: &str = "--size-max=";
