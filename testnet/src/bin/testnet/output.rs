//! Prints to standard output without failing on a closed pipe.

use std::fmt::Display;
use std::io::{self, Write};

/// Prints a line, ignoring a closed pipe.
pub(crate) fn print(line: impl Display) {
    let _ = writeln!(io::stdout().lock(), "{line}");
}
