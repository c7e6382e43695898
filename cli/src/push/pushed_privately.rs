//! Remembers what this machine has pushed to private caches. A later push may have no right to those caches, or go to a
//! node that cannot ask a reader of them. Blocks on the disk.
//!
//! **Shape**: a directory with an empty file for each path, named by its hash. Anybody who reaches it may look a hash
//! up, but not list it.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use attic_store::StorePathHash;

use crate::files::state_home;

#[derive(Clone)]
pub(crate) struct PrivatePushRecords(PathBuf);

impl PrivatePushRecords {
    /// `None` for a user without a home.
    pub(crate) fn of_user() -> Option<Self> {
        Some(Self::in_dir(&state_home()?))
    }

    pub(crate) fn in_dir(dir: &Path) -> Self {
        Self(dir.join(DIR))
    }

    pub(crate) fn exist(&self) -> bool {
        self.0.is_dir()
    }

    pub(crate) fn add(&self, hashes: &[StorePathHash]) -> io::Result<()> {
        fs::create_dir_all(&self.0)?;
        fs::set_permissions(&self.0, Permissions::from_mode(0o711))?;
        for hash in hashes {
            File::create(self.0.join(hash.to_string()))?;
        }
        Ok(())
    }

    pub(crate) fn remove(&self, hashes: &[StorePathHash]) {
        for hash in hashes {
            // Most paths have no record.
            let _ = fs::remove_file(self.0.join(hash.to_string()));
        }
    }

    pub(crate) fn contains(&self, hash: &StorePathHash) -> bool {
        self.0.join(hash.to_string()).exists()
    }
}

pub(crate) const DIR: &str = "pushed-privately";
