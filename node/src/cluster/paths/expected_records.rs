//! Remembers the paths that were downloaded from another member before the log record that announces them arrived.
//!
//! The `PathPlanner` may delete a stored path that no member's log mentions. It spares these paths for a while.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::directory::view::PathKey;
use crate::sys::expiring_map::{ExpiringMap, expiring_map};

/// A bounded set of paths whose record should arrive soon. `fetch/download/publish.rs` adds to it, and the planner
/// reads it.
pub(crate) struct PathsAwaitingRecord(Mutex<ExpiringMap<PathKey, ()>>);

impl Default for PathsAwaitingRecord {
    fn default() -> Self {
        Self(Mutex::new(expiring_map(EXPECTED_TTL, EXPECTED_MAX)))
    }
}

impl PathsAwaitingRecord {
    /// Adds a path, with a weight of 1 towards [`EXPECTED_MAX`]. Call this before the path is stored.
    pub(crate) fn add(&self, path: PathKey) {
        self.0.lock().insert(path, (), 1, Instant::now());
    }

    pub(crate) fn contains(&self, path: PathKey) -> bool {
        self.0.lock().find(&path, Instant::now()).is_some()
    }

    pub(crate) fn remove(&self, path: PathKey) {
        self.0.lock().remove(&path);
    }

    pub(crate) fn clear(&self) {
        *self.0.lock() = expiring_map(EXPECTED_TTL, EXPECTED_MAX);
    }
}

const EXPECTED_TTL: Duration = Duration::from_secs(10 * 60);
const EXPECTED_MAX: usize = 16_384;
