//! Arguments that name files, read like the paths of the configuration.
//!
//! A shell does not expand `~` in `--option=~/x` or in quotes, and neither does a service manager
//! in a variable.

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use attic_node_core::config::path;
use clap::builder::{OsStringValueParser, TypedValueParser};

pub(super) fn file() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().try_map(|text| parse(text, expand))
}

pub(super) fn file_or_url() -> impl TypedValueParser<Value = PathBuf> {
    OsStringValueParser::new().try_map(|text| parse(text, expand_unless_url))
}

/// Like [`file_or_url`], as text.
pub(super) fn location(text: &str) -> Result<String, String> {
    Ok(expand_unless_url(text)?.display().to_string())
}

/// Replaces a leading `~/`. Refuses other text that wants a shell, like `$HOME/x`, unless a file
/// has that literal name.
pub(super) fn expand(text: &str) -> Result<PathBuf, String> {
    let home = env::var_os("HOME").map(PathBuf::from);
    match path(text, home.as_deref().filter(|home| home.is_absolute())) {
        Err(_) if Path::new(text).exists() => Ok(text.into()),
        expanded => expanded.map_err(|wanted| format!("expected {wanted}")),
    }
}

fn expand_unless_url(text: &str) -> Result<PathBuf, String> {
    if text.contains("://") {
        return Ok(text.into());
    }
    expand(text)
}

/// A name that is not UTF-8 is taken as it is.
fn parse(text: OsString, read: fn(&str) -> Result<PathBuf, String>) -> Result<PathBuf, String> {
    text.to_str().map_or_else(|| Ok(text.clone().into()), read)
}
