//! Formats errors with their causes for log lines, and names the tracing target of request spans.

use std::error::Error;
use std::io;
use std::iter::successors;
use std::sync::Arc;

/// An error and its causes in one line, without repetitions.
pub fn chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    for cause in successors(error.source(), |&cause| cause.source()) {
        let message = cause.to_string();
        if !text.contains(&message) {
            text.extend([": ", &message]);
        }
    }
    text
}

/// The kinds of the I/O errors among an error and its causes.
pub(crate) fn io_causes(error: &(dyn Error + 'static)) -> impl Iterator<Item = io::ErrorKind> {
    successors(Some(error), |&cause| cause.source()).filter_map(|cause| {
        let shared = cause.downcast_ref::<Arc<io::Error>>().map(AsRef::as_ref);
        cause.downcast_ref().or(shared).map(io::Error::kind)
    })
}

/// Tracing target of the debug-level request spans. They contain no private data.
pub const REQUEST_SPAN_TARGET: &str = "attic_node::requests";
