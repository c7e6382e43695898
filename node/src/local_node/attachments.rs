//! Tracks uploaded build logs, realisations and debug links until a background search (`jobs/attach.rs`) has found
//! the store paths that they belong to.
//!
//! A realisation names its path. A log names only a derivation, so finding its paths takes a scan. A debug link leads
//! from a build id to a file in a NAR, and is announced to the cluster once that NAR's path is known.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use attic_store::{StorePath, StorePathHash};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Notify;

use crate::sys::clock::is_within;

/// Signals the background search that some uploads may not be attached to their paths yet.
pub(crate) struct UnattachedUploadTracker {
    is_due: AtomicBool,
    pub(crate) added: Notify,
    /// When the last debug link arrived. Clients upload a link before its path.
    last_link_at: Mutex<Option<Instant>>,
    /// The uploads that the search skips, by their cache's local id and their key (URL path): logs for which a scan has
    /// found no path, and debug links that are already announced. The lock is held during the search.
    pub(crate) orphans: Mutex<BTreeSet<(u32, String)>>,
}

impl UnattachedUploadTracker {
    /// Starts with a search due, because the node may have stopped before its last one.
    pub(crate) fn new() -> Self {
        Self {
            is_due: AtomicBool::new(true),
            added: Notify::new(),
            last_link_at: Mutex::default(),
            orphans: Mutex::default(),
        }
    }

    pub(crate) fn request_search(&self) {
        self.is_due.store(true, Ordering::Release);
        self.added.notify_one();
    }

    /// Records an uploaded debug link, whose target may be new, so it is no longer skipped. Waits for a running search.
    pub(crate) fn on_link_added(&self, cache: u32, key: String) {
        self.orphans.lock().remove(&(cache, key));
        *self.last_link_at.lock() = Some(Instant::now());
    }

    /// Requests a search after a path was published, if a recent debug link may be waiting for it.
    pub(crate) fn on_path_added(&self) {
        let last_link_at = *self.last_link_at.lock();
        if is_within(last_link_at, LINK_WAIT_MAX) {
            self.request_search();
        }
    }

    pub(crate) fn take_request(&self) -> bool {
        self.is_due.swap(false, Ordering::Acquire)
    }
}

/// The path that a realisation names, in the form of any version of Nix.
pub(crate) fn realised_path(text: &[u8]) -> Option<StorePathHash> {
    let json: Value = serde_json::from_slice(text).ok()?;
    let name = json.get("value").unwrap_or(&json)["outPath"].as_str()?;
    Some(*name.parse::<StorePath>().ok()?.hash())
}

/// Whether a key is that of a build log or a realisation.
pub(crate) fn is_attachment(key: &str) -> bool {
    key.starts_with(LOGS) || REALISATIONS.iter().any(|prefix| key.starts_with(prefix))
}

pub(crate) const LOGS: &str = "log/";
pub(crate) const REALISATIONS: [&str; 2] = ["realisations/", "build-trace-v2/"];
/// If a link's path arrives later than this, the link is announced only after the next upload or start.
const LINK_WAIT_MAX: Duration = Duration::from_hours(6);
