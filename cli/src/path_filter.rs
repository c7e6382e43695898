//! The options `--exclude`, `--size-max` and `--packages-only`, which leave paths out of a push. [`PathFilter`] applies
//! the first two. The last one sends only downloads, packages and their references, since other builds, such as
//! dotfiles or the variables of a development shell, may contain secrets.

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
    /// From [`PackagesOnlyArgs`].
    #[arg(skip)]
    #[serde(skip)]
    pub(crate) packages_only: bool,
}

/// For the commands that push whatever a machine builds.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct PackagesOnlyArgs {
    /// Publish only builds from a `src`, the files that builds download, and whatever those refer to,
    /// with any secret in them. Dotfiles, systems, images and build logs stay on this machine
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    pub(crate) packages_only: Option<bool>,
}

impl PackagesOnlyArgs {
    /// Leaves the filter as it is unless the option was given.
    pub(crate) fn apply(self, filter: &mut FilterArgs) {
        filter.packages_only = self.packages_only.unwrap_or(filter.packages_only);
    }
}

impl FilterArgs {
    /// Whether no path is left out by name or size. `--packages-only` does not count, since it is applied elsewhere.
    pub(crate) fn is_empty(&self) -> bool {
        self.exclude.is_empty() && self.size_max.is_none()
    }

    pub(crate) fn to_filter(&self) -> PathFilter {
        PathFilter {
            exclude: self.exclude.clone(),
            size_max: self.size_max,
        }
    }

    /// Returns a suggested correction for each pattern that looks like a regular expression.
    pub(crate) fn regex_like(&self) -> impl Iterator<Item = RegexLikePattern> {
        self.exclude.iter().filter_map(NamePattern::regex_like)
    }

    /// Takes each option that was not given from `earlier`.
    pub(crate) fn or(&self, earlier: &Self) -> Self {
        let exclude = if self.exclude.is_empty() {
            &earlier.exclude
        } else {
            &self.exclude
        };
        Self {
            exclude: exclude.clone(),
            size_max: self.size_max.or(earlier.size_max),
            packages_only: self.packages_only || earlier.packages_only,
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
        words.extend(self.packages_only.then(|| PACKAGES_ONLY.to_owned()));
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
            } else if word == PACKAGES_ONLY {
                filter.packages_only = true;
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

/// Explains why `--packages-only` leaves out a path that no package refers to. An empty output, such as the result of a
/// test, is left out only if it was built with a private or quarantined path.
pub(crate) fn explain_no_package(attributes: &PathAttributes) -> String {
    match attributes.kind {
        PathKind::OtherBuild(_) if attributes.is_empty => {
            "it is no package, and was built with a private or quarantined path".to_owned()
        }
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
const PACKAGES_ONLY: &str = "--packages-only";
const SIZE_MAX: &str = "--size-max=";
