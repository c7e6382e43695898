//! Errors of the locator.

use std::io;
use std::path::PathBuf;

use thiserror::Error;

/// The locator table failed. Packs are unaffected.
#[derive(Debug, Error)]
pub enum LocatorError {
    /// A run is damaged. The caller must insert the chunks of the packs that it listed again.
    #[error("locator run {path} is damaged in page {page}")]
    Damaged {
        path: PathBuf,
        /// The zero-based index of the 4096-byte page.
        page: usize,
    },
    /// A run cannot be read and is treated as damaged.
    #[error("read locator run {path}")]
    Read {
        /// The file of the run.
        path: PathBuf,
        source: io::Error,
    },
    /// A file could not be written or listed; nothing is lost and it can be tried again.
    #[error("write locator table {path}")]
    Write {
        /// The directory of the table.
        path: PathBuf,
        source: io::Error,
    },
}
