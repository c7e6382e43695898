//! Parsers for arguments that name files. They expand `~/` in the same way as the configuration file.
//!
//! A shell does not expand `~` in `--option=~/x` or in quotes, and neither does a service manager in a variable.

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use attic_node_core::config::path;
use clap::builder::{OsStringValueParser, TypedValueParser};

pub(super) fn file_parser() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().try_map(|text| parse(text, expand_home))
}

pub(super) fn file_or_url_parser() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().try_map(|text| parse(text, expand_unless_url))
}

/// Like [`file_or_url_parser`], but returns a string.
pub(super) fn parse_location(text: &str) -> Result<String, String> {
    Ok(expand_unless_url(text)?.display().to_string())
}

/// Replaces a leading `~/` with the home directory, as `config::path` does. That function refuses other text that only
/// a shell can expand, like `$HOME/x`. Such text is accepted here if a file has that literal name.
pub(super) fn expand_home(text: &str) -> Result<PathBuf, String> {
    let home = env::var_os("HOME").map(PathBuf::from);
    match path(text, home.as_deref().filter(|home| home.is_absolute())) {
        Err(_) if Path::new(text).exists() => Ok(text.into()),
        expanded => expanded.map_err(|expected| format!("expected {expected}")),
    }
}

fn expand_unless_url(text: &str) -> Result<PathBuf, String> {
    if text.contains("://") {
        return Ok(text.into());
    }
    expand_home(text)
}

/// Parses `text` with `read`. A name that is not UTF-8 is returned unchanged.
fn parse(text: OsString, read: fn(&str) -> Result<PathBuf, String>) -> Result<PathBuf, String> {
    text.to_str().map_or_else(|| Ok(text.clone().into()), read)
}
