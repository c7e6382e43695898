//! Helpers for log lines and spans.

use std::error::Error;

/// An error and its causes in one line, without repetitions.
pub fn chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let message = error.to_string();
        if !text.contains(&message) {
            text.push_str(": ");
            text.push_str(&message);
        }
        cause = error.source();
    }
    text
}

/// Tracing target of the debug-level request spans. They contain no private data.
pub const TRACED: &str = "attic_node::requests";
