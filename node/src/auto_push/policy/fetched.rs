//! Tells the paths that Nix has fetched from those that were built for this machine, and remembers fetched paths that
//! are not known to be public. Blocks on the disk.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use attic_store::nix_store_reader::{NixStoreReader, ValidPath};
use attic_store::{PathInfo, StorePath};

use crate::sys::file::{FileSecrecy, replace_file};
use crate::sys::log::chain;

/// Whether Nix has fetched a path from a binary cache. An unsigned path has instead been copied from another machine,
/// unless Nix `takes_unsigned` ones from its caches.
pub(super) fn is_fetched(
    store: &impl NixStoreReader,
    valid: &ValidPath,
    takes_unsigned: bool,
) -> bool {
    let ValidPath { info, registration } = valid;
    let may_be_from_cache =
        !info.signatures.is_empty() || (takes_unsigned && info.deriver.is_some());
    if registration.is_ultimate || !may_be_from_cache {
        return false;
    }
    // A remote builder may sign its results. An older log is that of an attempt that has failed.
    match (&info.deriver, registration.at) {
        (Some(deriver), Some(at)) => !has_log_since(&store.log_dir(), deriver, at),
        _ => true,
    }
}

/// Whether a derivation's log was written since `time`. Only that tells a remote build from a substituted path.
pub fn has_log_since(log_dir: &Path, derivation: &StorePath, time: u64) -> bool {
    let name = derivation.to_string();
    let (shard, name) = name.split_at(2);
    let dir = log_dir.join("drvs").join(shard);
    // The times of files lag the clock a little.
    let since = UNIX_EPOCH + Duration::from_secs(time.saturating_sub(1));
    [name.to_owned(), format!("{name}.bz2")].iter().any(|file| {
        let modified = dir.join(file).metadata().and_then(|file| file.modified());
        modified.is_ok_and(|modified| modified >= since)
    })
}

/// Nix's records of the fetched paths that no cache was seen to serve to anybody. Nix forgets where a path came from
/// when it deletes it, while the builds that have copied from it stay.
///
/// **Shape**: a directory with a JSON file for each path, named by its hash.
#[derive(Clone, Debug)]
pub struct FetchedPathRecords(pub PathBuf);

impl FetchedPathRecords {
    /// The records that the worker of a queue shares with the node.
    pub fn of_queue(queue: &Path) -> Self {
        Self(queue.join("fetched"))
    }

    pub(super) fn find(&self, path: &StorePath) -> Option<PathInfo> {
        serde_json::from_slice(&fs::read(self.file(path)).ok()?).ok()
    }

    pub(super) fn add(&self, info: &PathInfo) {
        let file = self.file(&info.path);
        if file.exists() {
            return;
        }
        // The write reports a directory that could not be made.
        let _ = DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.0);
        let text = serde_json::to_string(info).expect("plain data");
        if let Err(error) = replace_file(&file, &text, FileSecrecy::Secret) {
            tracing::warn!(cause = chain(&error), "remember a private path");
        }
    }

    pub(super) fn remove(&self, path: &StorePath) {
        // Most paths have no record. One that stays only costs a request.
        let _ = fs::remove_file(self.file(path));
    }

    fn file(&self, path: &StorePath) -> PathBuf {
        self.0.join(path.hash().to_string())
    }
}
