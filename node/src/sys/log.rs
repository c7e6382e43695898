//! Helpers for log lines and spans.

use std::error::Error;
use std::fmt::Write;

/// An error with its causes, on one line.
pub(crate) fn chain(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        let _ = write!(text, ": {error}");
        source = error.source();
    }
    text
}

/// Tracing target of the debug-level request spans. They contain no private data.
pub const TRACED: &str = "attic_node::requests";
