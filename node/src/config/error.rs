//! The error type of the configuration, and the origin of a setting (file and line, variable or flag) that it names.

use std::fmt::{Display, Formatter, Result as FmtResult};
use std::path::PathBuf;

use thiserror::Error;

use crate::sys::redact::redact_url;

/// A configuration that cannot be used. The message names file and line, variable or flag.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
#[error("{message}")]
pub struct ConfigError {
    pub(super) line: Option<usize>,
    pub(super) message: String,
}

#[derive(Clone, Debug, Default)]
pub(super) enum SettingOrigin {
    #[default]
    Default,
    /// A file and a line in it, counted from 1.
    Line(PathBuf, usize),
    Variable(String),
    Flag(&'static str),
}

impl Display for SettingOrigin {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        match self {
            Self::Default => f.write_str("default"),
            Self::Line(file, line) => write!(f, "{}:{line}", file.display()),
            Self::Variable(name) => f.write_str(name),
            Self::Flag(name) => write!(f, "command line ({name})"),
        }
    }
}

impl SettingOrigin {
    pub(super) fn error(&self, message: &str) -> ConfigError {
        let line = match self {
            Self::Line(_, line) => Some(*line),
            _ => None,
        };
        let message = format!("{self}: {message}");
        ConfigError { line, message }
    }

    /// Creates the error for a key `name` with an invalid `value`. The value may be a URL, so its secrets are hidden.
    pub(super) fn refuse(&self, name: &str, value: &str, expected: &str) -> ConfigError {
        let value = redact_url(value);
        self.error(&format!("`{name}` is `{value}`, wanted {expected}"))
    }
}
