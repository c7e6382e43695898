//! Notices that a file has changed, without reading it.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use serde::{Deserialize, Serialize};

/// A file's inode, length and change time. It differs after the file was written, replaced, created or removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileStamp(Option<(u64, u64, i64, i64)>);

impl FileStamp {
    /// The present stamp of `file`, or of the file that it links to.
    pub fn of(file: &Path) -> Self {
        // Nix sets all modification times to 1, so only the inode's change time differs.
        let file = file.metadata().ok();
        Self(file.map(|file| (file.ino(), file.len(), file.ctime(), file.ctime_nsec())))
    }
}
