//! Detects that the S3 bucket has lost objects, or that the configuration now names a different bucket.
//!
//! Journal entries are never deleted, so a missing one is a sign of a loss. A missing pack is a sign only if a live
//! path needs it. After a sign, the node lists the bucket's packs to rebuild its index, and counts the durable paths
//! that the index lacks. Until there are none, only indexed paths count as durable.

use std::fs;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::sys::file::{FileSecrecy, read_list, replace_file};
use crate::sys::log::chain;

/// Tracks the signs of data loss in the bucket, and remembers a loss across restarts. Writes block on the disk.
pub(crate) struct LossTracker {
    dir: PathBuf,
    /// The server and the name of the configured bucket.
    address: String,
    state: Mutex<LossState>,
}

#[derive(Default)]
struct LossState {
    /// Where this node has last seen the cluster's objects.
    known_address: Option<String>,
    /// The number of signs of a loss since startup.
    sign_count: u64,
    /// The value of `sign_count` when the last complete listing began.
    signs_before_listing: u64,
    /// Complete listings of the packs since the start. After each, a keeper checks its journal again.
    listings: u64,
    /// Indexed packs found gone since the start, other than by this node's deletion. A rise prompts a check of paths.
    vanished_packs: u64,
    has_loss: bool,
    /// Whether the last listing found no pack. That is suspicious but no loss, because a new cluster has none either.
    is_empty: bool,
    missing_paths: u64,
    example_paths: Vec<String>,
}

impl LossTracker {
    pub(super) fn open(dir: &Path, address: String) -> Self {
        let saved = read_list(&dir.join(ADDRESS_FILE)).unwrap_or_default();
        let known_address = saved.lines().next().map(str::to_owned);
        let is_changed = known_address.as_ref().is_some_and(|old| *old != address);
        let has_loss = is_changed || dir.join(LOSS_MARKER_FILE).exists();
        Self {
            dir: dir.to_owned(),
            address,
            state: Mutex::new(LossState {
                known_address,
                sign_count: u64::from(has_loss),
                has_loss,
                ..LossState::default()
            }),
        }
    }

    /// Whether a keeper's record that a path is durable has to be checked against the index.
    pub(crate) fn is_suspected(&self) -> bool {
        let state = self.state.lock();
        state.has_loss || state.is_empty
    }

    /// Whether objects are known or likely to be gone.
    pub(crate) fn has_loss(&self) -> bool {
        self.state.lock().has_loss
    }

    /// Whether the index was rebuilt from a listing that began after the last sign of a loss.
    pub(crate) fn is_index_current(&self) -> bool {
        let state = self.state.lock();
        state.signs_before_listing == state.sign_count
    }

    pub(crate) fn sign_count(&self) -> u64 {
        self.state.lock().sign_count
    }

    pub(crate) fn listings(&self) -> u64 {
        self.state.lock().listings
    }

    pub(crate) fn vanished_packs(&self) -> u64 {
        self.state.lock().vanished_packs
    }

    pub(super) fn record_vanished_pack(&self) {
        self.state.lock().vanished_packs += 1;
    }

    pub(crate) fn missing_paths(&self) -> u64 {
        self.state.lock().missing_paths
    }

    pub(crate) fn example_paths(&self) -> Vec<String> {
        self.state.lock().example_paths.clone()
    }

    /// Whether the cluster's objects were last seen in the configured bucket. `None` if this node has never seen any.
    pub(crate) fn is_same_bucket(&self) -> Option<bool> {
        let state = self.state.lock();
        Some(*state.known_address.as_ref()? == self.address)
    }

    /// Records that the configured bucket has objects of the cluster.
    pub(crate) fn record_objects_found(&self) {
        if self.is_same_bucket() != Some(true) {
            self.state.lock().known_address = Some(self.address.clone());
            self.save(ADDRESS_FILE, &format!("{}\n", self.address));
        }
    }

    pub(crate) fn record_sign(&self) {
        let mut state = self.state.lock();
        state.sign_count += 1;
        state.has_loss = true;
        drop(state);
        self.save(LOSS_MARKER_FILE, "");
    }

    /// Records a completed listing of the packs. `signs_before` is the number of signs when it began.
    pub(super) fn record_listing(&self, signs_before: u64, is_empty: bool) {
        let mut state = self.state.lock();
        state.signs_before_listing = state.signs_before_listing.max(signs_before);
        state.listings += 1;
        state.is_empty = is_empty;
    }

    pub(super) fn record_pack_found(&self) {
        self.state.lock().is_empty = false;
    }

    /// Records how many durable paths are missing; zero ends the loss. `signs_before` is the number of signs when the
    /// count began. The count is ignored if a sign has come since, or if the index was older than the last sign.
    pub(crate) fn record_missing_paths(
        &self,
        signs_before: u64,
        missing_paths: u64,
        example_paths: Vec<String>,
    ) {
        let mut state = self.state.lock();
        if state.sign_count != signs_before || state.signs_before_listing != signs_before {
            return;
        }
        let before = std::mem::replace(&mut state.missing_paths, missing_paths);
        state.example_paths = example_paths;
        let had_loss = std::mem::replace(&mut state.has_loss, missing_paths > 0);
        drop(state);
        if missing_paths > 0 && before == 0 {
            tracing::warn!(missing_paths, "the bucket lacks paths that were durable");
            self.save(LOSS_MARKER_FILE, "");
        } else if missing_paths == 0 && had_loss {
            // If the file cannot be removed, the next start just counts the paths again.
            let _ = fs::remove_file(self.dir.join(LOSS_MARKER_FILE));
        }
    }

    fn save(&self, name: &str, text: &str) {
        if let Err(error) = replace_file(&self.dir.join(name), text, FileSecrecy::Public) {
            tracing::warn!(cause = chain(&error), "cannot save the state of the bucket");
        }
    }
}

const ADDRESS_FILE: &str = "address";
/// This file exists while paths may be missing, so that a node knows of the loss even if it starts in an outage.
const LOSS_MARKER_FILE: &str = "lacks-objects";

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn a_loss_lasts_through_a_restart_until_no_path_is_missing() {
        let dir = TempDir::new().unwrap();
        let start = || LossTracker::open(dir.path(), "one".to_owned());
        start().record_sign();
        let losses = start();
        assert!(losses.is_suspected() && !losses.is_index_current());
        losses.record_missing_paths(losses.sign_count(), 0, Vec::new());
        assert!(losses.is_suspected(), "the count came from the old index");
        losses.record_listing(losses.sign_count(), false);
        losses.record_missing_paths(losses.sign_count(), 2, Vec::new());
        assert!(losses.is_suspected() && losses.is_index_current());
        losses.record_missing_paths(losses.sign_count(), 0, Vec::new());
        assert!(!losses.is_suspected() && !start().is_suspected());
    }

    #[test]
    fn another_address_is_suspected_from_the_start() {
        let dir = TempDir::new().unwrap();
        let start = |address: &str| LossTracker::open(dir.path(), address.to_owned());
        assert_eq!(start("one").is_same_bucket(), None);
        start("one").record_objects_found();
        assert_eq!(start("two").is_same_bucket(), Some(false));
        assert!(start("two").is_suspected() && !start("one").is_suspected());
    }
}
